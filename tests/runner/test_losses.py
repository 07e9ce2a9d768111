"""Agents are lost, and the others go on to their own optimum: by [[faults]] in process for every method, and by kill -9 on ranks.

DECENTRAL_LOSSES=100 python -m pytest -s tests/runner/test_losses.py -k random     # how many runs in which ranks are killed
DECENTRAL_LOSSES=100 python -m pytest -s tests/runner/test_losses.py -k hosts      # and whole hosts, in a laboratory of three
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral import algorithms, experiment, runner
from decentral.experiment.parsing import Override
from decentral.problems.reference import optimum
from decentral.state import Array
from decentral.storage.recorder import Recorder
from decentral.storage.records import read_final, read_record
from decentral.storage.run_record import RunRecord
from tests.all_cases import repetitions
from tests.cases import ANYWHERE
from tests.commands import TEXT
from tests.support import hosts as emulated
from tests.support.mpirun import MPIRUN, PLAIN_MPIRUN, RUN, environment, mpirun
from tests.support.processes import family
from tests.support.watching import Watch, fail

LOSSES = int(os.environ.get("DECENTRAL_LOSSES", repetitions(2, 6)))
SETS = [
    "rounds=600",
    "graph.topology=exponential",
    "graph.agents=16",
    "algorithm.name=lead",
    "algorithm.compressor=quantize:4",
]
SETS += ["algorithm.step_size=0.5", "algorithm.mixing_step=1.0", "algorithm.reference_step=0.5", "record.checkpoint=20"]


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(runner.running.attempt, "HEARTBEAT", 0.0)
    Path("small.toml").write_text(TEXT)
    return tmp_path


def solution(lost: list[int], sets: list[Any]) -> Array:
    """x* of those who are left."""
    faults: list[Override] = [("faults", [{"round": 0, "agents": lost}])] if lost else []
    made = decentral.setup(experiment.load("small.toml", [*sets, *faults]))
    return optimum(made.problem, made.hood)[0]


EASY = ["problem.l2=1.0", "graph.topology=ring", "graph.agents=7", "record.every=100"]


@pytest.mark.parametrize("name", ANYWHERE)
def test_every_method_goes_on_to_the_optimum_of_those_who_are_left(name: str, here: Path, no_search: None) -> None:
    """Or, where it has a floor, to where it goes without the others from the start."""
    sets: list[Override] = [*EASY, f"algorithm.name={name}", f"rounds={600 if algorithms.load(name).floor else 300}"]
    if name == "relay-sgd":
        sets += ["graph.topology=path"]  # it needs a tree, and gets one
    if name == "momentum-tracking":
        sets += ["rounds=900"]  # a momentum of 0.9 takes longer to die down
    if name == "sparseloco":
        sets += ["algorithm.compressor=identity"]  # with top-k it has no fixed point
    if hasattr(algorithms.load(name), "optimizer"):
        sets += ["algorithm.optimizer=sgd"]  # AdamW with a constant step size keeps oscillating around the optimum
    outcome = runner.run(experiment.load("small.toml", [*sets, ("faults", [{"round": 30, "agents": [5, 2]}])]))
    assert outcome.x is not None and outcome.x.shape[0] == 5
    assert outcome.record["lost"] == [
        {"round": 30, "agents": [2, 5], "ranks": [], "edges": outcome.record["lost"][0]["edges"]}
    ]
    if algorithms.load(name).floor:
        alone = runner.run(experiment.load("small.toml", [*sets, ("faults", [{"round": 0, "agents": [2, 5]}])]))
        np.testing.assert_allclose(outcome.x, alone.x, atol=1e-6)
    else:
        np.testing.assert_allclose(outcome.x - solution([2, 5], sets), 0, atol=1e-10)


def test_survivors_with_one_common_model_agree_on_it_again(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """When a rank dies, some survivors may have finished a round that others have not. Their models then differ."""
    remains = runner.running.attempt.Attempt.remains

    def with_different_models(attempt, remaining):
        left = remains(attempt, remaining)
        left.start[:3] += 0.1
        return left

    monkeypatch.setattr(runner.running.attempt.Attempt, "remains", with_different_models)
    sets = [*EASY, "rounds=100", "algorithm.name=scaffold", "algorithm.step_size=0.1"]
    outcome = runner.run(experiment.load("small.toml", [*sets, ("faults", [{"round": 5, "agents": [5]}])]))
    np.testing.assert_allclose(outcome.x - solution([5], sets), 0, atol=1e-10)


def test_the_others_take_over_the_data(here: Path) -> None:
    """Then the optimum stays that of all."""
    sets: list[Any] = [
        *EASY,
        "rounds=300",
        "algorithm.name=nids",
        "data.samples=84",
        "data.split=sorted",
        "data.adopt=true",
    ]
    outcome = runner.run(experiment.load("small.toml", [*sets, ("faults", [{"round": 30, "agents": [5]}])]))
    assert outcome.x is not None and outcome.x.shape[0] == 6 and outcome.record["status"] == "finished"
    np.testing.assert_allclose(outcome.x - solution([], sets), 0, atol=1e-10)
    assert np.abs(outcome.x - solution([5], sets[:-1])).max() > 1e-3


@pytest.mark.usefixtures("no_search")
def test_a_run_that_lost_agents_resumes_to_the_same_bits(here: Path) -> None:
    """Before and after the loss."""
    sets: list[Any] = [
        *EASY,
        "rounds=60",
        "record.checkpoint=20",
        "algorithm.name=lead",
        "algorithm.compressor=quantize:4",
    ]
    sets += ["algorithm.step_size=0.3", "algorithm.estimator.name=saga", ("faults", [{"round": 30, "agents": [2, 5]}])]
    straight = runner.run(experiment.load("small.toml", [*sets, "out=straight"]))
    for first in (20, 80):
        e = experiment.load("small.toml", [*sets, f"out=from{first}"])
        with pytest.raises(RuntimeError, match="power"):
            runner.run(e, watch=Watch(first + 5, fail))
        watch = Watch()
        resumed = runner.run(e, resume=True, watch=watch)
        np.testing.assert_array_equal(resumed.x, straight.x)
        assert resumed.row["wire_bytes"] == straight.row["wire_bytes"] and resumed.rounds == straight.rounds == 90
        assert resumed.record["lost"] == straight.record["lost"] and (first < 30 or watch.first == 80)


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_ranks_lose_the_same_agents_to_the_same_bits(here: Path) -> None:
    sets = [
        "rounds=60",
        "algorithm.name=lt-admm",
        "algorithm.estimator.name=saga",
        "faults=[{round=30, agents=[4, 0]}]",
    ]
    status, _, err = mpirun(3, *RUN, *(part for key in sets for part in ("--set", key)))
    assert status == 0 and "agents 0 and 4 were lost at round 30; 4 agents continue" in err, err
    many = read_final(experiment.load("small.toml", sets).folder / "final.npz")
    np.testing.assert_array_equal(many, runner.run(experiment.load("small.toml", [*sets, "out=alone"])).x)


DIES = """if True:
    import os, signal, sys
    from decentral import cli
    from decentral.runner.running import attempt
    from decentral.launcher import launched_rank
    rounds = attempt.rounds
    def dying(*arguments, **named):
        for k, state in rounds(*arguments, **named):
            if k == 30 and launched_rank() == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            yield k, state
    attempt.rounds = dying
    sys.exit(cli.main(sys.argv[1:]))"""


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.parametrize("continues", [True, False])
def test_a_rank_is_killed(continues: bool, here: Path) -> None:
    """The one that writes the folder."""
    sets = [
        *EASY,
        "rounds=150",
        "algorithm.name=nids",
        "algorithm.step_size=0.4",
        *["transport.on_loss=continue"] * continues,
    ]
    command = [*PLAIN_MPIRUN, "--with-ft", "ulfm", "-n", "3", sys.executable, "-c", DIES, "run", "small.toml"]
    arguments = [part for key in sets for part in ("--set", key)]
    found = subprocess.run([*command, *arguments], env=environment(), capture_output=True, text=True, timeout=60)
    if not continues:
        assert found.returncode == 1 and "decentral: rank 0 died, which ends all" in found.stderr, found.stderr
        return
    assert found.returncode == 0 and "rank 0 was lost with agents 0, 1 and 2 at round 3" in found.stderr, found.stderr
    folder = experiment.load("small.toml", sets).folder
    record = read_record(folder) or {}
    assert record["status"] == "finished" and record["lost"][0]["agents"] == [0, 1, 2] and record["ranks"] == 2
    x = read_final(folder / "final.npz")
    assert x is not None and np.abs(x - solution([0, 1, 2], sets)).max() < 1e-10


SECOND_DIES = """
import signal
from decentral import launcher
from decentral.transport import mpi

def shrink_and_die(*arguments, shrink=mpi.shrink):
    signal.setitimer(signal.ITIMER_REAL, 0.2)  # SIGALRM ends the process.
    return shrink(*arguments)

if launcher.launched_rank() == 1:
    mpi.shrink = shrink_and_die
"""


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_ranks_that_die_in_quick_succession_are_removed_together(here: Path) -> None:
    """Otherwise the second could die within MPI's Shrink, which can crash all survivors."""
    sets = [*EASY, "rounds=600", "algorithm.name=nids", "algorithm.step_size=0.4", "transport.on_loss=continue"]
    program = [sys.executable, "-c", SECOND_DIES + DIES, "run", "small.toml", *(f"--set={key}" for key in sets)]
    command = [*PLAIN_MPIRUN, "--with-ft", "ulfm", "-n", "4", *program]
    found = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60)
    record = read_record(experiment.load("small.toml", sets).folder) or {}
    assert record["status"] == "finished", found.stderr
    assert [loss["ranks"] for loss in record["lost"]] == [[0, 1]], found.stderr


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_more_ranks_than_agents_that_are_left(here: Path) -> None:
    """A run that lost one goes on by the command that began it."""
    sets = ["graph.agents=3", "algorithm.name=nids", "algorithm.step_size=0.4", "transport.on_loss=continue"]
    for program, rounds in (["-c", DIES], 60), (["-m", "decentral"], 90):
        command = [
            *PLAIN_MPIRUN,
            "--with-ft",
            "ulfm",
            "-n",
            "3",
            sys.executable,
            *program,
            "run",
            "small.toml",
            "--resume",
        ]
        arguments = [part for key in [*sets, f"rounds={rounds}"] for part in ("--set", key)]
        found = subprocess.run([*command, *arguments], env=environment(), capture_output=True, text=True, timeout=60)
        assert found.returncode == 0, found.stderr
    assert (
        "rank 2 was lost in set-up; 2 continue, and no agent is lost" in found.stderr
        and "resumed   at round" in found.stdout
    )
    record = read_record(experiment.load("small.toml", [*sets, "rounds=90"]).folder) or {}
    assert record["status"] == "finished" and record["ranks"] == 2 and record["lost"][0]["agents"] == [0]


BORDER = """if True:
    import os, signal, sys
    import numpy as np
    from decentral import cli
    from decentral import runner
    begin = runner.run_folder.RunFolder.open
    def dying(self, *arguments):
        begin(self, *arguments)
        if self._ranks.size == 3 and self._ranks.rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if self._ranks.size == 3 and self._ranks.rank == 2:
            self._ranks.sum(np.zeros(1))
    runner.run_folder.RunFolder.open = dying
    sys.exit(cli.main(sys.argv[1:]))"""


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_a_rank_dies_when_another_has_begun_and_a_third_has_not(here: Path) -> None:
    sets = [*EASY, "rounds=20", "algorithm.name=nids", "algorithm.step_size=0.4", "transport.on_loss=continue"]
    command = [*PLAIN_MPIRUN, "--with-ft", "ulfm", "-n", "3", sys.executable, "-c", BORDER, "run", "small.toml"]
    arguments = [part for key in sets for part in ("--set", key)]
    found = subprocess.run([*command, *arguments], env=environment(), capture_output=True, text=True, timeout=60)
    assert found.returncode == 0 and "rank 0 was lost in set-up; 2 continue, and no agent is lost" in found.stderr, (
        found.stderr
    )


EARLY = """if True:
    import os, signal, sys
    from decentral.launcher import launched_rank
    from decentral.transport import watchdog
    watchdog.START = 2
    if launched_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    from decentral import cli
    sys.exit(cli.main(sys.argv[1:]))"""


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_a_rank_that_dies_before_mpi_starts_ends_all(here: Path) -> None:
    """The others would wait for it for ever."""
    command = [*PLAIN_MPIRUN, "--with-ft", "ulfm", "-n", "3", sys.executable, "-c", EARLY, "run", "small.toml"]
    found = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60)
    assert (
        found.returncode == 1 and "died before MPI had started" in found.stderr and "Traceback" not in found.stderr
    ), found.stderr


def _ranks(process: int) -> list[int]:
    """Those that a launcher has started, wherever they run."""
    found = []
    for child in family(process):
        with suppress(OSError):  # it has ended
            if b"OMPI_COMM_WORLD_RANK=" in Path(f"/proc/{child}/environ").read_bytes():
                found.append(child)
    return found


def _moment(folder: Path) -> str:
    """What the run that writes this folder does now."""
    if not (folder / ".lock").exists():
        return "start"
    if not (folder / "trace.csv").exists():
        return "set-up"
    if (read_record(folder) or {}).get("status") != "running":
        return "end"
    return "checkpoint" if list(folder.rglob(".*.part*")) else "rounds"


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_random_losses(here: Path) -> None:
    """One to three of eight ranks are killed, at random moments: each run ends, at the optimum of the agents that are left."""
    _lose([*PLAIN_MPIRUN, "--with-ft", "ulfm", "-n", "8"], environment(), hosts=0)


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.usefixtures("three_hosts")
def test_random_losses_on_hosts(here: Path) -> None:
    """Or one of three hosts, with all that runs there: then the run begins again at its last checkpoint."""
    _lose(["bash", str(emulated.SCRIPT), "run", "--restarts", "9", "-n", "8"], emulated.variables(), hosts=3)


def _lose(launcher: list[str], variables: dict[str, str], hosts: int) -> None:
    """Runs in which somebody is killed."""
    draw, found = random.Random(7), Counter[str]()
    for number in range(LOSSES):
        sets = [*SETS, f"out=run{number}"]
        folder = experiment.load("small.toml", sets).folder
        command = [*launcher, sys.executable, "-m", "decentral", "run", "small.toml"]
        arguments = [
            part for key in [*sets, "transport.on_loss=continue", "transport.timeout=25"] for part in ("--set", key)
        ]
        process = subprocess.Popen(
            [*command, *arguments], env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        begun, killed = time.monotonic(), list[int]()
        awaited = draw.choice(["", ".lock", "trace.csv", "trace.csv", "checkpoint/round-580.npz", "final.npz"])
        delay = draw.uniform(0, 0.1 if awaited.endswith(".npz") else 2)
        if number == 0:  # On any machine, this run is disturbed in its rounds.
            awaited, delay = "checkpoint/round-*.npz", 0
        while awaited and process.poll() is None and not any(folder.glob(awaited)):
            time.sleep(0.002)
        time.sleep(delay)
        moment = _moment(folder)
        if hosts and draw.random() < 0.2:
            moment += ", a host"
            emulated.lab("kill", f"{emulated.NAME}{draw.randint(2, hosts)}")
        else:
            for _ in range(draw.randint(1, 3)):
                if ranks := [child for child in _ranks(process.pid) if child not in killed]:
                    killed.append(draw.choice(ranks))
                    with suppress(ProcessLookupError):
                        os.kill(killed[-1], signal.SIGKILL)
                    time.sleep(draw.choice([0, 0, draw.uniform(0, 1)]))
        try:
            out, _ = process.communicate(timeout=300)
        except subprocess.TimeoutExpired:
            process.kill()
            out, _ = process.communicate()
            found["hangs"] += 1
            print(number, "HANGS", killed, out, flush=True)
            continue
        folder.parent.mkdir(exist_ok=True)  # where it ended before it had one
        folder.with_name("out.txt").write_text(out)
        record = read_record(folder) or {"status": "nothing", "lost": []}
        lost = [agent for loss in record.get("lost", []) for agent in loss["agents"]]
        assert number or lost or "goes on from its last checkpoint" in out, out
        error = np.inf
        if record["status"] == "finished":
            error = float(np.abs(read_final(folder / "final.npz") - solution(lost, SETS)).max())
        how = f"{record['status']}, {'at' if error < 1e-10 else 'NOT at'} the optimum of those who are left"
        if error == np.inf and ("died before MPI had started" in out or "some rank has not started MPI" in out):
            how = "ended, as MPI had not started"
        found[f"{moment}: {how}"] += 1
        took = f"{time.monotonic() - begun:.0f} s"
        print(
            f"{number}: {moment}, {len(killed)} killed, {len(lost)} agents lost, {how}: {error:.0e}, {took}", flush=True
        )
        if "NOT" in how or process.returncode:
            print(process.returncode, out, flush=True)
    print("\n".join(f"{count:>5}  {how}" for how, count in found.most_common()))
    assert not any("NOT" in how or "hangs" in how for how in found)


def test_a_run_that_lost_ranks_does_not_pass_for_a_whole_one(here: Path) -> None:
    sets = [*EASY, "rounds=30", "algorithm.name=nids", "algorithm.step_size=0.4", "record.checkpoint=10"]
    first = decentral.run(experiment.load("small.toml", sets))
    loss = {"round": 20, "agents": [5, 6], "ranks": [2], "edges": 7}
    Recorder(first.folder).write(RunRecord.of(first.record | {"lost": [loss]}))
    with pytest.warns(decentral.errors.RunWarning, match="agents 5 and 6 were lost in this stored run"):
        assert decentral.run(experiment.load("small.toml", sets)).again


def test_another_name_begins_anew(here: Path) -> None:
    sets = [*EASY, "rounds=30", "algorithm.name=nids", "algorithm.step_size=0.4"]
    decentral.run(experiment.load("small.toml", sets))
    for name, begins in (("small", 30), ("other", 0)):
        watch = Watch()
        decentral.run(experiment.load("small.toml", [*sets, "rounds=40", f"name={name}"]), resume=True, watch=watch)
        assert watch.first == begins


def test_a_longer_run_goes_on_from_one_that_lost_the_same_agents_by_its_configuration(here: Path) -> None:
    sets: list[Any] = [
        *EASY,
        "algorithm.name=nids",
        "algorithm.step_size=0.4",
        ("faults", [{"round": 10, "agents": [5]}]),
    ]
    decentral.run(experiment.load("small.toml", [*sets, "rounds=30"]))
    watch = Watch()
    decentral.run(experiment.load("small.toml", [*sets, "rounds=40"]), resume=True, watch=watch)
    assert watch.first == 40


def test_a_run_that_was_stopped_before_its_first_checkpoint_says_that_it_starts_over(here: Path) -> None:
    sets = [*EASY, "rounds=30", "algorithm.name=nids", "algorithm.step_size=0.4"]
    first = decentral.run(experiment.load("small.toml", sets))
    Recorder(first.folder).write(RunRecord.of(first.record | {"status": "running"}))  # as one that was killed
    for checkpoint in (first.folder / "checkpoint").glob("*"):
        checkpoint.unlink()
    watch = Watch()
    decentral.run(experiment.load("small.toml", sets), watch=watch)
    assert any("was stopped before its first checkpoint: starting over" in sentence for sentence in watch.said)
