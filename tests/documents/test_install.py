"""The installed package is found from every folder, and a wheel is enough to work without the clone."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from importlib.util import find_spec
from pathlib import Path

from decentral.cli.launch import mpirun

ROOT = Path(__file__).parents[2]
PACKAGES = ("decentral", "topologies")


def test_the_folder_above_a_clone(tmp_path: Path) -> None:
    (tmp_path / "decentral").mkdir()  # Python could take it for a package without __init__.py
    command = [sys.executable, "-m", "decentral", "--version"]
    found = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert found.stdout.startswith("decentral ") and not found.stderr


def output(*command: object, cwd: Path, **variables: str) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | variables
    done = subprocess.run([*map(str, command)], cwd=cwd, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def files(folder: Path) -> set[Path]:
    return {path.relative_to(folder) for name in PACKAGES for path in (folder / name).rglob("*.*") if path.is_file()}


def install(folder: Path) -> Path:
    """Build a wheel from a copy of the sources, and install it in a new environment that borrows our dependencies."""
    source, prefix = folder / "source", folder / "environment"
    for name in PACKAGES:
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.so", ".*"))
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    expected = {path for path in files(source) if path.suffix != ".c"}
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    alone = ["--no-deps", "--no-index", "--no-cache-dir"]
    # Without a compiler: the kernels take most of the time, and are optional.
    output(*pip, "wheel", *alone, "--no-build-isolation", source, cwd=folder, CC="false")
    shutil.rmtree(source)
    venv.create(prefix, symlinks=True)
    (wheel,) = folder.glob("*.whl")
    output(*pip, "--python", prefix / "bin" / "python", "install", *alone, "--no-compile", wheel, cwd=folder)
    (site,) = prefix.glob("lib/python*/site-packages")
    assert not expected - files(site), "Add these files to package_data in setup.py."
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))  # whose own .pth files are not read
    return prefix


def test_a_wheel_is_enough(tmp_path: Path) -> None:
    prefix, work = install(tmp_path), tmp_path / "my work"
    work.mkdir()
    (work / "topologies.py").write_text("raise SystemExit('the topologies.py of the user was imported')")
    path = mpirun.search_path()
    has_mpi = find_spec("mpi4py") is not None and mpirun.find(path) is not None

    def decentral(*arguments: str) -> str:
        return output(prefix / "bin" / "decentral", *arguments, cwd=work, PATH=path, PYTHONDONTWRITEBYTECODE="")

    decentral("init")
    assert "outcome   reached its target" in decentral(
        *(["launch", "--restarts", "1", "-n", "2"] if has_mpi else ["run"]),
        "config.toml",
        "--set",
        "data.name=synthetic",
    )
    shown = decentral("demo", "-n", "2", "--data", "synthetic", "--methods", "lt-admm-cc,lead", "--out", "demo")
    assert "The report is demo/report.html" in shown
    above_heading, below_heading, settings = re.split("─+", shown, maxsplit=2)
    assert shown.startswith("8 agents on the graph ring:8") and "The plot is demo/overview.png" in above_heading
    assert (work / "demo" / "overview.png").is_file() and "LT-ADMM-CC form E*" in below_heading
    page = (work / "demo" / "report.html").read_text(encoding="utf-8")
    assert "uPlot" in page and "Settings that differ" in page and "decentral tune" in settings
    assert f"{prefix}/lib/" in (work / "demo" / "lead.log").read_text()  # the packaged configuration
    for name in (work / "demo" / "runs.txt").read_text().split():
        record = json.loads((work / "demo" / name / "run.json").read_text())
        assert record["status"] == "target" and record["ranks"] == (2 if has_mpi else 1)
    (work / "where.py").write_text("import decentral; print(decentral.__file__)")
    where = (
        decentral("launch", "-n", "1", "where.py")
        if has_mpi
        else output(prefix / "bin" / "python", "where.py", cwd=work)
    )
    assert where.startswith(f"{prefix}/lib/")
