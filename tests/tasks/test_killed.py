"""The commands take a task through run, kill, resume and export."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.mpirun import environment
from tests.tasks import jobs

JOB = """
import os
import signal
from dataclasses import replace
from pathlib import Path

from tests.tasks import jobs


def loss(model, batch):
    if model.training:
        with open("steps", "a") as file:
            file.write(".")
        if os.environ.get("FATAL_STEP") == str(Path("steps").stat().st_size):
            os.kill(os.getpid(), signal.SIGKILL)
    return jobs.cross_entropy(model, batch)


def make():
    return replace(jobs.noisy(), loss=loss)


def wide():
    model = jobs.mlp(jobs.nn.Linear(7, 50), jobs.nn.Linear(50, 7))
    groups = [{"params": model[1].parameters(), "lr_scale": 3, "weight_decay": 0.2}]
    return replace(make(), model=model, param_groups=groups)
"""
IN_PARTS = {
    "problem": {"task": "job.py:wide"},
    "schedule": {"warm_up": 3, "cosine": 12},
    "record": {"every": 2, "checkpoint": 7},  # in the middle of a cycle
    "algorithm": {
        "name": "lt-admm-cc-inner",
        "step_size": 0.01,
        "delay": True,
        "parts": 3,
        "estimator": {"name": "svrg", "batch": 4},
    },
}


def take_steps():
    """Return the number of training steps since the last call."""
    count = Path("steps").stat().st_size
    Path("steps").unlink()
    return count


@pytest.mark.parametrize("changes", [{}, IN_PARTS], ids=["whole", "in parts"])
@pytest.mark.warm
def test_a_killed_task_resumes_and_exports_the_weights_of_an_undisturbed_one(command, changes):
    Path("job.py").write_text(JOB)
    keys = {"problem": {"task": "job.py:make"}, "rounds": 12, "record": {"every": 2, "checkpoint": 2}} | changes
    for name in ("whole", "killed"):
        Path(f"{name}.toml").write_text(
            jobs.configured(overrides=["algorithm.compressor=eden:2"], out=name, **keys).toml()
        )

    assert command("run", "whole.toml").status == 0
    all_steps = take_steps()

    variables = environment() | {"FATAL_STEP": str(all_steps * 3 // 4)}
    arguments = [sys.executable, "-m", "decentral", "run", "killed.toml"]
    killed = subprocess.run(arguments, env=variables, capture_output=True, text=True, timeout=100)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    take_steps()

    assert command("run", "killed.toml", "--resume").status == 0
    assert 0 < take_steps() < all_steps * 2 / 3

    weights = {}
    for name in ("whole", "killed"):
        (record,) = Path(name).rglob("run.json")
        assert command("export", record.parent, "--out", f"{name}.safetensors").status == 0
        weights[name] = load_file(f"{name}.safetensors")
    if not changes:
        jobs.noisy().model.load_state_dict(weights["killed"])
    torch.testing.assert_close(weights["killed"], weights["whole"], rtol=0, atol=0)
