"""The workers of a study and of a tuning take the GPUs in turn, and none is forked from a process that has used CUDA."""

import os
import sys

import pytest

import decentral
from decentral import kernels
from decentral.errors import ConfigError
from decentral.kernels import devices, gpu
from decentral.study import workers
from tests.kernels.gpu import strict
from tests.support.device import experiment

METHOD = {"name": "d-psgd", "step_size": 0.1}


@pytest.fixture
def used(emulator, monkeypatch, tmp_path):
    """Five visible devices. Returns the numbers of the devices that each process has taken, or failed to take."""
    module, opened_by, log = strict.Cupy(emulator, devices=5), [], tmp_path / "used"
    choose = devices.choose

    def noting(*arguments):
        opened_by.append(os.getpid())
        device = choose(*arguments)
        with log.open("a") as file:
            print(os.getpid(), device.number if opened_by[0] == os.getpid() else "forked", file=file)
        return device

    module.install(monkeypatch)
    monkeypatch.setattr(kernels, "device", None)
    monkeypatch.setattr(kernels, "disabled", False)
    monkeypatch.setattr(devices, "choose", noting)
    gpu.kernel.cache_clear()
    yield lambda: sorted(number for _, number in {tuple(line.split()) for line in log.read_text().splitlines()})
    gpu.kernel.cache_clear()


@pytest.mark.parametrize("local_rank, expected", [(0, ["0", "1"]), (2, ["0", "4"])])
def test_workers_of_a_study(used, tmp_path, monkeypatch, local_rank, expected):
    monkeypatch.setattr(workers, "local_rank", lambda: local_rank)
    work = workers._work
    monkeypatch.setattr(workers, "_work", lambda order, *rest: work(order[:1], *rest))  # each does its own run
    runs = [experiment(tmp_path, device="cuda", algorithm=METHOD, rounds=2, seed=seed) for seed in range(2)]
    assert workers.work_off(runs, 2, (0, 1), lambda *counts: None) == (0, {"finished": 2})
    assert used() == expected and devices.worker == 0


def test_workers_of_a_tuning(used, tmp_path, monkeypatch):
    pytest.importorskip("optuna", reason="Optuna is not installed")
    from decentral.study import tuning

    def started(*arguments, **named):
        (helper := workers.worker(*arguments, **named)).join()
        return helper

    monkeypatch.setattr(workers, "local_rank", lambda: 1)
    monkeypatch.setattr(tuning, "worker", started)
    for name in ("_work", "_validate"):
        monkeypatch.setattr(tuning, name, lambda *arguments: devices.choose("cuda"))
    monkeypatch.setattr(tuning.Tuning, "validation_runs", lambda _: [])  # No trial has run.
    monkeypatch.setattr(tuning, "_failures", lambda _: [])
    asked = experiment(tmp_path, device="cuda", algorithm=METHOD, rounds=2, target={"grad_norm_sq": 1e-3})
    decentral.tune(asked, ["d-psgd", "nids"], trials=2, workers=2)
    assert used() == ["2", "3"] and devices.worker == 0


def test_a_process_that_has_used_cuda_is_refused_before_any_run(used, tmp_path, monkeypatch):
    pytest.importorskip("optuna", reason="Optuna is not installed")
    parent = os.getpid()

    def fails_in_a_fork():
        if os.getpid() != parent:
            raise RuntimeError("cudaErrorInitializationError: initialization error")

    gpu.cupy().cuda.runtime.memGetInfo = fails_in_a_fork
    monkeypatch.setitem(sys.modules, "cupy", gpu.cupy())
    asked = experiment(tmp_path, device="cuda", algorithm=METHOD, rounds=2, target={"grad_norm_sq": 1e-3})
    with pytest.raises(ConfigError, match="has used CUDA.*study in a new process"):
        workers.work_off([asked], 2, (0, 1), lambda *counts: None)
    assert not asked.folder.exists()
    with pytest.raises(ConfigError, match="has used CUDA.*workers=1"):
        decentral.tune(asked, ["d-psgd"], trials=2, workers=2)
    on_cpu = experiment(tmp_path, algorithm=METHOD, rounds=2)
    assert workers.work_off([on_cpu], 2, (0, 1), lambda *counts: None) == (0, {"finished": 1})
