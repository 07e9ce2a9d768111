"""A study that cannot be held in memory is refused, and a run costs the same in a study of any size."""

from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.runner.resuming import changed_inputs
from decentral.runner.running.attempt import Attempt
from decentral.study import grid

pytestmark = pytest.mark.core

VALUES = list(range(1, 101))


@pytest.mark.parametrize(
    "text",
    ["seeds = 100000000", "seeds = 1e8", f"seeds = 10000\nvary = {{ rounds = {VALUES}, graph.agents = {VALUES} }}"],
    ids=["seeds", "float", "product"],
)
def test_a_huge_study_is_refused_at_once(text, tmp_path, monkeypatch):
    monkeypatch.delattr(grid, "parse")
    (tmp_path / "s.toml").write_text(f"[study]\n{text}")
    with pytest.raises(ConfigError, match="has 100,000,000 runs .* at most 100,000"):
        grid.load(tmp_path / "s.toml")


@pytest.mark.parametrize(
    "options, expected", [(["--trials", 10**8], "at most 100,000"), (["--set", "schedule={a=5,b=50}"], "leave it out")]
)
def test_an_impossible_tuning_is_refused(options, expected, command, tmp_path):
    (tmp_path / "c.toml").write_text(f'algorithm = "nids"\nout = "{tmp_path}"')
    result = command("tune", tmp_path / "c.toml", *options)
    assert result.status == 2 and expected in result.err


@pytest.mark.slow
def test_a_run_neither_opens_nor_continues_another_folder(command, tmp_path, monkeypatch):
    def noting(folder):
        with open("opened", "a") as file:  # The workers are other processes.
            print(folder, file=file)
        return read_configured(folder)

    read_configured = changed_inputs.read_configured
    monkeypatch.setattr(changed_inputs, "read_configured", noting)
    monkeypatch.chdir(tmp_path)
    keys = 'graph = "ring:4"\ntarget.gap = 1e-30\nalgorithm = { name = "nids", step_size = 0.1 }\nrecord.best = "gap"\n'
    Path("s.toml").write_text(f"{keys}study.seeds = 6")
    assert command("study", "s.toml", "--set", "rounds=5").status == 0
    assert not Path("opened").exists()

    monkeypatch.setattr(Attempt, "_take_first_state", note_first_round(Attempt._take_first_state))
    assert command("study", "s.toml", "--set", "rounds=8", "--set", "record.early_stopping=4").status == 0
    assert not Path("opened").exists()
    assert Path("first rounds").read_text().split() == ["0"] * 6


def note_first_round(take_first_state):
    def noting(attempt):
        with open("first rounds", "a") as file:
            print(attempt.k, file=file)
        return take_first_state(attempt)

    return noting


def test_the_seeds_of_a_study_share_its_parsing(monkeypatch):
    def planned(seeds):
        parsed.clear()
        tables = {"graph": "ring:4", "study": {"seeds": seeds, "vary": {"algorithm": ["nids", "extra"]}}}
        return grid.from_tables(tables, [], Path("s")).runs

    parsed = []
    parse = grid.parse
    monkeypatch.setattr(grid, "parse", lambda *arguments: parsed.append(1) or parse(*arguments))
    alone = planned([7])
    calls = len(parsed)
    among_others = [run for run in planned(10) if run.varied["seed"] == 7]
    assert len(parsed) == calls
    assert [run.experiment for run in among_others] == [run.experiment for run in alone]
    with pytest.raises(ConfigError, match="seed = -1"):
        planned([0, -1])
