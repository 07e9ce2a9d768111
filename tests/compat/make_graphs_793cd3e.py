"""Writes tests/compat/793cd3e/graphs. Run it in an empty folder with commit 793cd3e on PYTHONPATH.

Later versions refuse these graph files, or read them as other graphs.
"""

import json
import shutil
from pathlib import Path

from stored_examples import remove_machine_names, stop_after_checkpoint

import decentral

FILES = {
    "links.csv": "x,y,hops\n0,1,2\n1,2,3\n2,3,1\n3,0,1\n",
    "pairs.csv": "source,target,connected\na,b,1\na,c,0\nb,c,1\nb,d,0\nc,d,1\n",
    "arrows.txt": "a --- b\nb --- c\nc --- d\nd --- e\ne --- a\n",
}
COMMON = 'rounds = 40\nrecord = { every = 10, checkpoint = 20 }\nalgorithm = { name = "d-psgd", step_size = 0.05 }\n'
FAULTS = "faults = [{ round = 10, agents = [2] }, { round = 30, agents = [0] }]\n"
RUNS = {
    "links": 'graph = "file:links.csv"\n',
    "links-faults": 'graph = "file:links.csv"\n' + FAULTS,
    "pairs": 'graph = "file:pairs.csv"\n',
    "arrows-faults": 'graph = "file:arrows.txt"\n' + FAULTS,
    "arrows-active": 'graph = { topology = "file:arrows.txt", params = { active = 0.5 } }\nseed = 3\n',
}


def main() -> None:
    for name, text in FILES.items():
        Path(name).write_text(text)
    expected = {}
    for name, text in RUNS.items():
        Path(f"{name}.toml").write_text(COMMON + text)
        expected[name] = stop_after_checkpoint(decentral.load(f"{name}.toml"))
    Path("expected.json").write_text(json.dumps(expected) + "\n")
    shutil.rmtree("straight")
    remove_machine_names()


if __name__ == "__main__":
    main()
