"""The README and the manual agree with the code: generated pages, and the tables of names. MkDocs checks the manual's links."""

import dataclasses
import re
import runpy
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import topologies
from decentral import algorithms, compressors, data, estimators, problems
from decentral.graph.weights import RULES
from decentral.metrics.names import METRICS
from decentral.storage.recorder import references

ROOT = Path(__file__).parents[2]
MANUAL = sorted(ROOT.glob("docs/**/*.md"))
METHOD_PAGES = [f"methods/{name}.md" for name in ("index", *algorithms.NAMES)]
DOCUMENTS = [*sorted(ROOT.glob("*.md")), *MANUAL, *sorted(ROOT.glob("results/**/README.md"))]


def read(name: str | Path) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def prose(path: Path) -> str:
    """Return a document without its fenced blocks."""
    return re.sub(r"(?ms)^ *```.*?^ *```", "", read(path))


def links(path: Path) -> list[tuple[Path, str]]:
    """Return the file and the anchor of each link within the repository."""
    pairs = re.findall(r"\]\((?!\w+:)([^)#]*)#?([^)]*)\)", re.sub(r"`[^`\n]*`", "", prose(path)))
    return [((path.parent / file).resolve() if file else path.resolve(), anchor) for file, anchor in pairs]


@cache
def anchors(path: Path) -> set[str]:
    titles = re.findall(r"(?m)^#+ (.*)$", prose(path / "README.md" if path.is_dir() else path))
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def rows(page: str, *sections: str) -> dict[str, list[str]]:
    """Return the other cells of each name in the first column of the tables of some sections."""
    parts = [part for part in read(f"docs/{page}").split("\n## ") if part.partition("\n")[0] in sections]
    assert len(parts) == len(sections)
    cells = [line.strip("| ").split(" | ") for part in parts for line in part.splitlines() if line.startswith("| ")]
    return {name: row[1:] for row in cells for name in re.findall(r"`([\w.-]+)`", row[0])}


@cache
def generator() -> dict[str, Any]:
    return runpy.run_path(str(ROOT / "docs" / "generate.py"))


@pytest.mark.parametrize("page", ["configuration.md", "cli.md", *METHOD_PAGES])
def test_generated_page_is_current(page: str) -> None:
    is_current = generator()["render"](page) == read(f"docs/{page}")
    assert is_current, f"docs/{page} is out of date. Run: python docs/generate.py"


def test_links_of_the_readme_lead_somewhere() -> None:
    """It is the only document that is not a page of the built manual."""
    for target, anchor in links(ROOT / "README.md"):
        assert target.exists(), target
        assert not anchor or anchor in anchors(target), f"{target} has no heading #{anchor}."


def test_pages_named_in_the_source_exist() -> None:
    """Messages, docstrings and scripts name pages as docs/NAME.md or ARCHITECTURE.md, with or without an #anchor."""
    files = [path for folder in ("decentral", "topologies", "launch") for path in (ROOT / folder).rglob("*")]
    text = "\n".join(read(path) for path in files if path.suffix in (".py", ".sh", ".toml"))
    named = re.findall(r"\b(docs/[\w/-]+\.md|ARCHITECTURE\.md)(?:#([\w-]+))?", text)
    assert named
    for page, anchor in named:
        assert (ROOT / page).is_file(), f"The source names {page}, which does not exist."
        assert not anchor or anchor in anchors(ROOT / page), f"{page} has no heading #{anchor}."


def test_readme_runs_the_study_whose_figure_and_numbers_the_tutorial_checks() -> None:
    example = "launch/examples/graphs.toml"
    assert f"# graphs.toml\n{read(example)}```" in read("docs/tutorials/topology.md")
    assert f"decentral study {example}" in read("README.md")


def test_table_of_contents_has_every_page() -> None:
    linked = {target for target, _ in links(ROOT / "docs" / "index.md")}
    pages = {
        page.resolve() for page in MANUAL if page.name != "index.md" and page.parent.name not in ("methods", "api")
    }
    assert not pages - linked


def test_tables_of_methods_link_to_their_pages() -> None:
    tables = read("docs/algorithms.md") + read("docs/federated.md")
    assert not [name for name in algorithms.NAMES if f"[`{name}`](methods/{name}.md)" not in tables]
    assert {f"methods/{page.name}" for page in ROOT.glob("docs/methods/*")} == set(METHOD_PAGES)


@pytest.mark.parametrize("name", algorithms.NAMES)
def test_page_of_a_method_has_its_equations_and_keys(name: str) -> None:
    method, page = algorithms.load(name), read(f"docs/methods/{name}.md")
    equations = [line.strip() for line in method.__doc__.splitlines() if line.startswith("    ") and "->" in line]
    assert "```text" in page and all(equation in page for equation in equations)
    assert all(f"| `{field.name}` |" in page for field in dataclasses.fields(method) if field.init)


def test_methods_of_one_module_have_their_own_text() -> None:
    assert "(9)" in read("docs/methods/lt-admm-cc-inner.md") and "(9)" not in read("docs/methods/primal-dual.md")


def test_tables_of_methods_say_which_are_exact() -> None:
    gossip = rows(
        "algorithms.md",
        *(f"Methods {kind}" for kind in ("with compression", "without compression", "for neural networks")),
    )
    federated = rows("federated.md", "Methods")
    assert sorted([*gossip, *federated]) == sorted(algorithms.NAMES)
    for name, cells in (gossip | federated).items():
        assert (algorithms.load(name).floor is None) == cells[-1].startswith("yes"), name
        assert algorithms.load(name).common == (name in (*federated, "all-reduce", "diloco", "sparseloco")), name


def test_tables_of_methods_say_which_overlap():
    kinds = ("with compression", "without compression", "for neural networks")
    for name, cells in rows("algorithms.md", *(f"Methods {kind}" for kind in kinds)).items():
        assert algorithms.build({"name": name}).overlaps == cells[-2].startswith("yes"), name
        if hasattr(algorithms.load(name), "delay"):
            assert algorithms.build({"name": name, "delay": True}).overlaps == (cells[-2] == "with `delay`"), name


def test_table_of_compressors_has_their_bytes() -> None:
    table = rows("compressors.md", "Quantizers", "Sparsifiers")
    assert {*table, "auto"} == set(compressors.NAMES)
    for name, cells in table.items():
        if cells[-1] != "varies":
            compressor = compressors.build(
                {"name": name, **({"fraction": 0.1} if "-k" in name and name != "block-top-k" else {})}
            )
            assert f"{compressor.nbytes(10_000, np.dtype('float32')):,}" == cells[-1], name


@pytest.mark.parametrize(
    ("page", "section", "names"),
    [
        ("algorithms.md", "Gradient estimators", estimators.NAMES),
        ("data.md", "Problems", problems.NAMES),
        ("data.md", "Named data sets", [*data.RECIPES, "synthetic"]),
        ("data.md", "Partitions", data.SPLITS),
        ("graphs.md", "Families", topologies.FAMILIES),
        ("graphs.md", "Time-varying graphs", topologies.CHANGING),
        ("graphs.md", "Mixing matrices", RULES),
        ("reports.md", "Metrics", METRICS),
    ],
)
def test_table_lists_the_registry(page: str, section: str, names: list[str]) -> None:
    assert not set(names) - set(rows(page, section))


def test_troubleshooting_quotes_messages_of_the_source() -> None:
    code = "\n".join(map(read, ROOT.glob("decentral/**/*.py")))
    messages = re.findall(r"(?m)^> (.*)", read("docs/troubleshooting.md"))
    assert len(messages) >= 10
    assert not [part for message in messages for part in message.split("…") if part.strip() not in code]


def test_every_method_can_be_cited() -> None:
    for name in algorithms.NAMES:
        assert set(algorithms.load(name).cite) <= set(references()), name


def test_documents_signal_processes_by_id() -> None:
    """A match on a name or command line may hit another run of the same user."""
    text = "\n".join(map(read, DOCUMENTS))
    assert not re.findall(r"\b(?:pkill|killall|pidof)\b.*", text)
    for options in re.findall(r"\bpgrep\b([^$)`\n]*)", text):
        assert "-P" in options.split(), f"pgrep{options} is not restricted to the children of a process"
