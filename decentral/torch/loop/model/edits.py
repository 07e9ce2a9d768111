"""Finds out which parameters the script has changed since the last step, from a few entries of each."""

from dataclasses import dataclass
from functools import reduce
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from decentral.torch import tensors
from decentral.torch.loop.model.overlap import unguarded
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.rows import RowPlan
from decentral.torch.views import Kept

ENTRIES = 32
"""At most so many evenly spaced entries of each parameter are compared."""
CHECK_EVERY = 4
RECENT = 64
"""Every so many steps look for edits. One in the recent steps is a habit of the script, such as clamping."""
NEVER = -(2**62)

Views = dict[torch.device, tuple[list[str], list[int], RowPlan]]
"""For each device, the names of its parameters, the numbers of their compared entries, and where these lie."""


@dataclass
class Marks:
    """The entries of the parameters on one device after the last step, and the last step before which each was edited."""

    names: list[str]
    lengths: list[int]
    values: Tensor
    edited_before: Tensor


class Edits:
    """Watches the exchanged parameters of a model. No method but `found` makes the host wait for a GPU."""

    def __init__(self, parameters: ModelParameters):
        self._parameters = parameters
        self._marks: dict[torch.device, Marks] = {}
        self._views = Kept[Views]()

    def _read(self) -> dict[torch.device, tuple[list[str], list[int], Tensor]]:
        with unguarded():
            by_device = self._views.get(list(self._parameters.exchanged.values()), self._make_views)
        return {device: (names, lengths, plan.read()) for device, (names, lengths, plan) in by_device.items()}

    def _make_views(self) -> Views:
        by_device: dict[torch.device, dict[str, Tensor]] = {}
        for name, p in self._parameters.exchanged.items():
            entries = _entries(p)
            if entries is not None:
                by_device.setdefault(entries.device, {})[name] = entries
        plans: Views = {}
        for device, views in by_device.items():
            lengths = [view.numel() for view in views.values()]
            ranges = [slice(*ends) for ends in pairwise(accumulate(lengths, initial=0))]
            dtype = reduce(torch.promote_types, [view.dtype for view in views.values()])
            plans[device] = list(views), lengths, RowPlan(list(views.values()), ranges, dtype, device)
        return plans

    def mark(self) -> None:
        """Take the present weights for those of the last step."""
        earlier, self._marks = self._marks, {}
        for device, (names, lengths, values) in self._read().items():
            if device in earlier and earlier[device].lengths == lengths:
                edited_before = earlier[device].edited_before
            else:
                edited_before = torch.full_like(values, NEVER, dtype=torch.int64)
            self._marks[device] = Marks(names, lengths, values, edited_before)

    def mark_one(self, parameter: Tensor) -> None:
        """Do so for one parameter, whose exchange has ended after the step."""
        marks = self._marks.get(tensors.local(parameter).device)
        name = self._parameters.name_of(parameter)
        if marks is not None and name in marks.names:
            k = marks.names.index(name)
            begin = sum(marks.lengths[:k])
            with torch.inference_mode():  # It also permits writing to a tensor that was made in this mode.
                marks.values[begin : begin + marks.lengths[k]] = _entries(parameter)  # type: ignore[assignment]

    def _differences(self) -> list[tuple[Marks, Tensor]]:
        """Return which entries differ. Parameters that have moved to another device, or changed their size, are left out."""
        differences = []
        for device, (_, lengths, values) in self._read().items():
            marks = self._marks.get(device)
            if marks is not None and marks.lengths == lengths:
                differences.append((marks, values != marks.values.to(values.dtype)))
        return differences

    def before_step(self, step: int) -> None:
        if self._marks and step % CHECK_EVERY == 1:
            for marks, differs in self._differences():
                marks.edited_before = marks.edited_before.masked_fill(differs, step)

    def found(self, step: int) -> tuple[set[str], set[str]]:
        """Return the names of the parameters that were edited since the last step, and of those that are by habit."""
        edited, by_habit = set(), set()
        for marks, differs in self._differences():
            edited |= _names_where(differs, marks)
            by_habit |= _names_where(marks.edited_before > step - RECENT, marks)
        return edited, by_habit


def _entries(parameter: Tensor) -> Tensor | None:
    t = tensors.local(parameter)
    if t.layout != torch.strided:
        return None
    size = t.numel()
    stride = -(-size // ENTRIES) | 1  # An even one would read a single column of many matrices.
    return t.data.as_strided((-(-size // stride),), (stride,))


def _names_where(holds: Tensor, marks: Marks) -> set[str]:
    by_name = zip(marks.names, holds.cpu().split(marks.lengths), strict=True)
    return {name for name, of_parameter in by_name if of_parameter.any()}
