"""`compress` under torchrun, without MPI."""

import subprocess
import sys
from pathlib import Path

import pytest

import decentral
from tests.all_cases import repetitions

torch = pytest.importorskip("torch", reason="PyTorch is not installed")


def torchrun(ranks, script, folder, *arguments):
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}", "--local-addr=127.0.0.1"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", str(script), *arguments]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stderr[-6000:]
    return result.stdout


@pytest.mark.warm
def test_the_guarantees_of_ddp_hold(tmp_path):
    """Some scenarios take all four ranks. The others take three, and with all cases also two and four."""
    sizes = ["3", "2", "4"][: repetitions(1, 3)]
    output = torchrun(4, Path(__file__).with_name("compress_scenarios.py"), tmp_path, *sizes)
    assert all(f"passed on {ranks} ranks" in output for ranks in sizes)


@pytest.mark.warm
def test_the_frameworks_send_fewer_bytes(tmp_path):
    output = torchrun(2, Path(__file__).parents[1] / "integrations" / "compress_scenarios.py", tmp_path)
    assert all(output.count(f"{name} passed") == 2 for name in ("accelerate", "hugging_face", "lightning"))


@pytest.mark.core
def test_a_single_process_needs_no_ddp():
    model = torch.nn.Linear(20, 20)
    assert decentral.torch.compress(model) is model
    assert model.compression_state.bytes_sent == 0
