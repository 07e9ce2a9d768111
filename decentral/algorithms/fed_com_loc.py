"""FedComLoc: Scaffnew with compressed models, in three variants.

As in Scaffnew, each client takes a random number K of steps from the common model x, which its control variate h_i
corrects. The server averages the local models y_i. The variant "com" compresses the uplink, "global" the downlink, and
"local" the model at which a gradient is taken:

    K ~ Geometric(p), the same for all                                                    (1)
    y_i = x ;  y_i ← y_i − η (g_i(y_i) − h_i)               K times; "local": g_i(C(y_i)) (2)
    ŷ_i = y_i                                               "com": ŷ_i = C(y_i)           (3)
    x = mean(ŷ_i)                                           "global": x = C(mean(ŷ_i))    (4)
    h_i ← h_i + (p/η) (x − ŷ_i)                             for those who take part       (5)

Args:
    step_size, probability, clients, fixed_steps: The step size η, the probability p and the other settings of
        `scaffnew`.
    compressor: The compressor C.
    variant: "com", "global" or "local".
    every_step: Whether "com" compresses the model after each local step, as the paper's pseudocode does. The paper's
        text compresses only the message.
    gossip: Whether the agents average with their neighbors, as in `scaffnew`. They send ŷ_i in place of y_i. The
        variant "global" does not allow it.
    whole_mean: Whether "global" also sends the uncompressed mean, which replaces x in (5). The model x is still
        compressed, but no bytes are saved.

State:
    x (n, d): The common model, which is the same in every row.
    h (n, d): The control variates. They sum to zero over all agents, except in the variant "global" without
        `whole_mean`.

Cost of a round:
    A client computes 1/p gradients on average, sends one vector to the server, and receives one.

Convergence:
    FedComLoc converges only to a neighborhood of the optimum, because it compresses whole models. No convergence
    theorem is known.

Special cases:
    Without compression, FedComLoc is Scaffnew, bit for bit. `tests/reductions` checks this.

Differences from the paper:
    Our round ends with a communication, and its clients are drawn once for the whole round. `gossip`, `fixed_steps` and
    `whole_mean` are our variants.

References:
    Yi, Meinhardt, Condat, Richtárik. FedComLoc: communication-efficient distributed training of sparse and quantized models.
    arXiv 2403.09904.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from decentral.algorithms.base import COMPRESSES_MODEL, PLAIN, Codec, begin
from decentral.algorithms.facts import Facts
from decentral.algorithms.floors import COMPRESSION_FLOOR
from decentral.algorithms.scaffnew import Scaffnew, State
from decentral.errors import ConfigError
from decentral.estimators import Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood


@dataclass(frozen=True)
class FedComLoc(Scaffnew):
    variant: Literal["com", "local", "global"] = "com"
    every_step: bool = False
    whole_mean: bool = False
    compressor: Codec = PLAIN
    name: ClassVar[str] = "fedcomloc"
    label: ClassVar[str] = "FedComLoc"
    lacking_properties: ClassVar[dict[str, str]] = COMPRESSES_MODEL
    origin: ClassVar[str] = "paper"
    floor: ClassVar[str | None] = COMPRESSION_FLOOR
    sparse: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("fedcomloc",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.gossip and self.variant == "global":
            raise ConfigError(
                'algorithm.variant = "global" compresses the mean on a server, but gossip has no server: use "com" or "local"'
            )

    @property
    def departure(self) -> str:  # type: ignore[override]
        whole_mean = self.whole_mean and self.variant == "global"
        changes = {"gossip": self.gossip, "fixed local steps": self.fixed_steps, "uncompressed mean": whole_mean}
        return ", ".join(text for text, applies in changes.items() if applies)

    def check(self, facts: Facts) -> list[str]:
        if self.variant == "global" and not self.whole_mean and self.compressor.omega(facts.d) != 0:
            return [
                f'{self.label}: with variant = "global", the sum of the control variates drifts away from zero, which biases '
                "the model: set whole_mean = true"
            ]
        return []

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        rows, C, variant = begin(self, s, k, hood, oracle), self.compressor, self.variant
        y, h = s.x[rows].copy(), s.h[rows]
        correction = -self.step_size * h
        if variant == "local":
            for t in range(self.steps(k, hood)):
                y -= self.step_size * oracle(s.memory, hood.to_neighbors(C, y, k, 1, t=t).decode(), k, t)
                y -= correction  # (2)
        elif variant == "com" and self.every_step:
            for t in range(self.steps(k, hood)):
                take_steps(oracle, s.memory, y, k, 1, self.step_size, correction, first=t)  # (2)
                y = hood.to_neighbors(C, y, k, 1, t=t).decode()
        else:
            take_steps(oracle, s.memory, y, k, self.steps(k, hood), self.step_size, correction)  # (2)
        q = hood.to_neighbors(C if variant == "com" else PLAIN, y, k)  # (3)
        if variant != "global":
            s.x[...] = mean = self.shared(q, hood)  # (4)
        else:
            mean = hood.mean(q, back=PLAIN if self.whole_mean else C)
            s.x[...] = hood.tell(C, mean, k) if self.whole_mean else mean
        s.h[rows] += self.probability / self.step_size * (mean - q.decode())  # (5)
        return s
