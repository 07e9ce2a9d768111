"""The spectral gap of a time-varying graph in an old record. That has another measure, which is 1 for a long list of rounds."""

from contextlib import suppress
from functools import cache

from decentral.errors import ConfigError, GraphError
from decentral.experiment.graphs import mixing, topologies
from decentral.storage.run_record import RunRecord


def with_current_gap(record: RunRecord) -> RunRecord:
    """Correct the gap of a record that lacks the period of its time-varying graph, and return that record."""
    with suppress(ConfigError):  # Damage is reported to the reader that needs the field.
        if record.graph.messages is not None and record.graph.period is None:
            graph = record.graph.copy()
            graph.gap = _gap_of_family(graph.name, graph.weights or "metropolis")
            record.corrections["graph"] = graph
    return record


@cache
def _gap_of_family(name: str, weights: str) -> float | None:
    """Return the gap of a built-in graph. Any other stays unknown, since a report reads no graph file and runs no code."""
    with suppress(GraphError):
        if topologies.family_of(topologies.parse(name)[0]):
            return mixing(topologies.build(name), "metropolis" if weights == "its own" else weights).spectral_gap
    return None
