"""Compare "auto" with a fixed grid of step sizes, on seeded cases from the product of our choices.

    python -m tests.autotune.against_grid [FIRST LAST]     # the seeds; by default 0 to 99

A case costs the rounds until the worst agent reaches its target, or with `sgd` that agent's final error. The grid is the
same for all methods, in units of the problem's smoothness and of the graph.
From seed 60 on, the four main methods run with SAGA, an l2 down to 1e-5, and up to thousands of samples per agent.
"""

import math
import random
import statistics
import sys
import tempfile
import warnings
from collections import defaultdict
from dataclasses import replace
from itertools import product

import numpy as np

import decentral
from decentral.algorithms.lt_admm import coupling
from decentral.errors import DivergedError
from decentral.problems.pooled import objective

METHODS = {
    "form A": {"name": "lt-admm-cc", "form": "A"},
    "form E": {"name": "lt-admm-cc", "form": "E"},
    "LEAD": {"name": "lead"},
    "CEDAS": {"name": "cedas"},
    "COLD": {"name": "cold"},
    "CHOCO-SGD": {"name": "choco-sgd"},
}
ESTIMATORS = ("full", {"name": "sgd", "batch": 8}, {"name": "saga", "batch": 8})
COMPRESSORS = (
    *({"name": "top-k", "fraction": fraction} for fraction in (0.05, 0.1, 0.3)),
    *({"name": "rand-k", "fraction": fraction} for fraction in (0.25, 0.6)),
    {"name": "rand-k", "fraction": 0.2, "contracted": True},
    {"name": "top-k-quantize", "fraction": 0.2},
    *("scaled-sign", "norm-sign", "quantize:2", "quantize:4", "eden:1", "qsgd"),
)
GRAPHS = ("ring:8", "star:6", "torus:3x3", "complete:5", "path:5", "erdos-renyi:8,p=0.5,seed=1")
DATA = (
    {"name": "breast-cancer", "split": "sorted"},
    {"name": "breast-cancer", "split": "iid"},
    {"name": "synthetic", "features": 80, "samples": 15, "split": "sorted"},
    {"name": "synthetic", "features": 40, "samples": 60, "shift": 0.5},
)
METRIC = "grad_norm_sq_worst"
ROUNDS = 1000
EVERY = 10
ALLOWED = 3
FIRST_HARD = 60
MAIN = ("form A", "LEAD", "CEDAS", "COLD")
HARD_DATA = (
    {"name": "breast-cancer", "split": "sorted"},
    {"name": "a9a", "split": "sorted"},
    {"name": "mushrooms", "split": "iid"},
    {"name": "synthetic", "features": 40, "samples": 2000, "shift": 0.5},
)
HARD_COMPRESSORS = ("quantize:8", "quantize:8", "quantize:4", {"name": "top-k", "fraction": 0.3})
HARD_ROUNDS = 12_000
HARD_EVERY = 50


def name_of(seed):
    if seed >= FIRST_HARD:
        return MAIN[seed % len(MAIN)]
    return list(METHODS)[seed % len(METHODS)]


def hard_case(seed):
    draw = random.Random(seed)
    estimator = {"name": "saga", "batch": draw.choice([8, 32])}
    return {
        "published": True,
        "seed": seed,
        "rounds": HARD_ROUNDS,
        "graph": draw.choice(GRAPHS),
        "data": draw.choice(HARD_DATA),
        "problem": {"name": "logistic", "l2": 10.0 ** -draw.randint(2, 5)},
        "algorithm": METHODS[name_of(seed)] | {"compressor": draw.choice(HARD_COMPRESSORS), "estimator": estimator},
        "record": {"every": HARD_EVERY, "metrics": [METRIC]},
        "target": {METRIC: 1e-6},
    }


def case(seed):
    if seed >= FIRST_HARD:
        return hard_case(seed)
    draw = random.Random(seed)
    estimator = ESTIMATORS[seed // len(METHODS) % 3]
    keys = {
        "published": True,
        "seed": seed,
        "rounds": ROUNDS,
        "graph": draw.choice(GRAPHS),
        "data": draw.choice(DATA),
        "problem": {"name": "logistic", "l2": draw.choice([0.02, 0.1])},
        "algorithm": METHODS[name_of(seed)] | {"compressor": COMPRESSORS[seed % 13], "estimator": estimator},
        "record": {"every": EVERY, "metrics": [METRIC]},
    }
    if estimator is not ESTIMATORS[1]:
        level = 3e-3 if name_of(seed) == "CHOCO-SGD" else 1e-6  # It has an error floor.
        keys |= {"target": {METRIC: level}, "rounds": 2 * ALLOWED * ROUNDS}
    return keys


def cost_of_auto(keys):
    """Return the cost, and the outcome."""
    with tempfile.TemporaryDirectory() as out, warnings.catch_warnings(action="ignore"):
        outcome = decentral.run(keys | {"out": out}, try_remedies=False)
        if outcome.status == "target":
            return outcome.rounds, outcome
        if "target" in keys or outcome.status == "diverged":
            return math.inf, outcome
        return float(np.mean(outcome.trace[METRIC][-10:])), outcome


def grid(method, facts, is_hard):
    choices = []
    axes = (4, 1, 16, 0.25, 0.06, 0.015), (0.2, 0.8, 0.05, 0.012, 0.003), (0.4, 1, 0.1)
    if is_hard:  # Flat losses allow longer steps, and these compressors need less caution.
        axes = (16, 4, 8, 2, 32, 1, 64, 0.5, 0.25), (0.9,), (0.5,)
        if method.compressor.name == "top-k":
            axes = (4, 16, 1, 64, 0.25), (0.2, 0.8, 0.05), (0.4, 0.1)
    for step, mixing, reference in product(*axes):
        values = {"step_size": step / facts.L}
        if method.name == "lt-admm-cc":
            values["step_size"] /= method.local_steps
            values["dual_step"] = mixing * method.dual_step / coupling(method, facts)
        else:
            values["mixing_step"] = mixing
        if hasattr(method, "reference_step"):
            values["reference_step"] = reference
        if values not in choices:
            choices.append(values)
    return choices


@np.errstate(all="ignore")
def cost_of(setup, values, level, best):
    """Return the cost of these values, or infinity if they do not learn, or need more rounds than the `best` so far."""
    losses = objective(setup.problem)
    errors = []
    most = HARD_ROUNDS / 2 if setup.rounds == HARD_ROUNDS else 2 * ROUNDS
    count = int(min(best, most)) if level else ROUNDS
    try:
        for k, state in decentral.rounds(replace(setup, method=replace(setup.method, **values)), count):
            if k % setup.resolved.every or (not level and k % 50 and k <= ROUNDS - 10 * EVERY):
                continue
            errors.append(np.square(losses.evaluate(state.x[:1])[1] / len(state.x)).sum())
            if not level or errors[-1] <= level:  # Otherwise one agent shows that the target is missed.
                errors[-1] = np.square(losses.evaluate(state.x)[1] / len(state.x)).sum(axis=1).max()
            if errors[-1] <= level:
                return k
            if not errors[-1] < 1e3 * errors[0]:
                return math.inf
    except DivergedError:
        return math.inf
    if level or np.mean(errors[-10:]) > errors[0] / 3:
        return math.inf
    return float(np.mean(errors[-10:]))


def best_of_grid(keys):
    """Return the lowest cost, and its values."""
    setup = decentral.setup(decentral.configure(**keys), formulas=True, optimum=False, say=lambda text: None)
    best = math.inf, {}
    for values in grid(setup.method, setup.facts, setup.rounds == HARD_ROUNDS):
        cost = cost_of(setup, values, keys.get("target", {}).get(METRIC, 0), best[0])
        if cost < best[0]:
            best = cost, values
    return best


def main(first=0, last=99):
    ratios = defaultdict(list)
    for seed in range(first, last + 1):
        best, values = best_of_grid(case(seed))
        cost, outcome = cost_of_auto(case(seed))
        keys = case(seed)
        print(seed, keys["algorithm"], keys["data"]["name"], keys["problem"]["l2"], keys["graph"])
        chosen = ", ".join(f"{key} {outcome.record['parameters'][key]:.2g} for {values[key]:.2g}" for key in values)
        print(f"    {cost:.4g} against {best:.4g} in attempt {len(outcome.record['attempts'])}: {chosen}", flush=True)
        if best < math.inf:
            ratios[name_of(seed)].append(cost / best)
    for name, own in ratios.items():
        within = sum(ratio <= 2 for ratio in own)
        print(f"{name}: median {statistics.median(own):.2f}, largest {max(own):.2f}, {within} of {len(own)} within 2")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
