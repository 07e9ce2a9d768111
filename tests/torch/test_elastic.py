"""Pairs on real ranks that are slow, hang, die and come back. test_membership.py covers the protocol's races.

Each rank has its own optimum, so its own weights show with whom it has trained. Their mean does not, because it is right
without any exchange. Starting a rank takes seconds, so each job goes through several situations.
"""

import json
import os
import random
import subprocess
import sys
from collections import defaultdict

import pytest
from pytest import approx

from tests.support import hosts as emulated
from tests.support.mpirun import MPIRUN, environment

pytestmark = pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
SEEDS = range(int(os.environ.get("DECENTRAL_SIGNAL_SEEDS", "1")))
START = """
import json, os, random, signal, subprocess, sys, time, torch, torch._dynamo, decentral
from pathlib import Path
name = decentral.launcher.launched_rank()

class Run:  # the optimum of a rank is 10 times its number
    def __init__(self, size=300, adam=False, frozen=False, **keys):
        self.model = torch.nn.ParameterList([torch.zeros(size), torch.zeros(3)])
        self.model[1].requires_grad_(not frozen)
        if adam:
            self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.3, betas=(0.5, 0.9))
        else:
            self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.5)
        keys = {key: value for key, value in ({"algorithm": "pairs"} | keys).items() if value is not None}
        self.peers = decentral.torch.join(self.model, self.optimizer, **keys)

    def step(self, seconds=0.0):
        time.sleep(seconds)
        for p in self.model:
            p.grad = 2 * (p.detach() - 10 * name) if p.requires_grad else None
        self.optimizer.step()

    def train(self, steps):
        for _ in range(steps):
            self.step()

    def own(self):
        return self.model[0].mean().item()

    def mean(self):
        return self.peers.average()[0].mean().item()

def wait_for(file):
    while not os.path.exists(file):
        time.sleep(0.02)

def show(situation, **what):
    print(json.dumps([situation, name, what]) + "\\n", end="", flush=True)
"""


def needs_fault_tolerance():
    if "Open MPI) 5" not in subprocess.check_output([MPIRUN, "--version"], text=True):
        pytest.skip("needs Open MPI 5")


def launched(ranks):
    return [sys.executable, "-m", "decentral", "launch", "-n", str(ranks), "script.py"]


def run(command, script, folder, status=0, variables=None):
    """Return what the ranks have shown, by situation and name, and the standard error."""
    (folder / "script.py").write_text(START + script)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = subprocess.Popen(command, text=True, cwd=folder, env=variables or environment(), **pipes)
    try:
        out, err = process.communicate(timeout=300)
    except subprocess.TimeoutExpired:
        process.terminate()  # unlike SIGKILL, this ends the ranks too
        out, err = process.communicate()
        pytest.fail(f"the job hangs:\n{out}\n{err}")
    assert "Traceback" not in err and process.returncode == status, out + err
    shown = defaultdict(dict)
    for situation, name, what in (json.loads(line) for line in out.splitlines() if line.startswith('["')):
        shown[situation][name] = what
    return shown, err


def on_each(names, **what):
    return dict.fromkeys(names, what)


PATIENCE = """
import decentral.torch.loop.pairs.elastic as elastic
elastic.SHORT_GAP = 10**9  # a busy machine must not make a rank leave the team

run = Run(patience=1.5)
schedule = torch.optim.lr_scheduler.LambdaLR(run.optimizer, lambda k: 1 - k / 310)
own, means = 0, []
for k in run.peers.range(301, schedule):
    run.step(0.04 if name == 2 else 0.005)
    schedule.step()
    own += 1
    if k % 100 == 0:
        means.append(run.peers.mean(k))
show("slow", means=means, epoch=schedule.last_epoch, own=run.own())
show("own steps", count=own)
run.peers.close()

run = Run(patience=1.5)
for k in run.peers.range(301):
    run.step(0.005 if name == 2 else 0.02)
show("two are slow", own=run.own())
run.peers.close()

run = Run(patience=1.5)
for k in run.peers.range(100):
    run.step(0.04 if name == 2 else 0.002)
    run.peers.mean(k)
show("a call in each step", own=run.own())
run.peers.close()

# With the learning rate 0 the mean must stay, and an exchange at one end alone would move it.
run = Run(patience=1.01)
run.optimizer.param_groups[0]["lr"] = 0.0
added = 0
for k in run.peers.range(150):
    if k % 10 == 9:
        run.model[0].data += 2 - name
        added += 2 - name
    run.step(random.choice([0, 0, 0.001, 0.004]))
show("jitter", error=run.mean() - run.peers.mean(added), exchanged=run.peers.mean(run.peers.hood.vectors) > 0)
run.peers.close()

# Rank 2 leaves at once. The dual variable of rank 1, whose only partner is slow, must not diverge.
run = Run(patience=1.5)
if name != 2:
    for k in run.peers.range(300):
        run.step(0.005 if name else 0.025)
    show("one partner", own=run.own())
run.peers.close()

run = Run(patience=1.5, timeout=3)
run.train(20)
time.sleep(1000 * (name == 1))
run.mean()
"""


@pytest.mark.warm
def test_patience(tmp_path):
    shown, err = run(launched(3), PATIENCE, tmp_path, status=1)
    assert shown["slow"] == on_each(range(3), means=[0, 100, 200, 300], epoch=301, own=approx(10, abs=2)), err
    counts = [shown["own steps"][name]["count"] for name in range(3)]
    assert counts[2] < min(counts[:2])
    assert shown["two are slow"] == on_each(range(3), own=approx(10, abs=2.5)), err  # rank 2 alone would stay at 16
    assert shown["a call in each step"] == on_each(range(3), own=approx(10, abs=0.5)), err
    assert shown["jitter"] == on_each(range(3), error=approx(0, abs=1e-3), exchanged=True)
    assert shown["one partner"] == on_each(range(2), own=approx(5, abs=2)), err
    assert "rank 1 has not answered for 3 s, which ends all ranks" in err


EVERYDAY = """
def bits(counts, **keys):
    run = Run(**keys)
    for epoch in range(3):
        run.train(counts[name])
        run.mean()
    run.peers.close(average=False)
    return run.model[0].tolist()

same = {}
for keys in {}, {"adam": True}, {"every": 3}, {"delay": True}:
    for counts in (10, 10, 10), (7, 10, 8):
        same[f"{keys} {counts}"] = bits(counts, algorithm="pairs", **keys) == bits(counts, on_loss="continue", **keys)
show("bits", differ=[case for case in same if not same[case]])

run = Run(on_loss="continue", frozen=True)
run.train(20 + name)
run.model[1].requires_grad_(True)
run.train(80 - name)
show("thawed", own=run.model[1].mean().item())
run.peers.close()

run = Run(on_loss="continue")
run.train(80 if name else 10)
without = run.mean()
run.train(80)
show("unequal", without=without, own=run.own())
run.peers.close()

# Rank 0 waits in a call after exchanges that the others have not heard of, as when they have just returned.
run = Run(on_loss="continue")
run.train(4)
run.peers.mean(0)
if name == 0:
    run.peers._training.engine.round += 6
else:
    run.train(4)
run.peers.mean(0)
run.train(80)
show("unheard", own=run.own())
run.peers.close()

first, second = Run(on_loss="continue"), Run(on_loss="continue")
for k in range(80):
    if k == 0 or k % 10 != name:
        first.step()
    second.step()
show("two models", first=first.own(), second=second.own())
first.peers.close()
second.peers.close()

for method in {}, {"algorithm": "primal-dual"}:
    folder = f"state{len(method)}"
    saved = Run(on_loss="continue", adam=True, **method)
    saved.train(7)
    saved.peers.save(folder, saved.optimizer, done=7)
    saved.train(7)
    saved.peers.close(average=False)
    run = Run(on_loss="continue", adam=True, algorithm=None)
    done = run.peers.resume(folder, run.optimizer)
    run.train(7)
    run.peers.close(average=False)
    show(folder, done=done, same=torch.equal(run.model[0], saved.model[0]))

# Rank 0 hangs before its first step, misses some calls, and wakes with a useless model.
run = Run(on_loss="continue", adam=True, timeout=3)
if name == 0:
    wait_for("wake")
    run.model[0].data.fill_(1e6)
run.peers.mean(0)
run.peers.state_dict()
for k in run.peers.range(100):
    run.step()
if name:
    show("lost", rank=run.peers.rank, ranks=run.peers.ranks, own=run.own())
run.mean()
Path("wake").touch()
while run.peers.mean(name) != 1:  # until rank 0 attends
    time.sleep(0.02 * name)
show("stale", mean=run.mean())
for k in run.peers.range(250):
    run.step()
show("woken", ranks=run.peers.ranks, own=run.own(), adam=run.optimizer.state[run.model[0]]["step"].item() > 240)
run.peers.close()

# Rank 1 dies, and the next training begins while rank 2 still steps.
run = Run(on_loss="continue")
run.train(10)
if name == 1:
    os.kill(os.getpid(), signal.SIGKILL)
run.train(20 + 50 * name)
run = Run(on_loss="continue", timeout=3)
run.train(80)
show("after a death", rank=run.peers.rank, ranks=run.peers.ranks, own=run.own())

# Rank 0 leaves the team early, and evaluates for longer than the timeout at the end.
run.train(50 * name)
run.mean()
time.sleep(4 * (name == 0))
show("evaluated", ranks=run.peers.ranks)
"""


@pytest.mark.warm
def test_everyday_scripts_with_on_loss(tmp_path):
    needs_fault_tolerance()
    shown, err = run(launched(3), EVERYDAY, tmp_path)
    ten = approx(10, abs=0.5)
    assert shown == {
        "bits": on_each(range(3), differ=[]),
        "thawed": on_each(range(3), own=ten),
        "unequal": on_each(range(3), without=approx(15, abs=0.5), own=ten),
        "unheard": on_each(range(3), own=ten),
        "two models": on_each(range(3), first=approx(10, abs=1), second=ten),
        "state0": on_each(range(3), done=7, same=True),
        "state1": on_each(range(3), done=7, same=True),
        "lost": {name: {"rank": name - 1, "ranks": 2, "own": approx(15, abs=1)} for name in (1, 2)},
        "stale": on_each(range(3), mean=approx(15, abs=1)),
        "woken": on_each(range(3), ranks=3, own=approx(10, abs=2), adam=True),
        "after a death": {name: {"rank": name // 2, "ranks": 2, "own": ten} for name in (0, 2)},
        "evaluated": on_each((0, 2), ranks=2),
    }, err
    assert err.count("rank 0 was lost; the other 2 go on") == err.count("rank 1 was lost; the other 2 go on") == 1
    assert "steps of the others, after 10 of its own" in err and "after -" not in err


SIGNALS = """
run = Run(size=50_000, on_loss="continue", timeout=3, KEYS)
peers = run.peers
peers.mean(0)
plans, left = PLANS, LEFT
undisturbed = min(set(range(len(plans) + 1)) - set(plans))  # A woken rank's step number may still be an old one.
if name in plans:
    commands = [f"sleep {seconds}; kill -{what} {os.getpid()}" for seconds, what in plans[name]]
    subprocess.Popen("; ".join([*commands, f"touch signaled{name}"]), shell=True)
for k in peers.range(10**6):
    run.step(0.002)
    if k % 5 == 0:
        peers.average()
    if k % 20 == 0:
        peers.save("state", run.optimizer, done=k)
    if k % 20 == 10 and not os.path.exists("last") and (name, peers.ranks) == (undisturbed, left):
        if all(os.path.exists(f"signaled{other}") for other in plans):
            os.symlink(str(k + 110), "link")
            Path("last").touch()
    if os.path.exists("last") and k >= int(os.readlink("link")):
        break
mean = run.mean()
peers.save("state", run.optimizer)
show("end", own=run.own(), mean=mean, ranks=peers.ranks)
"""


def run_with_signals(seed, command, ranks, folder, variables=None):
    """One rank dies, one is stopped and wakes, and one stays stopped."""
    draw = random.Random(seed)
    killed, woken, stopped = draw.sample(range(ranks), 3)
    moments = [round(draw.uniform(0.1, 2.0), 3) for _ in range(3)]
    plans = {
        killed: [(moments[0], "KILL")],
        woken: [(moments[1], "STOP"), (round(draw.uniform(3.0, 6.0), 3), "CONT")],
        stopped: [(moments[2], "STOP")],
    }
    left = sorted(set(range(ranks)) - {killed, stopped})
    keys = ["delay=True", "patience=1.5", ""][seed % 3]
    script = SIGNALS.replace("PLANS", repr(plans)).replace("KEYS", keys).replace("LEFT", str(len(left)))
    shown, err = run(command, script, folder, variables=variables)
    shown["end"].pop(stopped, None)  # mpirun wakes a process before it ends it
    optimum = approx(10 * sum(left) / len(left), abs=2)
    assert shown["end"] == on_each(left, ranks=len(left), own=optimum, mean=optimum), err
    assert len(list((folder / "state").glob(f"*of{len(left)}*.pt"))) == len(left)


@pytest.mark.parametrize("seed", SEEDS)
def test_ranks_hang_die_and_wake_at_random_moments(seed, tmp_path):
    needs_fault_tolerance()
    ranks = 4 + seed % 2
    run_with_signals(seed, launched(ranks), ranks, tmp_path)


@pytest.fixture
def two_hosts():
    needs_fault_tolerance()
    status, _, err = emulated.lab("up", "2")
    if status == 2:
        pytest.skip(err)
    assert status == 0, err
    yield
    emulated.lab("down")


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.usefixtures("two_hosts")
def test_signals_on_two_hosts(seed, tmp_path):
    command = ["bash", str(emulated.SCRIPT), "run", "-n", "4", sys.executable, "script.py"]
    run_with_signals(1000 + seed, command, 4, tmp_path, emulated.variables())
