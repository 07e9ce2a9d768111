"""Metrics of a method's state, as a user would write them, and the runs that compress in unusual places."""

import numpy as np

from decentral.algorithms.base import PLAIN
from decentral.state import rows

UNUSUAL = [
    {"name": "lt-admm-cc", "form": "A", "compressor": "quantize:4"},
    {"name": "all-reduce", "compressor": {"name": "quantize", "bits": 4, "block": 32}, "delay": True},
    {"name": "diloco", "compressor": "quantize:4", "local_steps": 2},
    {"name": "fedcomloc", "compressor": "quantize:4", "variant": "global"},
    {"name": "ef", "compressor": "quantize:4", "clients": 3},
    {"name": "lt-admm-cc-inner", "exchange": "mean", "delay": True},
    {"name": "lt-admm-cc-inner", "exchange": "neighbors", "delay": True},
    {"name": "pairs", "delay": True},
]


def named(*functions):
    return [f"{__file__}:{function}" for function in functions]


def size(state):
    return (state.x * state.x).sum(axis=1)


def size_as_column(state, hood):
    return hood.total(hood.spread(state.x * state.x).sum(axis=1, keepdims=True)) / hood.degree


def models(state, scale=1.0):
    return scale * state.x


def everything(state, hood):
    """It depends on every array with a row for each agent or arc, also on those that a deferred exchange writes."""
    total = np.zeros_like(state.x[:, 0])
    for _, kind, array in rows(state):
        if kind != "samples" and array.dtype.kind == "f":
            sums = abs(array).reshape(len(array), -1).sum(axis=1, keepdims=True)
            total += (hood.total(sums) if kind == "arcs" else hood.own(sums))[:, 0]
    return total


def apart(state, hood):
    differences = hood.exchange(hood.to_neighbors(PLAIN, state.x, 0), then=hood.laplacian)
    return (differences * differences).sum(axis=1)


def overwrites(state):
    state.x[...] = 0
    return state.x


def scalar(state):
    return 1.0


def of_arcs(state, hood):
    return hood.spread(state.x)


def fails_on_rank_one(state, hood):
    if hood.rank == 1 and state.x.any():
        raise KeyError("dual")
    return state.x


def needs_finite(state):
    return np.asarray_chkfinite(state.x)
