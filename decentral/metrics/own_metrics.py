"""Metrics that a user's function computes. "file.py:sparsity" in `record.metrics` gives the column "sparsity"."""

from collections.abc import Callable, Collection, Iterable
from functools import partial

from decentral.errors import ConfigError
from decentral.metrics.of_state import StateMetric, reads_state
from decentral.problems.nonsmooth import checked_call
from decentral.registry import own_files, own_function
from decentral.state import Array

ModelMetric = Callable[[Array], Array]
"""Maps the models of all agents, shape (N, d), to a number."""
OwnMetric = ModelMetric | StateMetric


def by_column(metrics: Iterable[str], taken: Collection[str] = ()) -> dict[str, str]:
    """Return the entries of `record.metrics` that name functions, by their columns, which must not be `taken`."""
    found: dict[str, str] = {}
    for entry in metrics:
        _, colon, column = entry.rpartition(":")
        if colon and (not column.isidentifier() or column in taken or found.setdefault(column, entry) != entry):
            raise ConfigError(f'metric "{entry}": give a function whose name no other column of the trace has')
    return found


def load(metrics: Iterable[str]) -> dict[str, OwnMetric]:
    """Import the functions among `record.metrics`, and return them by their columns."""
    loaded: dict[str, OwnMetric] = {}
    for column, entry in by_column(metrics).items():
        what = f'metric "{entry}"'
        function = own_files.running(entry)(own_function(entry, what))
        if reads_state(function):
            loaded[column] = StateMetric(function, what)
        else:
            loaded[column] = partial(checked_call, function, what, ())
    return loaded
