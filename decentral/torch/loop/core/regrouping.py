"""Decides with the other ranks who trains a model, and which of its tensors they exchange."""

from collections.abc import Callable
from dataclasses import dataclass

from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import Exchanged, ModelParameters, distinct
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.optimizer.optimizers import Handle
from decentral.torch.loop.optimizer.weight_copies import WeightCopies
from decentral.torch.loop.ranks.team import Team


@dataclass
class Regrouping:
    team: Team
    parameters: ModelParameters
    copies: WeightCopies
    correction: Correction
    handles: dict[str, Handle]
    warn_once: Callable[[str], None]

    def exchanged(self) -> dict[str, Exchanged]:
        """Return all tensors that are exchanged: parameters, and the optimizers' copies of them."""
        orders = self.parameters.orders
        parameters = {name: Exchanged(name, p, orders[name]) for name, p in self.parameters.exchanged.items()}
        return parameters | self.copies.exchanged()

    def has_findings(self) -> bool:
        """Return whether this rank has found a property of the optimizers that changes the exchange on all ranks.

        That is a new copy of the weights in an optimizer's state, or a parameter that several optimizers update.
        """
        if self.copies.found or self.correction.has_outgrown_engine:
            return True
        return self.correction.is_shared and not self.team.rotates

    def is_needed(self, stays: bool, has_stopped: bool) -> bool:
        """Return whether a rank has stopped, or the tensors or optimizers have changed. All active ranks must call it."""
        thawed = self.parameters.thawed()
        reason = thawed or has_stopped or self.has_findings()
        every = self.team.ranks.all_gather((bool(reason), set(thawed) if stays else None))
        if not any(its_reason for its_reason, _ in every):
            return False
        thawed_sets = [names for _, names in every if names is not None]
        disputed = [name for names in thawed_sets for name in names if not all(name in other for other in thawed_sets)]
        for name in sorted(disputed)[:1]:
            self.warn_once(
                f'"{name}" is trainable on some ranks only. It is exchanged between all: change requires_grad on all ranks'
            )
        return True

    def form(self, group: Ranks, stays: bool, counts: bool) -> None:
        """Form the next team, with the mean model and centered dual variables. See `Training.regroup`."""
        names = {*self.parameters.exchanged, *self.parameters.thawed()}
        self.parameters.exchange_only(set().union(*group.all_gather(names)))
        copies = self.copies.holders.keys() | self.copies.found
        self.copies.exchange_only(set().union(*group.all_gather(copies)), self.handles.values())
        self.team.rotates = any(group.all_gather(self.team.rotates or self.correction.is_shared))
        exchanged = self.exchanged()
        tensors.average([one.tensor for one in distinct(exchanged)], group, counts, write=stays)
        self.correction.center(group, exchanged, self.handles, stays, self.team.is_member)
        self.team.form(group, stays)
