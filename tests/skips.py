"""The skips that ``pytest --strict-skips`` allows, and its check of the C build. ``launch/test.sh`` passes this option.

Any other skip is reported as a failure. The reports are changed in the process that runs the test, so the rule also holds in xdist
workers and on MPI ranks.
"""

import os
import platform
import re
import shlex
import shutil
import subprocess
import sysconfig
from collections.abc import Callable, Generator
from functools import cache
from pathlib import Path

import pytest

from decentral import kernels
from decentral.launcher import launched

KERNELS = Path(kernels.__file__).parent

ALLOWED: dict[str, Callable[[], bool]] = {
    # The machine lacks something that the README does not require.
    r"the compiled kernels are not installed": lambda: compiler() is None,
    r"no g\+\+": lambda: shutil.which("g++") is None,
    r"no CUDA device": lambda: output("nvidia-smi", "-L") is None,
    r"neither NVRTC": lambda: platform.machine() != "x86_64",  # its wheel is installed on x86-64 only
    r"this C library has no mallopt": lambda: platform.libc_ver()[0] != "glibc",
    r"the processor has no fused": lambda: output("grep", "-qw", "fma", "/proc/cpuinfo") is None,
    r"needs Linux": lambda: platform.system() != "Linux",
    r"needs Open MPI 5": lambda: "Open MPI) 5" not in (output("mpirun", "--version") or ""),
    r"lab\.sh: only root": lambda: os.geteuid() != 0,
    r"lab\.sh: there is no (ip|tc):": lambda: not (shutil.which("ip") and shutil.which("tc")),
    r"lab\.sh: there is no wirefilter:": lambda: shutil.which("wirefilter") is None,
    r"lab\.sh: this machine allows no network namespaces": lambda: (
        output("unshare", "--net", "--mount", "true") is None
    ),
    r"Slurm: only root": lambda: os.geteuid() != 0,
    r"Slurm: there is no ": lambda: "DECENTRAL_REQUIRE_SLURM" not in os.environ,
    r"Slurm: this machine allows no namespaces": lambda: (
        output("unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "true") is None
    ),
    r"other MPIs: there is no micromamba": lambda: shutil.which("micromamba") is None,
    r"other MPIs: on x86-64": lambda: "DECENTRAL_REQUIRE_MPIS" not in os.environ or platform.machine() != "x86_64",
    # The test does not apply to this way of running the suite.
    r"root may write everywhere": lambda: os.geteuid() == 0,
    r"DECENTRAL_KERNELS=numpy": lambda: os.environ.get("DECENTRAL_KERNELS") == "numpy",
    r"warm starts are off": lambda: platform.system() != "Linux" or os.environ.get("DECENTRAL_COLD") == "1",
    r"four agents": lambda: launched() > 4,  # the test runs in the pass on 3 ranks
    # The test runs on request only, because it needs a download.
    r"fetches from the internet": lambda: True,
    r"\S+ is not on this machine: decentral data fetch": lambda: True,
}
"""A pattern for the start of a skip's reason, and the condition under which that skip is allowed."""


def output(*command: str) -> str | None:
    """Return the standard output of a command, or None if the command is missing or fails."""
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    except OSError, subprocess.CalledProcessError:
        return None


def syntax_check(cc: str, source: str) -> subprocess.CompletedProcess[str]:
    """Check C source text against Python's headers, without generating code."""
    includes = [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
    command = [*shlex.split(cc), "-std=gnu11", "-fsyntax-only", "-Wfatal-errors", *includes, "-x", "c", "-"]
    return subprocess.run(command, input=source, capture_output=True, text=True, timeout=120)


@cache
def compiler() -> str | None:
    """Return a C compiler that finds Python's headers, or None if there is none."""
    for cc in (os.environ.get("CC"), sysconfig.get_config_var("CC"), "cc"):
        if cc and shutil.which(shlex.split(cc)[0]) and syntax_check(cc, "#include <Python.h>\n").returncode == 0:
            return cc
    return None


def build_failure() -> str:
    """Return an error message if the C extensions failed to build although there is a compiler, and "" otherwise.

    A failed rebuild leaves the previous extension in place, so the sources are also checked when they are newer than the extensions.
    """
    if os.environ.get("DECENTRAL_KERNELS") == "numpy":
        return ""
    if kernels.c is not None:
        modules = kernels.c, kernels.sparse, kernels.training, kernels.exchange, kernels.eden
        built = min(Path(module.__file__).stat().st_mtime for module in modules)
        if all(source.stat().st_mtime <= built for source in KERNELS.glob("*.[ch]")):
            return ""
    if (cc := compiler()) is None:
        return ""
    checks = [syntax_check(cc, f'#include "{source}"\n') for source in sorted(KERNELS.glob("*.c"))]
    errors = "".join(check.stderr for check in checks if check.returncode)
    if kernels.c is not None and not errors:
        return ""
    return (
        "The C extensions failed to build, although this machine has a C compiler and Python's headers: "
        f"{kernels.why or 'the installed ones are out of date'}.\n{errors}"
        f"To rebuild them and see the compiler's output, run: CC={shlex.quote(cc)} pip install -v --no-deps -e ."
    )


def reject_unlisted(report: pytest.TestReport | pytest.CollectReport) -> None:
    """Turn the report of a skip into a failure unless `ALLOWED` has its reason and the condition holds."""
    if not report.skipped or hasattr(report, "wasxfail"):
        return
    reason = report.longrepr[2].removeprefix("Skipped: ")
    conditions = [condition for pattern, condition in ALLOWED.items() if re.match(pattern, reason)]
    if not any(condition() for condition in conditions):
        why = (
            "its condition in tests/skips.py does not hold on this machine"
            if conditions
            else "it is not listed in tests/skips.py"
        )
        report.outcome, report.longrepr = "failed", f'The skip "{reason}" is not allowed: {why}.'


class StrictSkips:
    """The plugin that ``--strict-skips`` registers."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self, session: pytest.Session) -> None:
        if not hasattr(session.config, "workerinput") and (message := build_failure()):
            raise pytest.UsageError(message)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        reject_unlisted(report)
        return report

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        reject_unlisted(report)
        return report
