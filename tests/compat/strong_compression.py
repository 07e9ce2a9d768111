"""Record how a release solves small problems with LT-ADMM-CC under strong compression, for `test_given_step_sizes.py`.

    PYTHONPATH=CHECKOUT python tests/compat/strong_compression.py >> tests/compat/releases/strong-compression.jsonl

A line has the configuration, the `parameters` of its run.json, and the rounds to the target. Runs that miss it are left out.
"""

import json
import tempfile
from contextlib import suppress

import decentral

CASES = (
    ("A", "rand-k:12", "ring:6"),
    ("A", "quantize:2", "star:5"),
    ("A", "top-k:6", "ring:6"),
    ("E", "rand-k:5", "ring:6"),
    ("E", "rand-k:10", "complete:4"),
    ("E", "quantize:2", "star:5"),
    ("E", "top-k:4", "ring:6"),
)


def configuration(form, compressor, graph):
    return {
        "rounds": 1000,
        "graph": graph,
        "target": {"grad_norm_sq": 1e-9},
        "record": {"every": 10},
        "problem": {"name": "logistic", "l2": 0.3},
        "data": {"name": "synthetic", "features": 24, "samples": 20},
        "algorithm": {"name": "lt-admm-cc", "form": form, "compressor": compressor, "local_steps": 2},
    }


def main():
    for case in CASES:
        table = configuration(*case)
        with tempfile.TemporaryDirectory() as out, suppress(decentral.DecentralError):
            outcome = decentral.run(decentral.parse(table | {"out": out}))
            if outcome.status == "target":
                line = {"release": decentral.__version__, "rounds": outcome.rounds, "configuration": table}
                print(json.dumps(line | {"parameters": outcome.record["parameters"]}))


if __name__ == "__main__":
    main()
