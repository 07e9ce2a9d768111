"""The Python reference has every public name and argument, and its examples run."""

import dataclasses
import inspect
import pkgutil
import pydoc
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import decentral
from decentral import algorithms
from decentral.algorithms.base import Algorithm

ROOT = Path(__file__).parents[2]
PAGES = tomllib.loads((ROOT / "docs" / "api.toml").read_text())
NAMES = [f"decentral.{name}" for page in PAGES.values() for name in page["names"]]
WITH_EXAMPLES = [
    "configure", "load", "run", "setup", "rounds", "run_study", "tune", "results", "predict", "export", "check_algorithm",
    "report.report", "report.draw", "torch.Task", "torch.join", "torch.compress", "coefficients",
]  # fmt: skip
DOCTEST = """
import doctest, pkgutil, sys
import decentral

runner = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS)
for name in sys.argv[1:]:
    text = pkgutil.resolve_name(f"decentral.{name}").__doc__
    result = runner.run(doctest.DocTestParser().get_doctest(text, {"decentral": decentral}, name, None, 0))
    assert result.attempted, f"{name} has no example"
sys.exit(runner.failures)
"""


def test_every_public_name_is_listed():
    public = [*decentral.__all__, *(f"torch.{name}" for name in decentral.torch.__all__)]
    assert {f"decentral.{name}" for name in public} - {*NAMES} == {"decentral.__version__", "decentral.DecentralError"}


def test_every_argument_is_described():
    missing = []
    for name in NAMES:
        thing = None if "integrations" in name else pkgutil.resolve_name(name)
        if inspect.isfunction(thing) or name.endswith("Task"):
            words = set(re.findall(r"\w+", thing.__doc__))
            missing += [f"{name}({one})" for one in inspect.signature(thing).parameters if one not in words]
    assert not missing


@pytest.mark.warm
def test_the_examples_run(tmp_path):
    command = [sys.executable, "-c", DOCTEST, *WITH_EXAMPLES]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("name", algorithms.NAMES)
def test_help_shows_the_equations_of_a_method(name):
    assert re.search(r"←|⁺ =|=.* \(\d\w?\)", pydoc.render_doc(algorithms.load(name)))


def test_algorithm_declares_what_the_code_asks_of_a_method():
    source = "".join(path.read_text() for path in (ROOT / "decentral").rglob("*.py"))
    asked = set(re.findall(r'(?:getattr|hasattr|declared)\((?:type\()?[\w.]*method\)?, "(\w+)"', source))
    fields = {field.name for name in algorithms.NAMES for field in dataclasses.fields(algorithms.load(name))}
    declared = {*dir(Algorithm), *fields.intersection(re.findall(r"``(\w+)``", Algorithm.__doc__))}
    assert len(asked) > 10 and not asked - declared


def test_each_name_has_a_link_of_its_own():
    index = (ROOT / "docs" / "python-api.md").read_text(encoding="utf-8")
    targets = set(re.findall(r"\]\((api/.*?)\)", index))
    assert len(targets) == len(NAMES)
