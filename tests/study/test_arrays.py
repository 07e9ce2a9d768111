"""Several commands run one study, each with its own overrides."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from decentral.report import read_runs
from decentral.report.reading.runs import progress_of
from decentral.study import grid


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "s.toml"
    file.write_text(f'rounds = 2\nout = "{tmp_path}"\nalgorithm = {{ name = "nids", step_size = 0.1 }}\n[study]\n')
    return file


def test_the_seeds_of_an_array_add_up(command, file, tmp_path):
    for override in ("seed=1", "seed=2", "study.seeds=[3]", "seed=2"):
        assert "earlier version" not in command("study", file, "--workers=1", "--set", override).out
    assert [run.settings["seed"] for run in read_runs(tmp_path / "s")] == [1, 2, 3]
    assert len((tmp_path / "s/study.csv").read_text().splitlines()) == 1 + 3

    command("study", file, "--workers=1", "--set=seed=4", "--set=graph=star:4")
    assert len(read_runs(tmp_path / "s")) == 1
    assert "leaves out 3 runs" in command("compare", tmp_path / "s").err
    assert len(read_runs(tmp_path / "s/*")) == 4


def test_jobs_that_start_together_lose_no_seed(file, tmp_path):
    methods = 'study.vary.algorithm=["nids", "extra"]'
    studies = [grid.load(file, [methods, f"seed={seed}"]) for seed in range(4)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(grid.begin, studies))
    assert progress_of(tmp_path / "s") == (0, 8)
    (concerned,) = json.loads((tmp_path / "s/study.json").read_text())["dropped"].values()
    assert len(concerned) == 4

    grid.begin(grid.load(file, [methods]))
    assert progress_of(tmp_path / "s") == (0, 2)
