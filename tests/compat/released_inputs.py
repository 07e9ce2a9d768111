"""Runs of 0.19.0 whose configurations now get other images or another length, for `test_inputs.py`.

With that release, `python -m tests.compat.released_inputs` wrote releases/inputs.tar.gz.
Each run is stored twice: stopped in "results", and finished in "straight".
"""

import tempfile
from contextlib import chdir, suppress
from pathlib import Path

import numpy as np
import tomli_w
from PIL import Image

import decentral
from tests.compat import archives
from tests.compat.stored_examples import StopAfter, Stopped, remove_machine_names

COMMON = {"graph": "path:2", "algorithm": {"name": "nids", "step_size": 0.01}, "record": {"checkpoint": 4}}
IMAGES = {"rounds": 8, "problem": "softmax", "data": {"path": "site-0", "size": 1}}
TABLE = {"problem": "least-squares", "data": {"path": "rows.csv"}, "record": {"checkpoint": 400, "every": 200}}
FILES = {
    "images": IMAGES,
    "sites": IMAGES | {"data": {"path": "site-{agent}", "size": 1, "fewest_rows": 1, "test": 0.2}},
    "network": IMAGES
    | {
        "problem": {"name": "torch", "model": "net.py:net"},
        "algorithm": {"name": "d-psgd", "step_size": 0.01, "estimator": {"name": "sgd", "batch": 4}},
        "data": {"path": "site-{agent}", "size": 1, "fewest_rows": 1, "test": "site-1"},
    },
    "open-ended": TABLE | {"algorithm": {"name": "lt-admm-cc", "step_size": 0.01, "estimator": "saga"}},
}
NET = """from torch import nn


def net(features, classes):
    return nn.Sequential(nn.BatchNorm1d(features), nn.Linear(features, classes))
"""


def write_inputs():
    rng = np.random.default_rng(0)
    for site, count in enumerate((9, 3)):
        for name in ("cat", "dog", "dog/later", "fox/patient"):
            folder = Path(f"site-{site}", name)
            folder.mkdir(parents=True)
            (folder / ".DS_Store").write_text("")
            for number in range(count):
                pixels = rng.integers(100 * site, 100 * site + 150, (1, 1, 3), np.uint8)
                Image.fromarray(pixels).save(folder / f"{number}.png")
    np.savetxt("rows.csv", rng.normal(size=(20, 3)), "%.4f", ",", header="a,b,label", comments="")
    Path("net.py").write_text(NET)
    for name, keys in (FILES | {"study": TABLE | {"study": {"seeds": 2}}}).items():
        Path(f"{name}.toml").write_text(tomli_w.dumps(COMMON | keys))


def write_runs():
    """Write all examples into the current folder."""
    write_inputs()
    decentral.runner.running.attempt.HEARTBEAT = 0
    for name in FILES:
        decentral.run(decentral.load(f"{name}.toml", ["out=straight"]), try_remedies=False)
        with suppress(Stopped):
            decentral.run(f"{name}.toml", watch=StopAfter(500 if name == "open-ended" else 5))
    decentral.run_study("study.toml", workers=1, quiet=True)
    remove_machine_names()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_runs()
        archives.pack(Path(folder), "inputs")
