"""Print a failure at once, end its job if it is on a rank, and record it for ``launch/test.sh --failed``.

pytest's own ``--last-failed`` does not work on ranks: each would select other tests, and a job that is aborted stores nothing.
"""

import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from decentral.launcher import launched

STDERR = pytest.StashKey[int]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-failures", metavar="FILE", help="append each failed test to this file")
    parser.addoption("--repeat-failures", metavar="FILE", help="run only the tests in this file, unless it is empty")


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(sys.__stderr__.fileno())  # pytest redirects the original during a test
    if not hasattr(config, "workerinput"):  # a worker of xdist sends its reports to the controller
        config.pluginmanager.register(Announcer(config))
    if file := config.getoption("--repeat-failures"):
        names = set(Path(file).read_text(encoding="utf-8").splitlines())
        if names:
            config.pluginmanager.register(Repetition(names))
    if os.environ.get("DECENTRAL_SHRINK") != "1" and find_spec("hypothesis"):
        turn_shrinking_off()


def pytest_unconfigure(config: pytest.Config) -> None:
    os.close(config.stash[STDERR])


def turn_shrinking_off() -> None:
    """Make Hypothesis report the first failing example. The search for a smaller one can take many minutes."""
    from hypothesis import Phase, settings

    phases = [Phase.explicit, Phase.reuse, Phase.generate, Phase.target]
    settings.register_profile("no-shrinking", settings.default, phases=phases)
    settings.load_profile("no-shrinking")


def without_rank(nodeid: str) -> str:
    """Return a name of a test that is the same on all ranks."""
    return re.sub(r"rank\d+of\d+", "rank", nodeid)


def announce(config: pytest.Config, nodeid: str, reason: str) -> None:
    """Record and print a failure."""
    if file := config.getoption("--record-failures"):
        with open(config.invocation_params.dir / file, "a", encoding="utf-8") as record:
            record.write(without_rank(nodeid) + "\n")
    os.write(config.stash[STDERR], f"\nFAILED {nodeid} - {reason}\n".encode(errors="replace"))


def end_job() -> None:
    """End all ranks, which would otherwise wait for this one's messages."""
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.COMM_WORLD.Abort(1)
    os._exit(1)


class Announcer:
    """The plugin that acts on each failed report."""

    def __init__(self, config: pytest.Config) -> None:
        self.config = config

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.failed:
            return
        lines = [f"during {report.when}", report.longreprtext]
        for title, text in report.sections:
            lines += [f"--- {title} ---", text]
        announce(self.config, report.nodeid, "\n".join(lines))
        if launched() > 1 and self.config.getoption("--with-mpi", default=False):
            end_job()

    pytest_collectreport = pytest_runtest_logreport


class Repetition:
    """The plugin that selects recorded tests. A file or folder that could not be collected stands for all its tests."""

    def __init__(self, names: set[str]) -> None:
        self.names = names
        self.paths = {name.partition("::")[0] for name in names}

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        if not collection_path.match("test_*.py"):
            return None
        if any(collection_path.is_relative_to(config.rootpath / path) for path in self.paths):
            return None
        return True

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if self.has_failed(item)]

    def has_failed(self, item: pytest.Item) -> bool:
        return any(without_rank(node.nodeid) in self.names for node in item.listchain())
