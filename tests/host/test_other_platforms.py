"""macOS and AMD's GPUs, as far as they can be simulated."""

import json
import os
import resource
import subprocess
import sys
from types import SimpleNamespace

import pytest

from decentral.cli import neural_preview
from decentral.data import limits
from decentral.errors import ConfigError
from decentral.kernels import devices, gpu
from decentral.study import workers

WITHOUT_LINUX = """
import ctypes, os, sys

for name in "sched_getaffinity", "sched_setaffinity", "posix_fallocate", "fdatasync", "pidfd_open":
    vars(os).pop(name, None)
os.environ.pop("VECLIB_MAXIMUM_THREADS", None)

def hide(event, arguments):
    if event == "open" and arguments[0] == "/proc/self/maps":  # threadpoolctl has its own code for macOS
        return
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(arguments[0])
    if event == "ctypes.dlsym" and arguments[1] in ("prctl", "mallopt", "malloc_trim"):
        raise AttributeError(arguments[1])
    if event == "import" and arguments[0] == "numpy":
        assert os.environ["VECLIB_MAXIMUM_THREADS"] == "1"

sys.addaudithook(hide)
from decentral.cli import main
sys.exit(main(sys.argv[1:]))
"""


def test_a_study_needs_nothing_of_linux(config):
    config.write_text(config.read_text() + "[study]\nseeds = 2\n")
    subprocess.run([sys.executable, "-c", WITHOUT_LINUX, "study", config], check=True, timeout=120)
    records = [json.loads(path.read_text()) for path in config.parent.rglob("run.json")]
    assert [record["status"] for record in records] == ["finished", "finished"]


def test_a_study_ends_if_no_worker_can_start(config, command, monkeypatch):
    config.write_text(config.read_text() + "[study]\nseeds = 2\n")
    monkeypatch.setattr(workers, "threadpool_limits", lambda _: os._exit(7))
    assert command("study", config, "--workers", 1).status != 0
    reasons = [json.loads(path.read_text())["why"] for path in config.parent.rglob("run.json")]
    assert reasons == ["its process exited with status 7"] * 2


@pytest.mark.parametrize("platform, reported", [("linux", 2), ("darwin", 2048)])
def test_the_peak_is_in_bytes(monkeypatch, platform, reported):
    monkeypatch.setattr(sys, "platform", platform)
    monkeypatch.setattr(resource, "getrusage", lambda _: SimpleNamespace(ru_maxrss=reported))
    assert neural_preview._peak() == 2048


def test_memory_has_a_limit_without_proc(monkeypatch, tmp_path):
    monkeypatch.setattr(limits, "Path", lambda _: tmp_path / "absent")
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 10, "SC_PAGE_SIZE": 4096}.get)
    assert limits.available_memory() == 40960


@pytest.mark.core
@pytest.mark.parametrize("sign", ["ROCm", "AMD's driver", "Mac"])
def test_other_vendors_are_not_told_to_install_cupy(monkeypatch, tmp_path, sign):
    def missing():
        raise ImportError(name="cupy")

    monkeypatch.setattr(gpu, "cupy", missing)
    if sign == "ROCm":
        monkeypatch.setitem(sys.modules, "torch.version", SimpleNamespace(hip="7.0"))
    elif sign == "Mac":
        monkeypatch.setattr(sys, "platform", "darwin")
    else:
        monkeypatch.setattr(devices, "AMD_DRIVER", tmp_path)
        monkeypatch.setattr(devices, "NVIDIA_DRIVER", tmp_path / "absent")
    with pytest.raises(ConfigError, match=f"{sign}.*Use the CPU"):
        devices.count_gpus("cuda")
    assert "install" not in devices.install_advice()


def test_cupy_for_rocm_is_refused(monkeypatch):
    runtime = SimpleNamespace(is_hip=True, getDeviceCount=lambda: 1)
    monkeypatch.setattr(gpu, "cupy", lambda: SimpleNamespace(cuda=SimpleNamespace(runtime=runtime)))
    with pytest.raises(ConfigError, match="ROCm"):
        devices.count_gpus("cuda")
