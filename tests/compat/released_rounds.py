"""Runs of 0.20.0 on a table of contacts and on lists of rounds, for `test_rounds.py`.

With that release, `python -m tests.compat.released_rounds` wrote releases/rounds.tar.gz.
Each run is stored twice: stopped in "results", and finished in "straight".
"""

import json
import tempfile
from contextlib import chdir, suppress
from pathlib import Path

import tomli_w

import decentral
from tests.compat import archives
from tests.compat.stored_examples import StopAfter, Stopped, remove_machine_names

COMMON = {"problem": "quadratic", "rounds": 12, "record": {"checkpoint": 4}}
MATCHINGS = [[[i, i + 1] for i in range(0, 12, 2)], [[i, (i + 1) % 12] for i in range(1, 12, 2)]]
INPUTS = {
    "contacts.csv": "time,source,target\n1,a,b\n2,b,c\n2,c,d\n4,a,b\n",
    "irregular.csv": "time,source,target\n1.001,a,b\n25,b,c\n99,c,d\n",
    "delays.csv": "source,target,time\na,b,5\nb,c,7\n",
    "weights.json": json.dumps([[[0, 1, 0.3], [3, 2]], [], [[1, 2, 0.4], [1, 3]]]),
    "pentagram.json": json.dumps([[[1, 4], [0, 2], [1, 3], [2, 4], [0, 3]]]),
    "matchings.json": json.dumps(MATCHINGS),
    "pauses.json": json.dumps([[[0, 1], [1, 2]], [], [[2, 3]]]),
}
NAMES = [Path(file).stem for file in INPUTS]
OF_PAIRS = ("matchings", "pauses")


def write_runs():
    """Write all examples into the current folder."""
    decentral.runner.running.attempt.HEARTBEAT = 0
    for name, (file, text) in zip(NAMES, INPUTS.items(), strict=True):
        Path(file).write_text(text)
        method = {"name": "pairs" if name in OF_PAIRS else "atc-tracking", "step_size": 0.01}
        Path(f"{name}.toml").write_text(tomli_w.dumps(COMMON | {"graph": file, "algorithm": method}))
        decentral.run(decentral.load(f"{name}.toml", ["out=straight"]), try_remedies=False)
        with suppress(Stopped):
            decentral.run(f"{name}.toml", watch=StopAfter(5))
    remove_machine_names()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_runs()
        archives.pack(Path(folder), "rounds")
