"""Step sizes on "auto" against the formulas of the methods, and against the best of 40 random choices on the real problem.

Each case draws a method, a graph, data and their partition, l2, a compressor, an estimator and a target. The measure is the
number of rounds until ‖∇F(x̄)‖² reaches the target and stays there, or without a target, until the error has fallen ten digits.
Cases are added until the time is up.

If the chosen step sizes miss the target, "a run" has the rounds of the last attempt of `decentral run`, which restarts with
other step sizes and ends when it first reaches the target. The ratios do not include it.
"""

from __future__ import annotations

import dataclasses
import math
import tempfile
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from decentral import experiment, runner
from decentral.algorithms import load
from decentral.algorithms.amplifiers import biased_gossip
from decentral.algorithms.base import PLAIN
from decentral.autotune.compression import progress
from decentral.autotune.constants import FIELDS
from decentral.autotune.forecast import crossing
from decentral.autotune.surrogate import grad_norm_sq
from decentral.errors import DecentralError
from decentral.loop import Setup
from decentral.preparation.prepare import setup

EXACT = """
lt-admm-cc lt-admm lead cedas cold dpdc dpdc2 beer extra exact-diffusion nids d2 diging atc-tracking proxskip
scaffold scaffnew scafflix sppm-as ef-bv ef21 diana
""".split()
"""Methods that converge to the optimum on any graph, and with relative quantizers.

The list is fixed, so that a new method does not change what a case number stands for.
"""
METHODS = [*EXACT, *["lt-admm-cc", "lead"] * 4, *["d-psgd", "choco-sgd", "fedavg"] * 2]
GRAPHS = (
    "ring:8",
    "ring:32",
    "torus:16",
    "torus:64",
    "star:10",
    "path:6",
    "exponential:16",
    "complete:8",
    "geometric:64",
)
PROBLEMS = {
    "wine": "softmax", "iris": "softmax", "digits": "softmax", "diabetes": "least-squares", "synthetic": "logistic",
    "breast-cancer": "logistic", "mushrooms": "logistic",
}  # fmt: skip
"""Data, and the loss on them."""
COMPRESSORS = (
    "identity", "quantize:8", "quantize:8", "quantize:4", "quantize:2", {"name": "rand-k", "fraction": 0.6},
    {"name": "top-k", "fraction": 0.2}, "scaled-sign",
)  # fmt: skip
ESTIMATORS = (*["full"] * 10, {"name": "saga", "batch": 8}, {"name": "l-svrg", "batch": 8})
TRIALS = 40
ROUNDS = 1000
"""The most rounds of a random choice. Formulas and chosen step sizes get three times as many, so that their ratio is known."""


def cell(number: int) -> experiment.Experiment:
    """A configuration, drawn at random."""
    rng = np.random.default_rng([1, number])

    def draw(choices: Sequence[Any]) -> Any:
        return choices[int(rng.integers(len(choices)))]

    name, data = draw(METHODS), draw([*PROBLEMS])
    algorithm = {"name": name, "estimator": draw(ESTIMATORS)}
    if hasattr(load(name), "compressor"):
        algorithm["compressor"] = draw(COMPRESSORS)
    if name == "lt-admm-cc":
        algorithm["form"] = draw("AEE")
    level = draw([1e-4, 1e-6] if load(name).floor else [None, 1e-6, 1e-10])
    split = "iid" if data == "diabetes" else draw(["sorted", "iid", {"name": "dirichlet", "alpha": 0.3}])
    return experiment.parse({
        "seed": number, "rounds": 3 * ROUNDS, "target": {"grad_norm_sq": level} if level else {}, "algorithm": algorithm,
        "graph": {"topology": draw(GRAPHS)}, "data": {"name": data, "split": split},
        "problem": {"name": PROBLEMS[data], "l2": draw([0.1, 0.1, 0.01, 0.01, 1e-3, 1e-4])},
    })  # fmt: skip


def rounds_to(made: Setup, method: Any, target: float | None, most: float) -> float:
    """Rounds to the target; inf where they are more than `most`."""
    assert made.facts is not None
    level = target / grad_norm_sq(made.problem, np.zeros(made.problem.d)) if target else 1e-10
    before, found = (0, 1.0), math.inf
    try:
        with np.errstate(all="ignore"):
            for k, value in progress(
                dataclasses.replace(made, method=method, facts=None, rounds=None), 0 if target else made.facts.L, 24
            ):
                if not value <= level:
                    found = math.inf
                elif found == math.inf:
                    found = max(1.0, crossing([before, (k, value)], level)) if k else 1.0
                before = k, value
                last = most
                if found != math.inf:  # continue for a while, to see that it stays at the target
                    last = 1.3 * found + 20 if target else 0
                if k >= last or not value < 1e6:
                    break
    except (DecentralError, ArithmeticError, ValueError):  # it diverged
        return math.inf
    return found


def best_of(made: Setup, e: experiment.Experiment, best: float) -> float:
    """Return the fewest rounds among `best` and `TRIALS` random choices of step sizes.

    The choices are drawn around the method's formulas. With biased compression those are a poor guide, so the choices are drawn
    as random fractions of the values without compression.
    """
    facts, raw, rng = made.facts, e.method()[0], np.random.default_rng(e.seed)
    assert facts is not None
    biased = biased_gossip(raw, facts.d)
    for _ in range(TRIALS):
        f = 2 ** rng.uniform(-3, 8)
        like = dataclasses.replace(raw, compressor=PLAIN) if biased else raw
        method = like.tuned(dataclasses.replace(facts, L=facts.L / f, L_max=facts.L_max / f, mu=facts.mu / f))
        less = 2 ** rng.uniform(-7, 0) if biased else 1.0
        free = [name for name in FIELDS if getattr(raw, name, None) == "auto"]
        fields = {
            name: getattr(method, name) * 2 ** rng.uniform(-1.5, 1.5) * (1.0 if name == "reference_step" else less)
            for name in free
        }
        try:
            method = dataclasses.replace(method, **fields, **({"compressor": raw.compressor} if biased else {}))
        except DecentralError:  # out of its range
            continue
        best = min(best, rounds_to(made, method, e.target.get("grad_norm_sq"), min(best, ROUNDS)))
    return best


def rounds_of_a_run(made: Setup, e: experiment.Experiment) -> float:
    """The rounds of the last attempt; inf where it misses the target, or ten digits of ‖∇F(x̄)‖² where there is none."""
    target = e.target or {"grad_norm_sq": 1e-10 * grad_norm_sq(made.problem, np.zeros(made.problem.d))}
    with tempfile.TemporaryDirectory() as out:
        trace = runner.run(experiment.parse(e.table() | {"out": out}), watch=runner.Silent()).trace
        return float(min(trace["round"][trace["grad_norm_sq"] <= target["grad_norm_sq"]], default=math.inf))


def row(number: int) -> dict[str, Any]:
    """The measurements of a case. The ratios are NaN if nothing reaches the target in `ROUNDS`, or before the chosen step sizes."""
    e = cell(number)
    by_formula = setup(e, optimum=False, formulas=True).method  # the data stay for the next set-up
    begin = time.process_time()
    prepared = setup(e, optimum=False)
    spent, target = time.process_time() - begin, e.target.get("grad_norm_sq")
    chosen, formula = (
        rounds_to(prepared, method, target, prepared.resolved.rounds) for method in (prepared.method, by_formula)
    )
    best = best_of(prepared, e, min(chosen, formula))
    compressor = e.algorithm.get("compressor", {})
    baseline = best if best <= ROUNDS or best < chosen else math.nan
    sends = f"{compressor['bits']} bits" if "bits" in compressor else compressor.get("name")
    how = e.algorithm["name"], e.algorithm.get("form"), sends, prepared.oracle.estimator.name
    return {
        "method": " ".join(word for word in how if word not in (None, "identity", "full")),
        "where": f"{e.graph.topology}:{e.graph.agents}, {e.data['name']}, l2 {e.problem['l2']:g}",
        "formula": formula, "chosen": chosen, "best": best, "formula / best": formula / baseline, "chosen / best": chosen / baseline,
        "a run": rounds_of_a_run(prepared, e) if chosen / baseline == math.inf else math.nan, "search, s": spent,
    }  # fmt: skip


def rows(seconds: float) -> list[dict[str, Any]]:
    """The rows of the table, and three with their quantiles."""
    end, table = time.perf_counter() + seconds, [row(0)]
    while time.perf_counter() < end:
        table.append(row(len(table)))
    columns = {
        name: sorted(one[name] for one in table if not math.isnan(one[name])) or [math.nan]
        for name in list(table[0])[2:]
    }
    return table + [
        {"method": what, "where": f"{len(table)} cells"}
        | {name: values[math.ceil(share * len(values)) - 1] for name, values in columns.items()}
        for what, share in (("median", 0.5), ("90 %", 0.9), ("largest", 1.0))
    ]
