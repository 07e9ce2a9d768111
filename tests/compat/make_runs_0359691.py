"""Writes tests/compat/0359691/runs. Run it in a folder that has only own.py, with that commit on PYTHONPATH."""

import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
from stored_examples import StopAfter, remove_machine_names, stop_after_checkpoint

import decentral
from decentral import runner

LAUNCHER = Path(__file__).resolve().parents[2] / "launch" / "mpirun.sh"
SHORT = 'rounds = 8\nrecord = { every = 2, checkpoint = 4 }\ngraph = "path:3"\nalgorithm.step_size = 0.02\n'
TASK = SHORT + 'problem.task = "own.py:task"\n'
NETWORK = SHORT + 'dtype = "float64"\ndata = "own.py:data"\nproblem.name = "torch"\nproblem.model = "own.py:net"\n'
BATCHES = 'algorithm.estimator = { name = "sgd", batch = 8 }\n'
SVRG = 'algorithm.estimator = { name = "svrg", batch = 4, every = 3, snapshot_samples = 8 }\n'
ADMM = 'algorithm.name = "lt-admm-cc"\n'
INNER = 'algorithm.name = "lt-admm-cc-inner"\n'
LEAD = 'algorithm.name = "lead"\n'
EDEN = 'algorithm.compressor = "eden:2"\n'
CASES = {
    "task-admm": TASK + ADMM + BATCHES + EDEN + 'data.split = "sorted"\n',
    "task-inner": TASK + INNER + BATCHES + "problem.clip_norm = 0.5\n",
    "task-svrg": TASK + ADMM + SVRG,
    "task-float32": TASK + LEAD + BATCHES + 'problem.params.dtype = "float32"\n',
    "task-sites": SHORT + 'problem.task = "own.py:sites"\n' + LEAD + BATCHES,
    "task-parts": TASK + ADMM + BATCHES,
    "network-inner": NETWORK + INNER + BATCHES + EDEN,
    "network-svrg": NETWORK + ADMM + SVRG,
    "arrays": SHORT
    + ADMM
    + "x0 = 0.25\nschedule = { b = 4.0, exponent = 0.5 }\n"
    + 'data = { name = "file", path = "rows.npy", labels = "labels.npy" }\n',
}


def write_arrays() -> None:
    rows = np.random.default_rng(0).integers(-64, 64, (24, 3)) / 64
    np.save("rows.npy", rows)
    np.save("labels.npy", rows[:, :2].argmax(axis=1))


def stop_with_parts() -> None:
    runner.attempt.HEARTBEAT = 0
    runner.output.LARGE = 0
    runner.run("task-parts.toml", force=True, watch=StopAfter(5))


def main() -> None:
    write_arrays()
    for name, text in CASES.items():
        Path(f"{name}.toml").write_text(text)
        stop_after_checkpoint(decentral.load(f"{name}.toml"), last=5)
        if name != "arrays":
            finished = decentral.load(f"{name}.toml", ["out=straight"]).folder
            decentral.export(finished)
            decentral.export(finished, agent=1)
    shutil.rmtree(decentral.load("task-parts.toml").folder)
    subprocess.run(["bash", LAUNCHER, "-n", "2", sys.executable, __file__, "parts"], check=False)
    remove_machine_names()


if __name__ == "__main__":
    if sys.argv[1:] == ["parts"]:
        stop_with_parts()
    else:
        main()
