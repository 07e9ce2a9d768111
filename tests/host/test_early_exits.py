"""A rank that leaves before its first run ends the job if others wait for it, and only then."""

import signal
import sys

import pytest

from tests.mpis.shell import Shell
from tests.support.mpirun import PERMISSIONS, pytestmark  # noqa: F401

HEAD = """
import os, sys, threading, time
import decentral
from decentral import launcher

launcher.exits.BUSY_SECONDS = 0.2
rank = launcher.launched_rank()
JOB = dict(graph="ring:4", problem="quadratic", algorithm=dict(name="extra", step_size=0.01), rounds=5)
"""
STARTS_MPI = "from mpi4py import MPI; world = MPI.COMM_WORLD\n"
LOOKS_OFTEN = "from decentral.transport import farewell; farewell.LOOK_EVERY = 0.05\n"
BUSY = "threading.Thread(target=threading.Event().wait).start()"
LEFT = "rank 1 has left the script, but rank 0 waits"
every_mpi = pytest.mark.parametrize("mpi", ["own", "mpich"])
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.mpis.shell.PATIENCE", 40)

    def run(script, mpi="own", start=("mpirun", "-n", "2", "python")):
        (tmp_path / "job.py").write_text(script)
        return Shell(mpi, tmp_path).run(*start, "job.py", **PERMISSIONS)

    return run


@pytest.mark.parametrize(
    ("mpi", "script"),
    [
        ("own", "rank or decentral.linear_model.Ridge().fit([[0.0], [1.0]], [0.0, 1.0])"),
        ("mpich", "sys.exit(3) if rank else decentral.run(JOB)"),
        ("own", "rank or decentral.run(JOB, ranks=world)\nMPI.Finalize()"),
        ("own", "group = world.Split(0, -rank); decentral.run(JOB); rank or decentral.run(JOB, ranks=group)"),
    ],
    ids=["end of script", "exit", "finalize", "new communicator"],
)
def test_a_rank_leaves_after_the_script_has_started_mpi(mpi, script, job):
    done = job(STARTS_MPI + HEAD + LOOKS_OFTEN + script, mpi)
    assert done.returncode == 1 and LEFT in done.stderr, done.stderr


def test_a_rank_leaves_under_fault_tolerance(job):
    start = ("mpirun", "--with-ft", "ulfm", "-n", "2", "python")
    done = job(STARTS_MPI + HEAD + LOOKS_OFTEN + "rank or decentral.run(JOB)", start=start)
    assert LEFT in done.stderr, done.stderr


@needs_linux
@every_mpi
def test_a_rank_leaves_before_mpi_has_started(mpi, job):
    script = "from decentral.transport import watchdog; watchdog.START = 1\nrank or decentral.run(JOB)"
    done = job(HEAD + script, mpi)
    assert done.returncode != 0 and "has left the script or died before MPI had started" in done.stderr, done.stderr


@needs_linux
def test_a_late_rank_in_a_shell_has_not_left(job):
    script = """
from decentral.transport import watchdog
watchdog.START = 0.5
time.sleep(2.5 * rank)
import decentral.transport.mpi
"""
    done = job(HEAD + script, start=("mpirun", "-n", "2", "sh", "-c", 'python "$0"; true'))
    assert (done.returncode, done.stderr) == (0, "")


@needs_linux
@pytest.mark.parametrize(("mpi", "start"), [("own", STARTS_MPI), ("own", ""), ("mpich", "")], ids=range(3))
def test_an_exception_ends_the_job_while_a_thread_is_busy(mpi, start, job):
    done = job(f"{HEAD}{start}if rank: {BUSY}; open('missing.csv')\n{STARTS_MPI}world.Barrier()", mpi)
    # On a busy machine, Open MPI's mpirun may itself abort while it ends such a job.
    assert done.returncode in (1, -signal.SIGABRT) and done.stderr.count("FileNotFoundError") == 1, done.stderr


def test_bad_input_before_the_first_run_gets_one_line(job):
    done = job(HEAD + "decentral.configure(algorithm='nid')")
    assert done.returncode == 2 and '"nids"' in done.stderr and "Traceback" not in done.stderr, done.stderr


@needs_linux
@pytest.mark.parametrize(("failure", "status"), [("import missing", 1), ("raise SystemExit(3)", 3)])
def test_under_mpich_a_rank_fails_before_its_imports(failure, status, job):
    script = f"import os\nif os.environ['PMI_RANK'] == '1': {failure}\n{STARTS_MPI}"
    done = job(script, "mpich", start=("decentral", "launch", "-n", "2"))
    assert done.returncode == status, done.stderr


@every_mpi
@pytest.mark.parametrize(
    "script",
    [
        "rank or time.sleep(0.5); assert not world.Iprobe()",
        "time.sleep(0.5 * rank); decentral.setup(decentral.configure(**JOB)).close(); rank or time.sleep(0.5)",
    ],
    ids=["no run, and no stray message", "late rank, and rank 0 goes on"],
)
def test_harmless_scripts_end_quietly(mpi, script, job):
    fatal_errors = "import mpi4py; mpi4py.rc.errors = 'fatal'\n"
    done = job(fatal_errors + STARTS_MPI + HEAD + LOOKS_OFTEN + script, mpi)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_failed_rank_may_take_its_time_in_atexit_functions(job):
    script = "import atexit; atexit.register(lambda: time.sleep(0.6) or print('saved')); rank or 1 / 0"
    done = job(HEAD + script)
    assert done.returncode == 1 and "saved" in done.stdout, done.stderr
