"""In single precision the difference forms keep their floor, incremental sums drift away.

The incremental forms are written here, as papers and public code have them: they are what the package does not do.
"""

from dataclasses import dataclass, replace
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms
from decentral.algorithms.dpdc import DPDC
from decentral.algorithms.exact_diffusion import ExactDiffusion
from decentral.algorithms.lead import LEAD
from decentral.compressors import build as compressor
from decentral.estimators import Full, Memory, Oracle
from decentral.loop import Setup, rounds
from decentral.state import Agents
from tests.all_cases import repetitions
from tests.cases import hood_of, measure, p100

Q8 = compressor({"name": "quantize", "bits": 8})
LT = {"local_steps": 5, "step_size": 0.1, "dual_step": 0.09, "reference_step": 1.0, "relaxation": 0.5}
STEPS = {
    "lead": {"step_size": 0.3, "mixing_step": 1.0, "reference_step": 0.5},
    "dpdc": {"step_size": 0.3, "penalty": 0.8, "dual_step": 0.5, "reference_step": 0.5},
}
MARKS = (300, 1000, 3000, 10_000)


@dataclass
class State:
    """What an incremental form keeps: h (LEAD), a (DPDC) or ψ, and the running sum of what neighbors sent."""

    x: Agents
    dual: Agents
    h: Agents
    sum: Agents
    memory: Memory | None


def start(x: Any, oracle: Any) -> State:
    return State(x, np.zeros_like(x), np.zeros_like(x), np.zeros_like(x), oracle.init(x))


def matrix(hood: Any) -> Any:
    """W in single precision: its columns sum to 1 only to rounding."""
    W = np.zeros((hood.n, hood.n), hood.dtype)
    W[hood.tail, hood.head] = hood.weights
    W[np.diag_indices(hood.n)] = 1 - W.sum(axis=1)
    return W


class IncrementalLEAD(LEAD):
    """h_w += α W q in the place of replicas, and ŷ − ŷ_w in that of the disagreement."""

    def init(self, x: Any, hood: Any, oracle: Any) -> Any:
        return start(x, oracle)

    def round(self, s: Any, k: int, hood: Any, oracle: Any) -> Any:
        eta = self.step_size
        oracle.begin(s.memory, s.x, k)
        s.x -= eta * oracle(s.memory, s.x, k)
        y = s.x - eta * s.dual
        q = hood.exchange(hood.to_neighbors(self.compressor, y - s.h, k))
        Wq = matrix(hood) @ q
        s.dual += self.mixing_step / (2 * eta) * ((s.h + q) - (s.sum + Wq))
        s.h += self.reference_step * q
        s.sum += self.reference_step * Wq
        s.x -= eta * s.dual
        return s


class IncrementalDPDC(DPDC):
    """b = a − Lap a as a running sum, Lx̂ = a − b + Lap q."""

    def init(self, x: Any, hood: Any, oracle: Any) -> Any:
        return start(x, oracle)

    def round(self, s: Any, k: int, hood: Any, oracle: Any) -> Any:
        q = hood.exchange(hood.to_neighbors(self.compressor, s.x - s.h, k))
        Lq = hood.laplacian(q)
        Lxh = s.h - s.sum + Lq
        s.h += self.reference_step * q
        s.sum += self.reference_step * (q - Lq)
        oracle.begin(s.memory, s.x, k)
        g = oracle(s.memory, s.x, k)
        s.x -= self.step_size * (self.penalty * Lxh + self.dual_step * s.dual + g)
        s.dual += self.step_size * self.dual_step * Lxh
        return s


class PsiED(ExactDiffusion):
    """ψ = x − η g, x ← (I + W)/2 (ψ + x − ψ_old): the dual is implied by ψ, and drifts with the rounding of the matrix."""

    def init(self, x: Any, hood: Any, oracle: Any) -> Any:
        s = start(x, oracle)
        s.h = x.copy()
        return s

    def round(self, s: Any, k: int, hood: Any, oracle: Any) -> Any:
        oracle.begin(s.memory, s.x, k)
        psi = s.x - self.step_size * oracle(s.memory, s.x, k)
        phi = psi + s.x - s.h
        s.h = psi
        s.x = (np.eye(hood.n, dtype=hood.dtype) + matrix(hood)) / 2 @ phi
        return s


def floors(method: Any, marks: tuple[int, ...] = MARKS) -> list[float]:
    """‖∇F(x̄)‖² on P100 in float32: the median of the last 20 rounds before each mark."""
    problem, hood = p100(dtype=np.float32), hood_of(nx.cycle_graph(10), dtype=np.float32)
    found, last = [], []
    for k, state in rounds(Setup(method, hood, Oracle(problem, Full(), hood.agents, hood.seed)), marks[-1]):
        if any(mark - 20 <= k <= mark for mark in marks):
            last.append(measure(problem, state.x)[0])
        if k in marks:
            found.append(float(np.median(last)))
            last = []
    return found


def typical_floors(method: Any, runs: int, marks: tuple[int, ...] = MARKS) -> np.ndarray:
    """The median of `floors` over runs whose step sizes differ by 0.01 %, so that each has other rounding errors."""
    return np.median(
        [floors(replace(method, step_size=method.step_size * (1 + 1e-4 * i)), marks) for i in range(runs)], axis=0
    )


C = {"compressor": Q8}
DIFFERENCES = {
    "lt-admm-cc": algorithms.load("lt-admm-cc")(**LT, **C),
    "lead": LEAD(**STEPS["lead"], **C),
    "exact-diffusion": ExactDiffusion(step_size=0.3),
    "dpdc": DPDC(**STEPS["dpdc"], **C),
    "diging": algorithms.load("diging")(step_size=0.1),
}
INCREMENTAL = {
    "lead": IncrementalLEAD(**STEPS["lead"], **C),
    "exact-diffusion": PsiED(step_size=0.3),
    "dpdc": IncrementalDPDC(**STEPS["dpdc"], **C),
}


@pytest.mark.parametrize("name", DIFFERENCES)
def test_difference_forms_keep_their_floor(name: str) -> None:
    """The table has 4e-16 to 1e-14 from round 1000 on; the floor is a matter of the instance, its constancy not.

    A drift would be above 1e-8 in round 3000. Rounding moves a floor by a factor of up to 4.
    """
    after = typical_floors(DIFFERENCES[name], 3, MARKS[: repetitions(3, 4)])[1:]
    assert max(after) < 1e-12 and after[-1] < 10 * after[0]


@pytest.mark.parametrize("name", INCREMENTAL)
@pytest.mark.long
def test_incremental_forms_drift(name: str) -> None:
    """The table has growth by a factor of 100 and more from round 300 to 3000: LEAD 5e-10 to 2e-7, ED 4e-10 to 4e-8.

    In a single run of LEAD the factor is between 30 and 10,000, depending on the rounding errors.
    """
    first, _, last = typical_floors(INCREMENTAL[name], 5, MARKS[:3])
    assert last > 30 * first
    assert last > 1e4 * floors(DIFFERENCES[name], MARKS[:3])[-1]


@pytest.mark.parametrize("name", INCREMENTAL)
def test_incremental_forms_are_the_same_method(name: str) -> None:
    """What drifts is rounding and nothing else: in the first rounds the iterates agree to single precision."""
    found = []
    for method in (INCREMENTAL[name], DIFFERENCES[name]):
        problem, hood = p100(dtype=np.float32), hood_of(nx.cycle_graph(10), dtype=np.float32)
        *_, (_, state) = rounds(Setup(method, hood, Oracle(problem, Full(), hood.agents, hood.seed)), 50)
        found.append(state.x)
    np.testing.assert_allclose(found[0], found[1], atol=1e-4)
