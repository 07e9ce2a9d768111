"""Writes tests/compat/RELEASE/runs. Run it in an empty folder with the commit RELEASE on PYTHONPATH."""

import json
import shutil
from pathlib import Path

import numpy as np
from stored_examples import remove_machine_names, stop_after_checkpoint

import decentral
from decentral import cli
from decentral.study import grid

TOWNS = ("n1", "n2", "n10")
SMALL = "rounds = 40\nrecord = { every = 10, checkpoint = 20 }\n"
RING = SMALL + 'graph = "ring:4"\n'
NAMED = SMALL + 'graph = "file:towns.edges"\n'
TABLE = 'data = { name = "file", path = "people.csv", scale = "standard" }\n'
STOPPED = {
    "primal-dual": RING + 'algorithm = { name = "primal-dual", step_size = 0.05 }\n',
    "agent-column": NAMED + TABLE + 'algorithm = { name = "nids" }\n',
    "own-files": NAMED
    + 'data = { name = "file", path = "sites/{agent}.csv", scale = "standard" }\n'
    + 'algorithm = { name = "lt-admm-cc", estimator = { name = "saga", batch = 2 } }\n',
    "sparse": RING + 'data = { name = "file", path = "rows.svm", sparse = true }\nalgorithm = { name = "nids" }\n',
    "attempts": RING + 'faults = [{ round = 10, agents = [1] }]\nalgorithm = { name = "nids" }\n',
}
NETWORK = NAMED + TABLE + 'dtype = "float64"\nproblem = { name = "torch", model = "mlp", params = { hidden = [2] } }\n'
"""A problem whose agents have a common start other than zero."""
COMPRESSED = 'algorithm.step_size = 0.05\nalgorithm.compressor = "quantize:4"\n'
"""Without compression, the stored references would hardly affect the end."""
STOPPED_SINCE_0_3 = {
    **{
        f"network-{name}": NETWORK + COMPRESSED + f'algorithm.name = "{name}"\n'
        for name in ("lt-admm-cc", "lead", "cedas", "cold", "dpdc", "choco-sgd", "beer")
    },
    "network-lt-admm": NETWORK + 'algorithm = { name = "lt-admm", step_size = 0.05 }\n',
    "network-published": NETWORK + COMPRESSED + 'algorithm.name = "lt-admm-cc"\npublished = true\n',
    "unequal-starts": NAMED + COMPRESSED + 'algorithm.name = "choco-sgd"\nproblem = "consensus"\n',
    "lossy": RING + 'network = { loss = 0.2, sleep = 0.1 }\nalgorithm = "lt-admm-cc"\n',
    "pairs": SMALL + 'graph = "one-peer:4"\nalgorithm = { name = "pairs", step_size = 0.05, label = "Ours" }\n',
}
if decentral.__version__ != "0.2.0":
    STOPPED |= STOPPED_SINCE_0_3
OTHERS = {
    "finished": NAMED + TABLE + 'algorithm = { name = "nids" }\n',
    "study": RING + 'algorithm = { name = "nids" }\n[study.vary]\nalgorithm.name = ["primal-dual", "nids"]\n',
    "tuned": 'rounds = 200\ngraph = "ring:4"\nalgorithm = "nids"\nrecord = { every = 20 }\n',
}
NEW_ROWS = [[25.0, "rents"], [60.0, "owns"], [45.0, "rents"]]


def write_files() -> None:
    random = np.random.default_rng(0)
    Path("towns.edges").write_text("n1 n2\nn2 n10\n")
    Path("sites").mkdir()
    people = ["age,home,agent,label"]
    sparse_rows = []
    for town in TOWNS:
        own = ["age,home,label"]
        for row in range(8):
            age = int(random.integers(20, 70))
            home = ("owns", "rents")[row % 2]
            high = age + random.normal(0, 8) > 45
            label = "high" if high else "low"
            own.append(f"{age},{home},{label}")
            people.append(f"{age},{home},{town},{label}")
            sparse_rows.append(f"{int(high)} {1 + row % 5}:{age / 50}")
        Path(f"sites/{town}.csv").write_text("\n".join(own) + "\n")
    Path("people.csv").write_text("\n".join(people) + "\n")
    Path("rows.svm").write_text("\n".join(sparse_rows) + "\n")
    for name, text in (STOPPED | OTHERS).items():
        Path(f"{name}.toml").write_text(text)


def main() -> None:
    write_files()
    finished = decentral.run("finished.toml")
    expected = {
        "finished": finished.x.tolist(),
        "rows": NEW_ROWS,
        "predicted": decentral.predict(finished, NEW_ROWS).tolist(),
        "stopped": {name: stop_after_checkpoint(decentral.load(f"{name}.toml")) for name in STOPPED},
    }
    cli.main(["study", "study.toml"])
    expected["study"] = stop_after_checkpoint(grid.load("study.toml").runs[0].experiment)
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=2, goal="grad_norm_sq", workers=1)
    expected["trials"] = [trial["cost"] for trial in tuning.done().values()]
    Path("expected.json").write_text(json.dumps(expected) + "\n")
    shutil.rmtree("straight")
    remove_machine_names()


if __name__ == "__main__":
    main()
