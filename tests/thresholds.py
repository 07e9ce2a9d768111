"""The fixture `low_thresholds`, with which tiny inputs take the paths of large models, data and graphs.

It also reaches the processes and ranks that a test starts, through `startup/sitecustomize.py`.
`pytest -o usefixtures=low_thresholds` gives it to every test.

The table has the sizes that choose an implementation, or that cut work into pieces. Lowering them changes results by
rounding at most. It leaves out the sizes that change a result on purpose, such as those of the step-size search.
"""

import json
from importlib import import_module
from importlib.util import find_spec

import pytest

from decentral.launcher import launched

# The module in `decentral`, the name, and its low value. A module that imports a name has a row of its own.
THRESHOLDS = [
    ("cli.neural_preview", "SMALL", 0),
    ("cli.rank_costs", "SMALL_MEAN", 0),
    ("compressors.base", "PIECE", 16),
    ("compressors.eden", "PIECE", 256),  # a multiple of the compressor's block
    ("data.lazy", "BLOCK", 50),
    ("data.lazy", "SMALL", 0),
    ("data.libsvm", "CHUNK", 100),
    ("data.sparse", "MAX_DENSE_CELLS", 0),
    ("data.synthetic", "AT_ONCE", 50),
    ("data.text_columns", "CHUNK", 16),
    ("estimators.compiled_steps", "ENTRIES_PER_CALL", 0),
    ("estimators.svrg", "MAX_WASTED_ENTRIES", 0),
    ("graph.effective", "DENSE", 500),  # not lowered, because the other path is a random estimate
    ("graph.graph", "DENSE", 3),
    ("graph.spectrum", "DENSE", 3),
    ("kernels", "MOST_CLASSES", 0),
    ("kernels.columns", "DEVICE_ENTRIES", 0),
    ("kernels.columns", "ENTRIES", 0),
    ("kernels.columns", "NARROWEST", 256),  # a multiple of the kernels' block
    ("kernels.csr", "BLOCK", 50),
    ("metrics.held_out", "PIECE", 50),
    ("metrics.objective", "COLUMNS", 7),
    ("metrics.shared_models", "COLUMNS", 7),
    ("metrics.snapshots", "BUFFER", 0),
    ("neighborhood.exchange", "PIECE", 16),
    ("neighborhood.neighborhood", "PIECE", 16),
    ("transport.fragments", "FRAGMENT", 100),
    ("transport.fragments", "MOST", 128),
    ("transport.collectives", "LIMIT", 200),
    ("transport.collectives", "SMALL_MEAN", 0),
    ("neighborhood.mpi_neighborhood", "DECODED", 0),
    ("neighborhood.mpi_exchange", "LONG_ON_ONE_HOST", 100),
    ("networks.array_model", "CONVOLVED", 0),
    ("networks.array_model", "WIDE", 0),
    ("networks.array_problem", "BLOCK", 7),
    ("networks.array_problem", "CHUNK", 50),
    ("networks.array_problem", "LARGE", 0),
    ("networks.array_problem", "SAMPLES", 10),
    ("preparation.losses", "LARGE_DATA", 0),
    ("problems.linear_models", "PART", 50),
    ("problems.linear_models", "ROWS", 5),
    ("problems.reference", "NEWTON_LIMIT", 2),
    ("problems.sides", "DEVICE_BLOCK", 50),
    ("problems.softmax", "LOGITS", 50),
    ("problems.softmax", "PART", 50),
    ("problems.softmax", "WIDE", 0),
    ("problems.sparse_rows", "DIRECT", 2),
    ("runner.run_folder", "LARGE", 0),
    ("storage.final", "SMALL", 0),
    ("storage.npz", "PIECE", 7),
]
VARIABLE = "TESTS_LOW_THRESHOLDS"
STARTS_MPI = ("neighborhood.mpi_exchange", "neighborhood.mpi_neighborhood")


def needs_torch(module):
    return module.startswith(("networks.", "cli.neural_preview"))


def can_import(module):
    if module in STARTS_MPI:
        return launched() > 1
    if needs_torch(module):
        return find_spec("torch") is not None
    return True


@pytest.fixture
def low_thresholds(monkeypatch):
    monkeypatch.setenv(VARIABLE, json.dumps(THRESHOLDS))
    # All imports come first, so that no module copies a low value and keeps it after the test.
    rows = [row for row in THRESHOLDS if can_import(row[0])]
    modules = {module: import_module(f"decentral.{module}") for module, _, _ in rows}
    for module, name, value in rows:
        monkeypatch.setattr(modules[module], name, value)
    # A run would otherwise reuse the data, the spectrum and the optimum from the other side of the switch.
    cache = import_module("decentral.preparation.cache")
    monkeypatch.setattr(cache, "_last", cache.Cache())
