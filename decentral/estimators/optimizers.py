"""The AdamW step, the step-size schedule and the checks of their keys, which methods and estimators share.

    m ← β₁ m + (1 − β₁) g ;   s ← √(β₂ s² + (1 − β₂) g²)
    x ← (1 − η λ) x − η m̂/(ŝ + ε),       m̂ = m/(1 − β₁ⁿ), ŝ = s/√(1 − β₂ⁿ) in step n = 1, 2, …

Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019. s is the root of what they call v.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.estimators import LOCAL
from decentral.kernels.columns import column_ranges
from decentral.kernels.inner_dual import blend
from decentral.problems.neural import NeuralProblem, Segment, whole_rows
from decentral.state import Agents, Array

LAST = 0.1
"""The fraction of the step size at which the cosine schedule ends."""
ADAMW_FLOOR = "steps of AdamW do not shrink near the optimum"
"""The `floor` of methods that step with AdamW."""


def check_adamw(o: Any, table: str) -> None:
    """Raise ConfigError unless beta1, beta2, epsilon, weight_decay, warm_up and cosine of o are in their ranges."""
    _check_optimizer(o, table, "beta1", "beta2")
    if not 0 < o.epsilon < math.inf:
        raise ConfigError(f"{table}.epsilon = {o.epsilon}: give a positive finite number")


def check_momentum(o: Any, table: str, *more: str) -> None:
    """Raise ConfigError unless momentum, weight_decay, warm_up and cosine of o are in their ranges; `more` are like momentum."""
    _check_optimizer(o, table, "momentum", *more)


def check_gradients(label: str, estimator: str) -> None:
    """Raise ConfigError if a method that has an optimizer inside is given a local optimizer as its estimator."""
    if estimator in LOCAL:
        raise ConfigError(f'{label} has its own optimizer, and so has estimator "{estimator}": use estimator "sgd"')


def _check_optimizer(o: Any, table: str, *factors: str) -> None:
    for name in factors:
        if not 0 <= getattr(o, name) < 1:
            raise ConfigError(f"{table}.{name} = {getattr(o, name)}: give a number from 0 to below 1")
    if not 0 <= o.weight_decay < math.inf:
        raise ConfigError(f"{table}.weight_decay = {o.weight_decay}: give a finite number, at least 0")
    check_schedule(o, table)


def check_schedule(o: Any, table: str) -> None:
    """Raise ConfigError unless warm_up and cosine of o are numbers of rounds."""
    for name in ("warm_up", "cosine"):
        if getattr(o, name) < 0:
            raise ConfigError(f"{table}.{name} = {getattr(o, name)}: give a number of rounds, or 0 for none")


def scheduled(o: Any, k: int) -> float:
    """Return the step size of round k for the settings `o`.

    It rises linearly to ``o.step_size`` over ``o.warm_up`` rounds, and decays along a cosine to the fraction `LAST` at round ``o.cosine``.
    """
    eta: float = o.step_size
    if o.warm_up:
        eta *= min(1.0, (k + 1) / o.warm_up)
    if o.cosine:
        eta *= LAST + (1 - LAST) * (1 + math.cos(math.pi * min(1.0, k / o.cosine))) / 2
    return eta


def segments_of(problem: Any, x: Agents, o: Any, merge: Callable[[Array], Array] | None = None) -> list[Segment]:
    """Return `NeuralProblem.segments` for a step of the optimizer `o` on x, after the gradient. Any problem is accepted."""
    if isinstance(problem, NeuralProblem):
        return problem.segments(o.weight_decay, merge)
    return whole_rows(x.shape[1], o.weight_decay)


def places_of(segment: Segment, x: Agents) -> list[tuple[slice, slice]]:
    """Divide a segment into `column_ranges`."""
    return [(segment.rows, columns) for columns in column_ranges(x[segment.rows])]


def adamw(
    o: Any, eta: float, n: Any, x: Agents, m: Agents, s: Agents, g: Agents, segments: list[Segment] | None = None
) -> None:
    """Make step n = 1, 2, … of AdamW with step size eta, in place on x, m and s.

    `o` holds beta1, beta2, epsilon and weight_decay. If the agents have made different numbers of steps, `n` is a column with one
    entry per agent, in the dtype of x.
    """
    if len(g) < len(x):  # the mean gradient of all agents
        g = np.broadcast_to(g, x.shape)
    for segment in segments or whole_rows(x.shape[1], o.weight_decay):
        steps = n
        if getattr(n, "ndim", 0):
            steps = n[segment.rows]
        for at in places_of(segment, x):
            _adamw_on_range(o, eta, segment.runs_in(at[1]), steps, x[at], m[at], s[at], g[at])


def _adamw_on_range(o: Any, eta: float, runs: Array, n: Any, x: Agents, m: Agents, s: Agents, g: Agents) -> None:
    m *= o.beta1
    m += (1 - o.beta1) * g
    s *= s
    s *= o.beta2
    s += (1 - o.beta2) * (g * g)
    np.sqrt(s, out=s)
    step = s / (1 - o.beta2**n) ** 0.5
    step += o.epsilon
    np.divide(m, step, out=step)
    ends, scales, decays = runs.T
    if len(runs) > 1:
        step *= eta / (1 - o.beta1**n)
        blend(x, step, np.column_stack((ends, 1 - eta * scales * decays, -scales)))
        return
    rate = eta * float(scales[0])
    step *= rate / (1 - o.beta1**n)
    x *= 1 - rate * float(decays[0])
    x -= step
