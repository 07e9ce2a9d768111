"""A run and a training leave the user's process as they found it."""

import subprocess
import sys

import pytest

from decentral.host import THREADS
from tests.support.mpirun import environment

pytest.importorskip("torch", reason="PyTorch is not installed")
MINE = """
import numpy as np
from decentral.compressors import Quantize

class Mine(Quantize):
    pass

def load():
    X = np.random.default_rng(0).standard_normal((16, 3))
    return X, X[:, 0] > 0

def task():
    import torch, decentral
    rows = torch.utils.data.TensorDataset(torch.randn(16, 3))
    return decentral.torch.Task(torch.nn.Linear(3, 1), rows, loss=lambda model, batch: model(batch[0]).square().mean())
"""
SCRIPT = """
import os, signal
from tests.support.process_settings import of_python, of_torch

signal.signal(signal.SIGTERM, print)
before = of_python()
import decentral

keys = {"graph": "ring:2", "rounds": 2, "algorithm": {"name": "lt-admm-cc-inner", "step_size": 0.01}}
network = keys | {"data": "mine.py:load", "problem": {"name": "torch", "model": "mlp"}}
decentral.run(decentral.configure(**network))  # It imports PyTorch.
assert of_python() == before
import torch
assert torch.get_num_threads() == min(2, os.process_cpu_count()), torch.get_num_threads()

def check():
    after = of_python() | of_torch()
    assert after == before, {key: after[key] for key in before if after[key] != before[key]}

torch.manual_seed(5)
before |= of_torch()
for keys in network | {"seed": 1}, keys | {"problem": {"task": "mine.py:task", "workers": 1}}:
    decentral.run(decentral.configure(**keys))
    check()
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.AdamW(model.parameters())
with decentral.torch.join(model, optimizer, compressor="mine.py:Mine"):
    assert of_python()["preloaded"] == ["__main__", "decentral.launcher.fork_server"]
    model(torch.ones(3)).backward()
    optimizer.step()
check()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_the_settings_of_python_and_pytorch_are_those_from_before(tmp_path):
    (tmp_path / "mine.py").write_text(MINE)
    variables = environment() | dict.fromkeys(THREADS, "2")
    command = [sys.executable, "-c", SCRIPT]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
