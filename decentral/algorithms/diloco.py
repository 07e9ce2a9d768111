"""DiLoCo: many local steps of AdamW from the common model, then a step of Nesterov's momentum along the mean displacement.

Each agent trains a local model y_i for H steps with an inner optimizer, starting from the common model x. An outer
optimizer treats the mean displacement Δ as a gradient, and updates x with the momentum b:

    y_i = x ;  H steps of the optimizer on y_i, whose moments stay with the agent         (1)
    Δ = C((1/N) Σ_i C(x − y_i))                                    -> mean : C(x − y_i)   (2)
    b ← μ b + Δ ;  x ← x − γ (Δ + μ b)                                                    (3)

With `parts` or `delay`, the method follows Streaming DiLoCo. With K parts, round k applies (2), (3) and the reset
y_i = x only to part k mod K of the parameters, so each part is averaged every K H steps. With a delay of D, the mean
travels during the next D steps, and the part is then reset to x plus those steps. With either key, the agents' models
are the y_i, which differ. A run evaluates and exports x, which every agent has.

Args:
    step_size, optimizer, beta1, beta2, epsilon, weight_decay, warm_up, cosine: The settings of the inner optimizer, as
        in `all-reduce`.
    local_steps: The number H of inner steps, at least 1.
    outer_step: The outer step size γ, which must be positive.
    outer_momentum: The outer momentum μ, in [0, 1).
    compressor: The compressor C, which should be unbiased. The paper has none.
    compress_down: Whether to apply the outer C of (2).
    parts: The number K of parts, from 1 to one for every 256 parameters.
    delay: The delay D, at most K H. `true` means 1. `join` refuses a delay.
    evaluate: "common" evaluates x. "mean" evaluates the mean of the y_i, which costs messages.

State:
    x (n, d): The common model, which is the same in every row. With `parts` or `delay`, this array has the y_i, and
        `common` has x.
    m, s (n, d): The first moment of the inner optimizer, and the square root of its second moment.
    b (n, d): The outer momentum.

Cost of a round:
    An agent computes H gradients, sends one vector of d/K entries, and receives the mean. The bytes are counted as for
    `all-reduce`.

Convergence:
    On heterogeneous data, DiLoCo converges to a biased point. With AdamW, the bias remains even for a small inner step
    size η. The default outer momentum can be too large for a run with few rounds. With a delay and K = H = 1, every
    gradient is taken before a reset, and plain SGD needs η < 1/L.

Special cases:
    With γ = 1, μ = 0 and inner SGD without momentum, DiLoCo is FedAvg. Step (3) is PyTorch's SGD with `nesterov=True`.
    `tests/reductions` checks these identities.

Differences from the paper:
    We saw neither the whole paper nor its authors' code, and took the recursion from public re-implementations. Our
    default is H = 30, which suits short runs. The inner step size changes only between rounds, and all agents have
    equal weights.

    Of Streaming DiLoCo, we saw a summary and the implementation in torchft. There a part is a set of layers, and a mean
    may arrive some steps late and be blended with the local model. Here a part is a range of parameters, and the
    overlapped steps are kept in full.

References:
    Douillard, Feng, Rusu, Chhaparia, Donchev, Kuncoro, Ranzato, Szlam, Shen. DiLoCo: distributed low-communication training of
    language models. 2023. arXiv 2311.08105.
    Douillard et al. Streaming DiLoCo with overlapping communication: towards a distributed free lunch. 2025. arXiv 2501.18512.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal, Self

import numpy as np

from decentral.algorithms.base import PLAIN, Codec
from decentral.algorithms.checks import check_local_steps, check_positive, warn_unbiased
from decentral.algorithms.delay import due_exchange, exchanges_in_flight, normalize_delay
from decentral.algorithms.facts import Facts
from decentral.algorithms.floors import LOCAL_FLOOR
from decentral.algorithms.own_optimizer import OwnOptimizer, check_delayed_mean, check_outer_momentum, down_compressor
from decentral.algorithms.parts import check_compressed_parts, check_parts, columns_of_part, part_sizes
from decentral.estimators import Memory, Oracle
from decentral.estimators.optimizers import segments_of
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents | None
    b: Agents
    memory: Memory | None


@dataclass
class StreamingState(State):
    """`x` holds the local models, which are y in the equations, and `common` holds their x."""

    common: Agents


@dataclass
class LongDelayState(StreamingState):
    """`sent` has an equal share of its columns for each part in flight, with y as it was when that part was sent."""

    sent: Agents


@dataclass(frozen=True)
class DiLoCo(OwnOptimizer):
    local_steps: int = 30
    outer_step: float = 0.7
    outer_momentum: float = 0.9
    compressor: Codec = PLAIN
    compress_down: bool = True
    parts: int = 1
    delay: bool | int = False
    evaluate: Literal["common", "mean"] = "common"
    name: ClassVar[str] = "diloco"
    label: ClassVar[str] = "DiLoCo"
    divides_model: ClassVar[bool] = True
    origin: ClassVar[str] = "reading"
    common: ClassVar[bool] = True
    floor: ClassVar[str | None] = LOCAL_FLOOR
    cite: ClassVar[tuple[str, ...]] = ("diloco", "streaming-diloco")
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        check_local_steps(self)
        check_positive(self, "outer_step")
        check_outer_momentum(self)
        check_parts(self.parts)
        normalize_delay(self)

    @property
    def departure(self) -> str:  # type: ignore[override]
        departures = {
            "inner SGD": self.optimizer == "sgd",
            "compressed": self.compressor != PLAIN,
            f"{self.parts} parts": self.parts > 1,
            "delayed": self.delay,
        }
        return ", ".join(text for text, applies in departures.items() if applies)

    @property
    def overlaps(self) -> bool:  # type: ignore[override]
        return bool(self.delay)

    @property
    def keeps_local_models(self) -> bool:  # type: ignore[override]
        """Whether the agents' models differ from the common one between rounds."""
        return self.parts > 1 or bool(self.delay)

    @property
    def state(self) -> type | None:  # type: ignore[override]
        if self.keeps_local_models:
            return StreamingState
        return None

    def tuned(self, facts: Facts) -> Self:
        check_compressed_parts(self, facts.d)
        return super().tuned(facts)

    def check(self, facts: Facts) -> list[str]:
        return super().check(facts) + warn_unbiased(self, facts.d)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        check_delayed_mean(self, hood)
        check_compressed_parts(self, x.shape[1])
        if self.delay > 1:
            width = exchanges_in_flight(self) * max(part_sizes(x.shape[1], self.parts))
            sent = np.zeros_like(x, shape=(len(x), width))
            return LongDelayState(x, *self.moments(x), np.zeros_like(x), oracle.init(x), x.copy(), sent)
        if self.state is StreamingState:
            return StreamingState(x, *self.moments(x), np.zeros_like(x), oracle.init(x), common=x.copy())
        return State(x, *self.moments(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        if isinstance(s, StreamingState):
            return self._streaming_round(s, k, hood, oracle)
        y = self.train(s, k, oracle)  # (1)
        q = hood.to_neighbors(self.compressor, s.x - y, k)
        delta = hood.mean(q, back=down_compressor(self))  # (2)
        s.b = self.outer_momentum * s.b + delta  # (3)
        s.x -= self.outer_step * (delta + self.outer_momentum * s.b)
        return s

    def _streaming_round(self, s: StreamingState, k: int, hood: Neighborhood, oracle: Oracle) -> StreamingState:
        oracle.begin(s.memory, s.x, k)
        for t in range(self.local_steps):  # (1)
            if (due := due_exchange(self, k, t)) is not None:
                self._step_beside_mean(s, k, t, due, hood, oracle)
            else:
                self._local_step(s, k, t, oracle)
        part = columns_of_part(s.x.shape[1], self.parts, k)
        q = hood.to_neighbors(self.compressor, s.common[:, part] - s.x[:, part], k)
        if isinstance(s, LongDelayState):
            self._as_sent(s, k)[...] = s.x[:, part]

        def outer_step(delta: Agents) -> None:
            s.b[:, part] = self.outer_momentum * s.b[:, part] + delta  # (3)
            s.common[:, part] -= self.outer_step * (delta + self.outer_momentum * s.b[:, part])

        if self.delay:
            started = hood.start_mean(q, back=down_compressor(self))  # (2)
            hood.later(lambda: outer_step(hood.finish_mean(started)))
        else:
            outer_step(hood.mean(q, back=down_compressor(self)))  # (2)
            s.x[:, part] = s.common[:, part]
        return s

    def _local_step(self, s: StreamingState, k: int, t: int, oracle: Oracle) -> None:
        g = oracle(s.memory, s.x, k, t)
        self.step(s, s.x, g, k, k * self.local_steps + t + 1, segments_of(oracle.problem, s.x, self))

    def _as_sent(self, s: StreamingState, k: int) -> Agents:
        """Return the part of y that round k has sent. With a delay of one step, y has not moved since."""
        part = columns_of_part(s.x.shape[1], self.parts, k)
        if not isinstance(s, LongDelayState):
            return s.x[:, part].copy()
        shares = exchanges_in_flight(self)
        first = k % shares * (s.sent.shape[1] // shares)
        return s.sent[:, first : first + part.stop - part.start]

    def _step_beside_mean(
        self, s: StreamingState, k: int, t: int, due: int, hood: Neighborhood, oracle: Oracle
    ) -> None:
        """Make step t of round k, and reset the part of round `due` to the common model plus the steps since."""
        part = columns_of_part(s.x.shape[1], self.parts, due)
        before = self._as_sent(s, due)
        self._local_step(s, k, t, oracle)
        hood.settle(up_to=due)
        s.x[:, part] -= before
        s.x[:, part] += s.common[:, part]
