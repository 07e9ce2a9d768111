"""Writes tests/compat/f4dafce0/runs.

Run it in a folder that has only own.py, units.py and vendored/, with that commit and vendored/ on PYTHONPATH.
Messages are uncompressed or have 8 bits, so that later code may round the local steps differently.
"""

from pathlib import Path

import make_runs_1a41a84a as writer
import numpy as np
from make_runs_c1652cce import CONVEX, IRIS
from make_runs_f23449f2 import BATCHES, ROUNDS, SHORT
from stored_examples import stop_after_checkpoint

import decentral

STEP = "algorithm.step_size = 0.1\n"
EIGHT_BITS = 'algorithm.compressor = "quantize:8"\n'
ADMM = 'published = true\nalgorithm.name = "lt-admm-cc"\nalgorithm.local_steps = 3\n' + EIGHT_BITS
LEAD = 'algorithm.name = "lead"\n'
SAGA = 'algorithm.estimator = { name = "saga", batch = 2 }\n'
SVRG = 'algorithm.estimator = { name = "svrg", batch = 2, every = 3 }\n'
"""The checkpoint of round 4 lies between two snapshots."""
SPARSE = ROUNDS + STEP + 'data = { name = "file", path = "rows.svm", sparse = true }\nproblem = "logistic"\n'
MLP = 'dtype = "float64"\n' + IRIS.replace('"softmax"', '{ name = "torch", model = "mlp", params = { hidden = [4] } }')
NETWORKS = {"network-auto": ROUNDS + MLP + ADMM + BATCHES}
METHODS = {
    "admm-saga": CONVEX + ADMM + SAGA,
    "admm-svrg": CONVEX + ADMM + SVRG,
    "lead-saga": CONVEX + LEAD + SAGA + EIGHT_BITS,
    "lead-svrg": CONVEX + LEAD + SVRG,
    "sparse-saga": SPARSE + ADMM + SAGA,
    "saga-auto": ROUNDS + IRIS + ADMM + SAGA,
}
TARGET = SHORT + IRIS + ADMM + SAGA + STEP + "rounds = 200\ntarget.grad_norm_sq_worst = 1e-2\n"
UNLEARNED = (
    IRIS
    + 'rounds = 20\ngraph = "path:3"\nrecord.every = 10\n'
    + 'algorithm = { name = "choco-sgd", step_size = 3.0, mixing_step = 0.001 }\n'
)
"""The agents hardly mix, so only their mean learns."""
BY_ESTIMATOR = CONVEX + LEAD + SAGA + '[study]\nvary.algorithm.estimator.name = ["saga", "svrg"]\n'


def write_sparse_rows() -> None:
    random = np.random.default_rng(0)
    lines = []
    for row in range(25):  # The agents get unequal numbers of rows.
        columns = np.sort(random.choice(20, 1 + row % 3, replace=False))
        entries = " ".join(f"{1 + column}:{random.integers(1, 1000) / 1000}" for column in columns)
        lines.append(f"{row % 2} {entries}\n")
    Path("rows.svm").write_text("".join(lines))


def write_other_endings() -> None:
    Path("target.toml").write_text(TARGET)
    stop_after_checkpoint(decentral.load("target.toml"), last=5)
    Path("straight").rename("reached")  # "straight" is for the runs that make all their rounds.
    Path("unlearned.toml").write_text(UNLEARNED)
    decentral.run("unlearned.toml")


if __name__ == "__main__":
    write_sparse_rows()
    write_other_endings()
    writer.NETWORKS = NETWORKS
    writer.METHODS = METHODS
    writer.REST["study"] = BY_ESTIMATOR
    writer.main()
