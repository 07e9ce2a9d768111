"""`check_algorithm` finds each way of breaking the contract, and passes every registered method."""

from dataclasses import dataclass, fields, replace
from typing import Annotated, Any

import numpy as np
import pytest

from decentral import algorithms
from decentral.algorithms.base import PLAIN, Algorithm
from decentral.algorithms.d_psgd import ATC, DPSGD, State
from decentral.errors import ConfigError
from decentral.neighborhood.traffic import HEADER
from decentral.state import Agents, Arcs
from decentral.testing import Case, ContractError, check_algorithm

GOSSIP: list[tuple[str, dict[str, Any]]] = [
    ("fedcomloc", {"gossip": True}),
    ("scafflix", {"gossip": True, "common_part": 0.5}),
]


def test_the_baseline_without_communication_breaks_only_the_rules_of_cooperation() -> None:
    with pytest.raises(ContractError, match=r"(?s)breaks 2 rule.*no bytes were sent.*went from"):
        check_algorithm("no-communication")


@pytest.mark.parametrize(
    ("name", "more"), [*((name, {}) for name in algorithms.NAMES if name != "no-communication"), *GOSSIP]
)
def test_registered(name: str, more: dict[str, Any]) -> None:
    if name in ("diloco", "noloco", "sparseloco"):  # with AdamW inside, their bias on these data fails the last rule
        more = {"optimizer": "sgd"}
    compresses = "compressor" in {f.name for f in fields(algorithms.load(name))}
    check_algorithm(name, **more, **{"compressor": {"name": "quantize", "bits": 8}} if compresses else {})


@pytest.mark.parametrize(("name", "more"), [*((name, {}) for name in algorithms.NAMES), ("lt-admm-cc", {"form": "D"})])
def test_vectors_are_counted_as_a_method_states_them(name: str, more: dict[str, str]) -> None:
    case, rounds = Case(algorithms.load(name)), 50
    method = algorithms.build({"name": name, **more}).tuned(case.facts())
    hood = case.alone()
    case.x0[:] = case.x0[0]  # unequal starts cost one more vector
    case.run(method, hood, rounds)
    if name == "proxskip":  # it communicates only in some rounds
        assert 0 < hood.vectors < rounds and hood.wire_bytes == hood.vectors * hood.m * (HEADER + 4 * 8)
    else:
        assert hood.vectors == rounds * method.vectors
    case.run(algorithms.build({"name": "diging"}).tuned(case.facts()), hood, 3)
    assert hood.vectors == 6  # the count restarts with each run


class Random(DPSGD):
    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        s.x += 1e-9 * np.random.default_rng().random(s.x.shape)
        return super().round(s, k, hood, oracle)


class Hidden(DPSGD):
    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        hood.before = getattr(hood, "before", 0) + 1
        s.x *= 1 - 0.001 * hood.before
        return super().round(s, k, hood, oracle)


class Peeks(DPSGD):
    """Uses the mean of the rows that happen to be in this process."""

    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        s.x -= 0.01 * (s.x - s.x.mean(axis=0))
        return super().round(s, k, hood, oracle)


class Hasty(DPSGD):
    """Changes x between the message and its exchange: a message owns its bytes."""

    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        message = hood.to_neighbors(PLAIN, s.x, k)
        s.x -= self.step_size * oracle(s.memory, s.x, k)
        s.x -= hood.disagreement(hood.exchange(message))
        return s


class Numbered(DPSGD):
    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        s.x *= 1 - 0.01 * hood.agents[:, None] / 10
        return super().round(s, k, hood, oracle)


class Wide(DPSGD):
    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        s = super().round(s, k, hood, oracle)
        return replace(s, x=s.x.astype(np.float64))


class Silent(DPSGD):
    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        s.x -= self.step_size * oracle(s.memory, s.x, k)
        return s


class Still(DPSGD):
    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        oracle(s.memory, s.x, k)
        hood.exchange(hood.to_neighbors(PLAIN, s.x, k))
        return s


class Elsewhere(DPSGD):
    def init(self, x: Agents, hood: Any, oracle: Any) -> State:
        return super().init(np.zeros_like(x), hood, oracle)


class Diverges(ATC):
    def tuned(self, facts: Any) -> Any:
        return replace(self, step_size=50.0)


@dataclass
class Mislabeled:
    x: Agents
    memory: None
    z: Arcs


class WrongRows(DPSGD):
    def init(self, x: Agents, hood: Any, oracle: Any) -> Any:
        return Mislabeled(x, None, x.copy())


@dataclass
class Unknown:
    x: Agents
    memory: None
    z: Annotated[Any, "rows"]


class WrongKind(DPSGD):
    def init(self, x: Agents, hood: Any, oracle: Any) -> Any:
        return Unknown(x, None, x.copy())


class Biased(DPSGD):
    floor = None


class Twice(DPSGD):
    def round(self, s: State, k: int, hood: Any, oracle: Any) -> State:
        hood.exchange(hood.to_neighbors(PLAIN, s.x, k))
        return super().round(s, k, hood, oracle)


def test_what_was_sent_may_change() -> None:
    check_algorithm(Hasty())


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (Random, "differs between two runs"),
        (Hidden, "kept outside the state"),
        (Peeks, "differs between 1 and 2 ranks"),
        (Numbered, "how the agents are numbered"),
        (Wide, "float64 in a float32 run"),
        (Silent, "no bytes were sent"),
        (Still, "went from"),
        (Elsewhere, "the starting point has no effect"),
        (Diverges, "With step_size=0.5 instead of 50 it decreases"),
        (Biased, "floor = None declares an exact method"),
        (Twice, "it exchanges 2 vectors per round, but declares vectors = 1"),
        (WrongRows, "is declared arcs, which needs 16 rows here, but has 6"),
        (WrongKind, 'rows of kind "rows"'),
    ],
)
def test_broken(kind: Any, message: str) -> None:
    with np.errstate(over="ignore", invalid="ignore"), pytest.raises(ContractError) as found:
        check_algorithm(kind)
    assert message in str(found.value)


def test_unknown_name() -> None:
    with pytest.raises(ConfigError, match="d-psgd"):
        check_algorithm("d-psdg")


@dataclass
class Corrected:
    x: Agents
    dual: Agents
    memory: None


@dataclass(frozen=True)
class Deferring(Algorithm):
    """A primal-dual method whose exchange runs beside the next gradient, unless it has a `fault`."""

    step_size: float = 0.3
    fault: str = ""
    overlaps = True
    floor = "for the test"

    def init(self, x, hood, oracle) -> Corrected:
        return Corrected(x, np.zeros_like(x), oracle.init(x))

    def round(self, s, k, hood, oracle):
        dual = s.dual.copy()
        g = oracle(s.memory, s.x, k)
        if self.fault != "never settles":
            hood.settle()
        if self.fault != "reads early":
            dual = s.dual
        s.x -= self.step_size * g + dual
        sending = hood.start(hood.to_neighbors(PLAIN, s.x, k))

        def receive():
            disagreement = hood.finish(sending, then=hood.disagreement)
            s.dual[...] = 0.5 * disagreement
            if self.fault == "writes x":
                s.x -= 0.1 * disagreement

        hood.later(receive)
        return s


def test_a_method_may_defer_its_exchange():
    check_algorithm(Deferring)
    check_algorithm("pairs", delay=True)  # Its deferred work sends.


@pytest.mark.parametrize("fault", ["reads early", "writes x", "never settles"])
def test_a_result_that_is_read_too_early_is_found(fault):
    with pytest.raises(ContractError, match=r"hood\.later.*hood\.settle\(\)"):
        check_algorithm(Deferring, fault=fault)
