"""A study that cannot be held in memory is refused before its runs are listed."""

import pytest

from decentral.errors import ConfigError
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
