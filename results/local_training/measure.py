"""Solve each case with each method and with scikit-learn, and write runs.csv and compressors.csv."""

# It takes 25 minutes on one core of an Intel Xeon.

import csv
import tempfile
import time
import warnings
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

import decentral
from decentral import host
from decentral.experiment import Experiment
from decentral.preparation import cache
from decentral.runner import Silent
from decentral.storage.records import Row

HERE = Path(__file__).resolve().parent
TARGET = 1e-8
CUT_OFF = 300
"""The processor seconds after which a run is given up."""
METHODS: dict[str, dict[str, Any]] = {
    "form A": {"name": "lt-admm-cc"},
    "CEDAS": {"name": "cedas"},
    "COLD": {"name": "cold"},
    "LEAD": {"name": "lead"},
    "form E": {"name": "lt-admm-cc", "form": "E"},
    "local LEAD": {"name": "lead", "local_steps": "auto"},
}
VARIANTS = ("form E", "local LEAD")
COMPRESSORS = ("quantize:8", "quantize:4", "rand-k:80", "rand-k:40", "top-k:40")


class Case(NamedTuple):
    data: str
    l2: float
    graph: str = "ring:8"
    seed: int = 0
    compressor: str = "quantize:8"


CASES = [
    *(Case("a9a", l2, seed=seed) for l2 in (1e-1, 1e-2, 1e-3, 1e-4, 1e-5) for seed in range(3)),
    *(Case("a9a", 1e-4, graph) for graph in ("ring:16", "star:16", "torus:4x4")),
    Case("covtype.binary", 1e-4),
    Case("fashion-mnist", 1e-2),
]
COMPRESSED_CASES = [Case("a9a", 1e-4, seed=seed, compressor=name) for name in COMPRESSORS for seed in range(3)]


def job(case: Case, method: str, out: str) -> dict[str, Any]:
    loss = "logistic"
    if case.data == "fashion-mnist":
        loss = "softmax"
    estimator = {"name": "saga", "sampling": "smoothness"}
    return {
        "out": out,
        "seed": case.seed,
        "rounds": "auto",
        "published": method not in VARIANTS,
        "graph": case.graph,
        "data": {"name": case.data, "split": "sorted"},
        "problem": {"name": loss, "l2": case.l2},
        "target": {"grad_norm_sq_worst": TARGET},
        "transport": {"threads": 1},
        "algorithm": METHODS[method] | {"estimator": estimator, "compressor": case.compressor},
    }


class Stopwatch(Silent):
    """Keeps the record and the last row of a run, and cuts it off."""

    def __init__(self) -> None:
        self.began = time.process_time()
        self.record: dict[str, Any] = {}
        self.row: Row = {}

    def start(self, record: dict[str, Any], first: int, rounds: int) -> None:
        self.record = record

    def progress(self, k: int, row: Row) -> None:
        self.row = row
        if time.process_time() - self.began > CUT_OFF:
            raise TimeoutError


def solved(case: Case, method: str) -> dict[str, Any]:
    experiment = decentral.parse(job(case, method, "unused"))
    return case._asdict() | {"method": method} | costs_of(experiment)


def costs_of(experiment: Experiment) -> dict[str, Any]:
    cache._last = cache.Cache()  # Every run pays for its own set-up.
    watch = Stopwatch()
    with tempfile.TemporaryDirectory() as out:
        try:
            status = decentral.run(replace(experiment, out=out), watch=watch, try_remedies=False).status
        except TimeoutError:
            status = "cut off"
    agents = watch.record["graph"]["agents"]
    parameters = watch.record["parameters"]
    return {
        "status": status,
        "rounds": int(watch.row["round"]),
        "kB": round(watch.row["wire_bytes"] / agents / 1e3, 1),
        "passes": round(watch.row["gradients"] * agents / watch.record["data"]["rows"], 1),
        "seconds": round(time.process_time() - watch.began, 2),
        "restarts": len(watch.record["attempts"]) - 1,
        "local_steps": parameters.get("local_steps", 1),
        "batch": parameters["estimator"]["batch"],
        "step_size": float(f"{parameters['step_size']:.4g}"),
    }


def pooled(case: Case) -> dict[str, Any]:
    """Time scikit-learn's L-BFGS with the loosest of some tolerances that reaches the target."""
    from sklearn.linear_model import LogisticRegression

    experiment = decentral.parse(job(case, "LEAD", "unused") | {"rounds": 1})
    problem: Any = decentral.setup(experiment, formulas=True, optimum=False).problem
    for tolerance in (3e-5, 1e-5, 3e-6, 1e-6):
        alpha = case.l2 * len(problem.y)
        model = LogisticRegression(alpha=alpha, solver="lbfgs", fit_intercept=False, tol=tolerance, max_iter=5000)
        began = time.process_time()
        with host.single_threaded():
            model.fit(problem.X, problem.y)
        seconds = round(time.process_time() - began, 2)
        residuals = model.predict_proba(problem.X) - (problem.y[:, None] == model.classes_)
        gradient = residuals.T[-len(model.coef_) :] @ problem.X / len(problem.y) + case.l2 * model.coef_
        if np.square(gradient).sum() <= TARGET:
            costs = {"passes": int(model.n_iter_[0]), "seconds": seconds}
            return case._asdict() | {"method": "scikit-learn", "status": "target"} | costs
    raise RuntimeError(f"scikit-learn misses the target on {case}")


def write(name: str, rows: list[dict[str, Any]]) -> None:
    with (HERE / name).open("w") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def main() -> None:
    warnings.simplefilter("ignore")
    rows = []
    for case in CASES:
        print(case, flush=True)
        rows += [solved(case, method) for method in METHODS]
        rows.append(pooled(case))
        write("runs.csv", rows)
    rows = []
    for case in COMPRESSED_CASES:
        print(case, flush=True)
        rows += [solved(case, method) for method in METHODS if method not in VARIANTS]
        write("compressors.csv", rows)


if __name__ == "__main__":
    main()
