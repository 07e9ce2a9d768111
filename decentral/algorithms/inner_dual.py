"""The local step of `lt_admm_cc_adamw`, `primal_dual` and `pairs`: AdamW or SGD with a dual variable inside.

It computes their equations (1) to (4). Under `join`, the script's optimizer takes its place; see `torch/loop/optimizer/dual.py`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import sqrt
from typing import Annotated, ClassVar, Literal, Protocol

import numpy as np

from decentral.algorithms.base import AUTO, Number, auto
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.delay import due_exchange
from decentral.algorithms.facts import Facts
from decentral.algorithms.own_optimizer import AdamWOrSGD
from decentral.estimators import Memory, Oracle
from decentral.estimators.optimizers import scheduled, segments_of
from decentral.kernels import inner_dual as passes
from decentral.kernels.columns import blocks_of
from decentral.kernels.primal_dual import BLOCK
from decentral.neighborhood import Neighborhood
from decentral.problems.neural import Segment, whole_rows
from decentral.roles import Role
from decentral.state import Agents, Array

SLOWEST_FALL = 0.95
"""The sum T of step sizes that divides a gain shrinks by at most this factor between two exchanges of a part.

When the step size decays, the differences between the models need some exchanges to shrink too. Without this limit the
dual variable would grow large near a step size of 0, and ruin a warm restart or an extension of the run.
"""


class OptimizerState(Protocol):
    """The part of a state that (1) to (4) use.

    Attributes:
        v, raw: They are None with SGD.
        divisor: T of the last gain, (n, 1). It is None in an old run, which has no `SLOWEST_FALL`.
    """

    x: Agents
    m: Agents
    v: Agents | None
    raw: Agents | None
    dual: Agents
    memory: Memory | None
    divisor: Agents | None


@dataclass(frozen=True)
class InnerDual(AdamWOrSGD):
    """The keys of a method that has a `LocalStep`, and their checks."""

    step_size: Number = AUTO
    local_steps: int = 1
    optimizer: Literal["adamw", "sgd"] = "adamw"
    beta1: float = 0.9
    beta2: float = 0.95
    epsilon: float = 1e-8
    weight_decay: float = 0.01
    warm_up: Annotated[int, Role.FROM_NOW_ON] = 0
    cosine: Annotated[int, Role.FROM_NOW_ON] = 0
    dual_step: float = 0.5
    delay: bool = False
    divides_steps: ClassVar[bool] = True  # Adam would cancel a factor on the gradient.
    adamw_keeps_weights: ClassVar[bool] = True  # The dual variable enters before Adam's division.

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive(self, "dual_step")
        check_local_steps(self)

    def _step_size(self, facts: Facts) -> float:
        return auto(self.step_size, 0.03 / facts.L if facts.L else self.usual_step)


@dataclass
class LocalGains:
    """What a local step tells the exchange.

    Attributes:
        by_block: The first term of (5) in `lt_admm_cc_adamw`, (n, blocks).
        v: The second moment, (n, d). `unbias` times v is v̂. Only the exponents need it, and `roots`.
        roots: The mean of √v̂ in each block.
    """

    by_block: Agents
    v: Agents | None
    roots: Agents | None
    unbias: float = 1.0


@dataclass(frozen=True)
class LocalStep:
    """The fused optimizer of a configured run.

    Attributes:
        method: It has the optimizer's keys.
        gain_factor: The factor on P/T in a gain.
        parts: The number of rounds between two exchanges of an entry.
        penalty: What (2) and (3) add to the gradient beside the dual variable, if anything.
        roots: The array that gets the means of √v̂, (n, blocks), if the method needs them.
    """

    method: InnerDual
    gain_factor: float
    parts: int = 1
    penalty: Agents | None = None
    roots: Agents | None = None

    def run(self, s: OptimizerState, k: int, hood: Neighborhood, oracle: Oracle, pull: Callable[[int], None]) -> Agents:
        """Make the local steps of round k, and return the gain of each block.

        With `delay`, `pull(j)` applies the exchange of round j after the gradient with which it is due.
        """
        method = self.method
        eta = scheduled(method, k)
        segments = whole_rows(s.x.shape[1], method.weight_decay)
        roots = None
        oracle.begin(s.memory, s.x, k)
        for t in range(method.local_steps):
            g = oracle(s.memory, s.x, k, t)
            if method.optimizer == "adamw":
                segments = segments_of(oracle.problem, s.x, method)
            if (due := due_exchange(method, k, t)) is not None:
                pull(due)
            if t == method.local_steps - 1 and s.raw is not None:
                roots = self._room_for_roots(s.raw)
            self._step(s, g, roots, eta, k * method.local_steps + t + 1, hood, segments)
            del g  # It would otherwise stay in memory beside the next gradient.
        P = self._preconditioner(s, roots, (k + 1) * method.local_steps)
        runs = segments[0].runs
        if (runs[:, 1] != 1).any():  # T in the gain P/T is that of each group.
            P = P / hood.give(_largest_scales(runs, P))
        return self._gains(s, P, eta * method.local_steps)

    def _room_for_roots(self, raw: Agents) -> Agents:
        if self.roots is None:
            return np.empty_like(raw)
        return self.roots

    def _step(
        self,
        s: OptimizerState,
        g: Agents,
        roots: Agents | None,
        eta: float,
        n: int,
        hood: Neighborhood,
        segments: list[Segment],
    ) -> None:
        """Make step n = 1, 2, … of the optimizer: (1) to (3). `roots`, unless it is None, gets the means of √v̂."""
        method = self.method
        if g.dtype != s.x.dtype or not g.flags.c_contiguous:  # A user's gradient may have any layout and type.
            g = g.astype(s.x.dtype).copy()
        numbers = passes.StepNumbers(
            eta,
            method.beta1,
            method.beta2,
            unbias1=1 / (1 - method.beta1**n),
            unbias2=1 / (1 - method.beta2**n),
            epsilon=method.epsilon,
            shrink=1 / sqrt(hood.graph.n_agents),
        )
        runs = _all_runs(segments, s.x.shape[1], hood)
        passes.step(g, s.dual, self.penalty, s.x, s.m, s.v, s.raw, roots, runs, numbers)

    def _preconditioner(self, s: OptimizerState, roots: Agents | None, n: int) -> Agents:
        """Return P of (4) after n steps, (agents, blocks)."""
        if s.raw is None or roots is None:
            return zeros_by_block(s.x) + (1 - self.method.beta1)
        P: Agents = np.minimum(roots, np.sqrt(s.raw / (1 - self.method.beta2**n)))
        return P

    def _gains(self, s: OptimizerState, P: Agents, T: float) -> Agents:
        """Return the gains after a round whose step sizes add up to T."""
        if not T:
            return P * 0.0
        G = P * (self.gain_factor / (self.parts * T))
        if s.divisor is not None:
            s.divisor[...] = np.maximum(SLOWEST_FALL ** (1 / self.parts) * s.divisor, T)
            G *= T / s.divisor
        return G


def give_runs(method: InnerDual, x: Agents, hood: Neighborhood) -> None:
    """Put the table of a step without parameter groups on the GPU, so that such rounds copy nothing to it."""
    if hood.device is not None:
        d = x.shape[1]
        hood.device.give_table(_all_runs(whole_rows(d, method.weight_decay), d, hood))


def first_divisor(x: Agents) -> Agents:
    """Return `OptimizerState.divisor` before the first round."""
    return np.zeros_like(x, shape=(len(x), 1))


def _all_runs(segments: list[Segment], d: int, hood: Neighborhood) -> Array:
    """Return the runs over the entries of all local rows. Each agent's step size is divided by its mass."""
    masses = np.ones(hood.n)
    if hood.mixing.masses is not None:
        masses = hood.mixing.masses[hood.agents]
    parts = []
    for segment in segments:
        rows = np.arange(hood.n)[segment.rows]
        runs = np.tile(segment.runs, (len(rows), 1, 1))
        runs[:, :, 0] += d * rows[:, None]
        runs[:, :, 1] /= masses[rows, None]
        parts.append(runs.reshape(-1, 3))
    return np.concatenate(parts)


def _largest_scales(runs: Array, P: Agents) -> Array:
    """Return the largest factor on the step size in each block, on the CPU. It is the same for all agents."""
    scales = np.zeros(P.shape[1], P.dtype)
    begin = 0
    for end, scale, _ in runs.tolist():
        blocks = blocks_of(slice(begin, int(end)))
        scales[blocks] = np.maximum(scales[blocks], scale)
        begin = int(end)
    return scales


def zeros_by_block(x: Agents) -> Agents:
    """Return a zero for each block of each row, (n, blocks)."""
    return np.zeros_like(x, shape=(len(x), -(-x.shape[1] // BLOCK)))
