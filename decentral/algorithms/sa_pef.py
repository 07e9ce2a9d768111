"""SA-PEF: FedAvg with compressed updates and error feedback, whose local steps start from a model shifted by the unsent error.

Each client keeps the error e_i that compression has left unsent. It adds the share α of this error to the common model
x before its local steps, and the rest to its update u_i. The server applies the mean of the compressed updates:

    y_i = x + α e_i ;  y_i ← y_i − η g_i(y_i)               τ times                       (1)
    u_i = y_i − x + (1 − α) e_i                                                           (2)
    q_i = C(u_i) ;  e_i ← u_i − q_i                                     -> mean : q_i     (3)
    x ← x + η_g mean(q_i)                                                                 (4)

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size η, which must be positive.
    common_step: The server's step size η_g, which must be positive.
    step_ahead: The share α, in [0, 1]. 0 gives plain error feedback (EF), and 1 gives step-ahead error feedback (SAEF).
    clients: The number of clients in a round. The others keep their errors.
    compressor: The compressor C. It should be contractive, or have a bounded error.

State:
    x (n, d): The common model, which is the same in every row.
    e (n, d): The errors e_i.
    total_error (n, 1): The sum of ‖e_i‖² over all rounds so far.
    energy (n, 1): The total cost of the entries sent so far. It is stored only if C assigns costs to entries.

Cost of a round:
    A client computes τ gradients, sends one compressed vector to the server, and receives an uncompressed one.

Convergence:
    On heterogeneous data, SA-PEF converges to a neighborhood of the optimum.

Special cases:
    Without compression, SA-PEF is FedAvg. `tests/reductions` checks this.

Differences from the paper:
    Our e has the opposite sign. We average over all clients of the round, while a public implementation averages each
    entry over the clients that sent it.

References:
    Redie, Arablouei, Werner. SA-PEF: step-ahead partial error feedback for efficient federated learning. TMLR 2026.
    arXiv 2601.20738.
    Karimireddy, Rebjock, Stich, Jaggi. Error feedback fixes SignSGD and other gradient compression schemes. ICML 2019. arXiv 1901.09847.
    Sahu et al. Rethinking gradient sparsification as total error minimization. NeurIPS 2021: bounded errors.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto, begin
from decentral.algorithms.checks import check_clients, check_local_steps, check_positive, warn_contractive
from decentral.algorithms.compression_error import kept_share
from decentral.algorithms.facts import Facts
from decentral.algorithms.floors import LOCAL_FLOOR
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    e: Agents
    total_error: Agents
    energy: Agents | None
    memory: Memory | None


@dataclass(frozen=True)
class SAPEF(Algorithm):
    local_steps: int = 5
    step_size: Number = AUTO
    common_step: float = 1.0
    step_ahead: float = 0.85
    clients: int | float = 0
    compressor: Codec = PLAIN
    name: ClassVar[str] = "sa-pef"
    label: ClassVar[str] = "SA-PEF"
    origin: ClassVar[str] = "paper"
    common: ClassVar[bool] = True
    floor: ClassVar[str | None] = LOCAL_FLOOR
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("sa-pef",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "common_step")
        check_clients(self)
        if not 0 <= self.step_ahead <= 1:
            raise ConfigError(f"algorithm.step_ahead = {self.step_ahead}: give a number from 0 to 1")

    def tuned(self, facts: Facts) -> SAPEF:
        delta = kept_share(self.compressor, facts) if self.compressor.relative else 0.5
        return replace(self, step_size=auto(self.step_size, delta * facts.step / self.local_steps))

    def check(self, facts: Facts) -> list[str]:
        return warn_contractive(self, facts.d) if self.compressor.relative else []

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        energy = None if self.compressor.prices(x.shape[1]) is None else np.zeros_like(x[:, :1])
        return State(x, np.zeros_like(x), np.zeros_like(x[:, :1]), energy, oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        rows = begin(self, s, k, hood, oracle)
        x, e = s.x[rows], s.e[rows]
        y = x + self.step_ahead * e
        take_steps(oracle, s.memory, y, k, self.local_steps, self.step_size)  # (1)
        u = y - x + (1 - self.step_ahead) * e  # (2)
        q = hood.to_neighbors(self.compressor, u, k)
        sent = q.decode()
        s.e[rows] = u - sent  # (3)
        prices = self.compressor.prices(u.shape[1])
        if s.energy is not None and prices is not None:
            s.energy[rows] += (sent != 0) @ prices[:, None]
        s.total_error += (s.e * s.e).sum(axis=1, keepdims=True)
        s.x += self.common_step * hood.mean(q)  # (4)
        return s


@dataclass(frozen=True)
class EF(SAPEF):
    """EF: SGD with error feedback, which adds what compression left out to the next message.

    EF is the case α = 0 and τ = 1.
    """

    local_steps: int = 1
    step_ahead: float = 0.0
    name: ClassVar[str] = "ef"
    label: ClassVar[str] = "EF"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("ef",)

    @property
    def departure(self) -> str:  # type: ignore[override]
        steps = f"{self.local_steps} local steps" if self.local_steps > 1 else ""
        return ", ".join(filter(None, [steps, f"step ahead {self.step_ahead:g}" if self.step_ahead else ""]))
