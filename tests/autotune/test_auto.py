"""compressor = "auto": its measurements, its choice, and that the choice survives a resume and does not affect the run."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms, experiment
from decentral.algorithms.base import PLAIN
from decentral.autotune import compression
from decentral.compressors import Auto, build
from decentral.errors import ConfigError
from decentral.estimators import SAGA, Full, Oracle
from decentral.experiment import Experiment
from decentral.graph import Graph, mixing
from decentral.loop import Setup
from decentral.neighborhood import Neighborhood, place
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import setup
from decentral.problems import Quadratic
from decentral.runner import driver as runner
from tests.cases import facts_of, hood_of, p100


class Collector(runner.Silent):
    """A watch that collects the log messages."""

    def __init__(self) -> None:
        self.messages: list[str] = []

    def say(self, sentence: str) -> None:
        self.messages.append(sentence)


TABLE = {
    "rounds": 30,
    "graph": {"topology": "ring", "agents": 5},
    "problem": {"name": "logistic", "l2": 0.1},
    "data": {"name": "synthetic", "rows": 100, "features": 70},
}


def configured(out: Path, compressor: object, method: str = "lead", **more: object) -> Experiment:
    table = {**TABLE, "out": str(out), "algorithm": {"name": method, "compressor": compressor}, **more}
    return experiment.parse(table)


@pytest.mark.parametrize("method", ["lt-admm-cc", "choco-sgd"])
def test_a_slow_network_favors_quantization(method: str, tmp_path: Path) -> None:
    """At 1 kB/s each byte takes a millisecond, so the bytes dominate the time of a round."""
    watch = Collector()
    slow = runner.run(configured(tmp_path, {"name": "auto", "bandwidth": 1e3}, method), watch=watch)
    assert slow.record["parameters"]["compressor"]["name"] in ("quantize", "eden")
    lines = [s for s in watch.messages if s.startswith("compressor auto: ")]
    assert len(lines) == 4 and sum(s.endswith("<- chosen") for s in lines) == 1


def test_the_measurement_does_not_change_results_or_counters(tmp_path: Path) -> None:
    chosen = runner.run(configured(tmp_path, {"name": "auto", "bandwidth": 1e3}))
    plain = runner.run(configured(tmp_path, chosen.record["parameters"]["compressor"]))
    np.testing.assert_array_equal(chosen.x, plain.x)
    for column in ("wire_bytes", "ideal_bits", "gradients"):
        assert chosen.row[column] == plain.row[column] > 0


def test_a_resumed_run_keeps_its_choice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    order = iter([0.0, 1.0])  # the first call picks the first candidate, and a second call would pick the last
    monkeypatch.setattr(compression, "choose", lambda found: found[0] if next(order) == 0 else found[-1])
    chosen = configured(tmp_path, "auto")
    interrupts = runner.Interrupts()
    with monkeypatch.context() as patch:
        patch.setattr(runner, "Interrupts", lambda: interrupts)
        interrupts.signal = 15
        stopped = runner.run(chosen)
    assert stopped.status == "interrupted" and 0 < stopped.rounds < 30
    ended = runner.run(chosen, resume=True)
    assert ended.record["parameters"]["compressor"] == {"name": "identity"}
    np.testing.assert_array_equal(ended.x, runner.run(configured(tmp_path, "identity")).x)


def test_what_does_not_converge_is_not_chosen() -> None:
    found = [
        compression.Prediction({"name": "identity"}, 1.0, 10.0),
        compression.Prediction({"name": "quantize"}, 1e-3, np.inf),
    ]
    assert compression.choose(found).table == {"name": "identity"}
    assert "does not converge" in str(found[1])


def test_time_per_round_decides_if_no_candidate_converges(tmp_path: Path) -> None:
    """On these data the error floor of CHOCO-SGD is no lower than the initial error."""
    watch, data = Collector(), {"name": "synthetic", "rows": 400, "features": 20, "shift": 5.0, "split": "sorted"}
    done = runner.run(configured(tmp_path, {"name": "auto", "bandwidth": 1e3}, "choco-sgd", data=data), watch=watch)
    assert any("the error does not decrease even without compression" in s for s in watch.messages)
    assert done.record["parameters"]["compressor"]["bits"] == 8


@pytest.mark.core
def test_ties_go_to_the_candidate_with_the_fewest_bytes() -> None:
    def chosen(*costs: float, stopped: bool = False) -> int:
        found = [compression.Prediction({"number": i}, cost, 1.0, stopped and i == 2) for i, cost in enumerate(costs)]
        return int(compression.choose(found).table["number"])

    assert chosen(1.0, 1.009, 1.02) == 1 and chosen(1.02, 1.0, 1.02) == 1 and chosen(1.005, 1.0, 1.005) == 2
    assert chosen(1.0, 1.02, 1.005, stopped=True) == 0  # the cost of a stopped candidate is only a lower bound
    assert chosen(np.inf, np.inf, np.inf) == 0


def test_rounds_grow_where_the_compressor_is_coarse() -> None:
    """COLD with a hundredth of the entries has to mix slowly; without compression it need not."""
    hood = hood_of(nx.cycle_graph(5))
    facts = dataclasses.replace(facts_of(hood, p100(own=hood.agents)), d=512)
    fine = algorithms.build({"name": "cold"})
    coarse = algorithms.build({"name": "cold", "compressor": {"name": "top-k", "fraction": 0.01}})
    rounds = [compression.rounds_of(m, facts, hood.graph, hood.mixing) for m in (fine, coarse)]
    assert rounds[1] > 1.5 * rounds[0]


@dataclass(frozen=True)
class Descent:
    """Local gradient descent on f_i = ‖x − c_i‖²/2. Each round multiplies ‖∇F(x̄)‖² by (1 − step)²."""

    step: float
    compressor: Any = PLAIN
    vectors = 1

    @property
    def rounds(self) -> float:
        """The rounds per digit of ‖∇F(x̄)‖²."""
        return -0.5 / np.log10(abs(1 - self.step))

    def init(self, x: Any, hood: Neighborhood, oracle: Any) -> Any:
        return SimpleNamespace(x=x)

    def round(self, s: Any, k: int, hood: Neighborhood, oracle: Any) -> Any:
        hood.exchange(*[hood.to_neighbors(PLAIN, s.x, k, stream) for stream in range(self.vectors)])
        s.x -= self.step * oracle(None, s.x, k)
        return s


class TwoVectors(Descent):
    """Sends two vectors in one exchange."""

    vectors = 2


def descents(*steps: float, rounds: int = 1000, centers: Any = None) -> tuple[Setup, list[Any]]:
    hood = hood_of(nx.cycle_graph(5))
    centers = np.random.default_rng(0).normal(size=(5, 3)) if centers is None else centers
    methods = [Descent(step) for step in steps]
    oracle = Oracle(Quadratic(np.repeat(np.eye(3)[None], 5, axis=0), centers), Full(), hood.agents)
    return Setup(methods[0], hood, oracle, rounds=rounds), methods


@pytest.fixture
def time_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the time limit, so that a busy machine does not step back to the synthetic surrogate."""
    monkeypatch.setattr(compression, "SECONDS", 60.0)


def test_rounds_are_measured_on_the_real_problem() -> None:
    """Six digits take 65.6 rounds with step 0.1 and 31.0 with 0.2, so the crossing must be interpolated."""
    made, methods = descents(0.1, 0.2, 0.05, 2.5)
    found = compression._rounds(made, methods, [1.0, 1.0, 0.01, 0.01], 0.0, 60.0)
    assert [stopped for _, stopped in found] == [False] * 4
    np.testing.assert_allclose([rounds for rounds, _ in found[:3]], [m.rounds for m in methods[:3]], rtol=1e-6)
    assert found[3][0] == np.inf  # it diverges


@pytest.mark.parametrize("contraction", [0.0, 0.1])
def test_the_error_includes_the_disagreement(contraction: float) -> None:
    """x̄ converges almost at once, while the deviations from it shrink by `contraction` in each round."""

    class Mixing(Descent):
        def round(self, s: Any, k: int, hood: Neighborhood, oracle: Any) -> Any:
            mean, moved = s.x.mean(axis=0), oracle(None, s.x, k).mean(axis=0)
            s.x = (
                mean
                - self.step * moved
                + (np.array([[1.0], [-1.0], [0.0], [0.0], [0.0]]) if k == 0 else contraction * (s.x - mean))
            )
            return s

    made, _ = descents(0.99, rounds=300)
    gradient = made.problem.evaluate(np.zeros((1, 3)))[1][0] / 5
    first = float(gradient @ gradient)
    ((rounds, _),) = compression._rounds(made, [Mixing(0.99)], [1.0], 2.0, 60.0) or [(np.inf, False)]
    if contraction:  # L² 6/5 · 0.01^(k − 1) = 1e-6 of the first
        levels = [4 * 6 / 5 * 0.01 ** (k - 1) for k in range(1, 8)]
        k = next(i for i, level in enumerate(levels) if level <= 1e-6 * first)
        needed = k + np.log(levels[k - 1] / (1e-6 * first)) / np.log(100)
        assert rounds == pytest.approx(needed / 6, rel=1e-3)
    else:
        assert rounds < 1


def test_the_error_is_the_loss_if_the_smoothness_is_unknown() -> None:
    """A digit of the loss ‖x̄ − x*‖ takes twice the rounds of a digit of ‖∇F‖².

    The loss of agent 0 counts too, so an optimal x̄ is not enough.
    """
    goal = np.array([1.0, -2.0, 3.0])
    made, methods = descents(0.1, 0.2, centers=np.repeat(goal[None], 5, axis=0))

    def loss(points: Any) -> Any:
        return 5 * np.linalg.norm(points - goal, axis=1)

    made = made.amended(problem=SimpleNamespace(loss_sums=loss))
    found = compression._rounds(made, methods, [1.0, 1.0], np.nan, 60.0)
    np.testing.assert_allclose([rounds for rounds, _ in found], [2 * m.rounds for m in methods], rtol=1e-6)

    class Apart(Descent):
        def round(self, s: Any, *rest: Any) -> Any:
            s.x = np.outer([0.0, 1.25, 1.25, 1.25, 1.25], goal)  # x̄ is optimal, but agent 0 stays at zero
            return s

    made = made.amended(rounds=20)
    assert compression._rounds(made, [Apart(0.1)], [1.0], np.nan, 60.0) == []


@pytest.mark.parametrize("method, left", [("cold", 4), ("dyna-cold", 1), ("lead", 4)])
def test_compressors_that_cause_a_warning_are_skipped(method: str, left: int, tmp_path: Path) -> None:
    """COLD needs a contraction, which 4 bits are on typical vectors. Dyna-COLD allows only its own scaling."""
    watch, data = Collector(), {"name": "synthetic", "rows": 100, "features": 300}
    done = runner.run(configured(tmp_path, {"name": "auto", "bandwidth": 1e3}, method, data=data), watch=watch)
    lines = [s for s in watch.messages if s.startswith("compressor auto: ")]
    assert sum("is skipped" in s for s in lines) == 4 - left and sum(s.count("<- chosen") for s in lines) == 1
    assert not done.record["warnings"]
    allowed = [{"name": "identity"}, {"name": "eden", "bits": 2}, *({"name": "quantize", "bits": b} for b in (8, 4))]
    assert done.record["parameters"]["compressor"] in allowed[:left]


@pytest.mark.core
def test_what_costs_more_than_another_is_stopped() -> None:
    made, methods = descents(0.2, 0.1, 0.3)
    (first, _), (rounds, stopped), (last, last_stopped) = compression._rounds(made, methods, [1.0, 1.0, 1.0], 0.0, 60.0)
    assert stopped and first < rounds < methods[1].rounds  # it stops once it has cost more than the first
    assert "more than" in str(compression.Prediction({"name": "identity"}, 1.0, rounds, stopped))
    assert last < first and not last_stopped


def test_the_measurement_stays_within_the_rounds_of_the_run() -> None:
    """Step 0.1 needs 43.7 rounds for four digits and 65.6 for six. Some methods would fail in rounds that the run never reaches."""
    for most, digits in ((80, 6), (50, 4), (40, 0)):
        made, (method,) = descents(0.1, rounds=most)
        seen: list[int] = []

        def round(s: Any, k: int, *rest: Any, original: Any = method.round, seen: list[int] = seen) -> Any:
            seen.append(k)
            return original(s, k, *rest)

        spied = SimpleNamespace(init=method.init, round=round)
        assert len(compression._rounds(made, [spied], [1.0], 0.0, 60.0)) == (digits > 0) and max(seen) < most


def test_fewer_digits_are_measured_if_time_is_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each evaluation takes a second. The 13th (round 47) sees four digits, the 14th (59) five, and the 15th (74) six."""
    levels, crossing = [], compression.crossing
    monkeypatch.setattr(compression, "crossing", lambda trace, level: levels.append(level) or crossing(trace, level))
    clock = iter(range(10_000))
    monkeypatch.setattr(compression.time, "perf_counter", lambda: float(next(clock)))
    made, methods = descents(0.1, 0.2)
    for seconds, digits in ((20.0, 6), (13.5, 5), (12.5, 4), (10.0, 0)):
        levels.clear()
        found = compression._rounds(made, methods, [1.0, 1.0], 0.0, seconds)
        assert levels == ([10.0**-digits] * 2 if digits else [])
        np.testing.assert_allclose(
            [rounds for rounds, _ in found], [m.rounds for m in methods][: len(found)], rtol=1e-6
        )


def test_convergence_is_not_measured_if_rounds_are_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.autotune.compression.MIN_MEASURED_ROUNDS", np.inf)
    monkeypatch.setattr(compression, "_rounds", None)
    seconds, rounds = compression.measure(*descents(0.1, 0.2), Auto(latency=1.0), 0.0)
    assert len(seconds) == 2 and rounds == []


@pytest.mark.core
def test_the_modelled_network_charges_latency_once_per_exchange() -> None:
    """Each of two neighbors gets one message, with a header and both vectors."""
    made, _ = descents(0.1)
    switch = compression.switch_of(Auto(latency=1.0, bandwidth=1.0), made.graph)
    network = compression._modelled(made, [TwoVectors(0.1)], switch)
    assert network == pytest.approx([1.0 + 2 * (16 + 2 * 24)])


@pytest.mark.parametrize("most", [5, 4])
def test_too_many_agents_for_the_surrogate(most: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the surrogate the rounds are unknown, so only 8 bits and no compression are compared."""
    monkeypatch.setattr("decentral.autotune.compression.MIN_MEASURED_ROUNDS", np.inf)
    monkeypatch.setattr("decentral.autotune.compression.SYNTHETIC_AGENTS", most)
    watch = Collector()
    done = runner.run(configured(tmp_path, {"name": "auto", "bandwidth": 1e3}), watch=watch)
    assert sum(" rounds = " in s for s in watch.messages) == (4 if most == 5 else 0)
    assert sum(" ms per round" in s for s in watch.messages) == (4 if most == 5 else 2)
    assert most == 5 or done.record["parameters"]["compressor"]["bits"] == 8


def test_compressors_are_compared_for_a_step_size_above_the_limit_of_l(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A step size of 4.4/L diverges where the curvature is L, but may suit a problem that is flatter at its optimum."""
    monkeypatch.setattr("decentral.autotune.compression.MIN_MEASURED_ROUNDS", np.inf)
    algorithm = {"name": "lead", "step_size": 4.4, "mixing_step": 0.2, "compressor": {"name": "auto", "bandwidth": 1e3}}
    table = {
        "problem": {"name": "quadratic", "d": 30, "L": 1.0},
        "graph": {"topology": "ring:5"},
        "algorithm": algorithm,
    }
    watch = Collector()
    setup(experiment.parse(table | {"out": str(tmp_path)}), ranks=Ranks(), say=watch.say)
    assert any("bits = 4" in s and " rounds = " in s for s in watch.messages)


@pytest.mark.mpi
@pytest.mark.parametrize("least", [compression.MIN_MEASURED_ROUNDS, np.inf])  # inf: on the synthetic surrogate
def test_all_ranks_predict_the_same(time_enough: None, monkeypatch: pytest.MonkeyPatch, least: float) -> None:
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    graph = Graph.from_networkx(nx.cycle_graph(10))
    hood = MPINeighborhood(graph, mixing(graph), place(10, MPI.COMM_WORLD.size, "block", seed=3), seed=7)
    problem = p100(own=hood.agents)
    facts = facts_of(hood_of(nx.cycle_graph(10)), p100(), "saga", 8)
    oracle = Oracle(problem, SAGA(batch=8), hood.agents, 7)
    monkeypatch.setattr("decentral.autotune.compression.MIN_MEASURED_ROUNDS", least)
    tables, methods, _ = compression.candidates(algorithms.build({"name": "lead"}), facts)
    found, reason = compression.predict(Setup(methods[0], hood, oracle), tables, methods, Auto(bandwidth=1e4), facts)
    mine = np.array([(p.seconds, p.rounds, p.stopped) for p in found], float)
    assert len(found) == 4 and not reason and np.isfinite(mine).all()
    np.testing.assert_array_equal(hood.max(mine), mine)
    np.testing.assert_array_equal(hood.max(-mine), -mine)
    hood.close()


@pytest.mark.core
@pytest.mark.parametrize("field", ["latency", "bandwidth"])
@pytest.mark.parametrize("value", [-1.0, np.inf, np.nan])
def test_bad_values(field: str, value: float) -> None:
    with pytest.raises(ConfigError, match=rf"compressor\.{field} = {value}: give a positive number"):
        build({"name": "auto", field: value})
