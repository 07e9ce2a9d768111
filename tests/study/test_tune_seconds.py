"""`decentral tune` minimizes the seconds on a network."""

import shlex
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.commands import Command

pytest.importorskip("optuna", reason="Optuna is not installed")

CONFIG = """
rounds = 100
problem = "quadratic"
graph = "ring:4"
target = { grad_norm_sq = 1e-2 }
algorithm = { name = "nids", step_size = 0.2 }
"""


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.toml").write_text(CONFIG)


def write_map(milliseconds: int, sites: int = 4) -> str:
    links = [f"{site},{(site + 1) % sites},{milliseconds}" for site in range(sites)]
    Path("map.csv").write_text("\n".join(["source,target,delay", *links]))
    return "map.csv,delay:ms"


def first_trial(*overrides: str, **arguments: object) -> tuple[float, np.void]:
    """Return the cost of the first trial, and the last row of its trace."""
    (tuning,) = decentral.tune(decentral.load("c.toml", overrides), trials=1, workers=1, **arguments)
    trial = tuning.done()[0]
    return trial["cost"], np.genfromtxt(Path(trial["folder"], "trace.csv"), delimiter=",", names=True)[-1]


def test_each_network_has_a_journal_of_its_own() -> None:
    for milliseconds, t_g in ((10, 0.5), (30, 0.5), (30, 2.0)):
        cost, end = first_trial(goal="seconds", network=write_map(milliseconds), t_g=t_g)
        assert cost == pytest.approx(end["gradients"] * t_g + end["vectors"] * milliseconds / 1000)


def test_seconds_are_modelled_if_the_configuration_has_a_network() -> None:
    for overrides, goal, column in (
        (["time.latency=3"], "seconds", "modelled_seconds"),
        (["time.latency=3"], "measured", "seconds"),
        ([], "seconds", "seconds"),
    ):
        cost, end = first_trial(*overrides, goal=goal)
        assert cost == pytest.approx(end[column])


@pytest.mark.parametrize("study", ["", "study = { seeds = 2 }"])
def test_the_next_commands_show_the_seconds_that_were_tuned(command: Command, study: str) -> None:
    Path("c.toml").write_text(CONFIG + study)
    options = ["--for", "seconds", "--network", "1mbit,5ms", "--t-g", 0.01, "--trials", 2, "--workers", 1]
    out = command("tune", "c.toml", *options).out
    assert "modelled seconds" in out
    *earlier, compare, _ = [shlex.split(line) for line in out.partition("\nnext")[2].splitlines()]
    for words in earlier:
        assert command(*words[1:], "--workers", 1).status == 0
    assert "Modelled seconds on 1mbit,5ms, where a sample's gradient takes 0.01 s" in command(*compare[1:]).out


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--network", "1gbit"], 'do not affect the goal "rounds"'),
        (["--for", "seconds", "--t-g", 1], 'do not affect the goal "seconds"'),
        (["--for", "seconds", "--network", "fast"], 'cannot read "fast"'),
        (["--for", "seconds", "--network", "map.csv,delay:ms"], "has 3 nodes"),
    ],
)
def test_a_mistake_gets_one_message(command: Command, options: list[object], message: str) -> None:
    write_map(10, sites=3)
    result = command("tune", "c.toml", "--trials", 2, "--workers", 2, *options)
    assert result.status == 2 and result.err.count(message) == 1 and "Traceback" not in result.err
