"""Gives all ranks the same learning rate, also if a scheduler cuts that of one rank alone.

Every method relies on this. A rank with shorter steps counts less in the model, or its larger gain makes the others diverge.
So each rank tells its neighbors by how much its rates have changed, and a difference leads to a review. From then on, all
step with the smallest rate. The script's own rates are replaced only during a step, so its schedulers work as before.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

from decentral.neighborhood.ranks import Ranks
from decentral.torch.loop.optimizer.optimizers import Group, Handle

TOLERANCE = math.log(1.05)
"""Smaller differences of the logarithms are left alone. They arise if the ranks are at different steps of one schedule."""


@dataclass
class Rates:
    """What a checkpoint saves. A key names a parameter group, by its optimizer's label and its number.

    Attributes:
        wanted: The rate that the script had set for the last step.
        factors: What makes this the smallest rate of all ranks, as of the last review.
        reviewed: The mean logarithm of the rates in use after that review.
    """

    wanted: dict[str, float] = field(default_factory=dict)
    factors: dict[str, float] = field(default_factory=dict)
    reviewed: float = 0.0

    def in_use(self, key: str) -> float:
        return self.wanted[key] * self.factors.get(key, 1.0)

    def mean_logarithm(self) -> float:
        logarithms = [math.log(rate) for rate in map(self.in_use, self.wanted) if rate > 0]
        return sum(logarithms) / max(len(logarithms), 1)


class LearningRates:
    """The learning rates of one model's optimizers. `siblings` must make identical steps, so they agree in each."""

    def __init__(self, siblings: Ranks, warn: Callable[[str], None]):
        self.rates = Rates()
        self._siblings = siblings
        self._warn = warn
        self._replaced: list[tuple[Group, Any, Any]] = []  # with the script's rate, and its replacement

    def before_step(self, handle: Handle) -> None:
        groups = {
            f"{handle.label}/{number}": group
            for number, group in enumerate(handle.optimizer.param_groups)
            if group.get("lr") is not None
        }
        own = {key: handle.scalars.read(group["lr"]) for key, group in groups.items()}
        of_siblings = self._siblings.all_gather(own)
        for key, group in groups.items():
            self.rates.wanted[key] = min(rates.get(key, math.inf) for rates in of_siblings)
            rate = self.rates.in_use(key)
            if rate < own[key]:
                original = group["lr"]
                group["lr"] = torch.full_like(original, rate) if torch.is_tensor(original) else rate
                self._replaced.append((group, original, group["lr"]))

    def after_step(self) -> None:
        while self._replaced:
            group, original, replacement = self._replaced.pop()
            if group["lr"] is replacement:  # Otherwise the optimizer or a hook has set a new rate.
                group["lr"] = original

    def change(self) -> float:
        """Return the number that the neighbors compare with their own."""
        return self.rates.mean_logarithm() - self.rates.reviewed

    def review(self, ranks: Ranks, is_stepping: bool) -> None:
        """Adopt the smallest rates, other than 0. This call is COLLECTIVE, and does nothing while a rank is idle."""
        every, are_stepping = zip(*ranks.all_gather((self.rates.wanted, is_stepping)), strict=True)
        if not all(are_stepping):
            return
        self.rates.factors = {}
        for key, own in self.rates.wanted.items():
            positive = [wanted[key] for wanted in every if wanted.get(key, 0) > 0]
            if not positive or math.log(max(positive) / min(positive)) <= TOLERANCE:
                continue
            if own > 0:
                self.rates.factors[key] = min(positive) / own
            self._warn(
                "the ranks' learning rates differ, so all step with the smallest. If a scheduler follows the loss, give "
                "it the same on all ranks, as in scheduler.step(peers.mean(loss))"
            )
        self.rates.reviewed = self.rates.mean_logarithm()

    def restart(self) -> None:
        """Forget the last review, because other ranks may take part now."""
        self.rates = Rates(self.rates.wanted)
