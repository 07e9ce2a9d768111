"""The inputs of a run that its digest does not cover: the source of its components, the code that a user's files
import, and what their functions return.

run.json and tuning journals keep their digests under "inputs".
"""

import dataclasses
import json
import os
import re
from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import chain
from typing import Any

import numpy as np

from decentral import logs
from decentral._version import __version__
from decentral.data import Dataset, lazy, scratch, sparse
from decentral.experiment import Experiment
from decentral.experiment.assembly import Data, build_graph
from decentral.experiment.named_run import NamedRun
from decentral.kinds.base import SITE
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.networks import task_loading
from decentral.registry import built_in_sources, objects
from decentral.registry.sources import code_digest, code_files, is_reference
from decentral.storage.run_record import Inputs, RunRecord

DATA = "the data"
GRAPH = "the graph"
RESULTS = {"graph.topology": GRAPH, "data.name": DATA}
"""The keys of the functions whose results have digests, with the descriptions of these."""
SITE_PATTERN = re.compile(SITE.format(r"(\d+)"))


def _cheap_digests(e: Experiment, with_libraries: bool = False, line_end: bytes = b"") -> Iterator[tuple[str, str]]:
    """Yield a description and the digest of the code and of the user's graph, for which no data or model is loaded."""
    named = references(e)
    for key, name in named.items():
        if key != "data.name" and not (key in RESULTS and objects.is_object(name)):
            yield f"the code of {key}", code_digest(name, with_libraries, line_end)
    if "graph.topology" in named:
        yield GRAPH, _graph_digest(e)
    if name := task_loading.present_name(e.problem_keys.task):
        yield task_loading.TASK_OBJECT, name
    yield from _built_in_digests(e)


def _graph_digest(e: Experiment) -> str:
    graph = build_graph(e)
    content = [graph.edges, graph.names, graph.edge_attributes, graph.node_attributes]
    text = json.dumps(content, default=lambda value: np.asarray(value, str).tolist())
    return sha256(text.encode()).hexdigest()


def _built_in_digests(e: Experiment) -> Iterator[tuple[str, str]]:
    """Yield the digests of this package's code in the components. Those of another version have other descriptions."""
    method, estimator = e.method()
    kinds = {"problem": e.kind.problem_class, "estimator": type(estimator)}
    if dataclasses.is_dataclass(compressor := getattr(method, "compressor", None)):
        kinds["compressor"] = type(compressor)
    kinds["method"] = type(method)  # It may import the others, so it comes last.
    for what, kind in kinds.items():
        yield f"the source of the {what} in decentral {__version__}", built_in_sources.digest(kind)


def of_functions(e: Experiment) -> dict[str, str]:
    """Call the user's graph function and data function, and return the digests of their results."""
    digests = dict(_data_digests(e))
    if "graph.topology" in references(e):
        digests[GRAPH] = _graph_digest(e)
    return digests


def _data_digests(e: Experiment, data: Data | None = None) -> Iterator[tuple[str, str]]:
    """Yield the digest of what a data function returns. It is called unless the `data` are given."""
    if "data.name" in references(e):
        if data is None:
            graph = build_graph(e, despite_doubt=True)
            data = Data.load(e, graph.n_agents + len(e.gone), graph=graph)
        yield DATA, _data_digest(data.dataset)


def references(e: Experiment) -> dict[str, str]:
    """Return the user's functions and classes that the configuration names, by their keys."""
    found = {}
    pending: dict[str, Any] = {"algorithm": e.algorithm, "problem": e.problem, "data.name": e.data_keys.name}
    pending["network.intervention"] = e.network.intervention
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


def unverifiable_code(e: Experiment) -> str:
    """Describe a user's code that may compute otherwise with the same digest, as after reading a file, or return ""."""
    for key, reference in references(e).items():
        if key in RESULTS:
            continue
        if objects.is_object(reference):
            return f"the object {objects.shown(reference)}"
        return reference
    return ""


def _loaded_digests(e: Experiment, setup: Setup) -> Iterator[tuple[str, str]]:
    """Yield the digests of the data and the model that a set-up has loaded."""
    yield from _data_digests(e, setup.data)
    yield from e.kind.digests(e, getattr(setup.problem, "model_sizes", None), setup.problem)


def _files(run: NamedRun) -> dict[str, str]:
    """Return a digest of each file that the configuration names or its code imports, by path. They serve to name a change."""
    e = run.experiment
    files = {e.by_key[key]: digest[:16] for key, digest in run.contents.items() if isinstance(digest, str)}
    files = {path: digest for path, digest in files.items() if not is_reference(path)}
    for reference in references(e).values():
        for path, digest in code_files(reference).items():
            files[os.path.relpath(path)] = digest.hex()[:16]
    return files


def described(run: NamedRun, setup: Setup) -> dict[str, Any]:
    """Return the entry "inputs" of a tuning journal."""
    return RunRecord(inputs=of_setup(run, setup)).content


def of_setup(run: NamedRun, setup: Setup) -> Inputs:
    """Return the digests of a run."""
    e = run.experiment
    digests = dict(chain(_cheap_digests(e), _loaded_digests(e, setup)))
    inputs = Inputs(digests=digests, model_sizes=getattr(setup.problem, "model_sizes", None), files=_files(run))
    if getattr(setup.problem, "has_all_samples", False):
        inputs.has_all_samples = True
    return inputs


def changed_files(run: NamedRun, record: RunRecord) -> list[str]:
    """Return the paths of the files that differ from the record's. Old records do not tell."""
    stored = record.inputs.files
    if not stored:
        return []
    return list(_differences(_files(run).items(), stored))


def sites_of(record: RunRecord) -> list[int]:
    """Return the agents of whose own data a record has digests."""
    digests = record.inputs.digests
    matches = (SITE_PATTERN.search(what) for what in digests)
    return [int(match[1]) for match in matches if match]


def changed_code(e: Experiment, record: RunRecord) -> list[str]:
    """Describe the `_cheap_digests` that differ from the record's. The oldest records have only the graph."""
    if stored := record.inputs:
        with_libraries = stored.files is None
        changes = list(_differences(_cheap_digests(e, with_libraries), stored.digests))
        for line_end in (b"\n", b"\r\n"):  # The record may come from a host with other line ends.
            if changes and not any(_differences(_cheap_digests(e, with_libraries, line_end), stored.digests)):
                return []
        return changes
    if "graph.topology" in references(e) and record.graph and not record.lost:
        edges = build_graph(e).edges.tolist()
        if record.graph.edges != len(edges) or record.graph.arcs not in (None, edges):
            return [GRAPH]
    return []


def changed_in_setup(e: Experiment, setup: Setup, record: RunRecord) -> list[str]:
    """Describe the data and the model of a set-up that differ from the record's."""
    if stored := record.inputs:
        return list(_differences(_loaded_digests(e, setup), stored.digests))
    return []


def changed(e: Experiment, record: RunRecord, ranks: Ranks | None = None) -> str:
    """Describe the first input that differs from the record's, or return "". COLLECTIVE on the given ranks.

    Each function of the user is called where a run calls it: a rank that loads alone may look dead to the others.
    """
    ranks = ranks or Ranks()
    code = ranks.share(lambda: changed_code(e, record))
    if code or not record.inputs:
        return next(iter(code), "")

    def first_difference(digests: Iterator[tuple[str, str]]) -> str:
        with logs.listening(mute=True):
            return next(_differences(digests, record.inputs.digests), "")

    if data := ranks.share(lambda: first_difference(_data_digests(e))):
        return data
    sites = sites_of(record)
    if ranks.size > 1:
        own = []
        if record.ranks == ranks.size:
            own = list(record.placement[ranks.rank])
        sites = [agent for agent in sites if agent in own]
    digests = e.kind.digests(e, record.inputs.model_sizes, sites=sites)
    if ranks.rank > 0:  # The record has the model and the common data as the processor of rank 0 rounds them.
        digests = (entry for entry in digests if SITE_PATTERN.search(entry[0]))
    differences = ranks.all_gather(ranks.together(lambda: first_difference(digests)))
    return next(filter(None, differences), "")


def _differences(digests: Iterable[tuple[str, str]], stored: dict[str, str]) -> Iterator[str]:
    for what, digest in digests:
        if stored.get(what, digest) != digest:
            yield what


def _data_digest(dataset: Dataset) -> str:
    digest = sha256(repr(dataset.classes).encode())
    arrays: list[Any] = [
        dataset.X,
        dataset.y,
        dataset.shift,
        dataset.size,
        dataset.owner,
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
