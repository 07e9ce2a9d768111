"""The processor time of a Monte Carlo study, beside the NumPy script that its author would write otherwise.

Both run LT-ADMM-CC (form A, SAGA, 8 bits) on logistic regression with generated samples on a ring, and record the
gradient norm. The script steps all seeds at once, and stores nothing. The study's time includes the start of Python.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w

from decentral.report.reading.runs import read_runs
from decentral.state import Array

SHAPES = ((100, 10), (5, 256))
"""The seeds and the agents of each study."""
ROUNDS, RECORD_EVERY = 300, 10
SAMPLES, FEATURES, L2 = 100, 5, 0.1
LOCAL_STEPS, STEP_SIZE, DUAL_STEP, PENALTY = 5, 0.1, 0.05, 1.0
LEVELS = 127


def rows(seconds: float) -> list[dict[str, Any]]:
    measured = []
    for seeds, agents in SHAPES:
        script_times: list[float] = []
        while sum(script_times) < seconds:
            script_time, curve = _timed(partial(_script, seeds, agents))
            script_times.append(script_time)
        script_time = float(np.mean(script_times))
        with tempfile.TemporaryDirectory() as folder:
            study_time, _ = _timed(partial(_study, seeds, agents, Path(folder)))
            norms = [run.trace["grad_norm_sq"][-1] for run in read_runs(folder)]
        measured.append(
            {
                "seeds": seeds,
                "agents": agents,
                "seconds": study_time,
                "script": script_time,
                "ratio": study_time / script_time,
                "final grad_norm_sq": float(np.median(norms)),
                "that of the script": float(np.median(curve[-1])),
            }
        )
    return measured


def _timed(work: Callable[[], Any]) -> tuple[float, Any]:
    """Return the processor seconds of the work and its child processes, and its result."""
    before = sum(os.times()[:4])
    result = work()
    return sum(os.times()[:4]) - before, result


def _study(seeds: int, agents: int, folder: Path) -> None:
    tables = {
        "published": True,
        "rounds": ROUNDS,
        "out": str(folder),
        "graph": f"ring:{agents}",
        "data": {"name": "synthetic", "samples": SAMPLES, "features": FEATURES},
        "problem": {"name": "logistic", "l2": L2},
        "record": {"every": RECORD_EVERY, "metrics": ["grad_norm_sq"]},
        "algorithm": {
            "name": "lt-admm-cc",
            "compressor": "quantize:8",
            "estimator": {"name": "saga", "batch": 1},
            "local_steps": LOCAL_STEPS,
            "step_size": STEP_SIZE,
            "dual_step": DUAL_STEP,
            "penalty": PENALTY,
            "reference_step": 1.0,
        },
        "study": {"seeds": seeds},
    }
    file = folder / "seeds.toml"
    file.write_text(tomli_w.dumps(tables), encoding="utf-8")
    command = [sys.executable, "-m", "decentral", "study", str(file), "--workers", "1", "--quiet"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def _script(seeds: int, agents: int) -> list[Array]:
    """Return the squared gradient norm of each seed in the recorded rounds. The first two axes are seeds and agents."""
    random = np.random.default_rng(0)
    signed_samples = random.normal(size=(seeds, agents, SAMPLES, FEATURES)) + 0.3  # the rows times their labels
    seed, agent = np.ogrid[:seeds, :agents]
    x, u = np.zeros((2, seeds, agents, FEATURES))
    z, s = np.zeros((2, seeds, agents, 2, FEATURES))  # for the arcs to the left and to the right
    table = np.full((seeds, agents, SAMPLES), -0.5)
    mean = -0.5 * signed_samples.mean(axis=2)
    curve = []
    for k in range(1, ROUNDS + 1):
        correction = 2 * PENALTY * x - z.sum(axis=2)
        for drawn in random.integers(SAMPLES, size=(LOCAL_STEPS, seeds, agents)):
            sample = signed_samples[seed, agent, drawn]
            slope = -1 / (1 + np.exp((sample * x).sum(axis=-1)))
            change = (slope - table[seed, agent, drawn])[..., None] * sample
            x = x - STEP_SIZE * (change + mean + L2 * x) - DUAL_STEP * correction
            table[seed, agent, drawn] = slope
            mean += change / SAMPLES
        s += _quantized(z - s, random)
        u += _quantized(x - u, random)
        z = (s - _from_other_end(s)) / 2 + PENALTY * (_from_other_end(np.stack([u, u], axis=2)) + (x - u)[:, :, None])
        if k % RECORD_EVERY == 0:
            curve.append(_gradient_norms(signed_samples.reshape(seeds, -1, FEATURES), x.mean(axis=1)))
    return curve


def _quantized(v: Array, random: np.random.Generator) -> Array:
    spacing = np.abs(v).max(axis=-1, keepdims=True) / LEVELS + 1e-300
    rounded: Array = np.floor(v / spacing + random.random(v.shape)) * spacing
    return rounded


def _from_other_end(arcs: Array) -> Array:
    return np.stack([np.roll(arcs[:, :, 1], 1, axis=1), np.roll(arcs[:, :, 0], -1, axis=1)], axis=2)


def _gradient_norms(signed_samples: Array, models: Array) -> Array:
    slopes = -1 / (1 + np.exp(signed_samples @ models[:, :, None]))
    gradients = (slopes.transpose(0, 2, 1) @ signed_samples)[:, 0] / signed_samples.shape[1] + L2 * models
    norms: Array = (gradients**2).sum(axis=1)
    return norms
