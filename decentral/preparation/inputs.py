"""The inputs of a run that its digest does not cover: the code that a user's files import, and what their functions return.

run.json and tuning journals keep their digests under "inputs".
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Any

import numpy as np

from decentral import logs
from decentral.data import Dataset, lazy, scratch, sparse
from decentral.experiment import Experiment
from decentral.experiment.assembly import Data, build_graph
from decentral.loop import Setup
from decentral.problems import Problem
from decentral.problems.kind import SITE
from decentral.registry.sources import code_digest, is_reference


def fingerprint(
    e: Experiment,
    model_sizes: list[int] | None,
    data: Data | None = None,
    problem: Problem | None = None,
    sites: Iterable[int] = (),
) -> Iterator[tuple[str, str]]:
    """Yield a description and the digest of each input, the cheapest first. It is not collective.

    Args:
        model_sizes: The features and outputs with which a user's `problem.model` is called, if there is one.
        data: The data of the run, if they are loaded already.
        problem: Its losses, likewise.
        sites: Without these, the agents whose own data are read.
    """
    named = references(e)
    for key, name in named.items():
        if key != "data.name":
            yield f"the code of {key}", code_digest(name)
    if "graph.topology" in named:
        graph = build_graph(e)
        content = [graph.edges, graph.names, graph.edge_attributes, graph.node_attributes]
        text = json.dumps(content, default=lambda value: np.asarray(value, str).tolist())
        yield "the graph", sha256(text.encode()).hexdigest()
    if "data.name" in named:
        data = data or Data.load(e, build_graph(e).n_agents + len(e.gone))
        yield "the data", _data_digest(data.dataset)
    yield from e.kind.digests(e, model_sizes, problem, sites)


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
    digests = dict(fingerprint(e, sizes, setup.data, setup.problem))
    return {"inputs": {"digests": digests, "model_sizes": sizes}} if digests else {}


def sites_of(record: dict[str, Any]) -> list[int]:
    """Return the agents of whose own data a record has digests."""
    digests = record.get("inputs", {}).get("digests", {})
    prefix = SITE.format("")
    return [int(what.removeprefix(prefix)) for what in digests if what.startswith(prefix)]


def changed(e: Experiment, record: dict[str, Any], alone: bool = True) -> str:
    """Describe the first input that differs from the record's, or return "". Records before 0.5.0 have only the graph.

    Only a process that runs `alone` may read the data of all agents.
    """
    if stored := record.get("inputs"):
        sites = []
        if alone:
            sites = sites_of(record)
        with logs.listening(mute=True):
            for what, digest in fingerprint(e, stored["model_sizes"], sites=sites):
                if stored["digests"].get(what, digest) != digest:
                    return what
    elif "graph.topology" in references(e) and record.get("graph") and not record.get("lost"):
        edges = build_graph(e).edges.tolist()
        if record["graph"]["edges"] != len(edges) or record["graph"].get("arcs", edges) != edges:
            return "the graph"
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
