"""These checks validate the model and the optimizer that are passed to `join`."""

import weakref
from collections.abc import Callable
from typing import Any

import torch

from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import named
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.ranks.job import Job

INTERLEAVED = 3
"""An unrelated optimizer counts as part of the training loop once its steps have alternated with the model's this many times."""
CLOSE = 10
"""Two steps of an unrelated optimizer count as alternating with the model's if at most this many model steps lie between."""
ONE_MODULE = (
    "To train them together, put them into one module, as in join(torch.nn.ModuleList([model, loss]), optimizer)"
)


def refuse_untrainable(model: Any, optimizer: Any) -> None:
    """Raise ConfigError if the model has nothing to train, cannot be exchanged, or does not match the optimizer."""
    if not hasattr(model, "named_parameters"):
        raise ConfigError(f"join needs a torch.nn.Module, and got {type(model).__name__}: call join(model, optimizer)")
    if type(optimizer) in (list, tuple):
        raise ConfigError(
            f"join got a {type(optimizer).__name__}: pass one optimizer. join finds any others at their first step"
        )
    if optimizer is not None and not hasattr(optimizer, "param_groups"):
        raise ConfigError(
            f"join needs an optimizer as its second argument, and got {optimizer!r:.50}. Pass other arguments by keyword, "
            'as in join(model, graph="ring")'
        )
    parameters = named(model.named_parameters())
    for name, p in parameters.items():
        if torch.nn.parameter.is_lazy(p) or p.is_meta:
            raise ConfigError(
                f'parameter "{name}" has no values yet: load the weights, or run a lazy module once, before join'
            )
    trainable = [p for p in parameters.values() if p.requires_grad]
    if not trainable:
        hints = [
            f'; "{name}" holds {p.dtype}, which has no gradient'
            for name, p in parameters.items()
            if not p.is_floating_point()
        ]
        raise ConfigError(
            f"the model has no trainable parameters (requires_grad): there is nothing to learn{''.join(hints[:1])}"
        )
    if len(devices := {str(p.device) for p in trainable if p.is_cuda}) > 1:
        raise ConfigError(f"the model is spread over {', '.join(sorted(devices))}: give each rank one GPU")
    if optimizer is not None and optimizers.optimized(optimizer).isdisjoint(map(id, trainable)):
        raise ConfigError("the optimizer has no parameter of this model: make it from model.parameters()")


def refuse_line_search(optimizer: Any) -> None:
    """A line search compares this rank's own losses, and so rejects every step toward the optimum of all ranks."""
    for group in getattr(optimizer, "param_groups", ()):
        if search := group.get("line_search_fn"):
            raise ConfigError(
                f"{type(optimizer).__name__} has line_search_fn={search!r}, which under join would see only this rank's "
                "loss, and stop far from the optimum of all data: leave line_search_fn out"
            )


def same_model(model: torch.nn.Module, ranks: Ranks) -> dict[str, tensors.Order]:
    """Broadcast the parameters and buffers of rank 0, and return the memory order of its parameters.

    This call is COLLECTIVE.

    Raises:
        ConfigError: If the ranks' tensors differ in name, shape, dtype, kind of device or `requires_grad`.
    """
    parameters = named(model.named_parameters())
    own = parameters | named(model.named_buffers())
    forms = [f"{name} {tuple(t.shape)} of {t.dtype}{' on a GPU' if t.is_cuda else ''}" for name, t in own.items()]
    frozen = [name for name, p in parameters.items() if not p.requires_grad]
    orders = {name: tensors.memory_order(p) for name, p in parameters.items()}
    first_forms, first_frozen, first_orders = ranks.share(lambda: (forms, frozen, orders))

    def compare() -> None:
        for mine, other in zip([*forms, "no further tensor"], [*first_forms, "no further tensor"], strict=False):
            if mine != other:
                raise ConfigError(
                    f"the model has {mine}, where that of rank 0 has {other}: give all ranks the same model"
                )
        for name in sorted({*frozen} ^ {*first_frozen}):
            raise ConfigError(
                f'"{name}" has a different requires_grad than on rank 0: freeze the same layers on all ranks'
            )

    ranks.together(compare)
    tensors.broadcast(own.values(), ranks)
    return first_orders


def same_arguments(own: dict[str, Any], ranks: Ranks) -> None:
    """Raise ConfigError unless all ranks have these values. This call is COLLECTIVE."""
    given = ranks.all_gather(own)
    for rank, other in enumerate(given):
        for key, first in given[0].items():
            if other[key] != first:
                raise ConfigError(
                    f"{key} = {other[key]} on rank {rank}, and {first} on rank 0: give all ranks the same"
                )


class Outsiders:
    """A detector of parameters that the training loop updates but that belong to no model passed to `join`."""

    def __init__(self, job: Job, warn: Callable[[str], None]):
        self._job = job
        self._warn = warn
        self._seen = weakref.WeakKeyDictionary[Any, tuple[int, int]]()  # It holds the last model step and a count.

    def note_step(self, optimizer: Any, step: int) -> None:
        """Record a step of an optimizer that has no parameter of the model, and warn if it alternates with the model's optimizer.

        `step` is the model's step count. A separate training, such as that of a linear probe, causes no warning.
        """
        last, times = self._seen.get(optimizer, (step, 0))
        if step != last:
            times = times + 1 if step - last <= CLOSE else 0
            if times == INTERLEAVED and (outside := self._outside(optimizer)):
                self._warn(
                    f"{outside}. Each rank trains its own: they are neither exchanged, averaged nor saved. {ONE_MODULE}"
                )
        self._seen[optimizer] = step, times

    def _outside(self, optimizer: Any) -> str:
        """Describe the trainable parameters of this optimizer that belong to no joined model, if there are any."""
        held = [p for group in getattr(optimizer, "param_groups", ()) for p in group["params"] if p.requires_grad]
        outside = [p for p in held if not any(member.owns(p) for member in self._job.members.values())]
        if not outside or self._job.world.size == 1:
            return ""
        shapes = ", ".join(str(tuple(p.shape)) for p in outside[:3]) + (", …" if len(outside) > 3 else "")
        return f"{type(optimizer).__name__} trains parameters that are not in the joined model, of shape {shapes}"

    def refuse(self, optimizer: Any) -> None:
        """Raise ConfigError if an optimizer of the model also trains other parameters."""
        if outside := self._outside(optimizer):
            raise ConfigError(
                f"{outside}, so they would differ between the ranks. {ONE_MODULE}. If each rank should have its own, "
                "give them a separate optimizer"
            )
