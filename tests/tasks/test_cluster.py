"""What a job on a cluster relies on: one load per rank, its threads, few bytes for metrics, and a quick end."""

import os
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import decentral
from decentral.cli.preview import preview
from decentral.errors import ConfigError, RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.torch import Task
from tests.support.shared_folder import shared
from tests.tasks import jobs

JOB = """
import os, numpy as np, torch
from decentral.torch import Task
from tests.tasks import jobs

def note(name):
    with open(os.environ["CALLS"], "a") as file:
        print(name, file=file)

class Centered(jobs.Augmented):
    def __getitem__(self, index):
        x, y = self.points[index]
        return x + torch.get_num_threads(), y  # as the rounding of a mean does

class Unseeded(jobs.Augmented):
    def __getitem__(self, index):
        x, y = self.points[index]
        return x + np.random.default_rng().random(), y

def make(kind="Centered", dtype="float32"):
    note("make")
    model = jobs.mlp().to(getattr(torch, dtype))
    model[0].bias.data += torch.get_num_threads() + float(os.environ.get("SHIFT", 0))
    loss = lambda model, batch: jobs.cross_entropy(model, (batch[0].to(model[0].bias), batch[1]))
    return Task(model, globals()[kind](40), loss=loss)

def net(features, outputs):
    note("net")
    return torch.nn.Linear(features, outputs)
"""


@pytest.fixture
def calls(tmp_path, monkeypatch):
    Path("job.py").write_text(JOB)
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))

    def taken():
        count = len((tmp_path / "calls").read_text().split())
        (tmp_path / "calls").unlink()
        return count

    return taken


@pytest.fixture
def threads():
    before = torch.get_num_threads()
    yield torch.set_num_threads
    torch.set_num_threads(before)


@pytest.mark.parametrize("where", ["alone", pytest.param("on ranks", marks=pytest.mark.mpi)])
@pytest.mark.parametrize("problem", ["task", "model"])
def test_each_rank_calls_the_function_once(problem, where, calls, tmp_path):
    keys = {"problem": {"task": "job.py:make"}, "out": shared(tmp_path), "graph": "star:9"}
    if problem == "model":
        keys |= {"problem": {"name": "torch", "model": "job.py:net"}, "data": {"name": "wine", "scale": "standard"}}
        keys["algorithm"] = {"name": "lead", "step_size": 0.05}
    for rounds, again in ((2, False), (4, False), (4, True)):
        assert jobs.run(rounds=rounds, resume=True, **keys).again == again
        assert calls() == 1


@pytest.mark.parametrize(
    ("params", "keys"), [({}, {}), ({"kind": "Unseeded"}, {}), ({"dtype": "float64"}, {"dtype": "float32"})]
)
def test_unchanged_inputs_are_not_called_changed(params, keys, calls, threads):
    keys = keys | {"problem": {"task": "job.py:make", "params": params}}
    threads(1)
    jobs.run(rounds=2, **keys)
    threads(2)
    assert jobs.run(rounds=2, resume=True, **keys).again
    watch = jobs.Start()
    decentral.run(jobs.configured(rounds=3, transport={"threads": 2}, **keys), resume=True, watch=watch)
    assert watch.first == 2


def test_changed_weights_are_found_after_the_set_up(calls, monkeypatch):
    keys = {"problem": {"task": "job.py:make"}}
    first = jobs.run(rounds=2, **keys)
    monkeypatch.setenv("SHIFT", "1")
    with pytest.warns(RunWarning, match="the initial model changed since .* starting at round 0"):
        longer = jobs.run(rounds=3, resume=True, **keys)
    np.testing.assert_array_equal(longer.x, jobs.run(rounds=3, out="fresh", **keys).x)
    record = first.folder / "run.json"
    record.write_text(record.read_text().replace('"status": "finished"', '"status": "interrupted"'))
    with pytest.raises(ConfigError, match="the initial model changed since .* was stopped"):
        jobs.run(rounds=2, resume=True, **keys)
    assert list(first.folder.glob("checkpoint/*"))


def ordered_by_rank():
    class Files(jobs.Augmented):
        def __getitem__(self, index):
            return self.points[(index + int(os.environ["OMPI_COMM_WORLD_RANK"])) % len(self)]

    return Task(jobs.mlp(), Files(40), loss=jobs.cross_entropy)


@pytest.mark.mpi
@pytest.mark.parametrize("workers", [0, 1])
def test_ranks_with_other_orders_of_their_samples_are_refused(workers, tmp_path):
    with pytest.raises(ConfigError, match="different data on different ranks.*sort lists of files"):
        jobs.run(
            problem={"task": f"{__file__}:ordered_by_rank", "workers": workers}, out=shared(tmp_path), graph="ring:9"
        )


def slow():
    steps = []

    def loss(model, batch):
        if model.training:
            steps.append(time.sleep(0.25))
            if len(steps) == 3:  # A scheduler signals all ranks.
                os.kill(os.getpid(), signal.SIGTERM)
        return jobs.cross_entropy(model, batch)

    return replace(jobs.plain(), loss=loss)


@pytest.mark.mpi
def test_a_signal_in_a_slow_round_ends_the_run_after_that_round(tmp_path):
    keys = {"graph": f"path:{Ranks.start().size}", "rounds": 9, "out": shared(tmp_path)}
    with pytest.raises(SystemExit, match="143"):
        jobs.run(overrides=["algorithm.local_steps=1"], problem={"task": f"{__file__}:slow"}, **keys)
    [checkpoint] = Path(keys["out"]).glob("*/checkpoint/round-?.npz")
    assert checkpoint.name == "round-3.npz"


@pytest.mark.parametrize(
    ("variables", "key", "expected"),
    [({}, 0, 1), ({}, 3, 3), ({"DECENTRAL_THREADS": "3"}, 1, 3), ({"SLURM_CPUS_PER_TASK": "4"}, 0, 4)],
)
def test_steps_use_the_threads_that_were_given(variables, key, expected, threads, monkeypatch):
    for name in ("DECENTRAL_THREADS", "SLURM_CPUS_PER_TASK"):
        monkeypatch.delenv(name, raising=False)
    for name, value in (variables | {"OMP_NUM_THREADS": "4"}).items():
        monkeypatch.setenv(name, value)
    seen = set()
    said = []

    def loss(model, batch):
        if model.training:
            seen.add(torch.get_num_threads())
        return jobs.cross_entropy(model, batch)

    threads(2)
    watch = jobs.Start()
    watch.say = said.append
    decentral.run(jobs.configured(replace(jobs.plain(), loss=loss), transport={"threads": key}, rounds=1), watch=watch)
    assert seen == {expected} and torch.get_num_threads() == 2
    assert any("one of this rank's 4 cores" in text for text in said) == (expected == 1)


def broad():
    return Task(jobs.mlp(torch.nn.Linear(7, 900), torch.nn.Linear(900, 7)), jobs.points(40), loss=jobs.cross_entropy)


def test_a_given_interval_is_kept():
    keys = {"overrides": ["algorithm.compressor=eden:2"], "problem": {"task": f"{__file__}:broad"}, "rounds": 20}
    assert jobs.run(out="default", **keys).trace["round"].tolist() == [0, 20]
    assert jobs.run(record={"every": 16}, **keys).trace["round"].tolist() == [0, 16, 20]


@pytest.mark.parametrize("where", ["alone", pytest.param("on ranks", marks=pytest.mark.mpi)])
def test_a_run_may_end_with_the_mean_model_alone(where, tmp_path):
    out = shared(tmp_path)
    everyone = jobs.run(out=f"{out}/agents", graph="star:9")
    mean = jobs.run(out=f"{out}/mean", graph="star:9", record={"final": "mean"})
    if mean.record:
        assert mean.x.shape == (1, everyone.x.shape[1])
        torch.testing.assert_close(load_file(decentral.export(mean)), load_file(decentral.export(everyone)))
        with pytest.raises(ConfigError, match="only the mean model"):
            decentral.export(mean, agent=0)


def test_show_counts_the_mean_model():
    assert "writes 320 B of final models" in preview(jobs.configured(record={"final": "mean"}))
    assert "writes 1.28 kB of final models" in preview(jobs.configured())


def test_a_run_ends_without_a_report_of_leaks_if_its_method_imports_the_compiler_of_pytorch(tmp_path):
    method = "import torch._dynamo\nfrom decentral.algorithms import LEAD\nclass Mine(LEAD): pass\n"
    (tmp_path / "mine.py").write_text(method)
    (tmp_path / "a.toml").write_text(
        'rounds = 2\nalgorithm = { name = "mine.py:Mine", step_size = 0.03 }\ngraph = "ring:4"'
    )
    variables = os.environ | {"PYTHONPATH": str(Path(decentral.__file__).parents[1])}  # tests/startup hides Triton
    command = [sys.executable, "-m", "decentral", "run", "a.toml"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0 and "leaked" not in done.stderr
