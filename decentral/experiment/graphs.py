"""Import the bundled package `topologies`, even if a user's module of that name shadows it.

`python -m decentral` and scripts put their folder first on `sys.path`, and that folder may have a `topologies.py`.
"""

import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from decentral.graph import Graph, weights

__all__ = ["mixing", "topologies"]

SOURCE = Path(__file__).parents[2] / "topologies" / "__init__.py"
ALIAS = "decentral_topologies"
"""The name under which the package is imported if it is shadowed."""


def _is_shadowed() -> bool:
    if "topologies" in sys.modules:
        origin = getattr(sys.modules["topologies"], "__file__", None)
    else:
        origin = getattr(find_spec("topologies"), "origin", None)
    return SOURCE.is_file() and (origin is None or Path(origin).resolve() != SOURCE.resolve())


def _load() -> ModuleType:
    if not _is_shadowed():
        return import_module("topologies")
    spec = spec_from_file_location(ALIAS, SOURCE)
    assert spec is not None and spec.loader is not None
    module = sys.modules[ALIAS] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING:
    import topologies
else:
    topologies = _load()


def mixing(graph: Graph, name: str = "metropolis", /, **params: Any) -> weights.MixingMatrix:
    """Call `decentral.graph.mixing`. The file of a "given" matrix may have any format that `topologies.weights_for` reads."""
    if name == "given" and isinstance(params.get("matrix"), str):
        params["matrix"] = topologies.weights_for(graph, params["matrix"])
    return weights.mixing(graph, name, **params)


def is_saved_object(topology: str) -> bool:
    """Whether `configure` wrote the file of this topology, so that its format is not in doubt."""
    path = Path(topology.removeprefix("file:"))
    if not path.match("graph-*.json") or not path.is_file():
        return False
    return path.name == topologies.from_file.name_by_content(path.read_bytes())
