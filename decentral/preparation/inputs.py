"""The inputs of a run that its digest does not cover: the code that a user's files import, and what their functions return.

run.json and tuning journals keep their digests under "inputs".
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from hashlib import sha256
from itertools import chain
from typing import Any

import numpy as np

from decentral import logs
from decentral.data import Dataset, lazy, scratch, sparse
from decentral.experiment import Experiment
from decentral.experiment.assembly import Data, build_graph
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems.kind import SITE
from decentral.registry.sources import code_digest, is_reference


def _cheap_digests(e: Experiment) -> Iterator[tuple[str, str]]:
    """Yield a description and the digest of the user's code and graph, for which no data or model is loaded."""
    named = references(e)
    for key, name in named.items():
        if key != "data.name":
            yield f"the code of {key}", code_digest(name)
    if "graph.topology" in named:
        graph = build_graph(e)
        content = [graph.edges, graph.names, graph.edge_attributes, graph.node_attributes]
        text = json.dumps(content, default=lambda value: np.asarray(value, str).tolist())
        yield "the graph", sha256(text.encode()).hexdigest()


def _data_digests(e: Experiment, data: Data | None = None) -> Iterator[tuple[str, str]]:
    """Yield the digest of what a data function returns. It is called unless the `data` are given."""
    if "data.name" in references(e):
        data = data or Data.load(e, build_graph(e).n_agents + len(e.gone))
        yield "the data", _data_digest(data.dataset)


def references(e: Experiment) -> dict[str, str]:
    """Return the user's functions and classes that the configuration names, by their keys."""
    found = {}
    pending: dict[str, Any] = {"algorithm": e.algorithm, "problem": e.problem, "data.name": e.data.get("name")}
    pending["record.metrics"] = dict(enumerate(e.record.metrics))
    topology = e.graph.topology
    pending["graph.topology"] = topology if ":" in topology else ":".join(topology.rsplit(".", 1))
    while pending:
        key, value = pending.popitem()
        if isinstance(value, dict):
            pending |= {f"{key}.{inner}": value[inner] for inner in value if inner != "label"}
        elif isinstance(value, str) and is_reference(value):
            found[key] = value
    return found


def described(e: Experiment, setup: Setup) -> dict[str, Any]:
    """Return the entry "inputs" of a record, or no entry if the run has no code of the user."""
    sizes = getattr(setup.problem, "model_sizes", None)
    digests = dict(chain(_cheap_digests(e), _data_digests(e, setup.data), e.kind.digests(e, sizes, setup.problem)))
    return {"inputs": {"digests": digests, "model_sizes": sizes}} if digests else {}


def sites_of(record: dict[str, Any]) -> list[int]:
    """Return the agents of whose own data a record has digests."""
    digests = record.get("inputs", {}).get("digests", {})
    matches = (re.search(SITE.format(r"(\d+)"), what) for what in digests)
    return [int(match[1]) for match in matches if match]


def changed_code(e: Experiment, record: dict[str, Any]) -> str:
    """Describe the first of the `_cheap_digests` that differs from the record's, or return "".

    Records before 0.5.0 have only the graph.
    """
    if record.get("inputs"):
        return _first_difference(_cheap_digests(e), record)
    if "graph.topology" in references(e) and record.get("graph") and not record.get("lost"):
        edges = build_graph(e).edges.tolist()
        if record["graph"]["edges"] != len(edges) or record["graph"].get("arcs", edges) != edges:
            return "the graph"
    return ""


def changed(e: Experiment, record: dict[str, Any], ranks: Ranks | None = None) -> str:
    """Describe the first input that differs from the record's, or return "". COLLECTIVE on the given ranks.

    Each function of the user is called where a run calls it: a rank that loads alone may look dead to the others.
    """
    ranks = ranks or Ranks()
    what = ranks.share(lambda: {"what": changed_code(e, record) or _first_difference(_data_digests(e), record)})["what"]
    if what or not record.get("inputs"):
        return str(what)
    sites = sites_of(record)
    if ranks.size > 1:
        own = []
        if record["ranks"] == ranks.size:
            own = record["placement"][ranks.rank]
        sites = [agent for agent in sites if agent in own]
    digests = e.kind.digests(e, record["inputs"]["model_sizes"], sites=sites)
    differences = ranks.all_gather(ranks.together(lambda: _first_difference(digests, record)))
    return next(filter(None, differences), "")


def _first_difference(digests: Iterator[tuple[str, str]], record: dict[str, Any]) -> str:
    if stored := record.get("inputs"):
        with logs.listening(mute=True):
            for what, digest in digests:
                if stored["digests"].get(what, digest) != digest:
                    return what
    return ""


def _data_digest(dataset: Dataset) -> str:
    digest = sha256(repr(dataset.classes).encode())
    arrays: list[Any] = [
        dataset.X,
        dataset.y,
        dataset.shift,
        dataset.size,
        *(dataset.test or ()),
        *(dataset.public or ()),
    ]
    for array in arrays:
        if array is not None:
            digest.update(f"{array.shape} {array.dtype}".encode())
            for part in sparse.arrays(array):
                for block in lazy.blocks(part):
                    digest.update(np.ascontiguousarray(block).data)
                scratch.release_pages(part)
    return digest.hexdigest()
