"""The layout: layers, no import cycle among modules or packages, few top-level modules, and one home for each heavy package.

Imports inside functions and under `TYPE_CHECKING` count. Components that a registry imports by name do not.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import permutations
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FILES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for folder in ("decentral", "topologies")
    for path in (ROOT / folder).rglob("*.py")
}
HOMES = {
    "mpi4py": {"decentral.transport.mpi", "decentral.transport.farewell", "decentral.transport.departures"},
    "torch": {"decentral.networks", "decentral.torch"},
    "greenlet": {"decentral.torch"},
    "cupy": {"decentral.kernels.gpu"},
}


LAYERS = {
    "base": "errors logs host launcher text_files roles registry releases _version",
    "core": "kernels state random transport graph compressors interventions neighborhood problems estimators algorithms loop",
    "configuration": "data storage kinds metrics networks experiment timing",
    "runs": "autotune self_check preparation runner",
    "applications": "report testing study linear_model torch integrations cli __main__",
}
"""The parts of `decentral`, from the bottom up. ARCHITECTURE.md has the picture."""


def imported(node: ast.AST) -> Iterator[str]:
    """What a syntax tree imports, as modules of ours where they are."""
    match node:
        case ast.Import(names=names):
            yield from (name.name for name in names)
        case ast.ImportFrom(module=module, names=names, level=level):
            module = f"topologies.{module or ''}".rstrip(".") if level else module  # only that package is relative
            inner = [f"{module}.{name.name}" for name in names]
            yield from (name if name in FILES else module for name in inner)
        case ast.Call(func=ast.Name(id="import_module"), args=[ast.Constant(value=str(name))]):
            yield name
    for child in ast.iter_child_nodes(node):
        yield from imported(child)


@cache
def imports() -> dict[str, set[str]]:
    """What each module imports."""
    return {module: set(imported(ast.parse(path.read_text(encoding="utf-8")))) for module, path in FILES.items()}


def package(module: str) -> str:
    """decentral.compressors of decentral.compressors.quantize."""
    return ".".join(module.split(".")[: 2 if module.startswith("decentral.") else 1])


def test_no_cycle_among_modules() -> None:
    refuse_cycles({module: found & FILES.keys() for module, found in imports().items()})


def test_no_cycle_among_packages() -> None:
    arrows: dict[str, set[str]] = {}
    for module, found in imports().items():
        arrows.setdefault(package(module), set()).update(package(name) for name in found & FILES.keys())
    refuse_cycles({name: found - {name} for name, found in arrows.items()})


def test_each_layer_imports_only_downward() -> None:
    heights = {f"decentral.{part}": height for height, parts in enumerate(LAYERS.values()) for part in parts.split()}
    heights["topologies"] = heights["decentral.data"]
    heights["decentral"] = len(LAYERS)
    assert set(map(package, FILES)) == set(heights)
    arrows = [(module, name) for module, found in imports().items() for name in found & FILES.keys()]
    assert [(module, name) for module, name in arrows if heights[package(name)] > heights[package(module)]] == []


def test_the_picture_shows_the_layers() -> None:
    picture = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").split("```")[1]
    for (layer, parts), box in zip(reversed(LAYERS.items()), re.split(r"├─+┤", picture), strict=True):
        assert {layer, *parts.split()} - {"_version", "__main__"} <= set(re.findall(r"\w+", box))


def test_the_core_runs_without_the_layers_above() -> None:
    """This also sees what a registry imports by name."""
    program = """
import sys, numpy as np, networkx as nx
from decentral import algorithms, estimators, loop
from decentral.graph import Graph, mixing
from decentral.neighborhood import InProcess
from decentral.problems import Logistic

graph = Graph.from_networkx(nx.path_graph(3))
problem = Logistic(np.eye(6), np.array([1.0, -1] * 3), np.array([0, 2, 4, 6]))
hood = InProcess(graph, mixing(graph))
steps = {"step_size": 0.1, "dual_step": 0.2, "penalty": 0.1, "reference_step": 1.0, "relaxation": 0.5, "local_steps": 2}
method = algorithms.build({"name": "lt-admm-cc", "compressor": {"name": "quantize"}} | steps)
oracle = estimators.Oracle(problem, estimators.build({"name": "saga"}), hood.agents)
*_, (_, state) = loop.rounds(loop.Setup(method, hood, oracle), 5)
assert state.x.any()
print(*sys.modules)
"""
    loaded = subprocess.run([sys.executable, "-c", program], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True)
    parts = {package(module).removeprefix("decentral.") for module in loaded.stdout.split() if module in FILES}
    assert parts <= {"decentral", *LAYERS["base"].split(), *LAYERS["core"].split()}


def test_running_and_training_need_no_report() -> None:
    users = {package(module) for module, found in imports().items() if "decentral.report" in map(package, found)}
    assert users == {"decentral", "decentral.cli", "decentral.report", "decentral.study"}


def test_the_folders_of_join_import_only_downward() -> None:
    layers = ["", "saving", "pairs", "core", "engines", "checks", "optimizer", "ranks", "model", "choice"]
    loop = ROOT / "decentral/torch/loop"
    depths = {
        module: layers.index("".join(path.parent.relative_to(loop).parts))
        for module, path in FILES.items()
        if path.is_relative_to(loop)
    }
    arrows = [(module, name) for module in depths for name in imports()[module]]
    assert [(module, name) for module, name in arrows if depths.get(name, len(layers)) < depths[module]] == []
    assert [(module, name) for module, name in arrows if name.startswith("decentral.runner")] == []


def test_no_class_is_replaced_by_any() -> None:
    """Such an alias would hide a cycle from the tests above."""
    source = "".join(path.read_text(encoding="utf-8") for path in FILES.values())
    aliases = set(re.findall(r"(?m)^(\w+) = Any\b", source))
    assert aliases & set(re.findall(r"(?m)^class (\w+)", source)) == {"Sparse"}  # That alias stands for SciPy's arrays.


def refuse_cycles(arrows: dict[str, set[str]]) -> None:
    try:
        TopologicalSorter(arrows).prepare()
    except CycleError as error:
        pytest.fail(" <- ".join(error.args[1]))


@pytest.mark.parametrize("heavy", HOMES)
def test_heavy_packages_have_one_home(heavy: str) -> None:
    """The benchmarks compare with them, and the integrations extend frameworks that are built on PyTorch."""
    found = {module for module, names in imports().items() if any(name.split(".")[0] == heavy for name in names)}
    found = {package(module) if package(module) in HOMES["torch"] else module for module in found}
    found = {module for module in found if not module.startswith(("decentral.cli.bench", "decentral.integrations"))}
    if heavy == "torch":
        found.discard("decentral.cli.gpu_check")  # It only loads PyTorch's CUDA libraries before CuPy's.
    assert found and found <= HOMES[heavy]


def test_the_transport_knows_no_agents() -> None:
    used = {
        package(name)
        for module, found in imports().items()
        if package(module) == "decentral.transport"
        for name in found & FILES.keys()
    }
    assert not used & {"decentral.neighborhood", "decentral.graph", "decentral.compressors", "decentral.algorithms"}


def test_join_and_compress_do_not_import_each_other() -> None:
    for one, other in permutations(("decentral.torch.loop", "decentral.torch.ddp", "decentral.torch.pruning"), 2):
        used = {name for module, found in imports().items() if module.startswith(one) for name in found}
        assert used and not [name for name in used if name.startswith(other)]


def test_few_modules_at_the_top() -> None:
    assert len(list((ROOT / "decentral").glob("*.py"))) <= 12


def test_topologies_is_imported_in_one_place() -> None:
    """A user's topologies.py would answer any other import."""
    outside = {name: found for name, found in imports().items() if name.startswith("decentral")}
    assert [name for name, found in outside.items() if "topologies" in map(package, found)] == [
        "decentral.experiment.graphs"
    ]
    absolute = re.compile(r"^ *(from|import) topologies")
    for name in FILES.keys() - outside.keys():
        tree = ast.parse(FILES[name].read_text(encoding="utf-8"))
        assert not any(
            absolute.match(ast.unparse(node))
            for node in ast.walk(tree)
            if isinstance(node, ast.Import | ast.ImportFrom)
        )


def test_no_test_imports_another_test_module() -> None:
    """What tests share is in tests/support. The scripts that tests hold as text count too."""
    pattern = re.compile(r"^ *(from|import) tests\b.*\btest_", re.MULTILINE)
    assert [path.name for path in (ROOT / "tests").rglob("*.py") if pattern.search(path.read_text("utf-8"))] == []
