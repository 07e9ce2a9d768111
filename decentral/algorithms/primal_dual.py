"""Primal-dual: AdamW or SGD with a dual variable inside, and quantized heavy-ball gossip with all neighbors.

Each agent takes K steps of AdamW, with the moments m and v, and adds a dual variable λ_i to its gradient. It then
compresses the difference between its model and a replica x̂_i that its neighbors also hold. The disagreement of the
replicas updates the dual variable with the gains G, and the model by heavy-ball gossip with the momentum b:

    m_i ← β₁ m_i + (1 − β₁) g_i                                  m̂, v̂: corrected for their bias           (1)
    H_i = m̂_i + (g_i − m̂_i)/√N + λ_i ;   v_i ← β₂ v_i + (1 − β₂) H_i²                                     (2)
    x_i ← (1 − η·decay) x_i − η (m̂_i + λ_i)/(√v̂_i + ε)           K times (1) to (3)                       (3)
    P_i = min(mean of √v̂_i, root of the running mean of g_i²)    one number per block of 256 entries      (4)
    q_i = C(x_i − x̂_i) ;  x̂_j ← x̂_j + q_j ;  G_i = κ P_i/T       -> N_i : q_i, G_i                        (5)
    λ_i ← λ_i + Σ_j w_ij min(G_i, G_j) (x̂_i − x̂_j)                                                        (6)
    b_i ← μ b_i + Σ_j w_ij (x̂_i − x̂_j) ;  x_i ← x_i − b_i                                                 (7)

The dual variable has the units of a gradient, and enters before Adam's division. The gain in (6) is the same at both
ends of an edge, so Σ λ_i = 0 whatever the agents' second moments are. At a fixed point, m̂_i + λ_i = 0 for all i, and
hence Σ g_i = 0 without weight decay.

With (2), v sees about as much noise as in the averaged gradient, so the learning rate of all-reduce can be kept. P
estimates Adam's divisor, and the second term of (4) prevents λ from raising its own gain. T is the sum of the round's K
step sizes, but falls by at most 5 % per round. Where the step size is 0, G is 0.

With SGD, g includes the weight decay, m̂ = m, and both √v̂ + ε and P are replaced by 1 − β₁.

Args:
    step_size: The step size η, which must be positive.
    local_steps: The number K of optimizer steps, at least 1.
    optimizer: "adamw", or "sgd" with the momentum `beta1`, which may be 0.
    beta1, beta2, epsilon, weight_decay: AdamW's β₁, β₂ and ε, and the factor called decay in (3).
    warm_up, cosine: The rounds of a linear warm-up of η, and of its cosine decay to a tenth. 0 turns either off.
    dual_step: The gain κ of the dual variable, which must be positive.
    mixing_momentum: The momentum μ of the gossip, in [0, 1). "auto" is ((√χ − 1)/(√χ + 1))², where χ is the ratio of
        the largest to the smallest nonzero eigenvalue of I − W.
    delay: Whether to apply (6) and (7) after the next gradient, so that the exchange overlaps with its computation.
    compressor: The compressor C. It should be a quantizer that does not clip, with about 4 bits or more (see
        `replicas.suits`). The default sends 4.25 bits per entry, including its scales and G.

State:
    x (n, d): The models of the local agents.
    m, v (n, d): The first and second moments.
    raw (n, blocks): The running mean of g² in each block.
    dual (n, d): The dual variables λ_i.
    b (n, d): The momenta of the gossip.
    xh (n + g, d): The replicas x̂, for the local agents and their neighbors.
    gains (n + g, blocks): The gains G of the same agents.

Initialization:
    The replicas start at the agents' starting points. If these differ, they are first exchanged uncompressed.

Cost of a round:
    An agent computes K gradients, and sends one message to all its neighbors.

Convergence:
    There is no proof of convergence. `results/own-loop` has measurements on neural networks. On data sorted by label,
    the method is more accurate on the exponential graph than on a ring. Weights that have a gradient at only some
    agents, such as embeddings, learn slowly. Use `lt-admm-cc-inner` for them.

Special cases:
    With one agent, the method is PyTorch's AdamW or SGD. `tests/reductions` checks this.

Related work:
    The method is ours, and has no paper. Its dual recursion comes from LT-ADMM-CC. FSPDA is a close relative, which
    also has one dual variable for each agent.

References:
    Yau, Liu, Wai. A stochastic approximation approach for efficient decentralized optimization on random networks.
    arXiv 2410.18774 (FSPDA).
    Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019 (AdamW).
    Ren, Bastianello, Johansson, Parisini. 2025. arXiv 2508.15509 (LT-ADMM-CC).
"""

from dataclasses import dataclass, replace
from math import sqrt
from typing import ClassVar

from decentral.algorithms.base import AUTO, Number, auto
from decentral.algorithms.facts import Facts
from decentral.algorithms.lt_admm_cc_adamw import Gossip, WithReplicas
from decentral.errors import ConfigError


@dataclass(frozen=True)
class PrimalDual(WithReplicas):
    mixing_momentum: Number = AUTO
    name: ClassVar[str] = "primal-dual"
    label: ClassVar[str] = "Primal-dual"
    origin: ClassVar[str] = "ours"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= auto(self.mixing_momentum, 0.0) < 1:
            raise ConfigError(
                f'algorithm.mixing_momentum = {self.mixing_momentum}: give a number from 0 to below 1, or "auto"'
            )

    def tuned(self, facts: Facts) -> PrimalDual:
        root = sqrt(facts.beta_w / facts.gap) if facts.agents > 1 and facts.gap > 0 else 1.0
        mu = ((root - 1) / (root + 1)) ** 2
        momentum = auto(self.mixing_momentum, mu if mu >= 1e-3 else 0.0)
        return replace(self, step_size=self._step_size(facts), mixing_momentum=momentum)

    def gossip(self) -> Gossip:
        """Return (5) to (7)."""
        return Gossip(self.codec(), self.gain_factor(), self.mixing_momentum, has_penalty=False)
