"""What ranks find out together when a run starts, and what they write together; `test_ranks.py` has what ends processes."""

import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral import experiment, kernels, runner
from decentral.errors import DecentralError
from decentral.experiment import Experiment
from decentral.neighborhood.ranks import Ranks
from decentral.problems.linear_models import Logistic
from decentral.problems.reference import optimum
from tests.commands import TEXT

pytestmark = [pytest.mark.core, pytest.mark.mpi]


@pytest.fixture
def ranks() -> Ranks:
    return Ranks.start()


def chosen(folder: Path, ranks: Ranks, *sets: str) -> Experiment:
    """Three agents a rank, in a folder of this rank."""
    (folder / "small.toml").write_text(TEXT)
    return experiment.load(folder / "small.toml", [f"out={folder}", f"graph.agents={3 * ranks.size}", *sets])


@pytest.mark.slow
def test_the_numbers_of_a_run_are_those_of_one_process(tmp_path: Path, ranks: Ranks) -> None:
    saga = "algorithm.estimator={name='saga', batch=3}"
    many = runner.run(chosen(tmp_path, ranks, saga, "transport.placement=random"), ranks=ranks)
    if ranks.rank == 0:
        alone = runner.run(chosen(tmp_path, ranks, saga, "name=alone"), ranks=Ranks())
        np.testing.assert_array_equal(many.x, alone.x)
        assert many.row["wire_bytes"] == alone.row["wire_bytes"] == 60 * 6 * ranks.size * 56
        assert (
            many.record["transport_bytes"] > 0
            and len(many.record["hosts"]) == len(many.record["placement"]) == ranks.size
        )


def test_a_run_of_one_process_goes_on(tmp_path: Path, ranks: Ranks) -> None:
    if ranks.rank == 0:
        runner.run(chosen(tmp_path, ranks, "rounds=50"), ranks=Ranks())
    longer = runner.run(chosen(tmp_path, ranks, "rounds=100"), resume=True, ranks=ranks)
    if ranks.rank == 0:
        np.testing.assert_array_equal(
            longer.x, runner.run(chosen(tmp_path, ranks, "rounds=100", "name=alone"), ranks=Ranks()).x
        )


def test_all_see_that_a_run_has_diverged(tmp_path: Path, ranks: Ranks) -> None:
    found = runner.run(chosen(tmp_path, ranks, "algorithm.step_size=100", "record.metrics=[]"), ranks=ranks)
    assert found.status == "diverged" and ": agent 0 has entries beyond" in str(found.why)


@pytest.mark.slow
def test_a_slow_rank_rests_and_all_reach_the_optimum(
    tmp_path: Path, ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock is simulated: a gradient takes eight times as long on rank 1 as on the others, and nothing else takes time."""
    estimate, now = Logistic.estimate, 0.0

    def timed(self: Logistic, *given: Any, **named: Any) -> Any:
        nonlocal now
        now += 0.004 if ranks.rank == 1 else 0.0005
        return estimate(self, *given, **named)

    monkeypatch.setattr(Logistic, "estimate", timed)
    for clock in ("perf_counter", "monotonic"):
        monkeypatch.setattr(time, clock, lambda: now)
    sets = ["algorithm.name=atc-tracking", "algorithm.step_size=0.3", "rounds=1500", "record.every=500"]
    found = runner.run(chosen(tmp_path, ranks, *sets, "transport.patience=3"), ranks=ranks)
    if ranks.rank == 0:
        assert found.record["rests"][0]["every"][1] == 8 and found.record["rests"][0]["every"][0] == 1
        made = decentral.setup(chosen(tmp_path, ranks, *sets), ranks=Ranks())
        np.testing.assert_allclose(found.x - optimum(made.problem, made.hood)[0], 0, atol=1e-10)


def test_more_ranks_than_agents(tmp_path: Path, ranks: Ranks) -> None:
    with pytest.raises(
        DecentralError, match=f"1 agents on {ranks.size} ranks: give at most one rank per agent, or use a graph with"
    ):
        runner.run(chosen(tmp_path, ranks, "graph.agents=1"), ranks=ranks)


def test_other_kernels_on_one_rank(tmp_path: Path, ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their sums need not have the bits of the others'."""
    if ranks.rank == 1:
        monkeypatch.setattr(kernels, "in_words", lambda: "numpy (DECENTRAL_KERNELS=numpy)")
    with pytest.raises(DecentralError, match=r"rank 1 .*numpy \(DECENTRAL_KERNELS=numpy\) against .* and environment"):
        runner.run(chosen(tmp_path, ranks), ranks=ranks)


@pytest.mark.slow
def test_threads_that_one_rank_alone_is_told_of(tmp_path: Path, ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    """Launchers pass the environment on to the ranks of their own machine, not always to others."""
    if ranks.rank == 1:
        monkeypatch.setenv("DECENTRAL_THREADS", "1")
    assert runner.run(chosen(tmp_path, ranks), ranks=ranks).status == "finished"
