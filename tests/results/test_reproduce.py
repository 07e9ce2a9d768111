"""launch/reproduce.sh, in a checkout whose programs only record how they were called."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.results.folders import FOLDERS, ROOT, read

RECORD = '#!/bin/sh\necho "$(basename "$0")" "$@" >>calls\n'
FILES = {
    "launch/setup.sh": RECORD,
    "launch/demo.sh": RECORD + "# It takes 2 minutes on two cores.\n",
    ".venv/bin/python": RECORD,
    ".venv/bin/decentral": RECORD + 'exit "$(cat status 2>/dev/null || echo 0)"\n',
    "results/one/tables.py": "",
    "results/one/study.toml": "# It takes a minute on two cores.\n",
    "results/one/script.py": "# It takes 30 seconds on two cores.\n",
    "results/one/hosts.toml": "# It takes 1.5 hours on two cores.\n# It needs root.\n",
    "results/reference/tables.py": "",
    "results/output/study.csv": "",
}
ONE = ["decentral study results/one/study.toml", "python results/one/script.py", "python results/build.py one"]


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    shutil.copy(ROOT / "launch" / "reproduce.sh", tmp_path / "launch")
    return tmp_path


def reproduce(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["bash", str(root / "launch" / "reproduce.sh"), *arguments]
    variables = {**os.environ, "DECENTRAL_VENV": ".venv"}
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)


def calls(root: Path) -> list[str]:
    return read(root / "calls").splitlines() if (root / "calls").exists() else []


def test_all_folders_are_run_and_built(root: Path) -> None:
    result = reproduce(root, "--workers", "4")
    assert result.returncode == 0 and "about 4 minutes" in result.stdout.splitlines()[0]
    assert "not run: results/one/hosts.toml    # It needs root." in result.stdout
    reference = ["demo.sh", "python results/build.py reference"]
    assert calls(root) == ["setup.sh test", f"{ONE[0]} --workers 4", *ONE[1:], *reference]


@pytest.mark.parametrize("arguments", [("--list", "one"), ("results/one/", "--list"), ("one", "--quiet", "--list")])
def test_list_runs_nothing(root: Path, arguments: tuple[str, ...]) -> None:
    result = reproduce(root, *arguments)
    assert result.returncode == 0 and "about 2 minutes" in result.stdout and "demo" not in result.stdout
    assert all(f"$ {command}" in result.stdout for command in ONE) and not calls(root)


@pytest.mark.parametrize(("ended", "status", "called"), [(2, 1, ONE), (130, 130, ONE[:1])])
def test_only_an_interrupt_stops_the_rest(root: Path, ended: int, status: int, called: list[str]) -> None:
    (root / "status").write_text(str(ended))
    assert reproduce(root, "one").returncode == status and calls(root)[1:] == called


@pytest.mark.parametrize(
    ("folder", "message"),
    [("two", "the folders are: one reference"), ("output", "there is no study"), ("one", "write it as")],
)
def test_bad_input_stops_it_before_anything_runs(root: Path, folder: str, message: str) -> None:
    (root / "results/one/vague.toml").write_text("# It takes long.\n")
    result = reproduce(root, folder)
    assert result.returncode == 2 and message in result.stderr and not calls(root)


def test_the_committed_studies_state_about_two_hours() -> None:
    result = reproduce(ROOT, "--list")
    assert result.returncode == 0, result.stderr
    assert all(f"$ python results/build.py {folder.name}\n" in result.stdout for folder in FOLDERS)
    assert int(re.findall(r"about (\d+) minute", result.stdout)[0]) <= 126
