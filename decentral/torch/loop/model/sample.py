"""This module selects a few entries of a model, by which two versions of its weights can be compared cheaply."""

from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

import numpy as np
import torch

from decentral.state import Array
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import Exchanged

RUNS, RUN = 16, 32
"""A sample of the weights has up to `RUNS` ranges of up to `RUN` consecutive entries, evenly spaced over the model."""


@dataclass(frozen=True)
class Run:
    parameter: Exchanged
    begin: int
    end: int

    def read(self) -> torch.Tensor:
        """Return a copy of this range of the parameter's entries, on the parameter's device."""
        with tensors.piece(self.parameter.tensor, self.begin, self.end, self.parameter.order) as part:
            return part.clone()


@dataclass(frozen=True)
class Changes:
    """The `distance` of the last step and of the script's write after it, the share of entries written, and the new hash."""

    step: float = 0.0
    write: float = 0.0
    share: float = 0.0
    hash: int = 0


def distance(one: Array | None, other: Array) -> float:
    """Return the median change of the entries that differ, which the exchange of one part hardly affects."""
    if one is None or not (differs := one != other).any():
        return 0.0
    changes = np.sort(np.abs(one[differs] - other[differs]))
    return float(np.fmin(changes[len(changes) // 2], np.inf))  # NaN becomes infinite.


def read(runs: list[Run]) -> list[torch.Tensor]:
    """Return `Run.read` of each run. Every step calls this, so runs of one type and device are copied together."""
    views = []
    for run in runs:
        vector = tensors.flat(run.parameter.tensor, run.parameter.order)
        if vector is None:
            views.append(run.read())
        else:
            views.append(vector[run.begin : run.end])
    values = []
    for _, alike in groupby(views, attrgetter("dtype", "device")):
        listed = list(alike)
        values += torch.cat(listed).split_with_sizes([view.numel() for view in listed])
    return values


def joined(values: list[torch.Tensor]) -> torch.Tensor:
    """Join the results of `read`, as float32."""
    if len({t.device for t in values}) > 1:
        values = [t.to(values[0].device) for t in values]
    return torch.cat(values or [torch.zeros(0)]).float()


def runs_of(parameters: dict[str, Exchanged]) -> list[Run]:
    """Return the evenly spaced ranges of entries that form the sample of the weights. They are the same on all ranks."""
    stride = max(RUN, -(-sum(one.size for one in parameters.values()) // RUNS))
    runs = []
    before = 0
    for one in parameters.values():
        runs += [Run(one, at, min(at + RUN, one.size)) for at in range(-before % stride, one.size, stride)]
        before += one.size
    return runs
