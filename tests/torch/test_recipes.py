"""The example of a plain loop, unchanged, on two ranks: it trains one model, and resumes an interrupted run exactly."""

import re
from pathlib import Path
from typing import Any

import pytest

from decentral.launcher import launched
from tests.support.mpirun import MPIRUN, mpirun, ours

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
pytestmark = [
    pytest.mark.warm,
    pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun"),
]
EXAMPLES = Path(__file__).parents[2] / "launch" / "examples"
METRICS = {"bytes_sent", "seconds_waited", "disagreement"}

OBSERVER = """
import contextlib, copy, gc, os, runpy, sys
gc.set_threshold(1_000_000)  # the collector takes a third of the time of the imports
import torch
import decentral.torch

script, stop_at = sys.argv[1], int(sys.argv[2])
real_join = decentral.torch.join

class Interrupted(Exception):
    pass

def run(folder, stop_at=None):
    seen = {"inputs": []}

    def before_forward(model, arguments, named):
        if seen["peers"].steps == stop_at:
            raise Interrupted
        if model.training:
            seen["inputs"].append(arguments[0] if arguments else named["input_ids"])

    def join(model, optimizer, **keys):
        seen["peers"] = real_join(model, optimizer, **keys)
        seen["start"] = copy.deepcopy(model.state_dict())
        model.register_forward_pre_hook(before_forward, with_kwargs=True)
        return seen["peers"]

    decentral.torch.join = join
    os.makedirs(folder, exist_ok=True)
    with contextlib.chdir(folder), contextlib.suppress(Interrupted):
        runpy.run_path(script, run_name="__main__")
    peers = seen.pop("peers")
    peers.close()
    seen |= {"end": peers.model.state_dict(), "steps": peers.steps, "process_group": torch.distributed.is_initialized()}
    torch.save(seen, f"{folder}/seen{peers.rank}.pt")

run("whole")
run("resumed", stop_at)
run("resumed")
gc.freeze()
"""
"""Runs a script to its end in one folder, and with an interruption in another. All runs share a process, because imports take longest."""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def row(state: dict[str, Any], names: Any) -> Any:
    return torch.cat([state[name].flatten() for name in names])


def check_recipe(
    script: str, *, steps: int, saved_at: int, samples: int, batches_per_step: int = 1
) -> tuple[str, list[dict[str, Any]]]:
    """Run a recipe and check what all have in common. Returns its output and each rank's final model.

    saved_at : a step with a checkpoint; the second run is interrupted two steps later
    samples : how many each rank trains on, over all epochs
    """
    status, out, err = mpirun(2, "-c", OBSERVER, str(EXAMPLES / script), str(saved_at + 2), seconds=300)
    assert status == 0, err
    assert not [line for line in ours(err) if "warning" in line]
    whole, resumed = ([torch.load(f"{folder}/seen{rank}.pt") for rank in range(2)] for folder in ("whole", "resumed"))
    names = list(whole[0]["end"])
    for one, again in zip(whole, resumed, strict=True):
        assert not one["process_group"]  # which DistributedDataParallel needs
        assert one["steps"] == again["steps"] == steps
        assert len(one["inputs"]) == steps * batches_per_step
        assert sum(map(len, one["inputs"])) == samples
        assert len(again["inputs"]) == (steps - saved_at) * batches_per_step
        assert torch.equal(row(one["end"], names), row(again["end"], names))
    assert not any(map(torch.equal, whole[0]["inputs"], whole[1]["inputs"]))
    start, first, second = (row(state, names) for state in (whole[0]["start"], whole[0]["end"], whole[1]["end"]))
    assert (first - second).norm() < 0.1 * (first - start).norm()
    return out, [one["end"] for one in whole]


def check_mean(saved: dict[str, Any], models: list[dict[str, Any]]) -> None:
    torch.testing.assert_close(row(saved, saved), (row(models[0], saved) + row(models[1], saved)) / 2)


def accuracy(out: str) -> float:
    return float(re.findall(r"test accuracy of the mean model: ([\d.]+)%", out)[0])


def test_plain_loop() -> None:
    out, models = check_recipe("from_ddp.py", steps=240, saved_at=216, samples=7500)
    losses = [float(loss) for loss in re.findall(r"epoch \d+: loss ([\d.]+)", out)]
    assert losses[9] < losses[0] / 4 and accuracy(out) > 80
    assert all(name in out for name in METRICS)
    check_mean(torch.load("whole/runs/from_ddp/mean.pt"), models)
