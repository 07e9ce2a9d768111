"""compressor = "auto": its measurements, its choice, and that the choice survives a resume and does not affect the run."""

from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import experiment, kernels
from decentral.algorithms.base import PLAIN, Algorithm
from decentral.autotune import compression, round_times
from decentral.compressors import Auto, build
from decentral.errors import ConfigError
from decentral.estimators import Full, Oracle
from decentral.estimators.compiled_steps import CompiledSteps
from decentral.experiment import Experiment
from decentral.loop import Setup
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import setup
from decentral.problems import Quadratic
from decentral.runner import driver as runner
from tests.cases import hood_of
from tests.support.watching import run_or_stop

pytestmark = pytest.mark.usefixtures("short_search")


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
    assert len(lines) == (4 if method == "lt-admm-cc" else 3) and sum(s.endswith("<- chosen") for s in lines) == 1


def test_the_measurement_does_not_change_results_or_counters(tmp_path: Path) -> None:
    chosen = runner.run(configured(tmp_path, {"name": "auto", "bandwidth": 1e3}))
    plain = runner.run(configured(tmp_path, chosen.record["parameters"]["compressor"]))
    np.testing.assert_array_equal(chosen.x, plain.x)
    for column in ("wire_bytes", "ideal_bits", "gradients"):
        assert chosen.row[column] == plain.row[column] > 0


def test_a_resumed_run_keeps_its_choice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = iter([[1.0, 9.0, 9.0, 9.0], [9.0, 1.0, 1.0, 1.0]])  # A second choice would compress.
    monkeypatch.setattr(round_times, "seconds_per_round", lambda *_: next(seconds))
    chosen = configured(tmp_path, "auto")
    interrupts = runner.Interrupts()
    with monkeypatch.context() as patch:
        patch.setattr(runner, "Interrupts", lambda: interrupts)
        interrupts.signal = 15
        stopped = run_or_stop(chosen)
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


def test_time_per_round_decides_if_no_trial_counts_the_rounds(tmp_path: Path) -> None:
    """CHOCO-SGD has an error floor, and this run has no target."""
    watch, data = Collector(), {"name": "synthetic", "rows": 400, "features": 20, "shift": 5.0, "split": "sorted"}
    done = runner.run(configured(tmp_path, {"name": "auto", "bandwidth": 1e3}, "choco-sgd", data=data), watch=watch)
    assert any("no trial counts the rounds" in s for s in watch.messages)
    assert done.record["parameters"]["compressor"]["bits"] == 8


@pytest.mark.core
def test_ties_go_to_the_candidate_with_the_fewest_bytes() -> None:
    def chosen(*costs: float, stopped: bool = False) -> int:
        found = [compression.Prediction({"number": i}, cost, 1.0, stopped and i == 2) for i, cost in enumerate(costs)]
        return int(compression.choose(found).table["number"])

    assert chosen(1.0, 1.009, 1.02) == 1 and chosen(1.02, 1.0, 1.02) == 1 and chosen(1.005, 1.0, 1.005) == 2
    assert chosen(1.0, 1.02, 1.005, stopped=True) == 0  # the cost of a stopped candidate is only a lower bound
    assert chosen(np.inf, np.inf, np.inf) == 0


@dataclass(frozen=True)
class Descent(Algorithm):
    """Local gradient descent on f_i = ‖x − c_i‖²/2. Each round multiplies ‖∇F(x̄)‖² by (1 − step)²."""

    step: float
    compressor: Any = PLAIN
    vectors = 1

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
def test_the_modelled_network_charges_latency_once_per_exchange() -> None:
    """Each of two neighbors gets one message, with a header and both vectors."""
    made, _ = descents(0.1)
    switch = round_times.switch_of(Auto(latency=1.0, bandwidth=1.0), made.graph)
    network = round_times._modelled(made, [TwoVectors(0.1)], switch)
    assert network == pytest.approx([1.0 + 2 * (16 + 2 * 24)])


@pytest.mark.core
@pytest.mark.parametrize("field", ["latency", "bandwidth"])
@pytest.mark.parametrize("value", [-1.0, np.inf, np.nan])
def test_bad_values(field: str, value: float) -> None:
    with pytest.raises(ConfigError, match=rf"compressor\.{field} = {value}: give a positive number"):
        build({"name": "auto", field: value})


def report_of(out: Path, compressor: object, ranks: Any = None) -> tuple[Setup, list[str]]:
    prepared = setup(configured(out, compressor, target={"grad_norm_sq_worst": 1e-10}), ranks=ranks)
    prepared.close()
    return prepared, prepared.compressor_report


def test_the_rounds_of_the_choice_are_those_of_its_search(tmp_path: Path) -> None:
    prepared, report = report_of(tmp_path, {"name": "auto", "bandwidth": 1e3}, Ranks())
    (chosen,) = [line for line in report if line.endswith("<- chosen")]
    assert f"x {prepared.expected / 10:6.3g} rounds" in chosen


def test_a_candidate_that_cannot_win_gets_no_search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(round_times, "seconds_per_round", lambda *_: [1.0, 1.5, 0.5, 9.0])
    _, report = report_of(tmp_path, "auto", Ranks())
    assert ["more than" in line for line in report] == [False, True, False, True]


@pytest.mark.mpi
def test_all_ranks_predict_the_same(tmp_path: Path) -> None:
    from mpi4py import MPI

    _, report = report_of(tmp_path, {"name": "auto", "bandwidth": 1e4})
    assert len(report) == 4 and MPI.COMM_WORLD.allgather(report) == [report] * MPI.COMM_WORLD.size


@pytest.mark.skipif(kernels.c is None, reason=kernels.why)
@pytest.mark.parametrize("method", [{"name": "lt-admm-cc"}, {"name": "fedavg", "clients": 2}], ids=str)
def test_the_timed_steps_are_compiled_as_in_the_run(method: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """On this clock, a compiled step takes a second, and all else nothing."""
    clock = SimpleNamespace(seconds=0.0, perf_counter=lambda: clock.seconds)
    take = CompiledSteps.take

    def ticking(self: Any, memory: Any, x: Any, k: int, steps: range, *arguments: Any) -> Any:
        clock.seconds += len(steps)
        return take(self, memory, x, k, steps, *arguments)

    monkeypatch.setattr(CompiledSteps, "take", ticking)
    monkeypatch.setattr(round_times, "time", clock)
    monkeypatch.setattr(round_times, "TIMING_SECONDS", 0.0)
    algorithm = method | {"local_steps": 30, "estimator": "sgd"}
    prepared = setup(experiment.parse(TABLE | {"graph": "complete:4", "algorithm": algorithm}), formulas=True)
    assert round_times.gradient_seconds(prepared) == 30


def test_a_round_is_timed_with_the_work_that_auto_rounds_choose(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    timed = []

    def seconds(made: Setup, methods: list[Any], _: Any) -> list[float]:
        timed.extend((method.compressor, method.local_steps, made.oracle.estimator.batch) for method in methods)
        return [1e-3 if getattr(method.compressor, "bits", 0) == 2 else 1.0 for method in methods]

    monkeypatch.setattr(round_times, "seconds_per_round", seconds)
    algorithm = {"name": "lt-admm-cc", "compressor": "auto", "estimator": "saga"}
    keys = {"rounds": "auto", "target": {"grad_norm_sq": 1e-8}, "problem": {"l2": 1e-3}, "algorithm": algorithm}
    prepared = setup(experiment.parse(TABLE | keys), optimum=False)
    assert prepared.method.compressor.bits == 2 and prepared.method.local_steps != timed[0][1] != 5
    assert (prepared.method.compressor, prepared.method.local_steps, prepared.oracle.estimator.batch) in timed
