"""The parameter groups of a task: their weight decay and their factor on the step size, and which have a gradient."""

import math
from collections.abc import Iterable, Mapping
from itertools import groupby
from numbers import Real
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import ProblemError, unknown
from decentral.networks.tensors import import_torch
from decentral.problems.neural import Segment, whole_rows
from decentral.state import Array

log = logs.Logger(__name__)
KEYS = ("params", "weight_decay", "lr_scale")


def checked_groups(groups: Any, model: Any) -> tuple[dict[str, Any], ...]:
    """Return the groups with a list as each "params". Raises ProblemError."""
    example = '[{"params": model.head.parameters(), "lr_scale": 10}]'
    if isinstance(groups, Mapping) or not isinstance(groups, Iterable):
        raise ProblemError(f"Task: param_groups is of type {type(groups).__name__}: give a list, such as {example}")
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    owners: dict[int, int] = {}
    checked = []
    for number, group in enumerate(groups):
        where = f"Task: param_groups[{number}]"
        if not isinstance(group, Mapping) or "params" not in group:
            raise ProblemError(f'{where} is not a dictionary with the key "params": give groups such as {example}')
        _check_values(group, where)
        given = group["params"]
        if isinstance(given, import_torch().Tensor | str) or not isinstance(given, Iterable):
            given = [given]
        parameters = list(given)
        for parameter in parameters:
            if id(parameter) not in names:
                raise ProblemError(f"{where} has a {type(parameter).__name__} that is not among model.parameters()")
            if owners.setdefault(id(parameter), number) != number:
                raise ProblemError(
                    f'{where} has the parameter "{names[id(parameter)]}", and so has group {owners[id(parameter)]}: '
                    "put each parameter into at most one group"
                )
        checked.append({**group, "params": parameters})
    return tuple(checked)


def _check_values(group: Mapping[str, Any], where: str) -> None:
    for key in group:
        if key == "lr":
            raise ProblemError(f'{where} has the key "lr": give "lr_scale", the factor on algorithm.step_size')
        if key not in KEYS:
            raise ProblemError(f"{where}: {unknown('key', str(key), KEYS)}")
    decay = group.get("weight_decay", 0.0)
    if not isinstance(decay, Real) or not 0 <= float(decay) < math.inf:
        raise ProblemError(f"{where} has weight_decay = {decay!r}: give a finite number, at least 0")
    scale = group.get("lr_scale", 1.0)
    if not isinstance(scale, Real) or not 0 < float(scale) < math.inf:
        raise ProblemError(
            f"{where} has lr_scale = {scale!r}: give a positive finite number, or freeze with requires_grad_(False)"
        )


class Groups:
    """The groups of the trainable parameters, in the order in which a row holds them."""

    def __init__(self, groups: Iterable[Mapping[str, Any]], parameters: Iterable[Any]):
        by_parameter = {id(parameter): group for group in groups for parameter in group["params"]}
        self.are_given = bool(by_parameter)
        self._groups = []
        self._edges = [0]
        for parameter in parameters:
            self._groups.append(by_parameter.get(id(parameter), {}))
            self._edges.append(self._edges[-1] + parameter.numel())

    def segments(self, weight_decay: float, has_gradient: Array) -> list[Segment]:
        """Return `NeuralProblem.segments`. `has_gradient` has an entry for each local agent and parameter."""
        if not self.are_given and (not weight_decay or has_gradient.all()):
            return whole_rows(self._edges[-1], weight_decay)
        segments = []
        for row, flags in enumerate(has_gradient.tolist()):
            settings = []
            for group, flag in zip(self._groups, flags, strict=True):
                decay = 0.0  # as in torch.optim, for a parameter without a gradient
                if flag:
                    decay = float(group.get("weight_decay", weight_decay))
                settings.append((float(group.get("lr_scale", 1.0)), decay))
            runs = []
            tensors = 0
            for (scale, decay), equal in groupby(settings):
                tensors += len(list(equal))
                runs.append((self._edges[tensors], scale, decay))
            segments.append(Segment(slice(row, row + 1), np.array(runs, np.float64)))
        return segments


class Usage:
    """Warns once if a parameter has a gradient in only some of an agent's steps."""

    def __init__(self, names: list[str]):
        self._names = names
        self._first: dict[int, Array] = {}
        self._has_warned = False

    def note(self, agent: int, has_gradient: Array) -> None:
        changed = np.flatnonzero(self._first.setdefault(agent, has_gradient) != has_gradient)
        if len(changed) and not self._has_warned:
            self._has_warned = True
            log.warning(
                f'the parameter "{self._names[changed[0]]}" has no gradient in some steps. Its momentum keeps moving it '
                "then, whereas torch.optim would skip it"
            )
