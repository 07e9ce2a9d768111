"""Estimate the memory that a configuration needs, and compare it with the available memory."""

import math
from typing import Any

from decentral import data, problems
from decentral.algorithms import extrapolation
from decentral.algorithms.checks import is_edgewise
from decentral.data import lazy, scratch, sparse
from decentral.data.limits import available_memory
from decentral.data.sites import is_per_agent
from decentral.errors import ConfigError
from decentral.experiment.schema import Experiment
from decentral.logs import byte_text
from decentral.state import kinds

WHAT = {
    "graph": "the graph (graph.agents)",
    "data": "the data (data.samples, data.features, data.rows)",
    "losses": "the losses (problem.d)",
    "state": "the state of the method (it grows with agents times model parameters)",
}


GRAPH = 100.0
"""Bytes of a graph for each agent and arc."""
NEGLIGIBLE = 1 << 20
"""So many bytes are taken to fit, without reading the limits of the machine."""


def check_graph(agents: int, arcs: float) -> None:
    """Raise ConfigError where a graph does not fit into memory."""
    need = GRAPH * (agents + arcs)
    if need > NEGLIGIBLE and need > (available := available_memory()):
        graph = f"a graph with about {arcs:.1g} arcs"
        raise ConfigError(f"{graph} would take {byte_text(need)} of memory; this machine has {byte_text(available)}")


def takes(
    e: Experiment,
    agents: int,
    arcs: float,
    ranks: int = 1,
    known: tuple[int, int, int, bool] | None = None,
    dataset: data.Dataset | None = None,
    changes: bool = False,
) -> dict[str, float]:
    """Estimate the bytes per rank for the graph, the data, the losses and the state.

    Args:
        known: A value to use in place of `data.size`, for a file that has already been read.
        dataset: The loaded samples, from which the size is then taken.
        changes: Whether the graph is time-varying.
    """
    own, itemsize = -(-agents // ranks), 4 if e.dtype == "float32" else 8
    rows, features, classes, alone = known or data.size(e.data, agents)
    entries = 0 if known else data.nonzeros(e.data)
    whole = 8.0 * rows * features * alone if known and dataset is None else _all_rows(e, agents, dataset)
    if dataset is not None:
        rows, features, classes = len(dataset.y), dataset.X.shape[1], len(dataset.classes)
        entries = dataset.X.size if sparse.is_sparse(dataset.X) else 0
    copied = entries * (itemsize + 4) if entries else rows * features * itemsize
    d, held = problems.load(e.problem["name"]).size(e.problem, features, classes)
    method = e.method()[0]
    vectors = state_vectors(method, agents, arcs, ranks, changes or not e.network.delivers_all(method))
    if delay := e.network.delay_range[1]:
        vectors += (delay + 1) * math.ceil(method.vectors) * arcs / ranks
    history = 0.0
    if e.extrapolate is True:
        history = history_numbers(vectors, own, d, rows / ranks, classes)
    return {
        "graph": GRAPH * (agents + arcs),
        "data": whole + copied / ranks,  # all rows, and a copy of the own ones
        "losses": float(own * held * itemsize),
        "state": (2.0 * vectors * d + history) * itemsize,  # the temporaries of a round double it
    }


def state_vectors(method: Any, agents: int, arcs: float, ranks: int, edges_fail: bool = False) -> float:
    """Estimate the vectors in a method's state on one rank."""
    own = -(-agents // ranks)
    arrays = kinds(method)
    references = min(agents, own + arcs / ranks)
    if edges_fail and is_edgewise(method):
        references = min(arcs, 2 * arcs / ranks)  # The ranks at both ends of an arc hold its reference.
    vectors = arrays.count("agents") * own + arrays.count("known") * references
    return vectors + arrays.count("arcs") * arcs / ranks


def history_numbers(vectors: float, agents: int, d: int, samples: float, classes: int) -> float:
    """Estimate the numbers that extrapolation keeps: earlier states with SAGA's table and mean, and the models' changes."""
    table = samples * (classes if classes > 2 else 1)
    return extrapolation.MEMORY * ((vectors + 2 * agents) * d + table)


def _all_rows(e: Experiment, agents: int, dataset: data.Dataset | None) -> float:
    """Return the bytes of the samples that the rank which reads them has in memory."""
    if dataset is not None:
        return _bytes(dataset)
    rows, features, _, is_copied = data.size(e.data, agents)
    return sparse.ENTRY * data.nonzeros(e.data) or 8.0 * rows * features * is_copied


def _bytes(dataset: data.Dataset) -> float:
    return float(sum(sparse.nbytes(part[0]) for part in ((dataset.X,), dataset.test, dataset.public) if part))


def is_in_file(dataset: data.Dataset) -> bool:
    """Whether the samples are read from a file as needed, and so are no private memory of a rank."""
    return isinstance(dataset.X, lazy.Rows) or scratch.map_of(sparse.arrays(dataset.X)[0]) is not None


def private_data(e: Experiment, dataset: data.Dataset, fraction: float) -> float:
    """Return the bytes of samples in the private memory of a rank that trains on this fraction of them."""
    itemsize = 4 if e.dtype == "float32" else 8
    share = fraction * dataset.X.size * (itemsize + 4 if sparse.is_sparse(dataset.X) else itemsize)
    if is_in_file(dataset):
        return share + min(share, 2 * lazy.SMALL)  # with the buffers of the reader
    return share + _bytes(dataset) * (fraction if is_per_agent(e.data) else 1)


def check(
    e: Experiment,
    agents: int,
    arcs: float,
    ranks: int,
    here: int,
    dataset: data.Dataset | None = None,
    changes: bool = False,
) -> None:
    """Raise ConfigError if the ranks on this machine would need more memory for the experiment than is available.

    `agents`, `arcs` (directed edges) and `ranks` are the totals of the run, and `here` is the number of ranks on this machine.
    Pass `dataset` once this process has read it. The check then runs only if the configuration did not tell the data's size.
    """
    if dataset is not None and data.size(e.data, agents)[0]:
        return
    parts = takes(e, agents, arcs, ranks, dataset=dataset, changes=changes)
    need = sum(parts.values()) * here
    if need <= NEGLIGIBLE:
        return
    available = available_memory() + (0 if dataset is None else _bytes(dataset))
    if here > 1 and not is_per_agent(e.data):  # The ranks of a host share one copy of all rows.
        need -= (here - 1) * _all_rows(e, agents, dataset)
    if need > available:
        most = max(parts, key=parts.__getitem__)
        each = f" for {here} ranks" if here > 1 else ""
        each += "" if dataset is None else f" with {len(dataset.y):,} rows of {dataset.X.shape[1]:,} features"
        raise ConfigError(
            f"this configuration would take about {byte_text(need)} of memory{each}, most of it for {WHAT[most]}; "
            f"this machine has {byte_text(available)}"
        )
