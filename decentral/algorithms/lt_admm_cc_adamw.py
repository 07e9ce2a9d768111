"""LT-ADMM-CC with AdamW: the correction of LT-ADMM-CC inside each agent's optimizer, for neural networks.

In round k, each agent takes τ steps of AdamW on the whole model, with the moments m and v. It adds a dual variable λ_i
and a penalty term p_i to its gradient:

    m_i ← β₁ m_i + (1 − β₁) g_i                                      m̂, v̂: corrected for their bias      (1)
    v_i ← β₂ v_i + (1 − β₂) (m̂_i + (g_i − m̂_i)/√N + λ_i + p_i)²                                          (2)
    x_i ← (1 − η·decay) x_i − η (m̂_i + λ_i + p_i)/(√v̂_i + ε)                                             (3)

It then exchanges part k mod K of the model, and leaves the other parts as they are. It compresses the difference
between its model and a replica x̂_i that its neighbors also hold. The disagreement of the replicas moves the model, and
gives p_i and λ_i through a gain G_ij for each edge and entry:

    P_i = min(mean of √v̂_i, root of the running mean of g_i²)        for each block of 256 entries       (4)
    G_i = κ ρ P_i/(K T), or −0.9 max_j w_ij |G_j|                    -> N_i : the larger in magnitude    (5)
    e_i ← round(log₂(√v̂_i / its block's mean)), from −11 to 4        -> N_i : 8 entries of each block    (6)
    q_i = C(x_i − x̂_i) ;  x̂_j ← x̂_j + q_j                            -> N_i : q_i                        (7)
    G_ij = max(min(G_i, G_j), 0.9 w_ij max(|G_i|, |G_j|)) · 2^⌈(e_i + e_j)/2⌉
    p_i = Σ_j w_ij G_ij (x̂_i − x̂_j) ;  λ_i ← λ_i + p_i                                                   (8)
    x_i ← x_i − γ Σ_j w_ij (x̂_i − x̂_j)                                                                   (9)

The dual variable has the units of a gradient, and enters before Adam's division. The gain in (8) is the same at both
ends of an edge, so Σ λ_i = 0. At a fixed point, m̂_i + λ_i = 0 for all i, and hence Σ g_i = 0 without weight decay.
With (2), v sees about as much noise as in the averaged gradient, so the steps are about as long as those of all-reduce.
Adam's division bounds the pull of p, so (9) is needed to keep agents with different data together.

A gain must match Adam's divisor, which P estimates. The second term of (4) prevents λ from raising its own gain. T is τ
η, but falls by at most 5 % in K rounds, because the models need some exchanges to come closer when η decays.

The second term of (5) relays a gain through agents that have no gradient for a block, such as the embedding of a word
that they never see. Its negative sign marks it as relayed, so that an edge between two such agents is weaker than their
edges toward the source. Their compression noise would otherwise drown the source's pull.

The exponents e in (6) adapt the gain to each entry, because gradients may differ by orders of magnitude within a block.
The entries take turns, so each exponent is renewed in every 32nd exchange of its part. The first exchange gives all
entries of a block their mean exponent. An entry with v = 0 has the exponent 0.

Step (9) feeds the compression error back into the next message. With the compressor `eden` and γ > 1/2, (7) therefore
adds only q_j/(1 + ω) to the replicas. With uniform mixing weights, η in (3) is divided by the agent's mass, and w_ij in
(8) is multiplied by it. With SGD, g includes the weight decay, m̂ = m, and both √v̂ + ε and P are replaced by 1 − β₁.
The gain is then G_ij = min(G_i, G_j), without a relay.

With `exchange = "mean"`, the graph is complete, and all agents share one replica c, the common model. There is no p and
no relay. The mean message is compressed again, with the residual r as error feedback, and c moves with the outer
momentum u. Each agent computes (11) and (12) for one range of the part, and only that agent keeps this range of r.
Equations (7) to (9) become:

    q_i = C(x_i − c)                                                 -> mean : q_i, G_i, e_i             (10)
    G = (mean of the G_i) · 2^⌈mean of the e_i⌉ ;  q̄ = mean of the q_i                                   (11)
    q = C(q̄ + r/G) ;  r ← r + G (q̄ − q)                              -> all : q, G                       (12)
    λ_i ← λ_i + G (q_i − q)                                                                              (13)
    u ← μ u + q ;  x_i ← x_i − q_i + q + μ u ;  c ← c + q + μ u                                          (14)

What C drops stays in x_i and in r. The residual r equals the mean of the λ_i, so feeding it back keeps their sum near
0, also while G changes. Each entry of r/G is limited to the root mean square of the q_i. With `eden`, C includes the
factor 1/(1 + ω). A run evaluates c. Because c lacks the last steps, the final model is c + C(mean of the C(x_i − c)),
without that factor.

Args:
    step_size: The step size η, which must be positive.
    local_steps: The number τ of local steps, at least 1.
    parts: The number K of parts, from 1 to the number of blocks.
    optimizer: "adamw", or "sgd" with the momentum `beta1`, which may be 0.
    beta1, beta2, epsilon, weight_decay: AdamW's β₁, β₂ and ε, and the factor called decay in (3).
    warm_up, cosine: The rounds of a linear warm-up of η, and of its cosine decay to a tenth. 0 turns either off.
    exchange: "neighbors" or "mean". The latter has no ρ and γ.
    outer_momentum: The outer momentum μ of "mean", in [0, 1).
    delay: The number D of further gradients, at most K τ, after which (8) and (9), or (13) and (14), apply. The
        exchange overlaps with these gradients. `true` means 1.
    dual_step: The gain κ > 0 of the dual variable. "auto" is 0.25, divided by ⌈D/τ⌉ if there is a delay.
    penalty: The penalty ρ > 0. "auto" is 1, or up to 4/3 with SGD or block gains.
    mixing_step: The mixing step size γ, at least 0. "auto" stays within the stability bound. With 0, only the edges
        whose gain is 0 mix, and they use γ = 1.
    gains: "entry" gives the gains above. "block" gives G_ij = min(G_i, G_j), without a relay.
    compressor: The compressor C. It should be `eden`, or a quantizer that does not clip, with about 4 bits or more.

State:
    x (n, d): The models of the local agents.
    m, v (n, d): The first and second moments.
    raw, roots (n, blocks): The running mean of g² and the mean of √v̂, in each block.
    divisor (n, 1): The divisor T.
    dual (n, d): The dual variables λ_i.
    b (n, d): The penalty terms p_i.
    xh (n + g, d): The replicas x̂, for the local agents and their neighbors.
    gains (n + g, blocks): The gains G of the same agents.
    exponents (n + g, d/8): Their exponents e, in four bits each.
    common, momentum (n, d): The common model c and the outer momentum u of "mean".
    residual (n, d/N): Each agent's range of the residual r of "mean".

Initialization:
    The replicas start at the agents' starting points. If these differ, they are first exchanged uncompressed.

Cost of a round:
    An agent computes τ gradients, and sends one part to all its neighbors. With "mean", it sends 2 (N − 1)/N parts in
    all. An entry takes 4.375 bits by default and 2.375 with `eden:2`, including the scales, G and e.

Convergence:
    There is no proof of convergence. Stability needs (2γ + 3κρ) ℓ < 4, where ℓ is the largest eigenvalue of I − W.
    `tests/tasks/test_follows_all_reduce.py` compares the method with all-reduce on nine kinds of model.

Special cases:
    With one agent, the method is PyTorch's AdamW or SGD. `tests/reductions` checks this.

Related work:
    The method is ours. Equation (8) is the correction of `lt-admm-cc` in form E with the relaxation 1/2. It has x̂_i in
    place of x_i, and the gains as penalties.

References:
    Ren, Bastianello, Johansson, Parisini. 2025. arXiv 2508.15509 (LT-ADMM-CC).
    Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019 (AdamW).
    Douillard et al. Streaming DiLoCo. 2025. arXiv 2501.18512 (parts, for a global mean).
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import floor, inf
from typing import Any, ClassVar, Literal, cast

import numpy as np

from decentral.algorithms import replicas
from decentral.algorithms.base import AUTO, PLAIN, Codec, Number, auto, is_auto
from decentral.algorithms.checks import check_positive
from decentral.algorithms.common_model import CommonModel, CommonState
from decentral.algorithms.delay import exchanges_in_flight, normalize_delay
from decentral.algorithms.facts import Facts
from decentral.algorithms.family import is_own_key
from decentral.algorithms.inner_dual import InnerDual, LocalGains, LocalStep, first_divisor, give_runs, zeros_by_block
from decentral.algorithms.own_optimizer import check_outer_momentum
from decentral.algorithms.parts import check_compressed_parts, check_parts, columns_of_part
from decentral.algorithms.replicas import FOUR_BITS, suits
from decentral.compressors import Quantize
from decentral.compressors.eden import DampedEden, Eden
from decentral.compressors.identity import Integers
from decentral.compressors.row_by_row import RowByRow
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.kernels import entry_gains, namespace
from decentral.kernels import inner_dual as passes
from decentral.kernels.columns import blocks_of
from decentral.kernels.entry_gains import WORDS
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Known, added_later

STABILITY_LIMIT = 4.0
"""The bound on (2γ + 3κρ) ℓ."""
DUAL_STEP = 0.25
"""The default of κ while one exchange is in flight."""


@dataclass
class State(replicas.State):
    """`roots` and `exponents` are None unless each entry has its own gain."""

    roots: Agents | None = None
    exponents: Known | None = None
    divisor: Agents | None = added_later()


@dataclass
class StateWithMean(CommonState):
    x: Agents
    m: Agents
    dual: Agents
    divisor: Agents | None
    memory: Memory | None
    v: Agents | None = None
    raw: Agents | None = None
    roots: Agents | None = None


@dataclass(frozen=True)
class WithReplicas(InnerDual):
    """A `LocalStep` composed with a `Gossip` or a `CommonModel`. Under `join`, the script's optimizer replaces the step."""

    compressor: Codec = FOUR_BITS
    cite: ClassVar[tuple[str, ...]] = ("adamw", "lt-admm-cc")
    step_units: ClassVar[tuple[str, ...] | None] = ()
    state: ClassVar[type | None] = replicas.State  # An estimate of memory would count each other array as a model.

    @property
    def overlaps(self) -> bool:  # type: ignore[override]
        return bool(self.delay)

    def round(self, s: State | StateWithMean, k: int, hood: Neighborhood, oracle: Oracle) -> State | StateWithMean:
        gossip: Any = self.gossip()
        penalty = None
        if not isinstance(s, StateWithMean) and gossip.has_penalty:
            penalty = s.b
        step = LocalStep(self, gossip.gain_factor, gossip.parts, penalty, s.roots)

        def pull(exchange: int) -> None:
            hood.settle(up_to=exchange)
            gossip.pull(s, s.x, s.dual, exchange, hood)

        G = step.run(s, k, hood, oracle, pull)  # (1) to (4); with `delay`, it pulls an earlier exchange
        unbias = 1 / (1 - self.beta2 ** ((k + 1) * self.local_steps))
        receive = gossip.send(s, s.x, LocalGains(G, s.v, s.roots, unbias), k, hood)
        hood.later(receive)
        if not self.delay:
            pull(k)
        return s

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State | StateWithMean:
        check_compressed_parts(self, x.shape[1])
        give_runs(self, x, hood)
        gossip = self.gossip()
        m, dual = np.zeros_like(x), np.zeros_like(x)
        s: State | StateWithMean
        if isinstance(gossip, CommonModel):
            layout = gossip.layout(x.shape[1], hood)
            arrays = {name: namespace(x).zeros((len(x), width), dtype) for name, (width, dtype) in layout.items()}
            s = StateWithMean(x, m, dual, first_divisor(x), oracle.init(x), common=x.copy(), **arrays)
        else:
            xh = hood.starting_points(x)
            gains = hood.zeros_known(zeros_by_block(x))
            s = State(x, m, None, None, dual, np.zeros_like(x), xh, gains, oracle.init(x), divisor=first_divisor(x))
            if gossip.has_exponents:
                s.exponents = namespace(x).zeros((len(gains), gains.shape[1] * WORDS), np.uint32)
        if self.optimizer == "adamw":
            s.v = np.zeros_like(x)
            s.raw = zeros_by_block(x)
        if gossip.has_exponents:
            s.roots = zeros_by_block(x)
        return s

    def gossip(self) -> Gossip | CommonModel:
        raise NotImplementedError

    @staticmethod
    def takes(compressor: Codec) -> bool:
        """Return whether this method is known to work with a compressor."""
        return suits(compressor)

    def codec(self) -> Codec:
        """Return the compressor as it advances the replicas."""
        return self.compressor

    def gain_factor(self) -> float:
        """Return the factor on P/T in a gain."""
        return self.dual_step

    def check(self, facts: Facts) -> list[str]:
        super().check(facts)
        if self.takes(self.compressor) or facts.agents == 1:
            return []
        return [
            f"{self.label} may diverge with this compressor ({self.compressor.name}), because its dual variable accumulates the "
            'compression error: use quantize with norm = "inf" and at least 4 bits, or leave out algorithm.compressor'
        ]


@dataclass
class GossipState:
    """What the gossip remembers, as the module lists it under "State"."""

    xh: Known
    b: Agents
    gains: Known
    exponents: Known | None


@dataclass(frozen=True)
class Gossip:
    """Equations (5) to (9), for any local step. Without `has_penalty` they are (5) to (7) of `primal_dual`.

    Attributes:
        codec: C, as it advances the replicas.
        gain_factor: κ ρ, which the local step needs for the first term of (5).
        mixing: γ, or μ of `primal_dual`.
        has_penalty: Whether b is p, which the local step adds to λ. Otherwise it is the momentum of the gossip.
        has_exponents: Whether each entry has its own gain, and gains are relayed.
        parts: K.
        in_flight: The number of exchanges that may travel at the same time.
    """

    codec: Codec
    gain_factor: float
    mixing: float
    has_penalty: bool
    has_exponents: bool = False
    parts: int = 1
    in_flight: int = 1

    def send(self, s: GossipState, x: Agents, own: LocalGains, k: int, hood: Neighborhood) -> Callable[[], None]:
        """Start exchange k. The returned function waits for it, and updates the replicas, gains and exponents."""
        columns = columns_of_part(x.shape[1], self.parts, k)
        blocks = blocks_of(columns)
        word = entry_gains.word_of(k // self.parts)
        G = own.by_block[:, blocks].copy()
        exponents = []
        if s.exponents is not None:
            arcs = hood.ptr, hood.head, hood.weights
            e = entry_gains.prepare(s.gains, *arcs, own.v, own.roots, G, blocks.start, word, own.unbias)  # (5), (6)
            exponents.append(hood.to_neighbors(Integers(), e, k, 2))
        codec = self.codec
        if self.parts > 1:
            codec = cast(Codec, RowByRow(codec, k % self.in_flight))
        q = hood.to_neighbors(codec, x[:, columns], k, minus=s.xh[:, columns])  # (7)
        gains = [hood.to_neighbors(PLAIN, G.astype(np.float32), k, 1), *exponents]
        started = hood.start(q, *gains)
        hood.vectors -= len(gains)  # Their bytes count, but with 1/256 of the entries they are not vectors.

        def receive() -> None:
            references: Any = (s.xh[:, columns],) + (None,) * len(gains)
            received = hood.finish(started, onto=references)  # (7)
            s.gains[:, blocks] = received[1]
            if s.exponents is not None:
                entry_gains.store_words(s.exponents, blocks, word, received[2])

        return receive

    def pull(self, s: GossipState, x: Agents, dual: Agents, k: int, hood: Neighborhood) -> None:
        """Apply exchange k, which has been received, to the model and the dual variable: (8) and (9)."""
        columns = columns_of_part(x.shape[1], self.parts, k)
        known = passes.Replicas(s.xh, s.gains, s.exponents)
        arcs = passes.Arcs(hood.ptr, hood.head, hood.weights, hood.masses)
        passes.pull(known, arcs, dual, s.b, x, self.mixing, self.has_penalty, columns)


def label_with(optimizer: str) -> str:
    return f"LT-ADMM-CC with {optimizer}"


class _LabelWithOptimizer:
    """The label of `LTADMMCCInner`. It names the optimizer, so it differs between instances."""

    def __get__(self, method: LTADMMCCInner | None, owner: type) -> str:
        if method is not None and method.optimizer == "sgd":
            return label_with("SGD in place of AdamW")
        return label_with("AdamW")


@dataclass(frozen=True)
class LTADMMCCInner(WithReplicas):
    dual_step: Number = AUTO
    delay: bool | int = False  # type: ignore[assignment]
    mixing_step: Number = AUTO
    penalty: Number = AUTO
    parts: int = 1
    gains: Literal["entry", "block"] = "entry"
    exchange: Literal["neighbors", "mean"] = "neighbors"
    outer_momentum: float = 0.0
    name: ClassVar[str] = "lt-admm-cc-inner"
    label: ClassVar[str] = cast(str, _LabelWithOptimizer())
    origin: ClassVar[str] = "ours"
    divides_model: ClassVar[bool] = True
    takes_masses: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive(self, "penalty")
        check_parts(self.parts)
        normalize_delay(self)
        object.__setattr__(self, "dual_step", auto(self.dual_step, DUAL_STEP / exchanges_in_flight(self)))
        # Runs with `Former.NO_INNER_MIXING` have the recursion of mixing_step = 0.
        if not 0 <= auto(self.mixing_step, 0.0) < inf:
            raise ConfigError(
                f'algorithm.mixing_step = {self.mixing_step}: give a finite number, at least 0, or "auto"'
            )
        if self.gains not in ("entry", "block"):
            raise ConfigError(f'algorithm.gains = "{self.gains}": give "entry" or "block"')
        if self.exchange == "mean":
            self._declare_common_model()
        elif self.exchange != "neighbors":
            raise ConfigError(f'algorithm.exchange = "{self.exchange}": give "neighbors" or "mean"')
        elif self.outer_momentum and not is_own_key(self, "outer_momentum"):
            raise ConfigError(
                f'algorithm.outer_momentum = {self.outer_momentum} needs a common model: give exchange = "mean", or leave it out'
            )

    def _declare_common_model(self) -> None:
        check_outer_momentum(self)
        for key in "mixing_step", "penalty":
            if auto(getattr(self, key), 1.0) != 1:
                raise ConfigError(
                    f'algorithm.{key} = {getattr(self, key)} is always 1 with exchange = "mean": leave it out'
                )
            object.__setattr__(self, key, 1.0)
        declarations = {"common": True, "keeps_local_models": True, "evaluate": "common", "state": CommonState}
        for name, value in declarations.items():
            object.__setattr__(self, name, value)

    def gossip(self) -> Gossip | CommonModel:
        if self.exchange == "mean":
            return CommonModel(
                self.compressor, self.dual_step, self._has_entry_gains(), self.parts, self.outer_momentum
            )
        return Gossip(
            self.codec(),
            self.gain_factor(),
            self.mixing_step,
            has_penalty=True,
            has_exponents=self._has_entry_gains(),
            parts=self.parts,
            in_flight=exchanges_in_flight(self),
        )

    def _has_entry_gains(self) -> bool:
        return self.optimizer == "adamw" and self.gains == "entry"

    def codec(self) -> Codec:
        if auto(self.mixing_step, 0.0) > 0.5 and type(self.compressor) is Eden:
            return DampedEden(self.compressor.bits)
        return self.compressor

    def gain_factor(self) -> float:
        return self.dual_step * auto(self.penalty, 1.0)

    # --- defaults and warnings ---

    @staticmethod
    def takes(compressor: Codec) -> bool:
        return suits(compressor) or isinstance(compressor, Eden)

    def check(self, facts: Facts) -> list[str]:
        warnings = super().check(facts) + self._warn_unstable(facts)
        has_masses = facts.degree_per_mass is not None
        if has_masses and self.optimizer == "adamw" and not facts.stochastic:
            # Without gradient noise, an agent's second moment vanishes at its own minimum, and with it the gains of its edges.
            warnings.append(
                f'{self.label} may stall far from the optimum with full gradients and graph.weights = "uniform": '
                'use algorithm.estimator = "sgd", or graph.weights = "metropolis"'
            )
        return warnings

    def _warn_unstable(self, facts: Facts) -> list[str]:
        if facts.agents == 1 or facts.beta_w <= 0 or self.exchange == "mean":
            return []
        largest = _largest_mixing_step(STABILITY_LIMIT, facts.beta_w, self.gain_factor()) + 1e-9  # for rounding
        if auto(self.mixing_step, 0.0) <= largest:
            return []
        remedy = f"it allows at most {floor(100 * largest) / 100:g}, so leave the key out"
        if largest < 0.1:
            remedy = "leave out algorithm.mixing_step, dual_step and penalty"
        return [
            f"algorithm.mixing_step = {self.mixing_step} is beyond the stability bound of {self.label} with these weights, "
            f"(2 mixing_step + 3 dual_step · penalty) · {facts.beta_w:.3g} < 4: {remedy}"
        ]

    def tuned(self, facts: Facts) -> LTADMMCCInner:
        check_compressed_parts(self, facts.d)
        penalty = 1.0
        has_defaults = is_auto(self, "mixing_step") and self.dual_step == DUAL_STEP
        if has_defaults and self._can_mix_strongly():
            penalty = 4 / 3
        penalty = auto(self.penalty, penalty)
        mixing_step = auto(self.mixing_step, self._mixing_step(facts, self.dual_step * penalty))
        return replace(self, step_size=self._step_size(facts), mixing_step=mixing_step, penalty=penalty)

    def _has_close_replicas(self) -> bool:
        """Whether the compressor lets the replicas follow the models closely enough for a γ above 1/2."""
        compressor = self.compressor
        if not self.takes(compressor):
            return False
        if isinstance(compressor, Quantize):
            return compressor.bits > 4 or compressor == FOUR_BITS
        return compressor != Eden(bits=1)

    def _can_mix_strongly(self) -> bool:
        """Whether γ may come near the stability bound."""
        if self._has_entry_gains():  # The gain of an edge may exceed Adam's divisor at one of its ends.
            return False
        mixes_every_step = self.local_steps == 1 and self.parts == 1 and not self.delay
        return mixes_every_step and self._has_close_replicas()

    def _mixing_step(self, facts: Facts, gain: float) -> float:
        """Return the default of γ for the gain κρ. Compression needs a margin to the stability bound."""
        if self.compressor == Eden(bits=1):
            return 0.1
        if self._can_mix_strongly():
            most, limit = 1.0, 3.8
            if self.compressor == Eden(bits=2):  # Its damped replicas give the margin.
                limit = STABILITY_LIMIT
        elif self._has_close_replicas() and self.gains == "entry":
            most, limit = 0.75, 3.6
        else:
            return 0.5  # Saved states of `join` with block gains do not record γ, and rely on this value.
        return float(np.clip(_largest_mixing_step(limit, max(facts.beta_w, 1.0), gain), 0.1, most))


def _largest_mixing_step(limit: float, eigenvalue: float, gain: float) -> float:
    """Return the γ at which (2γ + 3κρ) ℓ reaches the limit, for the eigenvalue ℓ and the gain κρ."""
    return (limit / eigenvalue - 3 * gain) / 2
