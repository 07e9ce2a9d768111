"""Each configuration of docs/recipes.md is short, and makes progress in a few rounds."""

from pathlib import Path

import pytest

from decentral.cli import main
from decentral.storage.records import read_trace
from tests.documents.examples import ROOT, blocks

BLOCKS = blocks(ROOT / "docs/recipes.md")
RECIPES = {f"line {block.line}": block.code for block in BLOCKS if block.language == "toml"}
RECIPES["cifar10.toml"] = (ROOT / "launch/examples/cifar10.toml").read_text()
TINY_NETWORK = ["data.name=digits", "data.test=0.1", "graph.agents=2", "problem.crop=1", "algorithm.estimator.batch=16"]
TINY_NETWORK += ["algorithm.estimator.step_size=0.02", "schedule.warm_up=5", "schedule.milestones=[40]"]


@pytest.mark.parametrize("recipe", RECIPES.values(), ids=RECIPES)
@pytest.mark.usefixtures("short_search")
def test_a_recipe_runs(recipe, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert sum(not line.startswith("#") for line in recipe.splitlines()) <= 15
    for block in BLOCKS:
        if block.file:
            Path(block.file).write_text(block.code)
    Path("recipe.toml").write_text(recipe)
    command = "study" if "[study" in recipe else "run"
    overrides = ["rounds=60", "record.every=60", *(TINY_NETWORK if "cifar" in recipe else ())]
    assert main([command, "recipe.toml", *(f"--set={override}" for override in overrides)]) == 0
    traces = [read_trace(path) for path in Path("results").rglob("trace.csv")]
    assert traces
    for trace in traces:
        metric = next(name for name in ("distance_sq", "test_error", "grad_norm_sq") if name in trace)
        assert trace[metric][-1] < 0.8 * trace[metric][0]
