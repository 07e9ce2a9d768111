"""The README, the manual and the examples give the same advice."""

import dataclasses
import re
import tomllib

import pytest

from decentral import algorithms
from tests.documents.examples import ROOT, blocks

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
EXAMPLES = ROOT / "launch" / "examples"
PUBLISHED_BASELINE = "cifar10.toml"
RECIPE = {"name": "lt-admm-cc-inner", "delay": True, "compressor": "eden:2"}


def configurations():
    for page in PAGES:
        for block in blocks(page):
            if block.language == "toml":
                yield f"{page.name}:{block.line}", tomllib.loads(block.code)
    for path in sorted(EXAMPLES.glob("*.toml")):
        if path.name != PUBLISHED_BASELINE:
            yield path.name, tomllib.loads(path.read_text(encoding="utf-8"))


def trains_a_neural_network(table):
    if "algorithm" not in table or "study" in table:  # A study compares methods, and recommends none.
        return False
    problem = table.get("problem", {})
    return "task" in problem or "model" in problem or RECIPE["name"] in str(table["algorithm"])


def runs_the_papers_method(table):
    return table.get("published", False) and table["algorithm"]["name"] == "lt-admm-cc"


def test_neural_networks_have_one_recipe():
    """The only other method that an example may use is LT-ADMM-CC as published."""
    tables = {place: table for place, table in configurations() if trains_a_neural_network(table)}
    tables = {place: table for place, table in tables.items() if not runs_the_papers_method(table)}
    assert len(tables) >= 5
    for place, table in tables.items():
        assert RECIPE.items() <= table["algorithm"].items(), place
        assert table["algorithm"].keys() <= {*RECIPE, "step_size", "estimator", "parts"}, place
        assert table.get("schedule", {}).keys() == {"warm_up", "cosine"}, place


@pytest.mark.parametrize("paths", [PAGES, sorted(EXAMPLES.glob("*.py"))], ids=["pages", "examples"])
def test_pip_installs_this_project(paths):
    """The package of the same name on PyPI is another project."""
    for path in paths:
        for arguments in re.findall(r"(?m)^[ $]*pip install (.*)", path.read_text(encoding="utf-8")):
            assert re.match(r'(-e )?"?\.|"decentral\S* @ git\+', arguments), f"{path.name}: pip install {arguments}"


@pytest.mark.parametrize("name", ["lt-admm-cc", "cedas", "dyna-cold", "lead"])
def test_page_of_a_method_lists_each_argument_of_its_docstring(name):
    page = (ROOT / "docs" / "methods" / f"{name}.md").read_text(encoding="utf-8")
    listed = re.findall(r"(?m)^- `(\w+)`: ", page)
    keys = [field.name for field in dataclasses.fields(algorithms.load(name))]
    assert sorted(listed) == sorted(keys)
