"""Pairs: AdamW or SGD with a dual variable inside, and one partner per round, which receives only the low bits of the parameters.

Each agent takes K steps of AdamW, with the moments m and v, and adds a dual variable λ_i to its gradient. P estimates
Adam's divisor. These are the steps of `primal-dual`, also with SGD:

    m_i ← β₁ m_i + (1 − β₁) g_i                                  m̂, v̂: corrected for their bias           (1)
    H_i = m̂_i + (g_i − m̂_i)/√N + λ_i ;   v_i ← β₂ v_i + (1 − β₂) H_i²                                     (2)
    x_i ← (1 − η·decay) x_i − η (m̂_i + λ_i)/(√v̂_i + ε)           K times (1) to (3)                       (3)
    P_i = min(mean of √v̂_i, root of the running mean of g_i²)    one number per block of 256 entries      (4)

Agent i and its partner j then round their models to integers a on a common grid with the spacing Δ. Partners differ
only in the low bits of these integers, so they send only those, and no agent keeps a replica of another. In each block,
the difference d updates the model, and the dual variable with the gain G:

    Δ_i = 1.5 r/7 ;  G_i = κ P_i/(T c)                           -> j : Δ_i, G_i
    a_i = floor(x_i/Δ + u) ,  Δ = max(Δ_i, Δ_j)                  -> j : a_i mod 16, a checksum of a_i     (5)
    e = a_i − a_j, read from the residues as a number from −7 to 7                                        (6)
    d = Δ e. If the checksums contradict e, both first send 8 more bits of a; if they still do, all of a  (7)
    r ← max(largest |d| of the block, 0.8 r)                                                              (8)
    x_i ← x_i − w d                                                                                       (9)
    λ_i ← λ_i + min(G_i, G_j) d                                                                           (10)

The range r follows the largest recent difference in the block, and sets the spacing. `kernels.pairs` has the limits of
Δ, and its value in the first exchange. The dither u is uniform in [0, 1), and the same at both ends. T is the sum of
the round's K step sizes, as in `primal-dual`. The divisor c is the number of rounds that an agent takes to meet its
neighbors, or more where that would be unstable (see `Pairing.cycle`).

The difference d is an unbiased rounding of x_i − x_j, and the partner computes exactly −d. So (9) preserves the mean of
x, and (10) preserves Σ λ_i = 0, whichever exchanges take place. An agent without a partner skips (5) to (10).

To find the partners, `graph.pairing.Pairing` splits the edges of the graph into matchings, which take turns. The
matchings of a static graph depend on how its agents are numbered. The graph's weights are not used. The method is
designed for the topology "one-peer".

Args:
    step_size, local_steps, optimizer, beta1, beta2, epsilon, weight_decay, warm_up, cosine: The settings of the
        optimizer, as in `primal-dual`.
    dual_step: The gain κ > 0 of the dual variable. "auto" is 0.5, or 0.125 with `delay`.
    mixing_step: The mixing step size w, in (0, 1). "auto" is 0.55, or 0.5 with `delay`.
    delay: Whether to apply (8) to (10) after the next gradient, so that the residues travel during its computation.

State:
    x (n, d): The models of the local agents.
    m, v (n, d): The first and second moments.
    raw (n, blocks): The running mean of g² in each block.
    dual (n, d): The dual variables λ_i.
    reaches (n, matchings · blocks): The ranges r, for each matching.
    last: The result of the last exchange.

Cost of a round:
    An agent computes K gradients, and sends two messages to one partner. Together they have 136 bytes per block, or
    4.25 bits per entry. The first repair in (7) adds 256 bytes for its block, and the second 1024.

    An exchange thus has up to four messages, each of which waits for the one before. With `delay`, the second and
    largest overlaps with the gradient, except in recorded rounds. On a GPU, each round waits for the device to learn
    which blocks need a repair.

Convergence:
    There is no proof of convergence. `results/own-loop` has measurements on neural networks. With `delay`, the agents
    stay far apart on data sorted by label. Weights that have a gradient at only some agents, such as embeddings, learn
    slowly. Use `lt-admm-cc-inner` for them.

Special cases:
    With one agent, the method is PyTorch's AdamW or SGD. `tests/reductions` checks this.

Related work:
    The method is ours, and we know no paper on it. Moniqua sends residues in place of keeping replicas. SwarmSGD has
    quantized exchanges in random pairs. FSPDA has one dual variable for each agent, on random edges. MATCHA treats a
    graph as a set of matchings. We read a third party's description of FSPDA's updates, and the abstracts of the
    others.

References:
    Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019 (AdamW).
    Lu, De Sa. Moniqua: modulo quantized communication in decentralized SGD. ICML 2020.
    Nadiradze, Sabour, Davies, Li, Alistarh. Asynchronous decentralized SGD with quantized and local updates. NeurIPS 2021 (SwarmSGD).
    Yau, Liu, Wai. A stochastic approximation approach for efficient decentralized optimization on random networks.
    arXiv 2410.18774 (FSPDA).
    Wang, Sahu, Yang, Joshi, Kar. MATCHA: speeding up decentralized SGD via matching decomposition sampling. arXiv 1905.09435.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, ClassVar

import numpy as np

from decentral import random
from decentral.algorithms.base import AUTO, Number, auto
from decentral.algorithms.facts import Facts
from decentral.algorithms.inner_dual import InnerDual, LocalStep, first_divisor, zeros_by_block
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.graph.pairing import DUAL_STEP, MIXING_STEP, Pairing
from decentral.graph.weights import MixingMatrix
from decentral.kernels import pairs as passes
from decentral.kernels.primal_dual import BLOCK
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.error_tally import squared_norms
from decentral.neighborhood.unreliable import TypicalPairing, Unreliable, working_partners
from decentral.state import Agents, Array, added_later

ByAgent = dict[int, list[Array]]
"""The arrays of a message for each local row."""


@dataclass
class Exchanged:
    """The result of an exchange, as `kernels.pairs.apply` takes it, with a row for each agent."""

    unit: Agents
    """(n, blocks): Δ, which is `INVALID` for an agent that sat out."""
    gain: Agents
    """(n, blocks): min(G_i, G_j)."""
    codes: Agents
    """(n, blocks, BLOCK/2): the own residues."""
    other_codes: Agents
    """(n, blocks, BLOCK/2): the partner's residues."""
    rows: Agents
    """(n, blocks): the row of `repaired` that has a block's differences, or −1."""
    repaired: Agents
    """(n, blocks, BLOCK): e of the repaired blocks, in the first rows."""


@dataclass
class State:
    x: Agents
    m: Agents
    v: Agents | None
    raw: Agents | None
    dual: Agents
    reaches: Agents
    last: Exchanged
    memory: Memory | None
    divisor: Agents | None = added_later()


@dataclass(frozen=True)
class Pairs(InnerDual):
    dual_step: Number = AUTO
    mixing_step: Number = AUTO
    name: ClassVar[str] = "pairs"
    label: ClassVar[str] = "Pairs"
    ignores_mixing: ClassVar[bool] = True
    lacking_properties: ClassVar[dict[str, str]] = {
        "shift": "it rounds the models to a lattice through the origin, so a shift changes the rounding errors",
        "renumbering": "the order in which agents meet follows from their numbers",
    }
    origin: ClassVar[str] = "ours"
    changing: ClassVar[bool] = True
    matchings: ClassVar[bool] = True
    """It cycles through matchings. They depend on the agents' numbering, and an agent that skips rounds could miss one every time."""
    sequential_messages: ClassVar[int] = 2
    cite: ClassVar[tuple[str, ...]] = ("adamw", "moniqua", "swarm-sgd", "fspda", "matcha")
    step_units: ClassVar[tuple[str, ...] | None] = ()

    @property
    def overlaps(self) -> bool:  # type: ignore[override]
        return self.delay

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 < auto(self.mixing_step, 0.5) < 1:
            raise ConfigError(
                f'algorithm.mixing_step = {self.mixing_step} of pairs: give a number above 0 and below 1, or "auto"'
            )

    def tuned(self, facts: Facts) -> Pairs:
        return replace(
            self,
            step_size=self._step_size(facts),
            dual_step=auto(self.dual_step, 0.125 if self.delay else DUAL_STEP),
            mixing_step=auto(self.mixing_step, 0.5 if self.delay else MIXING_STEP),
        )

    def check_mixing(self, mixing: MixingMatrix) -> list[str]:
        """Return the warnings that depend on the graph's matchings, which `Facts` does not describe."""
        return _typical_pairing(mixing).warnings()

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        by_block = zeros_by_block(x)
        n, blocks = by_block.shape
        v, raw = (np.zeros_like(x), by_block) if self.optimizer == "adamw" else (None, None)
        reaches = _zeros(x, np.float32, n, _pairing(hood.mixing).slots * blocks)
        last = Exchanged(
            unit=_zeros(x, np.uint16, n, blocks),
            gain=_zeros(x, np.float32, n, blocks),
            codes=_zeros(x, np.uint8, n, blocks, BLOCK // 2),
            other_codes=_zeros(x, np.uint8, n, blocks, BLOCK // 2),
            rows=_zeros(x, np.int32, n, blocks),
            repaired=_zeros(x, np.int32, n, blocks, BLOCK),
        )
        return State(x, np.zeros_like(x), v, raw, np.zeros_like(x), reaches, last, oracle.init(x), first_divisor(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        def pull(exchange: int) -> None:
            hood.settle()
            self._pull(s, exchange, hood)

        step = LocalStep(self, self.dual_step / _typical_pairing(hood.mixing).cycle)
        G = step.run(s, k, hood, oracle, pull)  # (1) to (4); with `delay`, it pulls the previous exchange
        self._exchange(s, G, k, hood)
        if not self.delay:
            pull(k)
        return s

    def _exchange(self, s: State, G: Agents, k: int, hood: Neighborhood) -> None:
        pairing = _pairing(hood.mixing)
        exchange = _Exchange(s, pairing, k, hood)
        exchange.agree(passes.narrow(G.astype(np.float32)))
        receive_residues = exchange.send_residues()  # (5)
        hood.vectors += 1

        def receive() -> None:
            failed = exchange.verify(receive_residues())  # (6)
            failed_again = exchange.send_more_bits(failed)  # (7)
            exchange.send_integers(failed_again)

        hood.later(receive, sends=True)

    def _pull(self, s: State, k: int, hood: Neighborhood) -> None:
        pairing, last = _pairing(hood.mixing), s.last
        for i in range(hood.n):
            reach = s.reaches[i].reshape(pairing.slots, -1)[pairing.slot(k)]
            exchanged = last.codes[i], last.other_codes[i], last.rows[i], last.repaired[i], last.unit[i], last.gain[i]
            passes.apply(*exchanged, s.x[i], reach, s.dual[i], None, self.mixing_step, 0.0)  # (8), (9), (10)


class _Exchange:
    """The messages of one round for the local agents, which fill `State.last`. Dictionaries are keyed by local row."""

    def __init__(self, s: State, pairing: Pairing, k: int, hood: Neighborhood):
        self.s, self.pairing, self.k, self.hood = s, pairing, k, hood
        self.partners = pairing.partners(k)
        if isinstance(hood.mixing, Unreliable):
            self._drop_failed_pairs(hood.mixing)
        self.paired: list[int] = np.flatnonzero(self.partners[hood.agents] != hood.agents).tolist()
        self.dither = hood.give(random.dither(hood.seed, k))
        self.sums = _zeros(s.x, np.uint32, *s.last.unit.shape)
        self.other_sums = np.zeros_like(self.sums)
        s.last.unit[...] = passes.INVALID
        s.last.rows[...] = -1

    def _drop_failed_pairs(self, network: Unreliable) -> None:
        """Let both partners sit out if one sleeps or a first message is lost. An agent that is awake has sent its own."""
        hood, own = self.hood, self.hood.agents
        scheduled = self.partners
        self.partners = working_partners(network, scheduled, hood.seed, self.k)
        in_vain = scheduled[own] != self.partners[own]
        if hood.asleep is not None:
            in_vain &= ~hood.asleep
        nbytes = 4 * self.s.last.unit.shape[1]  # a unit and a gain of 16 bits for each block
        hood.count_swap(own[in_vain], scheduled, nbytes)

    def agree(self, gains: Agents) -> None:
        """Find the larger Δ and the smaller gain of each pair. The own gains (n, blocks) are given as bfloat16 bits."""
        s, last = self.s, self.s.last
        for i in self.paired:
            reaches = s.reaches[i].reshape(self.pairing.slots, -1)
            reach = passes.begin(reaches, self.pairing.slot(self.k))
            passes.propose(s.x[i], reach, last.unit[i])
        received = self._swap({i: [last.unit[i], gains[i]] for i in self.paired})
        for i, (unit, gain) in received.items():
            last.unit[i] = np.maximum(last.unit[i], unit)
            last.gain[i] = passes.to_float(np.minimum(gains[i], gain))

    def send_residues(self) -> Callable[[], ByAgent]:
        """Start to exchange four bits per entry. Returns a function that waits for those of the partners."""
        s, last = self.s, self.s.last
        for i in self.paired:
            passes.encode(s.x[i], last.unit[i], self.dither, last.codes[i], self.sums[i])
        if (tally := self.hood.tally) is not None:
            with tally.aside():
                for i in self.paired:
                    errors = passes.rounding_errors(*map(self.hood.take, (s.x[i], last.unit[i], self.dither)))
                    tally.of_agents[i] += squared_norms(errors[None])[0]
        return self._start_swap({i: [last.codes[i], self.sums[i]] for i in self.paired})

    def verify(self, received: ByAgent) -> dict[int, Array]:
        """Take the partners' residues. Returns the numbers of the failed blocks of each agent that has some."""
        last = self.s.last
        failed = np.zeros_like(self.sums, dtype=np.uint8)
        for i, (codes, sums) in received.items():
            last.other_codes[i] = codes
            self.other_sums[i] = sums
            passes.verify(last.codes[i], self.sums[i], last.other_codes[i], self.other_sums[i], failed[i])
        marks = self.hood.take(failed)
        return {i: self.hood.give(np.flatnonzero(marks[i])) for i in self.paired if marks[i].any()}

    def send_more_bits(self, failed: dict[int, Array]) -> dict[int, Array]:
        """Repair blocks with eight more bits per entry. Returns the numbers of those that fail again."""
        last = self.s.last
        high = {i: ((self._integers(i, chosen) >> 4) & 255).astype(np.uint8) for i, chosen in failed.items()}
        received = self._swap({i: [bits] for i, bits in high.items()})
        failed_again = {}
        for i, chosen in failed.items():
            count = len(chosen)
            own = high[i], last.codes[i], self.sums[i]
            other = received[i][0], last.other_codes[i], self.other_sums[i]
            marks = _zeros(chosen, np.uint8, count)
            passes.widen(chosen, *own, *other, last.repaired[i, :count], marks)
            last.rows[i][chosen] = self.hood.give(np.arange(count, dtype=np.int32))
            again = np.flatnonzero(self.hood.take(marks))
            if len(again):
                failed_again[i] = chosen[self.hood.give(again)]
        return failed_again

    def send_integers(self, failed: dict[int, Array]) -> None:
        """Repair blocks with all bits of a."""
        last = self.s.last
        integers = {i: self._integers(i, chosen) for i, chosen in failed.items()}
        received = self._swap({i: [a] for i, a in integers.items()})
        for i, chosen in failed.items():
            rows = last.rows[i][chosen]
            last.repaired[i][rows] = integers[i] - received[i][0]

    def _integers(self, i: int, chosen: Array) -> Array:
        a = _zeros(chosen, np.int32, len(chosen), BLOCK)
        passes.integers(self.s.x[i], chosen, self.s.last.unit[i], self.dither, a)
        return a

    def _swap(self, arrays: ByAgent) -> ByAgent:
        """Send each agent's arrays to its partner as one message. Returns the partners' arrays, which have the same shapes."""
        return self._start_swap(arrays)()

    def _start_swap(self, arrays: ByAgent) -> Callable[[], ByAgent]:
        messages = {i: np.concatenate([a.reshape(-1).view(np.uint8) for a in own]) for i, own in arrays.items()}
        wait = self.hood.start_swap(self.partners, messages, self.k)
        return lambda: {i: _unpacked(received, arrays[i]) for i, received in wait().items()}


@lru_cache(maxsize=4)
def _pairing(mixing: MixingMatrix) -> Pairing:
    """Return the matchings of a graph. They are cached, because coloring the edges takes longer than a round."""
    return Pairing(mixing.reliable if isinstance(mixing, Unreliable) else mixing)


@lru_cache(maxsize=4)
def _typical_pairing(mixing: MixingMatrix) -> Pairing:
    return TypicalPairing(mixing) if isinstance(mixing, Unreliable) else _pairing(mixing)


def _zeros(like: Array, dtype: Any, *shape: int) -> Array:
    """Return zeros on the device of another array."""
    return np.zeros_like(like, dtype=dtype, order="C", shape=shape)


def _unpacked(message: Array, like: list[Array]) -> list[Array]:
    """Split bytes into arrays with the types and shapes of the given ones."""
    arrays, start = [], 0
    for a in like:
        arrays.append(message[start : start + a.nbytes].view(a.dtype).reshape(a.shape))
        start += a.nbytes
    return arrays
