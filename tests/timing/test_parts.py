"""The clock, `show` and the spacing of rows know the parts of a model and the overlap of a mean."""

import re
import subprocess
import sys
from dataclasses import dataclass

import numpy as np
import pytest
import tomli_w
import torch

import decentral
from decentral import algorithms
from decentral.algorithms.all_reduce import AllReduce
from decentral.algorithms.diloco import DiLoCo
from decentral.algorithms.parts import methods_with_parts, parts_of
from decentral.cli.preview import preview
from decentral.experiment.spacing import LARGE_MODEL, Messages, record_every
from decentral.report import read_runs
from decentral.report.reading.modelled_time import Network, timed
from decentral.torch import Task

ROUNDS = 6
with_parts = pytest.mark.parametrize("name", methods_with_parts())


def table(folder, method, features=768, **keys):
    return {
        "out": str(folder),
        "rounds": ROUNDS,
        "graph": "ring:4",
        "data": {"name": "synthetic", "features": features, "samples": 4},
        "algorithm": {"step_size": 0.01, "estimator": {"name": "sgd", "batch": 1}} | method,
        **keys,
    }


def shown(pattern, text):
    return float(re.search(pattern, text)[1].replace(",", ""))


@pytest.mark.parametrize("gradient", [0.01, 1.0])
@pytest.mark.parametrize("method", [{"name": "all-reduce"}, {"name": "diloco", "parts": 3, "local_steps": 2}])
def test_a_delayed_mean_hides_behind_one_gradient(method, gradient, tmp_path):
    time = {"bandwidth": 125_000, "latency": 0.02, "t_g": gradient}
    blocking = decentral.run(table(tmp_path, method, time=time)).row["modelled_seconds"]
    mean = blocking / ROUNDS - method.get("local_steps", 1) * gradient
    expected = blocking - (ROUNDS - 1) * min(mean, gradient)
    delayed = decentral.parse(table(tmp_path, method | {"delay": True}, time=time))
    assert decentral.run(delayed).row["modelled_seconds"] == pytest.approx(expected)
    assert shown(r"(\S+) in all, modelled", preview(delayed)) == pytest.approx(expected, rel=1e-3)

    stored = {}
    for run in read_runs(tmp_path):
        stored[run.built_in_method.delay] = timed(run, gradient, network=Network.parse("1mbit,20ms")).along("modelled")
    mean = stored[False][-1] / ROUNDS - method.get("local_steps", 1) * gradient
    assert stored[False][-1] - stored[True][-1] == pytest.approx((ROUNDS - 1) * min(mean, gradient))


@with_parts
def test_show_averages_unequal_parts(name, tmp_path):
    experiment = decentral.parse(table(tmp_path, {"name": name, "parts": 3, "compressor": "identity"}, features=1000))
    sent = decentral.run(experiment).row["wire_bytes"]
    assert 1e6 * shown(r"rounds, (\S+) MB", preview(experiment)) == pytest.approx(sent, rel=0.01)


@with_parts
@pytest.mark.parametrize("parts", [3, 20])
def test_show_predicts_the_seconds_of_a_large_task(name, parts, tmp_path):
    torch.manual_seed(0)
    task = Task(torch.nn.Linear(800, 800), list(torch.randn(8, 800)), loss=lambda model, x: model(x).square().mean())
    method = {"name": name, "parts": parts, "local_steps": 1, "compressor": "eden:2"}
    keys = {"problem": {"task": task}, "data": {}, "graph": "path:2", "time": {"bandwidth": 1e5, "t_g": 0}}
    experiment = decentral.parse(table(tmp_path, method, rounds=parts, **keys))
    predicted = shown(r"(\S+) in all, modelled", preview(experiment))
    assert predicted == pytest.approx(decentral.run(experiment).row["modelled_seconds"], rel=0.02)


@with_parts
@pytest.mark.usefixtures("no_search")
def test_shorter_messages_space_the_rows_further(name, tmp_path):
    spacings = []
    for parts in (2, 16):
        experiment = decentral.parse(
            table(tmp_path, {"name": name}, rounds=10**5, record={"every": 1, "adaptive": True})
        )
        setup = decentral.setup(experiment, optimum=False)
        keys = {"name": name, "parts": parts}
        if name == "diloco":
            keys["evaluate"] = "mean"  # The common model needs no message.
        method = algorithms.build(keys)
        messages = Messages(method, LARGE_MODEL, setup.resolved.dtype, setup.weights)
        spacings.append(record_every(experiment, setup.rounds, messages=messages).every)
    assert spacings[1] == 8 * spacings[0]


@with_parts
def test_the_step_size_may_be_auto_with_more_parts_than_a_surrogate_has(name, tmp_path):
    method = {"name": name, "parts": 12, "local_steps": 1, "step_size": "auto", "estimator": "full"}
    keys = {"features": 4000, "rounds": 3000, "target": {"grad_norm_sq": 1e-3}}
    setup = decentral.setup(decentral.parse(table(tmp_path, method, **keys)), optimum=False)
    assert np.isfinite(setup.method.step_size)
    assert not setup.warnings


def test_another_field_called_parts_does_not_divide_the_model():
    @dataclass(frozen=True)
    class Unrelated(AllReduce):
        parts: int = 7

    class Renamed(DiLoCo):
        name = "renamed"

    assert parts_of(Unrelated()) == 1
    assert parts_of(algorithms.build({"name": "scafflix"})) == 1
    assert parts_of(Renamed(parts=7)) == 7


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"parts": 0}, "at least 1"),
        ({"parts": 4}, "give at most 3"),
        ({"parts": 3, "compressor": "top-k:300"}, "leaves a part of 256 parameters"),
    ],
)
def test_impossible_parts_get_one_message(keys, said, tmp_path):
    file = tmp_path / "job.toml"
    file.write_text(tomli_w.dumps(table(tmp_path / "out", {"name": "diloco"} | keys)))
    done = subprocess.run([sys.executable, "-m", "decentral", "run", file], capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert done.stderr.count(said) == 1
