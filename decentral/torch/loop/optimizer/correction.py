"""This module corrects for heterogeneous data by adding a dual variable λ to the gradients of a PyTorch optimizer.

A parameter has one `Dual` for each optimizer that steps it, because each optimizer's gradient has a scale of its own. An
engine updates them, and must keep their sums over the ranks at zero.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import torch

from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import Exchanged
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.optimizer.dual import Dual, Rule
from decentral.torch.loop.optimizer.optimizer_hooks import JOINED
from decentral.torch.loop.optimizer.optimizers import Handle
from decentral.torch.loop.optimizer.step_lengths import StepLengths

UNCLAIMED = ""
"""This label marks a dual variable from a checkpoint of format 2, which does not name its optimizer.

The first optimizer that updates the parameter takes it over.
"""


def in_common_order(by_label: dict[str, Any]) -> dict[str, Any]:
    """Return the dual variables of a parameter in an order that does not depend on when a rank found their optimizers."""
    return {label: by_label[label] for label in sorted(by_label, key=lambda label: (label != JOINED, label))}


class Correction:
    """The dual variables of one model on this rank, which are added to the gradients before each step.

    Attributes:
        duals: The dual variables, indexed by the parameter's name and then by the optimizer's label.
        exchanged_depth: How many dual variables of a parameter the engine updates, or 0 if it updates all.
        step_lengths: An engine sets it if the steps must be measured.
    """

    def __init__(self) -> None:
        self.duals: dict[str, dict[str, Dual]] = {}
        self._parameters: dict[int, Exchanged] = {}
        self._ranks = 1
        self.exchanged_depth = 0
        self.step_lengths: StepLengths | None = None
        self._rules: tuple[Rule, ...] = ()
        self._corrected: list[list[Dual]] = []  # in the current step, for each parameter group
        self._replaced: list[tuple[torch.Tensor, torch.Tensor | None]] = []  # parameters, and their own gradients
        self._stepping: Handle | None = None

    def track(self, parameters: Iterable[Exchanged], ranks: int, rules: tuple[Rule, ...] = ()) -> None:
        """Select the parameters whose gradients are corrected, and set the number of ranks that take part in the exchanges.

        An engine calls this when it starts. An optimizer is corrected by the first of the `rules` that accepts it.
        """
        self._parameters = {one.key: one for one in parameters}
        self._ranks = ranks
        self._rules = rules
        earlier = self.duals
        self.duals = {one.name: earlier.get(one.name, {}) for one in self._parameters.values()}
        for one in self._parameters.values():
            for label, dual in list(self.duals[one.name].items()):
                if (dual.parameter.dtype, dual.parameter.home) != (one.dtype, one.home):  # the model was moved
                    self.duals[one.name][label] = Dual.restored(one, dual.state_dict())

    @property
    def parameters(self) -> list[Exchanged]:
        """Return the parameters whose gradients are corrected, in the same order on all ranks."""
        return list(self._parameters.values())

    @property
    def depth(self) -> int:
        """Return the largest number of dual variables of a parameter."""
        return max(map(len, self.duals.values()), default=0)

    @property
    def is_shared(self) -> bool:
        """Return whether any parameter is updated by several optimizers, and so has several dual variables."""
        return self.depth > 1

    @property
    def has_outgrown_engine(self) -> bool:
        return 0 < self.exchanged_depth < self.depth

    def rule_for(self, optimizer: Any) -> Rule | None:
        return next((rule for rule in self._rules if rule.accepts(optimizer)), None)

    def layer(self, parameters: list[Exchanged], number: int) -> list[Dual | None]:
        """Return the dual variable with this number of each parameter, or None where it has fewer."""
        every = map(tuple, map(dict.values, [self.duals[one.name] for one in parameters]))
        return [duals[number] if duals[number:] else None for duals in every]

    def all(self) -> list[tuple[str, Dual]]:
        """Return each dual variable with the label of its optimizer."""
        return [pair for duals in self.duals.values() for pair in duals.items()]

    def adopt(self, handle: Handle) -> list[Dual]:
        """Return the dual variables of an optimizer's parameters, and create any that are missing.

        The list is empty on a single rank, and for an unsupported optimizer.
        """
        rule = self.rule_for(handle.optimizer)
        if self._ranks == 1 or rule is None or handle.optimizer is None:
            return []
        adopted = []
        for key in handle.read_groups():
            if key not in self._parameters:
                continue
            parameter = self._parameters[key]
            duals = self.duals[parameter.name]
            if handle.label not in duals:
                duals[handle.label] = duals.pop(UNCLAIMED) if UNCLAIMED in duals else Dual(parameter)
            dual = duals[handle.label]
            dual.handle = handle
            dual.rule = rule
            adopted.append(dual)
        return adopted

    def before_step(self, handle: Handle) -> None:
        """Add the dual variables to the gradients that an optimizer is about to use."""
        duals = self.adopt(handle)
        self._stepping = handle
        self._corrected = []
        if not duals or not optimizers.unscale(handle.optimizer, handle.scalars):
            return
        groups = defaultdict(list)
        for dual in duals:
            p = dual.parameter.tensor
            is_missing = p.grad is None
            dual.progress.missed = max(dual.progress.missed, 0) + is_missing
            if not is_missing or (dual.progress.uneven and p.requires_grad):
                groups[handle.group_numbers[dual.parameter.key]].append(dual)
        self._corrected = list(groups.values())
        for group in self._corrected:
            rate = handle.learning_rate(group[0].parameter.tensor)
            for dual in group:
                dual.progress.travel += rate
            if self.step_lengths is not None:
                self.step_lengths.before_step(group)
        self.correct_gradients(handle)

    def correct_gradients(self, handle: Handle) -> None:
        """Add the dual variables of the current step to the gradients. A closure may compute these several times."""
        shared = tensors.overlapping([one.tensor.grad for one in self._parameters.values()])
        is_shared = self.is_shared
        for group in self._corrected:
            for dual in group:
                p = dual.parameter.tensor
                if p.grad is None:
                    self._replace_gradient(p, torch.zeros_like(p))
                elif (shared and id(p.grad) in shared) or (is_shared and len(self.duals[dual.parameter.name]) > 1):
                    self._replace_gradient(p, p.grad.clone())  # another parameter or optimizer will read it
            assert group[0].rule is not None
            group[0].rule.before_step(group, handle, self._ranks)

    def _replace_gradient(self, p: torch.Tensor, gradient: torch.Tensor) -> None:
        self._replaced.append((p, p.grad))
        p.grad = gradient

    def after_step(self) -> None:
        if self.step_lengths is not None:
            self.step_lengths.after_step()
        if self._stepping is not None:
            for group in self._corrected:
                assert group[0].rule is not None
                group[0].rule.after_step(group, self._stepping)
            self._corrected = []
            self._stepping.scalars.after_step()
        while self._replaced:
            p, gradient = self._replaced.pop()
            p.grad = gradient

    def center(
        self, ranks: Ranks, parameters: dict[str, Exchanged], handles: dict[str, Handle], stays: bool, was_member: bool
    ) -> None:
        """Shift the dual variables so that they sum to zero over the ranks that pass `stays=True`. This call is COLLECTIVE.

        A rank that stops training keeps its dual variables. The others compensate for them, and undo that when the rank
        returns. `was_member` tells whether this rank has taken part in the exchanges until now.
        """
        own = {(dual.parameter.name, label) for label, dual in self.all()}
        every = ranks.all_gather((own, stays, was_member))
        someone_remains = any(staying and member for _, staying, member in every)
        movers = sum(staying and (member or not someone_remains) for _, staying, member in every)
        labels = {label for keys, _, _ in every for _, label in keys}
        moves = stays and (was_member or not someone_remains)
        for handle in handles.values():
            if handle.label in labels and handle.optimizer is not None:
                handle.read_groups()
                handle.scalars.forget_settings()
        for name, label in sorted(set().union(*(keys for keys, _, _ in every))):
            duals = self.duals.setdefault(name, {})
            if label not in duals:
                duals[label] = Dual(parameters[name])
            if label in handles:  # A loaded dual has no handle on a rank without neighbors.
                duals[label].handle = handles[label]
                duals[label].rule = self.rule_for(handles[label].optimizer)
            duals[label].center(ranks, counts=stays, share=moves / movers)
            self.duals[name] = in_common_order(duals)

    def reset(self, in_momentum: bool = True) -> None:
        """Set the dual variables to zero.

        If `in_momentum` is true, also subtract them from the optimizers' momentum buffers.
        """
        for _, dual in self.all():
            for span in dual.parameter.spans if in_momentum else ():
                dual.shift(span, -dual.value[span.entries])
            dual.value.zero_()
            if dual.handle is not None and not in_momentum:  # the step counts were replaced too
                dual.handle.scalars.forget()

    def leave_optimizers(self) -> None:
        """Keep the exchanges that are still in flight from changing the optimizers' momentum buffers."""
        for _, dual in self.all():
            dual.handle = None

    def nbytes(self) -> int:
        return sum(t.nbytes for _, dual in self.all() for t in (dual.gain, *dual.tensors().values()))

    def state_dict(self) -> dict[str, Any]:
        """Return the dual variables. Their tensors are not copied."""
        return {name: {label: dual.state_dict() for label, dual in duals.items()} for name, duals in self.duals.items()}

    def load_state_dict(self, state: dict[str, Any], parameters: dict[str, Exchanged]) -> None:
        """Replace the dual variables with saved ones, or raise ValueError or RuntimeError if they were saved in another memory format."""
        self.duals = {}
        for name, duals in state.items():
            self.duals[name] = {label: Dual.restored(parameters[name], saved) for label, saved in duals.items()}
