"""The extras install a CuPy that can compile, and an installation that cannot work gets one line of advice."""

import ast
import errno
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest

from decentral.cli import gpu_check
from decentral.errors import ConfigError
from decentral.kernels import devices, gpu
from decentral.self_check import gpu_kernels
from tests.kernels.gpu import strict
from tests.support.self_check import run

ROOT = Path(__file__).parents[3]


def test_the_extras_are_those_of_the_guide():
    nodes = ast.walk(ast.parse((ROOT / "setup.py").read_text(encoding="utf-8")))
    (table,) = (node.value for node in nodes if isinstance(node, ast.keyword) and node.arg == "extras_require")
    pairs = zip(table.keys, table.values, strict=True)
    extras = {key.value: ast.literal_eval(value) for key, value in pairs if "cupy" in ast.unparse(value)}
    guide = (ROOT / "docs" / "gpu.md").read_text(encoding="utf-8")
    listed = re.findall(r"^\|[^|]*\| `(cupy-[^`]*)`[^|]*\| `(\w+)` \|$", guide, re.MULTILINE)
    assert {extra: packages[0] for extra, packages in extras.items()} == {
        extra: f"{package}>=14" for package, extra in listed
    }
    assert extras["cuda13"][1:] == list(devices.FOR_CUDA_13[1:])


def test_a_cupy_that_cannot_be_imported_is_not_called_missing(cupy, monkeypatch):
    error = ImportError("\n=====\nFailed to import CuPy.\n\nOriginal error:\n=====\n")
    error.__cause__ = ModuleNotFoundError("No module named 'cuda.bindings'", name="cuda.bindings")
    monkeypatch.setattr(gpu, "cupy", MagicMock(side_effect=error))
    with pytest.raises(
        ConfigError, match=r"cannot be imported \(No module named 'cuda.bindings'\): uninstall"
    ) as caught:
        devices.choose("cuda")
    assert "\n" not in str(caught.value)


@pytest.mark.core
@pytest.mark.parametrize(
    "driver, words",
    [
        (0, r"InsufficientDriver\)$"),
        (11080, "supports CUDA 11.*update the driver"),
        (12040, r"supports CUDA 12.*uninstall CuPy.*cupy-cuda12x\[ctk\]"),
    ],
)
def test_a_driver_that_is_older_than_cupy(cupy, driver, words):
    runtime = cupy().cuda.runtime
    runtime.getDeviceCount = MagicMock(side_effect=RuntimeError("cudaErrorInsufficientDriver"))
    runtime.driverGetVersion = lambda: driver
    with pytest.raises(ConfigError, match=words):
        devices.choose("cuda")


@pytest.mark.parametrize("broken", ["cupy", "driver", "compiler"])
def test_only_a_run_is_told_of_the_key_device(cupy, tmp_path, monkeypatch, broken):
    runtime = cupy().cuda.runtime
    if broken == "cupy":
        monkeypatch.setattr(gpu, "cupy", MagicMock(side_effect=ModuleNotFoundError(name="cupy")))
    elif broken == "driver":
        runtime.getDeviceCount = MagicMock(side_effect=RuntimeError("cudaErrorNoDevice"))
    else:
        monkeypatch.setattr(strict.ndarray, "__array_ufunc__", MagicMock(side_effect=RuntimeError("no NVRTC")))
    with pytest.raises(ConfigError) as of_check:
        gpu_check.check_gpu()
    with pytest.raises(ConfigError) as of_run:
        run(tmp_path, "cuda")
    assert "device =" not in str(of_check.value)
    assert str(of_run.value) == f'device = "cuda": {of_check.value}. To run without a GPU, use device = "cpu"'


def test_a_missing_cublas_is_one_error(cupy, tmp_path, monkeypatch, capsys):
    call = strict.ndarray.__array_ufunc__

    def without_cublas(self, ufunc, *rest, **keywords):
        if ufunc is np.matmul:
            raise ImportError("libcublas.so.12: cannot open shared object file: No such file or directory")
        return call(self, ufunc, *rest, **keywords)

    cupy()
    monkeypatch.setattr(strict.ndarray, "__array_ufunc__", without_cublas)
    for start in lambda: run(tmp_path, "cuda"), gpu_check.check_gpu:
        with pytest.raises(ConfigError, match=r"libcublas.so.12.*needs cuBLAS.*\[ctk\]"):
            start()
    assert not capsys.readouterr().out
    assert gpu_kernels.choose("cuda") is not None  # as `join` does, whose gradients come from PyTorch


CACHING_CUPY = """
import os, tempfile
folder = os.environ.get("CUPY_CACHE_DIR", os.path.expanduser("~/.cupy/kernel_cache"))
os.makedirs(folder, exist_ok=True)  # at the import
if not os.environ.get("CUPY_CACHE_IN_MEMORY"):  # at the first kernel
    tempfile.NamedTemporaryFile(dir=folder).close()
"""


@pytest.mark.parametrize(
    "variable, folder, warns",
    [
        ("HOME", "file/home", True),
        ("CUPY_CACHE_DIR", "file", True),
        ("CUPY_CACHE_DIR", "/proc", True),  # It exists, and not even root can create a file there.
        ("CUPY_CACHE_DIR", "new", False),
    ],
)
def test_cupy_works_without_a_writable_cache(tmp_path, variable, folder, warns):
    (tmp_path / "cupy.py").write_text(CACHING_CUPY)
    (tmp_path / "file").touch()
    variables = {"TMPDIR": str(tmp_path), "PYTHONPATH": str(ROOT), variable: str(tmp_path / folder)}
    command = [sys.executable, "-c", "from decentral.kernels import gpu; gpu.cupy()"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert ("set CUPY_CACHE_DIR" in done.stderr) == warns
    assert not list(tmp_path.glob("cupy-*"))


@pytest.mark.parametrize("step", ["import", "first operation", "kernel"])
def test_a_cache_that_fills_up_is_one_error(cupy, tmp_path, monkeypatch, step):
    full = MagicMock(side_effect=OSError(errno.EDQUOT, "Disk quota exceeded"))
    places = {
        "import": (gpu, "cupy"),
        "first operation": (strict.ndarray, "__array_ufunc__"),
        "kernel": (gpu, "kernel"),
    }
    cupy()
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match=r"quota exceeded\): set CUPY_CACHE_DIR"):
        patch.setattr(*places[step], full)
        run(tmp_path, "cuda")
