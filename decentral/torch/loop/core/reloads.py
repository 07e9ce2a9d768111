"""Finds out whether all ranks have loaded weights since their last step, as in a rollback.

The method's replicas and dual variables belong to the earlier weights, so it must then restart. A hook reports the calls of
`load_state_dict`. A direct write shows in a sample of the weights. Most are harmless, and a restart would cost accuracy.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import pairwise
from typing import Any

import torch

from decentral import logs
from decentral.torch import tensors
from decentral.torch.loop.core.closing import WeakHook
from decentral.torch.loop.model.sample import Changes
from decentral.torch.loop.model.shadow import Shadow
from decentral.torch.loop.ranks.inquiry import NO, Inquiry, Occasion
from decentral.torch.loop.ranks.job import Job

log = logs.Logger(__name__, stderr=True)

RECENT_STEPS = 12
LOAD_SHARE = 0.25
"""A direct write is unusual if it changes this much more of the sample than any write in the `RECENT_STEPS`."""
SPIKE = 3
"""A spike is a step that is this many times as long as the longest in the window of steps before it."""
REMEMBERED_STEPS = 1000


class Loaded(IntEnum):
    """What a rank has loaded. A script that evaluates other weights loads its own again afterwards."""

    NOTHING = NO
    OWN_WEIGHTS = 1
    OTHER_WEIGHTS = 2
    EDITED_WEIGHTS = 3  # This is a rollback only if another rank has seen the spike.


@dataclass
class History:
    """The hashes of the sample and the lengths of the last steps, and whether an optimizer was loaded after them."""

    hashes: list[int] = field(default_factory=list)
    steps: list[float] = field(default_factory=list)
    has_loaded_optimizer: bool = False

    def followed_by(self, changes: Changes) -> History:
        return History(
            [*self.hashes, changes.hash][-REMEMBERED_STEPS:], [*self.steps, changes.step][-REMEMBERED_STEPS:]
        )

    def is_undone_by(self, last: Changes, window: int) -> bool:
        """Return whether the last write restores earlier weights, or is long enough to undo a spike. A spike counts once."""
        peaks = [max(self.steps[k : k + window]) for k in range(0, len(self.steps), window)]
        del self.steps[:-window]
        undoes_spike = any(SPIKE * calm < peak <= 2 * last.write for calm, peak in pairwise(peaks))
        return undoes_spike or last.hash in self.hashes[:-1]


@dataclass
class BeforeLoad:
    """The hash of the trained parameters before the first load, and whether they were those of the last step.

    It has their `names`, because a layer may be thawed before the next step.
    """

    fingerprint: int
    were_trained: bool
    names: list[str] | None = None


class Reloads:
    """Watches a model.

    Args:
        number: The model's number in the job.
        trained: Returns the parameters that the optimizers step.
        shadow: Returns the object that has a sample of the last step's weights.
        sees_steps: Whether the optimizer reports its steps. Otherwise they would look like direct writes.

    Attributes:
        rewritten: The share of that sample which the script has changed before each of the recent steps.
    """

    def __init__(
        self,
        job: Job,
        number: int,
        model: torch.nn.Module,
        trained: Callable[[], dict[str, torch.Tensor]],
        shadow: Callable[[], Shadow],
        sees_steps: bool,
    ):
        self.before: BeforeLoad | None = None
        self.history = History()
        self._job = job
        self.rewritten = [1.0]  # The script's habits are not known yet.
        self._inquiry = Inquiry(job, ("loaded", number), "after loading weights, which all ranks must do,")
        self._trained = trained
        self._shadow = shadow
        self._sees_steps = sees_steps
        self._resumes = 0  # After a resume, the numbers of the steps may repeat.
        self._has_warned = False
        self._hooks = []
        for module in model.modules() if job.ranks.size > 1 else ():
            if not isinstance(module, torch.jit.ScriptModule) and module._parameters:
                self._hooks.append(module._register_load_state_dict_pre_hook(WeakHook(self.note_load)))

    def note_load(self) -> None:
        if self.before is None:
            trained = self._trained()
            were_trained = self._shadow().holds_trained_weights()
            self.before = BeforeLoad(tensors.fingerprint(trained.values()), were_trained, list(trained))

    def resume(self, state: dict[str, Any]) -> None:
        self._resumes += 1
        self.rewritten = list(state.get("rewritten", [1.0]))
        self.history = History(**deepcopy(state.get("history", {})))
        self.before = None
        if state.get("before_load"):
            self.before = BeforeLoad(**state["before_load"])

    def take(self, every: int) -> Loaded:
        """Return what this rank has loaded since the last call. There are `every` steps between two exchanges."""
        if self._job.ranks.size == 1:
            return Loaded.NOTHING
        before, self.before = self.before, None
        changes = self._shadow().changes()
        share = changes.share
        is_declared = self.history.has_loaded_optimizer and share > self.rewritten[-1] + LOAD_SHARE
        self.history = self.history.followed_by(changes)
        if before is None:
            is_unusual = share > max(self.rewritten) + LOAD_SHARE
            self.rewritten = [*self.rewritten, share][-RECENT_STEPS:]
            if not self._sees_steps or not (is_declared or is_unusual):
                return Loaded.NOTHING
            if self.history.is_undone_by(changes, max(RECENT_STEPS, every)) or is_declared:
                return Loaded.OTHER_WEIGHTS
            return Loaded.EDITED_WEIGHTS
        hashed = [p for name, p in self._trained().items() if before.names is None or name in before.names]
        if before.fingerprint != tensors.fingerprint(hashed):
            # The script may have swapped its own weights out by other means.
            has_others = before.were_trained or share > 0
        else:  # torch.distributed.checkpoint fills the parameters before it calls `load_state_dict`.
            usual = self.rewritten[-1]
            has_others = share > usual + LOAD_SHARE or (share > 0 and usual == 0)
        if has_others:
            return Loaded.OTHER_WEIGHTS
        return Loaded.OWN_WEIGHTS

    def agree(self, own: Loaded, step: int, others: list[int], is_awaited: Callable[[], bool]) -> bool:
        """Return whether the `others` have loaded too, and some weights are new. All ranks that ask get the same answer."""
        return Loaded.OTHER_WEIGHTS in self._inquiry.ask((self._resumes, step), own, others, is_awaited)

    def warn_of_partial_load(self, step: int) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                f"rank {self._job.world.rank} has loaded weights after step {step}, but not all ranks have, so the method "
                "does not restart from them. Load them on all ranks at the same step"
            )

    def decline(self, step: int, is_in_collective: bool) -> None:
        """Answer the ranks in `agree`, if this one is past their step or waits for them in a collective call."""

        def answer_to(asked: Occasion) -> int | None:
            if is_in_collective or asked < (self._resumes, step):
                return NO
            return None

        self._inquiry.answer(answer_to)

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()
