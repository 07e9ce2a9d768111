"""Writes tests/compat/f23449f2/runs.

Run it in a folder that has only own.py, units.py and vendored/, with that commit and vendored/ on PYTHONPATH.
"""

import json
import shutil
from contextlib import suppress
from pathlib import Path

from stored_examples import StopAfter, Stopped, remove_machine_names, stop_after_checkpoint

import decentral
from decentral import cli
from decentral.study import grid

SHORT = 'graph.topology = "path:3"\nrecord.every = 2\nrecord.checkpoint = 4\n'
ROUNDS = SHORT + "rounds = 8\n"
TASK = 'problem.task = "own.py:task"\n'
BATCHES = 'algorithm.estimator = { name = "sgd", batch = 4 }\n'
INNER = BATCHES + 'algorithm.name = "lt-admm-cc-inner"\nalgorithm.step_size = 0.02\nalgorithm.weight_decay = 0.1\n'
LEAD = BATCHES + 'algorithm.name = "lead"\nalgorithm.step_size = 0.02\n'
CONVEX = 'data = { name = "iris", split = { name = "dirichlet", alpha = 1.0 }, weighting = "samples" }\nproblem = "softmax"\n'
CASES = {
    "epochs": SHORT + TASK + INNER + 'epochs = 2\nproblem.micro_batch = 2\nalgorithm.compressor = "eden:2"\n',
    "best": ROUNDS + TASK + LEAD + 'record.best = "test_confidence"\nschedule.cosine = 8\n',
    "mean": ROUNDS + TASK + LEAD + 'record.final = "mean"\n',
    "sites": ROUNDS + LEAD + 'problem.task = "own.py:sites"\ndata.weighting = "samples"\n',
    "uniform": ROUNDS + CONVEX + 'graph.weights = "uniform"\nalgorithm = { name = "lt-admm-cc", compressor = "quantize:4" }\n',
}  # fmt: skip
OTHERS = {
    "patience": SHORT + TASK + LEAD + 'rounds = 40\nrecord.best = "test_size"\nrecord.early_stopping = 2\n',
    "repaired": ROUNDS + TASK + LEAD,
    "study": ROUNDS + CONVEX + 'algorithm = { name = "lead", step_size = 0.02, compressor = "quantize:4" }\n'
    + '[study.vary]\nalgorithm.name = ["lead", "nids"]\n',
    "tuned": SHORT + CONVEX + LEAD + "epochs = 1\n",
}  # fmt: skip


def write_repaired_run() -> None:
    """Stop a run, edit a file that its task imports, and finish it."""
    units = Path("units.py")
    text = units.read_text()
    units.write_text(text + "# before the repair\n")
    with suppress(Stopped):
        decentral.run("repaired.toml", watch=StopAfter(5))
    units.write_text(text)
    decentral.run("repaired.toml", accept_changes=True)


def main() -> None:
    for name, text in (CASES | OTHERS).items():
        Path(f"{name}.toml").write_text(text)
    for name in CASES:
        stop_after_checkpoint(decentral.load(f"{name}.toml"), last=5)
        if name != "uniform":
            decentral.export(decentral.load(f"{name}.toml", ["out=straight"]).folder, best=name == "best")
    decentral.run("patience.toml")
    write_repaired_run()

    cli.main(["study", "study.toml"])
    expected = {"study": stop_after_checkpoint(grid.load("study.toml").runs[0].experiment, last=5)}
    for folder in Path("straight").glob("lead-*"):
        shutil.rmtree(folder)
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=2, goal="grad_norm_sq", workers=1)
    expected["trials"] = [trial["cost"] for trial in tuning.done().values()]
    Path("expected.json").write_text(json.dumps(expected) + "\n")
    remove_machine_names()


if __name__ == "__main__":
    main()
