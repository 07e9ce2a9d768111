"""What the ranks have done since their last steps, and what follows for the model with which `close` leaves each."""

import weakref
from collections.abc import Callable
from dataclasses import astuple, dataclass, field
from typing import Any

import torch

from decentral.errors import several
from decentral.torch.loop.model.edits import Edits
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.ranks.job import Job


@dataclass
class Report:
    """What a rank tells the others in `close`.

    Attributes:
        edited, edited_by_habit: The result of `Edits.found`.
        has_loaded: Whether its edits include a `load_state_dict`.
        has_exported: Whether its script has read the `state_dict()` of its own model after the last step.
        counts: Whether its weights are recent enough for the mean.
    """

    edited: set[str] = field(default_factory=set)
    edited_by_habit: set[str] = field(default_factory=set)
    has_loaded: bool = False
    has_exported: bool = False
    counts: bool = True


class WeakHook:
    """A module hook that calls a method without arguments. The model must not keep a training alive."""

    def __init__(self, method: Callable[[], None]):
        self._method = weakref.WeakMethod(method)

    def __call__(self, *_: Any) -> None:
        if (method := self._method()) is not None:
            method()

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copied or pickled model a built-in function that ignores its arguments, so it does not need this package."""
        return getattr, ("", "format")


class Ending:
    """The end of one training. `on_export` is called when anyone reads the `state_dict()` of a module.

    Attributes:
        report: This rank's, while it is in `close`.
    """

    def __init__(self, job: Job, parameters: ModelParameters, on_export: Callable[[], None]):
        self.edits = Edits(parameters)
        self.report: Report | None = None
        self._job = job
        self._exported_after: list[int] = []  # the last two such steps
        self._hooks = []
        for module in parameters.model.modules() if job.world.size > 1 else ():
            is_trained = any(p.requires_grad for p in module.parameters(recurse=False))
            if is_trained and not isinstance(module, torch.jit.ScriptModule):
                self._hooks.append(module.register_state_dict_pre_hook(WeakHook(on_export)))

    def note_export(self, step: int) -> None:
        if step not in self._exported_after:
            self._exported_after = [*self._exported_after, step][-2:]

    def begin(self, step: int, has_loaded: bool) -> None:
        """Prepare the `report`, before this rank waits for the others."""
        edited, by_habit = self.edits.found(step)
        exports_always = step - 1 in self._exported_after  # as an EMA does
        has_exported = step > 0 and step in self._exported_after and not exports_always and not has_loaded
        self.report = Report(edited, by_habit, has_loaded and bool(edited), has_exported)

    def gather(self, counts: bool) -> list[Report]:
        """Return the reports of all ranks. This call is COLLECTIVE."""
        own = self.report or Report()
        own.counts = counts
        return [Report(*fields) for fields in self._job.world.all_gather(astuple(own))]

    def keepers(self, reports: list[Report]) -> list[int]:
        """Return the ranks that keep their weights, because they have changed them and others have not."""
        counted = [report for report in reports if report.counts] or reports
        usual = set.intersection(*(report.edited for report in reports))
        if len(counted) > 1:
            usual = set.intersection(*(report.edited for report in counted))
        usual = usual.union(*(report.edited_by_habit for report in reports))
        found = {rank for rank, report in enumerate(reports) if report.has_loaded or report.edited - usual}
        layout = self._job.layout
        if layout.sharded:
            found = {rank for agent in layout.agents if not found.isdisjoint(agent) for rank in agent}
        if len(found) == len(reports):
            return []
        return sorted(found)

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()


def warnings_of(reports: list[Report], keepers: list[int], wants_mean: bool) -> list[str]:
    warnings = []
    if exporters := [rank for rank, report in enumerate(reports) if report.has_exported and rank not in keepers]:
        warnings.append(
            f"{several('rank', exporters)} called state_dict() after the last step. If the script has saved that, the file "
            "holds one rank's own model, and not the mean. Save after peers.close(), or inside `with peers.averaged():`"
        )
    if keepers and wants_mean:
        warnings.append(
            f"the weights were changed after the last step on {several('rank', keepers)} only. They stay as they are "
            "there, so the ranks end with different models. To change the mean model, call peers.close() first"
        )
    return warnings
