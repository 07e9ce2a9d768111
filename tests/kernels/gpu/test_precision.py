"""A run turns off cuDNN's default of TF32, and keeps each precision that the user has set."""

import os
import subprocess
import sys
import traceback
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest

from decentral.networks import tensors

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
from decentral.networks.task_model import TaskModel  # noqa: E402

HIGH = "torch.set_float32_matmul_precision('high')"
CHOICES = {
    "pass": (False, False),
    HIGH: (True, True),
    "cudnn.allow_tf32 = True": (True, True),
    "cudnn.fp32_precision = 'tf32'": (True, True),
    "torch.backends.fp32_precision = 'tf32'": (True, True),
    "cudnn.conv.fp32_precision = 'tf32'": (True, None),
    "cudnn.rnn.fp32_precision = 'tf32'": (None, True),
    f"{HIGH}; cudnn.allow_tf32 = False": (False, False),
    f"{HIGH}; cudnn.fp32_precision = 'ieee'": (False, False),
    f"{HIGH}; cudnn.conv.fp32_precision = 'ieee'": (False, None),
    f"{HIGH}; cudnn.rnn.fp32_precision = 'ieee'": (None, False),
}
"""Whether convolutions and recurrent layers use TF32 after the user's statement. None is not checked."""


def check(choice, is_first):
    """Make the calls of a run, with the user's statement before it or in the task's function."""
    device = SimpleNamespace(empty=np.empty)
    cudnn = torch.backends.cudnn
    if is_first:
        exec(choice)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "set_device", lambda _: None)
        patch.setattr(torch.cuda, "current_stream", MagicMock())
        patch.setattr(tensors.gpu, "cupy", MagicMock())
        tensors.share_with_torch(device)
    if not is_first:
        exec(choice)
    tensors.torch_device(device)
    tensors.torch_device(device)
    model = SimpleNamespace(module=torch.nn.RNN(1, 1).eval(), device=torch.device("cuda"))
    with TaskModel._differentiable(model):
        assert not cudnn.enabled
    assert cudnn.enabled
    for operation, expected in zip((cudnn.conv, cudnn.rnn), CHOICES[choice], strict=True):
        assert expected in (None, operation.fp32_precision == "tf32"), (choice, is_first)


def check_in_fork(choice, is_first, version=torch.__version__):
    """PyTorch cannot return to its default."""
    if os.fork() == 0:
        torch.__version__ = torch.torch_version.TorchVersion(version)
        try:
            check(choice, is_first)
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    os.wait()


def test_the_choice_of_the_user_stays():
    done = subprocess.run([sys.executable, __file__], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr


if __name__ == "__main__":
    for choice in CHOICES:
        check_in_fork(choice, is_first=True)
        check_in_fork(choice, is_first=False)
    for choice in "pass", HIGH, "cudnn.allow_tf32 = True", "cudnn.conv.fp32_precision = 'tf32'":
        check_in_fork(choice, is_first=False, version="2.9")
