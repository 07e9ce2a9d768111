"""Run pytest from a test."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.mpirun import PLAIN_MPIRUN, environment

ROOT = Path(__file__).parents[2]


def run_pytest(folder: Path, text: str, *options: str, ranks: int = 1, prelude: str = "") -> tuple[int, str]:
    """Run a test file with the suite's conftest.py; return the exit status and the output."""
    shutil.copy(ROOT / "tests" / "conftest.py", folder)
    (folder / "pytest.ini").touch()
    (folder / "test_sample.py").write_text(text)
    launcher = [*PLAIN_MPIRUN, "-n", str(ranks)] if ranks > 1 else []
    command = [
        *launcher,
        sys.executable,
        "-c",
        f"{prelude}\nimport sys, pytest; sys.exit(pytest.main())",
        "-q",
        "--color=no",
        *options,
    ]
    variables = environment() | {"DECENTRAL_KERNELS": "c", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    # In the shared temporary folder, pytest would delete the files of earlier runs before it exits, which can take minutes.
    variables["PYTEST_DEBUG_TEMPROOT"] = str(folder)
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=120)
    return done.returncode, done.stdout + done.stderr
