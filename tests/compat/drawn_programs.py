"""Record how a release solves drawn programs that give some values and leave the others on "auto".

    PYTHONPATH=CHECKOUT python tests/compat/drawn_programs.py FIRST LAST >> tests/compat/releases/drawn-programs.jsonl

Such a program copies values from an automatic run, rounded and sometimes doubled. A line has its configuration and its
rounds to the target. Programs that miss the target are left out. `test_given_step_sizes.py` runs the others again.
"""

import json
import random
import sys
import tempfile
import warnings

import decentral

ROUNDS = 2000
METHODS = ("lt-admm-cc",) * 7 + ("lead", "cedas", "cold")
COMPRESSORS = ("quantize:8", "quantize:4", "quantize:2", "top-k:6", "top-k:12", "rand-k:5", "rand-k:15", "eden:1")
GRAPHS = ("ring:4", "ring:6", "star:5", "complete:6", "path:4")
COPIED = {"step_size": 0.8, "dual_step": 0.4, "mixing_step": 0.4, "reference_step": 0.4}
"""The probability with which a program gives each value."""


def solve(configuration, rounds=ROUNDS):
    """Return the rounds to the target or None, and the values of the run."""
    with tempfile.TemporaryDirectory() as out:
        outcome = decentral.run(decentral.parse(configuration | {"rounds": rounds, "out": out}), try_remedies=False)
    if outcome.status != "target":
        return None, outcome.record["parameters"]
    return outcome.rounds, outcome.record["parameters"]


def program(seed):
    draw = random.Random(seed)
    estimator = draw.choice([{"name": "full"}, {"name": "saga"}, {"name": "saga"}, {"name": "saga", "batch": 6}])
    algorithm = {"name": draw.choice(METHODS), "compressor": draw.choice(COMPRESSORS), "estimator": estimator}
    configuration = {
        "graph": draw.choice(GRAPHS),
        "data": {"name": "breast-cancer", "split": draw.choice(["iid", "sorted"])},
        "problem": {"name": "logistic", "l2": draw.choice([0.02, 0.1])},
        "published": draw.random() < 0.25,
        "target": {"grad_norm_sq_worst": 1e-8},
        "record": {"every": 10, "metrics": ["grad_norm_sq_worst"]},
        "algorithm": algorithm,
    }
    _, values = solve(configuration)
    values["step_size"] *= draw.choice([1, 1, 1.5, 2])
    for key, probability in COPIED.items():
        if key in values and draw.random() < probability:
            algorithm[key] = float(f"{values[key]:.2g}")
    return configuration


def main(first, last):
    warnings.simplefilter("ignore")
    for seed in range(first, last + 1):
        configuration = program(seed)
        rounds, _ = solve(configuration)
        if rounds:
            line = {"release": decentral.__version__, "seed": seed, "rounds": rounds, "configuration": configuration}
            print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
