"""`decentral tune` goes on after trials that diverge or raise an error, and counts its validation as work."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.errors import DecentralError, RunWarning
from decentral.report import read_runs
from decentral.report.reading.tuned import Tuned, how_tuned
from decentral.study.trials import Tuning
from tests.commands import Command

pytest.importorskip("optuna", reason="Optuna is not installed")

METHOD = """
import pathlib, sys
from dataclasses import dataclass
from decentral.algorithms import load

@dataclass(frozen=True)
class Mine(load("extra")):
    def round(self, s, k, hood, oracle):
        {check}
        return super().round(s, k, hood, oracle)
"""
CONFIG = """
rounds = 150
problem = "quadratic"
graph = "ring:4"
target = { grad_norm_sq = 1e-2 }
algorithm = { name = "mine.py:Mine", step_size = 0.2 }
"""
SHORT_STEPS = 'assert self.step_size < 0.3, "too long"'


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def with_check(check: str, *overrides: str) -> decentral.Experiment:
    Path("mine.py").write_text(METHOD.format(check=check))
    Path("c.toml").write_text(CONFIG)
    return decentral.load("c.toml", overrides)


def least_squares(step_size: float) -> dict[str, Any]:
    """NIDS reaches this target with step sizes up to 0.38 for all seeds, and up to 0.43 for the seed of the trials."""
    keys = {"rounds": 200, "graph": "ring:6", "data": "diabetes", "problem": "least-squares"}
    return keys | {"target": {"grad_norm_sq_worst": 1e-3}, "algorithm": {"name": "nids", "step_size": step_size}}


@pytest.mark.parametrize(("step_size", "workers"), [(3e3, 1), (3e3, 6), (1e-4, 1)])
def test_a_step_size_that_is_far_off_is_corrected(step_size: float, workers: int) -> None:
    experiment = decentral.configure(**least_squares(step_size))
    trials = 6 if step_size > 1 else 8
    (tuning,) = decentral.tune(experiment, trials=trials, workers=workers)
    assert not tuning.done()[0]["reached"]
    assert tuning.best["reached"]


@pytest.mark.core
def test_a_step_size_that_only_oscillates_is_shortened_too() -> None:
    method = {"name": "nids", "step_size": 1e5}
    experiment = decentral.configure(rounds=50, graph="ring:4", data="breast-cancer", algorithm=method)
    (tuning,) = decentral.tune(experiment, trials=4, goal="loss", workers=1)
    tried = [trial["steps"]["algorithm.step_size"] for trial in tuning.done().values()]
    assert tried == sorted(tried, reverse=True) and tried[-1] < 1 and not tuning.best["grew"]


def test_a_method_that_refuses_auto_steps_back_too() -> None:
    with_check("")
    with Path("mine.py").open("a") as file:
        file.write("\n    def __post_init__(self):\n        assert self.step_size > 0\n")
    (tuning,) = decentral.tune(decentral.load("c.toml", ["algorithm.step_size=100"]), trials=6, workers=1)
    assert not tuning.done()[0]["reached"] and tuning.best["reached"]


def test_the_winner_keeps_a_margin_if_the_untuned_step_size_diverges() -> None:
    (tuning,) = decentral.tune(decentral.configure(**least_squares(0.8)), trials=6, workers=1)
    assert tuning.done()[1]["reached"] and tuning.done()[1]["steps"] == {"algorithm.step_size": 0.4}
    assert tuning.best["reached"] and tuning.values["algorithm.step_size"] < 0.38


@pytest.mark.parametrize(
    ("check", "step_size", "workers"),
    [
        (SHORT_STEPS, 0.2, 1),
        (SHORT_STEPS, 2.0, 2),
        (SHORT_STEPS, '"auto"', 1),
        ('if self.step_size > 0.3: sys.exit("too long")', 0.2, 1),
    ],
)
def test_a_trial_that_raises_is_a_miss(check: str, step_size: Any, workers: int) -> None:
    experiment = with_check(check, f"algorithm.step_size={step_size}")
    with pytest.warns(RunWarning, match="Mine: . of 4 trials failed, the first with: .*too long"):
        (tuning,) = decentral.tune(experiment, trials=4, workers=workers)
    assert len(tuning.done()) == 4
    assert tuning.best["reached"] and tuning.values["algorithm.step_size"] < 0.3


def test_a_trial_that_raises_beyond_the_target_is_rejected() -> None:
    (tuning,) = decentral.tune(
        with_check("assert self.step_size < 0.1 or k < 140", "algorithm.step_size=0.05"), trials=2
    )
    assert tuning.done()[1]["reached"] and tuning.done()[1]["cost"] < tuning.done()[0]["cost"]
    assert tuning.values == {"algorithm.step_size": 0.05}


def test_failed_trials_are_tried_again_and_all_failing_is_an_error() -> None:
    experiment = with_check('pathlib.Path("needed").stat()')
    with pytest.raises(DecentralError, match="all trials failed, the first with: FileNotFoundError"):
        decentral.tune(experiment, trials=2, workers=1)
    Path("needed").touch()
    (tuning,) = decentral.tune(experiment, trials=2, workers=1)
    assert not tuning.failures and tuning.best["reached"]


def test_a_method_that_always_raises_does_not_stop_the_others_of_a_study(command: Command) -> None:
    with_check("1 / 0")
    vary = 'study.vary = { algorithm.name = ["extra", "mine.py:Mine"], algorithm.step_size = [0.1] }'
    Path("s.toml").write_text(f"{CONFIG}study.seeds = 2\n{vary}")
    for _ in range(2):
        found = command("tune", "s.toml", "--trials", 2, "--for", "loss", "--workers", 1)
        assert "2 of 2 trials failed, the first with: ZeroDivisionError" in found.out
        assert "4 runs: 2 ran all rounds, 2 failed" in found.out


def test_a_process_that_joins_goes_on_after_a_trial_that_raises() -> None:
    experiment = with_check(SHORT_STEPS, "algorithm.step_size=0.5")
    script = (
        "import decentral; decentral.tune(decentral.load('c.toml', ['algorithm.step_size=0.5']), trials=3, join=True)"
    )
    subprocess.run([sys.executable, "-c", script], check=True, timeout=120)
    tuning = Tuning(experiment, "mine.py:Mine", 3, "rounds", alone=False)
    tuning.open()
    assert 0 in tuning.failures and tuning.done()[1]["reached"]


def test_the_progress_counts_the_validation_from_the_start() -> None:
    class Progress:
        def count(self, first: int, total: int, unit: str) -> None:
            totals.append(total)

        def at(self, k: int, what: str) -> None:
            if what != "confirmed":
                assert k == len(list(Path("results").glob("*/*/run.json")))

        def say(self, sentence: str) -> None: ...
        def stop(self) -> None: ...

    totals: list[int] = []
    decentral.tune(with_check("", "algorithm.step_size=0.05"), trials=2, workers=1, printer=Progress())
    assert totals[0] == len(list(Path("results").glob("*/*/run.json"))) == 13


def test_a_tuned_study_knows_its_goal_and_keys(command: Command) -> None:
    Path("s.toml").write_text('rounds = 9\nproblem = "quadratic"\ngraph = "ring:4"\nstudy.vary.algorithm = ["d-psgd"]')
    found = command(
        "tune", "s.toml", "--trials", 2, "--for", "consensus", "--vary", "graph.weights=lazy", "--workers", 1
    )
    assert found.status == 0, found.err
    expected = Tuned("consensus", ("algorithm.step_size", "graph.weights"))
    folder = Path("results/s-tuned-consensus-weights")
    moved = folder.rename("results/moved")
    tuned = how_tuned(read_runs(moved)[0])
    assert (tuned.goal, tuned.keys, tuned.trials) == (expected.goal, expected.keys, 2)
    moved.rename(folder)
    (folder / "study.json").write_text('{"format": 1}')  # as earlier releases wrote it
    assert how_tuned(read_runs(folder)[0]) == expected
