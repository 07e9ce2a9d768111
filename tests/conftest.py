"""What all tests share: the rank in the id of a test, quiet ranks, a key for random tests, the option --strict-skips."""

import atexit
import gc
import io
import os
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest

from decentral.launcher import launched, launched_rank
from decentral.random import Key, Purpose
from tests import offline
from tests.skips import StrictSkips
from tests.waiting import SLEEPING_RANKS

pytest_plugins = ["tests.commands", "tests.failures", "tests.hangs", "tests.selection", "tests.thresholds"]
pytest_plugins += ["tests.all_cases", "tests.warm_starts", "tests.times"]
pytest_plugins += ["tests.support.hosts", "tests.support.shortcuts", "tests.support.stub_mpirun"]
collect_ignore = ["gpu"]  # only the stage `gpu` has CuPy, and it names this folder
pytest.register_assert_rewrite("tests.support", "tests.gpu.jobs")
offline.install()
os.environ.update(SLEEPING_RANKS)
gc.disable()  # until all tests are collected: looking for garbage among them takes half of the time

SIZE = launched()
RANK = launched_rank()
STARTUP = Path(__file__).with_name("startup")

if SIZE > 1:  # pytest's folders for tests are made, and old ones removed, without a thought of other processes
    _own = tempfile.TemporaryDirectory(prefix=f"rank{RANK}-", ignore_cleanup_errors=True)
    os.environ["PYTEST_DEBUG_TEMPROOT"] = _own.name
    atexit.register(_own.cleanup)


@pytest.fixture(autouse=True)
def rank(request: pytest.FixtureRequest) -> int:
    """Rank of this process, 0 without MPI; it stands in the id of each test that runs under mpirun."""
    return int(getattr(request, "param", 0))


@pytest.fixture(autouse=True)
def without_earlier_signal():
    """A signal in the run of one test must not change how this process exits."""
    yield
    if finalization := sys.modules.get("decentral.transport.finalization"):
        finalization.exits.stopped_by, finalization.patience = 0, None


@pytest.fixture(autouse=True, scope="session")
def without_trials_for_advice():
    """Many tests diverge on purpose. Those of the advice allow its trials, and so do other processes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("decentral.runner.judging.advice.COSTLY_SECONDS", 0.0)
        yield


@pytest.fixture
def key() -> Key:
    """A fixed key of four rows, so that a random test gives the same answer every time."""
    return Key(seed=2024, purpose=Purpose.TEST, round=0, ids=np.arange(4))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips",
        action="store_true",
        help="fail on a skip that tests/skips.py does not list, or a failed C build",
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if SIZE > 1:
        metafunc.parametrize("rank", [RANK], ids=[f"rank{RANK}of{SIZE}"], indirect=True)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    wanted = config.option.markexpr or ""
    for item in items:
        if SIZE < 2 and "mpi" in item.keywords:
            item.add_marker(pytest.mark.skip(reason="needs mpirun: bash launch/test.sh"))
        if "download" in item.keywords and "download" not in wanted:
            item.add_marker(pytest.mark.skip(reason="fetches from the internet: pytest -m download"))


def pytest_collection_finish() -> None:
    gc.freeze()  # modules and tests stay to the end
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as leaks
    gc.set_threshold(50_000)
    gc.enable()
    # Only now, so that the workers of pytest-xdist start without it.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(STARTUP)]))


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    """Rank 0 speaks; the others keep their words, and say them at the end if something failed."""
    if config.getoption("--strict-skips"):
        config.pluginmanager.register(StrictSkips())
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if RANK and SIZE > 1 and reporter is not None:
        reporter._tw._file = io.StringIO()


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    session.config.stash[_STATUS] = int(exitstatus)


def pytest_unconfigure(config: pytest.Config) -> None:
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    words = getattr(getattr(reporter, "_tw", None), "_file", None)
    if isinstance(words, io.StringIO) and config.stash.get(_STATUS, 1) not in (0, 5):
        print(f"--- rank {RANK} of {SIZE} ---\n{words.getvalue()}", file=sys.stderr, flush=True)


_STATUS = pytest.StashKey[int]()
