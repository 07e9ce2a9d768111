"""No table or figure under results/ is made by hand."""

import ast
import re
from pathlib import Path

import pytest

from results.build import REGION
from tests.results.folders import FOLDERS, RESULTS, read

RULE = re.compile(r"(?m)^[ |:-]*(\| *:?-{3,}|-{3,}:? *\|)[ |:-]*$")  # the line below the header of a table

pytestmark = pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)


def test_tables_lie_in_regions(folder: Path) -> None:
    for readme in folder.rglob("*.md"):
        outside = REGION.sub("", read(readme))
        assert not RULE.search(outside), f"{readme} has a table outside <!-- table: NAME --> ... <!-- end -->"
        assert "<!-- table" not in outside and "<!-- end" not in outside, f"{readme} has an incomplete region"


def test_regions_are_filled_by_a_function(folder: Path) -> None:
    functions = {node.name for node in ast.parse(read(folder / "tables.py")).body if isinstance(node, ast.FunctionDef)}
    for readme in folder.rglob("README.md"):
        for region in REGION.finditer(read(readme)):
            assert region[2] in functions, f"{folder.name}/tables.py has no function {region[2]}"
            assert region[0] != region[1] + region[3], f"{region[2]} is empty: python results/build.py {folder.name}"


def test_figures_are_drawn_by_a_script_and_shown(folder: Path) -> None:
    scripts = "".join(map(read, folder.glob("*.py")))
    pages = "".join(map(read, folder.rglob("README.md")))
    for figure in (path for path in folder.rglob("*") if path.suffix in (".png", ".svg", ".pdf")):
        assert figure.name in scripts, f"no script in {folder} names {figure.name}"
        assert f"{figure.name})" in pages, f"no README in {folder} shows {figure.name}"


def test_medians_come_from_the_package(folder: Path) -> None:
    own = re.search(r"(np|statistics)\.\w*(median|quantile|percentile)", read(folder / "tables.py"))
    assert not own, "use median, median_curve or band of results/build.py"


def test_index_names_the_folder(folder: Path) -> None:
    assert f"]({folder.name}/" in read(RESULTS / "README.md")
