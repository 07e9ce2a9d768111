"""AdamW or SGD with a dual variable inside: equations (1) to (4) of `primal_dual` and `pairs`, which differ in their exchange."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import Annotated, Any, ClassVar, Literal, Protocol

import numpy as np

from decentral import kernels
from decentral.algorithms.base import AUTO, Algorithm, Number, auto
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.optimizers import ADAMW_FLOOR, check_adamw, check_gradients, places_of, scheduled, segments_of
from decentral.kernels.columns import blocks_of, column_ranges
from decentral.kernels.primal_dual import BLOCK
from decentral.neighborhood import Neighborhood
from decentral.problems.network import OptimizerRule, Segment, whole_rows
from decentral.roles import Role
from decentral.state import Agents, Array


class OptimizerState(Protocol):
    """The part of a state that (1) to (4) use. With SGD, v and raw are None."""

    x: Agents
    m: Agents
    v: Agents | None
    raw: Agents | None
    dual: Agents
    memory: Memory | None


@dataclass(frozen=True)
class InnerDual(Algorithm):
    """The optimizer and the order of a round. A subclass implements `init`, `_exchange` and `_pull`."""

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
    floor: ClassVar[str | None] = ADAMW_FLOOR
    divides_steps: ClassVar[bool] = True  # Adam would cancel a factor on the gradient.
    adamw_keeps_weights: ClassVar[bool] = True  # The dual variable enters before Adam's division.
    usual_step: ClassVar[float] = 0.001
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "dual_step")
        check_local_steps(self)
        check_adamw(self, "algorithm")
        if self.optimizer not in ("adamw", "sgd"):
            raise ConfigError(f'algorithm.optimizer = "{self.optimizer}": give "adamw" or "sgd"')

    def check(self, facts: Facts) -> list[str]:
        check_gradients(self.label, facts.estimator)
        return []

    @property
    def optimizer_rule(self) -> OptimizerRule:
        return OptimizerRule(is_adamw=self.optimizer == "adamw", weight_decay=self.weight_decay)

    def round(self, s: OptimizerState, k: int, hood: Neighborhood, oracle: Oracle) -> OptimizerState:
        oracle.begin(s.memory, s.x, k)
        eta, K = scheduled(self, k), self.local_steps
        segments = whole_rows(s.x.shape[1], self.weight_decay)
        for t in range(K):
            g = oracle(s.memory, s.x, k, t)
            if self.optimizer == "adamw":
                segments = segments_of(oracle.problem, s.x, self)
            if self.delay and k and not t:
                self._pull(s, k - 1, hood)
            self._step(s, g, eta, k * K + t + 1, hood.graph.n_agents, _per_mass(segments, hood))
            del g  # It would otherwise stay in memory beside the next gradient.
        P = self._divisors(s, (k + 1) * K)
        if any(segment.lr_scale != 1 for segment in segments):  # T in the dual gain P/T is that of each group.
            P = P / hood.give(_largest_scales(segments, P))
        self._exchange(s, P, eta * K, k, hood)
        if not self.delay:
            self._pull(s, k, hood)
        return s

    def _step_size(self, facts: Facts) -> float:
        return auto(self.step_size, 0.03 / facts.L if facts.L else self.usual_step)

    def _step(self, s: OptimizerState, g: Agents, eta: float, n: int, agents: int, segments: list[Segment]) -> None:
        """Make step n = 1, 2, … of the optimizer."""
        if s.raw is not None:
            for columns in column_ranges(g):
                raw = s.raw[:, blocks_of(columns)]
                raw += (1 - self.beta2) * (_block_means(g[:, columns] * g[:, columns]) - raw)
        for segment in segments:
            rate = eta * segment.lr_scale
            arrays = [_part(array, segment) for array in (g, s.dual, self._penalty_term(s), s.x, s.m, s.v)]
            if s.v is not None and _suit_kernel([array for array in arrays if array is not None]):
                betas = (self.beta1, self.beta2)
                bias_corrections = (1 - self.beta1**n, 1 - self.beta2**n)
                kernels.training.adamw(
                    *arrays, rate, *betas, *bias_corrections, self.epsilon, segment.weight_decay, sqrt(agents)
                )
                continue
            for at in places_of(segment, s.x):
                self._plain_step(s, at, g[at], rate, segment.weight_decay, n, agents)

    def _plain_step(
        self, s: OptimizerState, at: tuple[slice, slice], g: Agents, eta: float, decay: float, n: int, agents: int
    ) -> None:
        """Apply (1) to (3) to a part of the rows. The kernel gives the same bits, except that it flushes subnormal numbers."""
        x = s.x[at]
        m = s.m[at]
        correction = s.dual[at]
        if (penalty := self._penalty_term(s)) is not None:
            correction = correction + penalty[at]
        if s.v is None:
            m += (1 - self.beta1) * (g + decay * x - m)  # (1)
            x -= eta / (1 - self.beta1) * (m + correction)  # (3)
            return
        v = s.v[at]
        m += (1 - self.beta1) * (g - m)  # (1)
        unbiased = m / (1 - self.beta1**n)
        H = unbiased + (g - unbiased) / sqrt(agents) + correction
        v += (1 - self.beta2) * (H * H - v)  # (2)
        x *= 1 - eta * decay
        x -= eta * (unbiased + correction) / (np.sqrt(v / (1 - self.beta2**n)) + self.epsilon)  # (3)

    def _divisors(self, s: OptimizerState, n: int) -> Agents:
        """Return P of (4) after n steps, (agents, blocks)."""
        if s.v is None or s.raw is None:
            return zeros_by_block(s.x) + (1 - self.beta1)
        means = np.empty_like(s.raw)
        for columns in column_ranges(s.v):
            means[:, blocks_of(columns)] = _block_means(np.sqrt(s.v[:, columns]))
        P: Agents = np.minimum(means, np.sqrt(s.raw)) / sqrt(1 - self.beta2**n)
        return P

    def _penalty_term(self, s: Any) -> Agents | None:
        """Return what (2) and (3) add to the gradient beside the dual variable, if anything."""
        return None

    def _exchange(self, s: Any, P: Agents, T: float, k: int, hood: Neighborhood) -> None:
        """Make the exchange of round k. P (n, blocks) is that of (4), and T is the sum of the round's step sizes."""
        raise NotImplementedError

    def _pull(self, s: Any, k: int, hood: Neighborhood) -> None:
        """Apply the exchange of round k, which is the last one."""
        raise NotImplementedError


def _part(array: Agents | None, segment: Segment) -> Agents | None:
    if array is None:
        return None
    return array[segment.place]


def _per_mass(segments: list[Segment], hood: Neighborhood) -> list[Segment]:
    """Return the segments, with each agent's step size divided by its mass."""
    if hood.mixing.masses is None:
        return segments
    masses = hood.mixing.masses[hood.agents].tolist()
    divided = []
    for segment in segments:
        for row in range(hood.n)[segment.rows]:
            divided.append(segment._replace(rows=slice(row, row + 1), lr_scale=segment.lr_scale / masses[row]))
    return divided


def _largest_scales(segments: list[Segment], P: Agents) -> Array:
    """Return the largest `lr_scale` in each block, on the CPU."""
    scales = np.zeros(P.shape[1], P.dtype)
    for segment in segments:
        blocks = blocks_of(segment.columns)
        scales[blocks] = np.maximum(scales[blocks], segment.lr_scale)
    return scales


def _suit_kernel(arrays: list[Agents]) -> bool:
    """Return whether the compiled step can take these arrays. A user's gradient may have any layout and type."""
    if kernels.training is None or not isinstance(arrays[0], np.ndarray):
        return False
    return all(array.flags.c_contiguous and array.dtype == arrays[0].dtype for array in arrays)


def zeros_by_block(x: Agents) -> Agents:
    """Return a zero for each block of each row, (n, blocks)."""
    return np.zeros_like(x, shape=(len(x), -(-x.shape[1] // BLOCK)))


def _block_means(a: Agents) -> Agents:
    """Return the mean of each block of a row, (n, blocks). The last block may be shorter."""
    n, d = a.shape
    full_blocks = d // BLOCK
    means = a[:, : full_blocks * BLOCK].reshape(n, full_blocks, BLOCK).mean(axis=2)
    return np.concatenate((means, a[:, full_blocks * BLOCK :].mean(axis=1)[:, None]), axis=1) if d % BLOCK else means  # type: ignore[no-any-return]
