"""Whole scripts under mpirun: how they end, what they say, what they survive, and how much memory they take."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import decentral
from decentral.errors import ConfigError
from tests.support.mpirun import MPIRUN, environment, mpirun, ours
from tests.torch.models import joined, nn, seeded, torch, train

pytestmark = pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
START = """
import json, os, signal, sys, time, torch, torch._dynamo, decentral
from decentral.launcher import launched_rank as rank

def begin(**keys):
    global model, optimizer, peers
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    peers = decentral.torch.join(model, optimizer, **keys)

def step():  # the optimum of a rank is 10 times its number
    optimizer.zero_grad()
    (model(torch.ones(1)) - 10 * rank()).square().sum().backward()
    optimizer.step()

def show(**what):
    print(json.dumps(what) + "\\n", end="", flush=True)
"""


@pytest.fixture(autouse=True)
def place(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(ranks, script, launch=False):
    """The exit status, what the ranks have shown, and our messages after that of join. By default under a bare mpirun."""
    Path("script.py").write_text(START + script)
    if launch:
        command = [sys.executable, "-m", "decentral", "launch", "-n", str(ranks), "script.py"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=240, env=environment())
        status, out, err = done.returncode, done.stdout, done.stderr
    else:
        status, out, err = mpirun(ranks, "script.py", seconds=240)
    print(f"exit status {status}\n{err}")  # pytest shows this after a failure.
    assert "Traceback" not in err, err
    return (
        status,
        [json.loads(line) for line in out.splitlines()],
        [line for line in ours(err) if "Extra memory" not in line],
    )


LEAVES = """
begin(allow_uneven=True)
for _ in range(6):
    step()
if rank() == 1:
    raise SystemExit(3)
together = model.weight.item()
for _ in range(44):
    step()
"""


@pytest.mark.warm
def test_a_rank_that_exits_with_an_error_ends_a_launched_job():
    status, shown, err = run(2, LEAVES + "show(done=1)", launch=True)
    assert status == 1 and not shown and err == ["decentral: rank 1 exited with an error, which ends all ranks"]


@pytest.mark.warm
def test_under_a_bare_mpirun_the_others_say_so_and_finish():
    status, shown, err = run(2, LEAVES + "show(together=together, weight=model.weight.item())")
    (survivor,) = shown
    assert status == 3 and survivor["together"] > 2
    assert survivor["weight"] == pytest.approx(0, abs=1e-3)
    assert err == ["decentral: rank 1 has ended its script, and the other ranks continue without it"]


@pytest.mark.parametrize("keys", ["exchange='mean'", "on_loss='continue'"])
@pytest.mark.warm
def test_closing_needs_no_call_of_ranks_that_have_ended(keys):
    """Rank 2 ends long before the others. Rank 1 ends with rank 0, and so counts in the mean."""
    script = f"""
begin({keys}, allow_uneven=True)
for _ in range(5 if rank() == 2 else 200):
    step()
if rank() < 2:
    model.weight.data += 4 * rank() - 1
if rank() == 0:
    peers.close()
    show(weight=model.weight.item())
"""
    status, shown, _ = run(3, script)
    assert status == 0 and shown == [{"weight": pytest.approx(5 + 1, abs=0.05)}]


@pytest.mark.warm
def test_a_rank_whose_script_has_ended_is_not_forgotten_silently():
    status, shown, err = run(2, "begin()\nfor _ in range(5 + 99 * rank()):\n    step()", launch=True)
    assert status == 2 and not shown and all("would forget its data" in line for line in err) and err


@pytest.mark.warm
def test_no_mean_is_taken_with_a_rank_that_has_failed():
    script = "begin()\nwith peers:\n    step()\n    if rank(): sys.exit(4)\nshow(done=1)"
    status, shown, err = run(2, script, launch=True)
    assert status == 1 and not shown and err == ["decentral: rank 1 exited with an error, which ends all ranks"]


@pytest.mark.warm
def test_an_error_between_two_trainings_ends_the_job():
    status, _, err = run(2, "begin()\npeers.close()\nif rank(): sys.exit(4)\ntime.sleep(200)", launch=True)
    assert status == 1 and err == ["decentral: rank 1 exited with an error, which ends all ranks"]


@pytest.mark.warm
def test_ranks_that_exit_well_let_the_others_finish():
    script = """
def main():
    begin()
    for _ in range(5 + 4 * rank()):
        step()
    show(steps=peers.steps, own_exit=type(sys.exit).__name__)
if rank() == 0:
    sys.exit(main())
raise SystemExit(main())
"""
    status, shown, err = run(3, script, launch=True)
    assert status == 0 and sorted(one["steps"] for one in shown) == [5, 9, 13] and not err
    assert {one["own_exit"] for one in shown} == {"builtin_function_or_method"}


@pytest.mark.warm
def test_a_call_of_one_rank_is_named_while_the_others_go_on():
    script = """
begin(timeout=2, allow_uneven=True)
step()
if rank() == 0:
    peers.average()
for _ in range(60):
    step()
    time.sleep(0.05)
"""
    status, _, err = run(2, script)
    first, *_, last = (line for line in err if "drifted" not in line)
    assert re.match(r"decentral: warning: rank 0 has waited \d+ s in peers.average\(\)", first)
    assert status == 1 and "rank 0 called average(), but rank 1 called peers.close(), or has ended" in last


@pytest.mark.parametrize("arguments", ["part=8", "graph='rign'"])
@pytest.mark.warm
def test_a_wrong_argument_ends_the_job_with_status_2(arguments):
    status, _, err = run(2, f"begin({arguments})")
    assert status == 2 and len(err) == 1


def test_torchrun_is_refused(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setenv("RANK", "0")
    with pytest.raises(ConfigError, match="each would train alone: start the script with mpirun -n 4"):
        decentral.torch.join(nn.Linear(1, 1))


def test_a_model_that_ddp_wraps_later_gets_a_warning(capfd):
    model = seeded()
    optimizer, peers = joined(model)
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        with peers:
            train(nn.parallel.DistributedDataParallel(model), optimizer, 2)
    finally:
        torch.distributed.destroy_process_group()
    assert capfd.readouterr().err.count("DistributedDataParallel wraps this model too") == 1


@pytest.mark.warm
def test_a_state_resumes_on_another_number_of_ranks():
    script = """
begin()
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1000)
first = peers.resume("state", optimizer, schedule)
momentum = optimizer.state[model.weight]["momentum_buffer"].item() if first else None
start = model.weight.item()
for _ in range(100 if first else 4):
    step()
peers.save("state", optimizer, schedule, done=first + 1)
show(first=first, start=start, momentum=momentum, end=model.weight.item(), saved=optimizer.state[model.weight]["momentum_buffer"].item())
"""
    _, before, _ = run(3, script)
    status, after, err = run(2, script)
    assert status == 0 and err == [
        "decentral: the state was saved by 3 ranks, but this job has 2: all ranks continue from the mean model"
    ]
    for one in after:
        assert one["first"] == 1 and one["start"] == pytest.approx(sum(old["end"] for old in before) / 3, rel=1e-5)
        assert one["momentum"] == pytest.approx(sum(old["saved"] for old in before) / 3, rel=1e-5)
        assert one["end"] == pytest.approx(5, abs=1e-3)
    assert sorted(path.name for path in Path("state").iterdir()) == ["104-2-0of2.pt", "104-2-1of2.pt"]


@pytest.mark.parametrize(
    ("keys", "logged"), [("", False), ("algorithm='pairs', ", False), ("algorithm='lead', ", True)]
)
@pytest.mark.warm
def test_the_others_go_on_when_ranks_die(keys, logged):
    """Ranks 0 and 2 of 4 die, and the others reach their own optimum. launch/mpirun.sh finds on_loss in the script."""
    if "Open MPI) 5" not in subprocess.check_output([MPIRUN, "--version"], text=True):
        pytest.skip("needs Open MPI 5")
    script = f"""
begin({keys}on_loss="continue")
for k in range(200):
    if (rank(), k) in ((0, 10), (2, 30)):
        os.kill(os.getpid(), signal.SIGKILL)
    step()
    if {logged}:
        peers.mean(k)
mean = peers.average().weight.item()
peers.save("state", optimizer)
show(rank=peers.rank, ranks=peers.ranks, mean=mean, own=model.weight.item())
"""
    Path("script.py").write_text(START + script)
    command = ["bash", str(Path(__file__).parents[2] / "launch" / "mpirun.sh"), "-n", "4", sys.executable, "script.py"]
    found = subprocess.run(command, capture_output=True, text=True, timeout=240, env=environment())
    shown = sorted(
        (json.loads(line) for line in found.stdout.splitlines() if line.startswith("{")), key=lambda one: one["rank"]
    )
    optimum = pytest.approx(20, abs=0.01)
    assert shown == [{"rank": rank, "ranks": 2, "mean": optimum, "own": optimum} for rank in (0, 1)], found.stderr
    assert "rank 0 was lost; the other 3 go on" in found.stderr and "rank 2 was lost; the other 2 go on" in found.stderr
    assert len(list(Path("state").glob("*of2.pt"))) == 2


@pytest.mark.parametrize("method", ["pairs", "lead"])
@pytest.mark.warm
def test_closing_averages_the_survivors(method):
    """Rank 2 dies while the others wait for it in close."""
    if "Open MPI) 5" not in subprocess.check_output([MPIRUN, "--version"], text=True):
        pytest.skip("needs Open MPI 5")
    script = f"""
begin(algorithm="{method}", on_loss="continue")
with peers:
    for k in range(4):
        step()
    peers.mean(0)
    model.weight.data.fill_(rank())
    if rank() == 2:
        time.sleep(0.3)
        os.kill(os.getpid(), signal.SIGKILL)
show(weight=model.weight.item())
"""
    assert run(3, script, launch=True)[1] == [{"weight": 0.5}] * 2


PEAK_MEMORY = """
import ctypes, resource
ctypes.CDLL(None).mallopt(-3, 1 << 16)  # M_MMAP_THRESHOLD: what is freed goes back to the system
begin(algorithm="pairs")
step()
model = torch.nn.Sequential(*[torch.nn.Linear(1024, 1024) for _ in range(12)])
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
copy = 4 * sum(p.numel() for p in model.parameters())
model(torch.randn(1, 1024)).square().sum().backward()  # New gradients would cost many page faults.
def peak(steps=3):
    for _ in range(steps):
        optimizer.step()
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
alone = peak()
"""


def test_the_memory_of_pairs_of_a_common_model_and_of_primal_dual():
    """The growth of the peak resident memory when `join` is added to a training, and its estimate. The star has degrees 1 and 2."""
    script = """
pairs = {"algorithm": "pairs"}  # The calls are ordered by their memory.
for keys in pairs, pairs | {"delay": True}, {"parts": 8, "exchange": "mean"}, {"algorithm": "primal-dual", "graph": "star"}:
    with decentral.torch.join(model, optimizer, **keys) as peers:
        if "exchange" in keys:
            show(least=2, limit=3.5, copies=(peak(10) - alone) / copy)
            continue
        limit = round(3.6 + 1.2 * peers.hood.m, 1) if "graph" in keys else 1.6
        if "delay" in keys:  # the manual's bound: how many messages are held at once depends on the timing
            limit = round(1.05 + 0.26 + 20e6 / copy, 1)
        copies = (peak() - alone) / copy
        estimate = peers._training.engine.nbytes() / copy
        assert estimate <= limit
        show(least=estimate - 0.5, limit=limit, copies=copies)
"""
    status, shown, _ = run(3, PEAK_MEMORY + script)
    assert status == 0
    assert sorted(one["limit"] for one in shown) == [1.6] * 3 + [1.7] * 3 + [3.5] * 3 + [4.8, 4.8, 6.0]
    for one in shown:
        assert one["least"] < one["copies"] <= one["limit"], shown


@pytest.mark.warm
def test_an_error_is_printed_with_a_process_group(monkeypatch):
    """torch.distributed installs an exception hook that holds the output back."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    script = """
decentral.torch.init_process_group()
begin()
if rank() == 1:
    peers.every = 0
step()
"""
    status, _, err = run(2, script)
    assert status != 0 and any("every = 0" in line for line in err)


@pytest.mark.long
def test_a_model_above_2_gib():
    """One frozen tensor has more than 2^31 bytes."""
    script = """
model = torch.nn.Linear(1, 1)
model.table = torch.nn.Parameter(torch.zeros(2**29 + 5), requires_grad=False)
model.table[-1] = 7 + rank()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
peers = decentral.torch.join(model, optimizer)
step()
show(last=model.table[-1].item())
"""
    assert run(2, script)[:2] == (0, [{"last": 7.0}] * 2)
