"""Writes tests/compat/c1652cce/runs.

Run it in a folder that has only own.py, units.py, sweep.py and vendored/, with that commit and vendored/ on PYTHONPATH.
"""

import json
import runpy
import shutil
from contextlib import suppress
from pathlib import Path

from make_runs_f23449f2 import BATCHES, INNER, LEAD, ROUNDS, SHORT, TASK, write_repaired_run
from stored_examples import StopAfter, Stopped, remove_machine_names, stop_after_checkpoint

import decentral
from decentral import cli
from decentral.study import grid

IRIS = 'data = { name = "iris", split = "sorted" }\nproblem = "softmax"\n'
CONVEX = ROUNDS + IRIS + "algorithm.step_size = 0.02\n"
QUANTIZED = 'algorithm.compressor = "quantize:4"\n'
ADMM = CONVEX + QUANTIZED + 'algorithm.name = "lt-admm-cc"\nalgorithm.local_steps = 3\n'
DELAY = "algorithm.delay = true\n"
DECAY = "schedule = { warm_up = 2, linear = 12 }\n"
MILESTONES = "schedule = { milestones = [4, 5], factor = 0.5 }\n"
"""The step size changes in the first round after the checkpoint, and in the next."""
SHARES = 'schedule = { warm_up = "25%", linear = "100%", milestones = ["75%"] }\n'
NETWORKS = {
    "epochs": SHORT + TASK + INNER + SHARES + "epochs = 2\n",
    "best": ROUNDS + TASK + LEAD + 'record.best = "test_confidence"\ngraph.label = "Chain"\n',
    "sites": ROUNDS + LEAD + 'problem.task = "own.py:sites"\ndata.weighting = "samples"\n',
    "network-admm": ROUNDS + TASK + BATCHES + QUANTIZED + 'algorithm.name = "lt-admm-cc"\nalgorithm.step_size = 0.02\n',
}
METHODS = {
    "admm-A": ADMM + DECAY + 'algorithm.form = "A"\n',
    "admm-B": ADMM + 'algorithm.form = "B"\n',
    "admm-C": ADMM + 'algorithm.form = "C"\n',
    "admm-D": ADMM + 'algorithm.form = "D"\nnetwork.loss = 0.2\n',
    "admm-E": ADMM + MILESTONES + 'algorithm.estimator = { name = "svrg", batch = 4 }\nalgorithm.relaxation = 0.7\n',
    "lt-admm": CONVEX + MILESTONES + 'algorithm.name = "lt-admm"\n',
    "inner-delay": CONVEX + DELAY + DECAY + 'algorithm.name = "lt-admm-cc-inner"\n',
    "primal-dual": CONVEX + DECAY + 'algorithm.name = "primal-dual"\n',
    "primal-dual-delay": CONVEX + DELAY + 'algorithm.name = "primal-dual"\nalgorithm.local_steps = 2\n',
    "dpdc3": CONVEX + 'algorithm.name = "dpdc3"\nalgorithm.compressor = "absolute"\n',
    **{name: CONVEX + QUANTIZED + f'algorithm.name = "{name}"\n' for name in ("dpdc", "dpdc2", "beer")},
    **{name: CONVEX + DECAY + f'algorithm.name = "{name}"\n' for name in ("extra", "diging")},
    **{
        name: CONVEX + f'algorithm.name = "{name}"\n'
        for name in ("d-psgd", "atc-tracking", "momentum-tracking", "powergossip")
    },
}
CHANGED = ROUNDS + TASK + LEAD + 'record.best = "test_confidence"\nschedule.cosine = 12\nproblem.micro_batch = 2\n'
QUADRATIC = 'graph = "ring:4"\nproblem = { name = "quadratic", d = 2 }\nalgorithm.name = "nids"\n'
ENDINGS = {
    "target": QUADRATIC + "target.grad_norm_sq = 1e-3\n",
    "diverged": QUADRATIC + "rounds = 400\nalgorithm.step_size = 50.0\n",
    "fault": QUADRATIC + "rounds = 8\nfaults = [{ round = 4, agents = [1] }]\n",
}
"""Runs whose run.json has entries that the others lack."""
GRAPHS = '[study.vary]\ngraph.topology = ["path:3", "ring:3"]\ngraph.label = ["Chain", "Triangle"]\n'
OTHERS = {
    "changed": CHANGED,
    "patience": SHORT + TASK + LEAD + 'rounds = 40\nrecord.best = "test_size"\nrecord.early_stopping = 2\n',
    "repaired": ROUNDS + TASK + LEAD,
    "study": ADMM + GRAPHS,
    "tuned": SHORT + IRIS + LEAD + SHARES + "rounds = 8\n",
    "graphs": CONVEX + SHARES + 'algorithm.name = "nids"\n[study]\nseeds = 2\n' + GRAPHS,
}


def write_changed_run() -> None:
    """Continue a run of two rounds with other keys and another score. It ends in "straight", and stops in "results"."""
    own = Path("own.py")
    text = own.read_text()
    own.write_text(text.replace("return chances.gather", "return 2 * chances.gather"))
    before = ["rounds=2", "schedule.cosine=0", "problem.micro_batch=0"]
    sources = [decentral.load("changed.toml", [*before, f"out={out}"]) for out in ("straight", "results")]
    folders = [decentral.run(source).folder for source in sources]
    own.write_text(text)
    decentral.run(decentral.load("changed.toml", ["out=straight"]), accept_changes=True)
    with suppress(Stopped):
        decentral.run("changed.toml", accept_changes=True, watch=StopAfter(5))
    for folder in folders:
        shutil.rmtree(folder)


def write_studies() -> dict:
    """Write the studies and the tunings, and return what the tests expect of them."""
    cli.main(["study", "study.toml", "--workers", "1"])
    stopped = grid.load("study.toml").runs[0].experiment
    expected = {"study": stop_after_checkpoint(stopped, last=5)}
    shutil.rmtree(Path("straight") / stopped.folder.name)

    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=2, goal="grad_norm_sq", workers=1)
    expected["trials"] = [trial["cost"] for trial in tuning.done().values()]

    frame = decentral.run_study("graphs.toml", trials=2, goal="grad_norm_sq", workers=1)
    expected["tuned_study"] = {"folder": frame.attrs["folder"], "runs": frame["folder"].tolist()}
    runpy.run_path("sweep.py")
    return expected


def main() -> None:
    for name, text in (NETWORKS | METHODS | ENDINGS | OTHERS).items():
        Path(f"{name}.toml").write_text(text)
    for name in NETWORKS | METHODS:
        stop_after_checkpoint(decentral.load(f"{name}.toml"), last=5)
    for name in NETWORKS:
        decentral.export(decentral.load(f"{name}.toml", ["out=straight"]).folder, best=name == "best")
    for name in [*ENDINGS, "patience"]:
        decentral.run(f"{name}.toml")
    write_changed_run()
    write_repaired_run()
    expected = write_studies()
    Path("expected.json").write_text(json.dumps(expected) + "\n")
    remove_machine_names()


if __name__ == "__main__":
    main()
