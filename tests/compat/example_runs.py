"""The runs of a new release, for `test_runs_since_0_6.py`. `write_release.py` stores them.

Add a configuration to `NETWORKS` or `METHODS` for each feature that stores something new.
"""

import json
import shutil
import sys
from contextlib import suppress
from pathlib import Path

import decentral
from decentral.study import grid
from tests.compat.archives import unpacked
from tests.compat.stored_examples import StopAfter, Stopped, remove_machine_names, stop_after_checkpoint

COMMON = 'graph.topology = "path:3"\nrecord.every = 2\nrecord.checkpoint = 4\nalgorithm.step_size = 0.02\n'
SHORT = COMMON + "rounds = 8\n"
BATCHES = 'algorithm.estimator = { name = "sgd", batch = 4 }\n'
TASK = BATCHES + 'problem.task = "own.py:task"\n'
WORDS = BATCHES + 'problem.task = "words.py:task"\n'
IRIS = 'data = { name = "iris", split = "sorted" }\nproblem = "softmax"\n'
ADMM = 'algorithm.name = "lt-admm-cc"\n'
INNER = 'algorithm.name = "lt-admm-cc-inner"\n'
LEAD = 'algorithm.name = "lead"\n'
EIGHT_BITS = 'algorithm.compressor = "quantize:8"\n'
FOUR_BITS = 'algorithm.compressor = "quantize:4"\n'
TOP_K = 'algorithm.compressor = "top-k:4"\n'
RAND_K = 'algorithm.compressor = "rand-k:6"\n'
TABLE = 'data = { path = "wards.csv", label = "ill", scale = "standard", intercept = true }\n'
WIDE = 'data = { path = "words.libsvm", intercept = "free", sparse = true }\n'
PRECONDITIONED = "problem.precondition = true\n"
PLAIN = "problem.precondition = false\n"
AUTO_ROUNDS = """rounds = "auto"
graph.topology = "path:3"
problem.l2 = 1e-3
target.grad_norm_sq_worst = 1e-10
record.checkpoint = 4
algorithm.estimator = "saga"
"""

NETWORKS = {
    "late-parts": SHORT + WORDS + INNER + EIGHT_BITS + "algorithm.parts = 3\nalgorithm.delay = 2\n",
    "best": SHORT + TASK + LEAD + 'record.best = "test_confidence"\n',
}
METHODS = {
    "weighted-rows": SHORT + TABLE.replace("intercept = true", 'sample_weight = "age"') + PLAIN + LEAD,
    "admm-saga": SHORT + IRIS + ADMM + EIGHT_BITS + 'algorithm.estimator = { name = "saga", batch = 2 }\n',
    "admm-form-a": SHORT + TABLE + PLAIN + ADMM + FOUR_BITS + 'algorithm.form = "A"\n',
    "admm-relaxed": SHORT + IRIS + ADMM + FOUR_BITS + "algorithm.relaxation = 0.8\n",
    "admm-top-k": SHORT + IRIS + ADMM + TOP_K,
    "admm-rand-k": SHORT + IRIS + ADMM + RAND_K + "algorithm.dual_step = 0.04\n",
    "admm-free-intercept": SHORT + TABLE.replace("true", '"free"') + PLAIN + ADMM + EIGHT_BITS,
    "lead-svrg": SHORT + IRIS + LEAD + 'algorithm.estimator = { name = "svrg", batch = 2, every = 3 }\n',
    "rotated": SHORT + TABLE.replace("true", '"free"') + PRECONDITIONED + ADMM + EIGHT_BITS,
    "preconditioned-sparse": SHORT + WIDE + PRECONDITIONED + LEAD,
}
OTHERS = {
    "auto-rounds": AUTO_ROUNDS + TABLE + ADMM + FOUR_BITS + "published = true\n",
    "named-update": SHORT + IRIS + ADMM + FOUR_BITS + 'algorithm.edge_update = "zero-sum"\n',
    "patience": COMMON + TASK + LEAD + 'rounds = 40\nrecord.best = "test_size"\nrecord.early_stopping = 2\n',
    "repaired": SHORT + TASK + LEAD,
    "study": SHORT + IRIS + LEAD + '[study]\nvary.algorithm.name = ["lead", "nids"]\n',
    "tuned": SHORT + IRIS + LEAD + BATCHES,
}
LAST_ROUND = 5
"""The stopped runs end after this round, and leave the checkpoint of round 4."""


def write_table() -> None:
    """Write a table with a text column, whose one-hot features are collinear with the intercept."""
    lines = ["age,ward,ill"]
    for row in range(60):
        age = 20 + row * 7 % 53
        ward = ("east", "north", "west")[row % 3]
        ill = ("no", "yes")[age + row * 11 % 31 > 60]
        lines.append(f"{age},{ward},{ill}")
    Path("wards.csv").write_text("\n".join(lines) + "\n")


def write_words() -> None:
    """Write sparse samples with 600 features."""
    lines = []
    for row in range(30):
        columns = sorted({1, 600, *(2 + row * step % 597 for step in (7, 31, 101))})
        entries = " ".join(f"{column}:{1 + (row + column) % 4}" for column in columns)
        lines.append(f"{(-1) ** (row // 2)} {entries}")
    Path("words.libsvm").write_text("\n".join(lines) + "\n")


def write_inputs() -> None:
    """Write the configurations, and copy the code of their tasks from an earlier release."""
    for name, text in (NETWORKS | METHODS | OTHERS).items():
        Path(f"{name}.toml").write_text(text)
    write_table()
    write_words()
    earlier = unpacked("0.11.0") / "runs"
    for name in ("own.py", "units.py", "words.py"):
        shutil.copy2(earlier / name, name)
    shutil.copytree(earlier / "vendored", "vendored")
    sys.path.insert(0, str(Path("vendored").absolute()))


def write_repaired_run() -> None:
    """Stop a run, edit a file that its task imports, and finish it."""
    units = Path("units.py")
    text = units.read_text()
    units.write_text(text + "# before the repair\n")
    with suppress(Stopped):
        decentral.run("repaired.toml", watch=StopAfter(LAST_ROUND))
    units.write_text(text)
    decentral.run("repaired.toml", accept_changes=True)


def write_auto_rounds() -> None:
    """Leave a run with rounds = "auto" twice: stopped in "results", and at its target in "reached"."""
    decentral.run(decentral.load("auto-rounds.toml", ["out=reached"]))
    with suppress(Stopped):
        decentral.run("auto-rounds.toml", watch=StopAfter(LAST_ROUND))


def write_study() -> list:
    """Leave a study whose first run was stopped. Return the models that this run would have ended with."""
    decentral.run_study("study.toml", workers=1, quiet=True)
    stopped = grid.load("study.toml").runs[0].experiment
    models = stop_after_checkpoint(stopped, LAST_ROUND)
    shutil.rmtree(Path("straight") / stopped.folder.name)
    return models


def write_tuning() -> list[float]:
    """Leave a tuning with two trials, and return their costs."""
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=2, goal="grad_norm_sq", workers=1)
    return [trial["cost"] for trial in tuning.done().values()]


def write_runs() -> None:
    """Write all examples into the current folder."""
    write_inputs()
    for name in NETWORKS | METHODS:
        stop_after_checkpoint(decentral.load(f"{name}.toml"), LAST_ROUND)
    with suppress(Stopped):
        decentral.run("named-update.toml", watch=StopAfter(LAST_ROUND))
    for name in NETWORKS:
        finished = decentral.load(f"{name}.toml", ["out=straight"]).folder
        decentral.export(finished, best=name == "best")
    decentral.run("patience.toml")
    write_repaired_run()
    write_auto_rounds()
    expected = {"study": write_study(), "trials": write_tuning()}
    expected["named-update"] = decentral.run(decentral.load("named-update.toml", ["out=reached"])).x.tolist()
    Path("expected.json").write_text(json.dumps(expected) + "\n")
    remove_machine_names()
