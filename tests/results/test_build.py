"""results/build.py on a tiny study."""

import sys
from math import inf, nan
from pathlib import Path

import pytest

from decentral import cli
from results import build

STUDY = """
rounds  = 30
target  = { consensus = 1e-10 }
problem = { name = "consensus", d = 2 }
[study]
seeds = 2
vary  = { graph.topology = ["complete:4", "path:20"] }
"""
TABLES = """
from decentral.report.drawing.figures import blank
from results.build import by, cost, markdown, runs, save

def rounds():
    graphs = by(runs("tiny/two-graphs.toml"), lambda run: run.fact("graph", "agents"))
    return markdown(["agents", "rounds"], [[agents, cost(graphs[agents])] for agents in sorted(graphs)])

def figures():
    save(blank(1, 1), "tiny/empty.png")
"""
README = "Above.\n\n<!-- table: rounds -->\nold\n<!-- end -->\n\nBelow.\n"
TABLE = "| agents | rounds |\n| --- | ---: |\n| 4 | 1 |\n| 20 | – |\n"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "results" / "tiny"
    (folder / "below").mkdir(parents=True)
    for name, text in {"two-graphs.toml": STUDY, "tables.py": TABLES, "README.md": README}.items():
        (folder / name).write_text(text, encoding="utf-8")
    monkeypatch.setattr(build, "RESULTS", folder.parent)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    return folder


def test_tables_and_figures_come_from_the_runs(folder: Path) -> None:
    (folder / "below" / "README.md").write_text(README, encoding="utf-8")
    assert cli.main(["study", str(folder / "two-graphs.toml"), "--workers", "1", "--quiet"]) == 0
    for names in (["tiny"], ["results/tiny/"], []):
        assert build.main(names) == 0
        for readme in (folder / "README.md", folder / "below" / "README.md"):
            assert readme.read_text(encoding="utf-8") == README.replace("old\n", f"\n{TABLE}\n")
    assert (folder / "empty.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("name", "readme", "message"),
    [
        ("tiny", README, "0 of 4 runs have ended: first run decentral study results/tiny/two-graphs.toml"),
        ("tinny", README, "tiny"),
        ("tiny", README.replace("rounds", "bytes"), "has a table bytes, but tables.py has no function"),
        ("tiny", "<!-- table: rounds -->\nProse.\n" + README, "followed by <!-- end -->"),
    ],
    ids=["no runs", "no folder", "no function", "no end"],
)
def test_an_error_leaves_the_readme_alone(
    folder: Path, name: str, readme: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "README.md").write_text(readme, encoding="utf-8")
    assert build.main([name]) == 2
    assert message in capsys.readouterr().err
    assert (folder / "README.md").read_text(encoding="utf-8") == readme


def test_band_has_the_median_and_the_range() -> None:
    assert build.band([44, 39, 41]) == "41 (39 to 44)"
    assert build.band([1.001, 1.002], ".2f") == "1.00"


@pytest.mark.parametrize(
    ("seeds", "expected"),
    [
        ([29, inf, 34], "34 (29 to never)"),
        ([nan, 29, 34], "34 (29 to never)"),
        ([29, inf, inf], "never (29 to never)"),
        ([29, inf], "never (29 to never)"),
        ([10, 20, 30, inf], "25 (10 to never)"),
        ([inf, inf], "never"),
    ],
)
def test_a_miss_is_the_largest_cost(seeds: list[float], expected: str) -> None:
    assert build.band(seeds) == expected


def test_median_curve_has_a_value_for_each_point() -> None:
    assert build.median_curve([[1, 5], [2, inf], [9, inf]]) == [2, inf]


def test_cost_keeps_the_seeds_that_missed_the_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "costs", lambda found, name: [4000, inf, 2000])
    assert build.cost([], unit=1000) == "4 (2 to never)"
