"""Trouble under mpirun: one sentence, the right exit status, and an end within seconds. Each test starts its own ranks."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from decentral import experiment, runner
from tests.commands import TEXT
from tests.support.mpirun import (
    APART,
    RUN,
    environment,
    mpirun,
    ours,
    pytestmark,  # noqa: F401
    start,
)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(TEXT)
    return tmp_path


def test_bad_config_is_said_once() -> None:
    status, _, err = mpirun(2, *RUN, "--set", "roundz=3")
    assert status == 2, err
    assert len(ours(err)) == 1 and '"rounds"' in err and "Traceback" not in err


RAISES = """
from dataclasses import dataclass
from decentral.algorithms.d_psgd import DPSGD
from decentral.errors import NonFiniteError

@dataclass(frozen=True)
class Raises(DPSGD):
    kind: str = "bug"
    when: int = 7

    def round(self, s, k, hood, oracle):
        if k == self.when and 3 in hood.agents:
            if self.kind == "bug":
                raise ZeroDivisionError("a mistake in the method")
            if self.kind == "stuck":
                import time

                time.sleep(60)
            s.x[:] = float("nan")
        return super().round(s, k, hood, oracle)
"""


OWN_LOOP = """if True:
    import sys
    import torch
    import decentral

    model = torch.nn.Linear(3, 2)
    peers = decentral.torch.join(model)
    for step in range(5 + 8 * peers.rank):
        loss = model(torch.ones(4, 3) + peers.rank).square().mean()
        (loss * float("nan") if sys.argv[1] == "nan" and step == 9 else loss).backward()
        peers.step()"""


@pytest.mark.parametrize("what", ["fine", "nan"])
@pytest.mark.warm
def test_a_loop_of_ones_own(what: str) -> None:
    """Rank 0 makes eight steps fewer, which is the most that is allowed, and nobody calls close()."""
    pytest.importorskip("greenlet")
    status, _, err = mpirun(2, "-c", OWN_LOOP, what)
    assert status == (what == "nan"), err
    ended = "decentral: rank 0 has ended its script, and the other ranks continue without it"
    said = (
        "decentral: step 10: the gradient has NaN or infinite entries on rank 1: check the loss, or lower the step size"
    )
    assert ours(err) == [ended] + [said] * (what == "nan") and "Traceback" not in err


def test_a_rank_that_raises_ends_all() -> None:
    Path("raises.py").write_text(RAISES)
    status, _, err = mpirun(2, *RUN, "--set", "algorithm.name=raises.py:Raises")
    assert status == 1, err
    note, error = ours(err)
    assert note.startswith("decentral: Raises has its own round")
    assert error == "decentral: rank 1: ZeroDivisionError: a mistake in the method"
    assert err.count("Traceback") == 1 and "raises.py" in err
    record = json.loads(next(Path("results").glob("*/run.json")).read_text())
    assert record["status"] == "failed" and record["why"] == "ZeroDivisionError: a mistake in the method"


def test_a_rank_that_diverges_alone_is_named() -> None:
    Path("raises.py").write_text(RAISES)
    status, _, err = mpirun(2, *RUN, "--set", "algorithm.name=raises.py:Raises", "--set", "algorithm.kind=sick")
    assert status == 1 and "Traceback" not in err and err.count("round 7: agent 3, 4, 5 would send NaN") == 1, err
    record = json.loads(next(Path("results").glob("*/run.json")).read_text())
    assert record["status"] == "diverged" and record["attempts"][0]["reason"] == "non_finite"


OVERFLOWS = """
import sys
from dataclasses import dataclass
from decentral import cli
from decentral.algorithms.lead import LEAD
from decentral.autotune import search
from decentral.autotune.candidate import Candidate

@dataclass(frozen=True)
class Overflows(LEAD):
    def round(self, s, k, hood, oracle):
        if k == 7 and self.step_size > 0.06:
            s.x[hood.agents == 4] = float("inf")
        return super().round(s, k, hood, oracle)

if __name__ == "__main__":
    search.search = lambda *_: Candidate({"step_size": 0.1}, 1e5, None)
    sets = ["algorithm.name=overflows.py:Overflows", "algorithm.compressor=quantize", f"out={sys.argv[1]}"]
    sys.exit(cli.main(["run", "small.toml", *(part for key in sets for part in ("--set", key))]))
"""


def test_nan_in_a_message_restarts_a_run_on_ranks_as_in_one_process():
    Path("overflows.py").write_text(OVERFLOWS)
    results = []
    for ranks in (1, 3):
        status, _, err = mpirun(ranks, "overflows.py", f"on-{ranks}")
        assert status == 0, err
        (folder,) = Path(f"on-{ranks}").iterdir()
        results.append((json.loads((folder / "run.json").read_text())["attempts"], (folder / "final.npz").read_bytes()))
    assert [(a["reason"], a["round"]) for a in results[0][0]] == [("non_finite", 7), ("finished", 60)]
    assert results[0] == results[1]


def test_a_hang_explains_itself() -> None:
    """A rank that stops answering: its neighbor says who waits for whom, on which arc, in which round; status 1."""
    Path("raises.py").write_text(RAISES)
    sets = ("algorithm.name=raises.py:Raises", "algorithm.kind=stuck", "transport.timeout=2")
    status, _, err = mpirun(2, *RUN, *(part for s in sets for part in ("--set", s)))
    assert status == 1, err
    said = [line for line in ours(err) if "has waited" in line]
    assert said and "in round 7 for rank 1" in said[0] and "→" in said[0], err


STOPS = """if True:
    import os, signal, sys
    from decentral.launcher import launched_rank
    def stop(*_, **__):
        if launched_rank() == int(sys.argv[2]):
            os.kill(os.getpid(), signal.SIGSTOP)
    if sys.argv[1] == "start":
        stop()
    from decentral import cli
    from decentral.preparation import communication
    if sys.argv[1] == "set-up":
        communication.checks.check_faults = stop
    status = cli.main(["run", "small.toml", "--set", "transport.timeout=2"])
    if sys.argv[1] == "end":
        stop()
    sys.exit(status)"""
"""A process that is stopped, as by kill -STOP, before MPI starts, in a set-up, or when all is done and MPI ends."""


@pytest.mark.parametrize(
    ("when", "rank", "sentence"),
    [
        (
            "start",
            1,
            r"decentral: rank 1 on \S+ is stopped: the others have waited \d+ s for MPI to start\. The limit is .* = 2 s",
        ),
        ("set-up", 0, r"decentral: rank 1 has waited \d+ s in set-up for rank 0\. No heartbeat was received: .* = 2 s"),
        ("end", 1, r"decentral: rank 0 has waited \d+ s at the end for rank 1\. No heartbeat was received: .* = 2 s"),
    ],
)
def test_a_rank_that_is_stopped_is_named(when: str, rank: int, sentence: str) -> None:
    """Whatever the others wait for; status 1, and one of them speaks."""
    status, _, err = mpirun(3, "-c", STOPS, when, str(rank))
    assert status == 1
    (line,) = [line for line in ours(err) if "warning" not in line]  # of a busy machine
    assert re.fullmatch(sentence, line)


def test_one_rank_names_a_stopped_one_also_if_the_lowest_starts_late() -> None:
    """Rank 0 is as late as the turn that ranks give each other once MPI has started."""
    late = "import os, time; time.sleep(3 * (os.environ['OMPI_COMM_WORLD_RANK'] == '0'))\n"
    status, _, err = mpirun(3, "-c", late + STOPS, "start", "1")
    assert status == 1
    assert len([line for line in ours(err) if "is stopped" in line]) == 1, err


BUSY = """if True:
    import hashlib, signal, sys
    signal.signal(signal.SIGINT, signal.default_int_handler)  # what a script starts with & is deaf to it
    from decentral import cli
    from decentral.preparation import prepare
    def work(*_):
        print("ready", flush=True)
        hashlib.pbkdf2_hmac("sha256", b"", b"", 2_000_000_000)  # no Python for many minutes
    prepare.build_graph = work
    sys.exit(cli.main(["run", "small.toml"]))"""


@pytest.mark.parametrize("ranks", [1, 2])
def test_ctrl_c_is_heard_in_a_set_up(ranks: int) -> None:
    """Also while a library works."""
    process = (
        start(ranks, "-c", BUSY)
        if ranks > 1
        else subprocess.Popen([sys.executable, "-c", BUSY], stdout=subprocess.PIPE, text=True)
    )
    assert process.stdout is not None and process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGINT)
    try:
        process.communicate(timeout=30)
    finally:
        process.kill()
    assert process.returncode == (1 if ranks > 1 else 130)  # the first is mpirun's


def test_others_may_work_as_long_as_they_like_in_a_set_up() -> None:
    """Rank 0 makes the graph, for longer than the limit."""
    code = """if True:
        import sys, time
        from decentral import cli
        from decentral.preparation import prepare
        made = prepare.build_graph
        prepare.build_graph = lambda e: time.sleep(2.5) or print("slept") or made(e)
        sys.exit(cli.main(["run", "small.toml", "--set", "transport.timeout=1"]))"""
    status, out, err = mpirun(2, "-c", code)
    assert status == 0 and "slept" in out, err


def test_without_mpi4py() -> None:
    """A Python that has no mpi4py under mpirun: a sentence, not eight runs on top of each other."""
    code = "import sys; sys.modules['mpi4py'] = None; from decentral.cli import main; sys.exit(main(['run', 'small.toml']))"
    status, _, err = mpirun(2, "-c", code)
    assert status == 2 and len(ours(err)) == 1 and "cannot import mpi4py" in err


def test_without_the_library_that_mpi4py_wants(tmp_path: Path) -> None:
    (tmp_path / "mpi4py.py").write_text('raise ImportError("libmpi.so.12: cannot open shared object file")')
    code = f"import sys; sys.path.insert(0, {str(tmp_path)!r}); from decentral.cli import main; sys.exit(main(['run', 'small.toml']))"
    status, _, err = mpirun(2, "-c", code)
    assert status == 2 and "libmpi.so.12" in err and "MPI module" in err and "--no-binary mpi4py" in err


@pytest.mark.parametrize("command", [("-m", "decentral"), APART], ids=["one file", "a file for each rank"])
def test_terminated_ranks_leave_a_checkpoint_that_another_layout_continues(command: tuple[str, ...]) -> None:
    """The ranks get the signal, as Slurm sends it. One that Open MPI's mpirun passes on is followed by SIGKILL within 0.3 s."""
    sets = ["algorithm.name=lt-admm-cc", "algorithm.estimator.name=saga", "record.every=1"]
    process = start(2, *command, *RUN[2:], *(part for s in ["rounds=100000", *sets] for part in ("--set", s)))
    while process.poll() is None and not any(
        path.stat().st_size > 1000 for path in Path("results").glob("*/trace.csv")
    ):
        time.sleep(0.05)
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if int((folder / "stat").read_text().rpartition(")")[2].split()[1]) == process.pid:
                os.kill(int(folder.name), signal.SIGTERM)
    process.communicate(timeout=30)
    where = next(Path("results").iterdir())
    record = json.loads((where / "run.json").read_text())
    assert record["status"] == "interrupted" and "SIGTERM" in record["why"]
    assert len(list((where / "checkpoint").iterdir())) == (2 if command is APART else 1)
    sets.append(f"rounds={record['rounds_run'] + 50}")
    watch, begun = runner.Silent(), []
    watch.start = lambda record, first, rounds: begun.append(first)
    resumed = runner.run(experiment.load("small.toml", sets), resume=True, watch=watch)
    assert begun == [record["rounds_run"]]
    np.testing.assert_array_equal(resumed.x, runner.run(experiment.load("small.toml", [*sets, "out=straight"])).x)


def test_launcher_of_another_mpi() -> None:
    """Every process would believe that it is alone, and do all of the work."""
    pytest.importorskip("mpi4py")
    others = {**environment(), "PMI_SIZE": "4", "PMI_RANK": "0"}
    found = subprocess.run([sys.executable, *RUN], capture_output=True, text=True, env=others, timeout=60)
    assert found.returncode == 2
    assert len(ours(found.stderr)) == 1 and "it belongs to another MPI than mpi4py's" in found.stderr
