"""What the tests of Trainer and Accelerate share. Imports take longest, so each job runs many scenarios."""

import contextlib
import os
import runpy
import signal
import sys
from pathlib import Path

import torch

from decentral.errors import ConfigError
from decentral.launcher import launched_rank

EXAMPLES = Path(__file__).parents[2] / "launch" / "examples"
METRICS = {"bytes_sent", "seconds_waited", "disagreement"}


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def record(scenario, **results):
    torch.save(results, f"{scenario}-{launched_rank()}.results")


def refusal(call):
    """Return the message of the ConfigError of a call, or the empty string."""
    try:
        call()
    except ConfigError as error:
        return str(error)
    return ""


def die_on_rank_1():
    if launched_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)


def run_example(name, *arguments):
    sys.argv = [name, *arguments]
    return runpy.run_path(str(EXAMPLES / name), run_name="__main__")


class Jobs:
    """Runs a module of scenarios on two ranks twice: the first job is killed during a save, and the second one resumes."""

    def __init__(self, module, folder, second_status=0):
        import pytest

        from tests.support.mpirun import mpirun

        self.folder = folder
        with contextlib.chdir(folder), pytest.MonkeyPatch.context() as patch:
            patch.setenv("CUDA_VISIBLE_DEVICES", "")
            patch.setenv("HF_HUB_OFFLINE", "1")
            patch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
            status, self.out, self.err = mpirun(2, "-m", module, "first", seconds=600)
            assert status != 0 and Path("killed").is_dir(), self.err
            self.after_kill = sorted(str(path.relative_to("killed")) for path in Path("killed").rglob("*"))
            status, _, self.second_err = mpirun(2, "-m", module, "second", seconds=600)
            assert status == second_status, self.second_err

    def __getitem__(self, scenario):
        """Return what each rank has recorded."""
        return [torch.load(self.folder / f"{scenario}-{rank}.results", weights_only=False) for rank in range(2)]
