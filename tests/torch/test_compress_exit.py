"""A script with `compress` exits cleanly, also if Gloo's threads get the processor late."""

import os
import subprocess
import sys

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

SCRIPT = """
import gc, os, pathlib, sys, torch, torch._dynamo
from decentral.torch import compress

gc.freeze()  # This shortens the exit.
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
for job in range(4):  # The race is not lost in every job.
    for rank in range(2):
        if os.fork() == 0:
            torch.distributed.init_process_group("gloo", f"file://{sys.argv[1]}/{job}", rank=rank, world_size=2)
            model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(128, 128))
            compress(model)
            optimizer = torch.optim.AdamW(model.parameters())
            sys.setswitchinterval(1)
            for thread in pathlib.Path("/proc/self/task").iterdir():
                if "gloo_runloop" in (thread / "comm").read_text():
                    os.sched_setscheduler(int(thread.name), os.SCHED_IDLE, os.sched_param(0))
            for _ in range(3):
                loss = model(torch.ones(128)).sum()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            torch.distributed.destroy_process_group()
            sys.exit()
    print(os.wait()[1], os.wait()[1], flush=True)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_all_ranks_exit_with_status_0(tmp_path):
    command = [sys.executable, "-c", SCRIPT, str(tmp_path)]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert done.stdout.split() == ["0"] * 8, done.stderr
