"""Finds out whether all ranks have loaded weights with `load_state_dict` since their last step, as in a rollback.

The method's replicas and dual variables belong to the earlier weights, so it must then restart. A collective call would
hang if only some ranks have loaded. So a rank that has loaded writes to all others, and waits until they have done the
same, or until one of them is seen to go on without it.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import numpy as np
import torch

from decentral import logs
from decentral.torch import tensors
from decentral.torch.loop.ranks.job import Job
from decentral.transport.progress import rest
from decentral.transport.watchdog import watch

log = logs.Logger(__name__, stderr=True)


class Loaded(IntEnum):
    """What a rank has loaded. A script that evaluates other weights loads its own again afterwards."""

    NOTHING = 0
    OWN_WEIGHTS = 1
    OTHER_WEIGHTS = 2


@dataclass
class BeforeLoad:
    """The hash of the trained parameters before the first load, and whether they were those of the last step."""

    fingerprint: int
    were_trained: bool


class _Hook:
    def __init__(self, reloads: Reloads):
        self._reloads = weakref.ref(reloads)  # The model must not keep a training alive.

    def __call__(self, *_: Any) -> None:
        if (reloads := self._reloads()) is not None:
            reloads.note_load()

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copied or pickled model a built-in function that ignores its arguments, so it does not need this package."""
        return getattr, ("", "format")


class Reloads:
    """Watches a model.

    Args:
        number: The model's number in the job.
        trained: Returns the parameters that the optimizers step.
        are_intact: Returns whether a sample of the weights is that of the last step.
    """

    def __init__(
        self,
        job: Job,
        number: int,
        model: torch.nn.Module,
        trained: Callable[[], list[torch.Tensor]],
        are_intact: Callable[[], bool],
    ):
        self.before: BeforeLoad | None = None
        self._job = job
        self._topic = "loaded", number
        self._trained = trained
        self._are_intact = are_intact
        self._resumes = 0  # After a resume, the numbers of the steps may repeat.
        self._has_warned = False
        self._hooks = []
        for module in model.modules() if job.ranks.size > 1 else ():
            if not isinstance(module, torch.jit.ScriptModule) and module._parameters:
                self._hooks.append(module._register_load_state_dict_pre_hook(_Hook(self)))

    def note_load(self) -> None:
        if self.before is None:
            self.before = BeforeLoad(tensors.fingerprint(self._trained()), self._are_intact())

    def resume(self, saved: dict[str, Any] | None) -> None:
        self._resumes += 1
        self.before = None
        if saved is not None:
            self.before = BeforeLoad(**saved)

    def take(self) -> Loaded:
        """Return what this rank has loaded since the last call."""
        before, self.before = self.before, None
        if before is None:
            return Loaded.NOTHING
        if before.fingerprint == tensors.fingerprint(self._trained()):
            return Loaded.OWN_WEIGHTS
        if not before.were_trained and self._are_intact():  # The script has swapped them out by other means.
            return Loaded.OWN_WEIGHTS
        return Loaded.OTHER_WEIGHTS

    def agree(self, own: Loaded, step: int, others: list[int], is_awaited: Callable[[], bool]) -> bool:
        """Return whether the `others` have loaded too, and some weights are new. All ranks that ask get the same answer."""
        mailbox = self._job.mailbox()
        topic = (*self._topic, self._resumes, step)
        for name in others:
            mailbox.send(name, self._topic, np.array([self._resumes, step], np.int64))
            mailbox.send(name, topic, np.array([own], np.uint8))
        answers = [own]
        begun = time.monotonic()
        with watch("after load_state_dict(), which all ranks must call,"):
            while len(answers) <= len(others):
                if Loaded.NOTHING in answers or mailbox.dead or is_awaited():
                    return False
                rest(time.monotonic() - begun)
                self._job.poll()
                mailbox.advance()
                for name in others:
                    if (answer := mailbox.take(name, topic)) is not None:
                        answers.append(Loaded(answer[0]))
        return Loaded.NOTHING not in answers and Loaded.OTHER_WEIGHTS in answers

    def warn_of_partial_load(self, step: int) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                f"rank {self._job.world.rank} has loaded weights after step {step}, but not all ranks have, so the method "
                "does not restart from them. Load them on all ranks at the same step"
            )

    def decline(self) -> None:
        """Answer the ranks in `agree`, while this one waits for them in a collective call."""
        mailbox = self._job.mailbox()
        mailbox.advance()
        for name in list(mailbox.received):
            if (question := mailbox.take(name, self._topic)) is not None:
                topic = (*self._topic, *question.view(np.int64).tolist())
                mailbox.send(name, topic, np.array([Loaded.NOTHING], np.uint8))

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()
