"""What trials cost, in counted seconds.

A search must return the same values however busy the machine is, so it reads no clock. A price follows from the size of
the problem and the number of gradients, so methods with the same iterates get the same trials. The constants were
measured on one core of an AMD EPYC.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from decentral.algorithms.base import compressor_of
from decentral.algorithms.facts import Facts
from decentral.autotune import surrogate
from decentral.autotune.formulas import Formulas
from decentral.autotune.method import Method, method_of
from decentral.autotune.surrogate import Quadratics
from decentral.estimators import Full
from decentral.estimators.compiled_steps import has_kernel
from decentral.experiment.samples import steps_per_round
from decentral.kinds import kind_of
from decentral.loop import Setup
from decentral.problems.quadratic import Quadratic

CALL = 20e-6
"""Python's overhead for a round, for a compressor, for a call of the oracle, or for an evaluation."""
MODEL_ENTRY = 3e-9
"""The price of an entry of a vector that an agent or an arc holds, per round."""
DATA_ENTRY, DRAWN_ENTRY = 0.25e-9, 1.5e-9
"""The price of an entry of a sample in a full gradient, and in a minibatch."""
SHORTEST_ROW = 30
"""A shorter sample costs as much as this one, because its loss takes the time."""
SPARSE_ROW = 100
"""The entries that a sparse sample counts. Their true mean would depend on the agents of the rank."""
MODULE_CALL = 500e-6
"""PyTorch's overhead for one gradient of one agent."""
SET_UP, SET_UP_PASSES = 0.02, 100
"""The price of an attempt's folder and record, and the passes over the data that its set-up takes."""
NEWTON_GRADIENTS = 60
"""A fit by Newton's method, with its set-up, costs about so many full gradients. A hard one costs far more."""
NEWTON_FITS, UNNOTICED = 3, 0.2
"""Gossip may cost as much as so many such fits, and these seconds."""


class Prices(NamedTuple):
    """The seconds of a round of all agents, and of their full gradients at one point."""

    round: float
    gradient: float


@dataclass
class Budget:
    """The seconds that a search has left."""

    seconds: float

    def spend(self, seconds: float) -> None:
        self.seconds -= seconds


def on_problem(setup: Setup, facts: Facts) -> Prices:
    """Return the prices on the run's own problem, with its estimator."""
    return _with_steps(setup, facts, steps_of(method_of(setup), facts))


def of_run(setup: Setup, facts: Facts) -> Prices:
    """Return the prices of a method without "auto", on any problem. Those of a PyTorch module are rough."""
    steps = steps_per_round(setup.method, Full())
    price = _with_steps(setup, facts, steps)
    if not kind_of(setup.problem).has_module:
        return price
    calls = facts.agents * MODULE_CALL
    return Prices(price.round + steps * calls, price.gradient + calls)


def _with_steps(setup: Setup, facts: Facts, steps: float) -> Prices:
    method, estimator = method_of(setup), setup.oracle.estimator
    entries = facts.d
    if surrogate.has_sparse_samples(setup.problem):
        outputs = facts.d // setup.data.dataset.X.shape[1] if setup.data else 1
        entries = min(facts.d, SPARSE_ROW * max(1, outputs)) * round(DRAWN_ENTRY / DATA_ENTRY)
    samples = facts.d if isinstance(setup.problem, Quadratic) else max(1.0, facts.samples)
    gradient = CALL + facts.agents * (samples * max(entries, SHORTEST_ROW) * DATA_ENTRY + facts.d * MODEL_ENTRY)
    work = steps * gradient
    if facts.stochastic:
        drawn = facts.agents * estimator.cost(facts.samples, math.ceil(steps))
        calls = 1 if has_kernel(setup.problem, estimator) else steps
        work = calls * CALL + drawn * entries * DRAWN_ENTRY
    return Prices(_messages(method, facts, facts.d) + work, gradient)


def beside_newton(setup: Setup, facts: Facts) -> float:
    """Return the seconds that gossip may take on a problem that Newton steps could solve."""
    return UNNOTICED + NEWTON_FITS * NEWTON_GRADIENTS * on_problem(setup, facts).gradient


def on_surrogate(method: Method, facts: Facts, model: Quadratics) -> Prices:
    """Return the prices on the surrogate, with exact gradients."""
    gradient = CALL / 2 + model.n * model.rank * model.d * 2 * DATA_ENTRY
    return Prices(_messages(method, facts, model.d) + steps_of(method, facts) * gradient, gradient)


def steps_of(method: Method, facts: Facts) -> float:
    """Return the mean number of local steps in a round."""
    return steps_per_round(Formulas(method, facts).tuned(), Full())


def _messages(method: Method, facts: Facts, d: int) -> float:
    calls = 1 if compressor_of(method).name == "identity" else 2
    return calls * CALL + (facts.agents + 2 * facts.edges) * d * MODEL_ENTRY
