"""Agents of several ranks, under FSDP2 and under DDP on a subgroup. The scenarios are in `agent_scenarios.py`."""

from pathlib import Path

import pytest

from decentral.launcher import launched
from tests.support.mpirun import MPIRUN, mpirun, ours

pytest.importorskip("torch", reason="PyTorch is not installed")
pytestmark = [
    pytest.mark.warm,
    pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun"),
]
SCENARIOS = Path(__file__).with_name("agent_scenarios.py")


def run(ranks, *scenarios):
    status, out, err = mpirun(ranks, str(SCENARIOS), *scenarios, seconds=400)
    assert status == 0, err
    assert out.split() == list(scenarios)
    return [line for line in ours(err) if "warning" in line and "drifted apart" not in line]  # the data differ much


def test_two_and_then_three_agents_of_two_ranks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    warnings = run(
        4, "clipping", "sharded_optimizers", "fsdp", "ddp", "other_methods", "unequal_steps", "mistakes", "example"
    )
    expected = [
        "all 4 ranks share one model",
        "ranks 0 and 2 train on identical data",
        'trainable parameter "extra.weight"',
    ]
    assert len(warnings) == len(expected), warnings
    assert all(text in line for text, line in zip(expected, warnings, strict=True)), warnings
    assert run(6, "more_agents") == []
