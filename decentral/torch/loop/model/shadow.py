"""This module keeps a copy of the weights, which the method updates when it exchanges outside `optimizer.step()`.

A rank that waits in a collective call still exchanges with its neighbors for some steps. The model's weights must not
change there. They may also be unfit to send, because the script may have swapped in a moving average for an evaluation.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from decentral.state import Array
from decentral.torch import gpus, tensors
from decentral.torch.loop.model import sample
from decentral.torch.loop.model.parameters import Exchanged

LastSent = Callable[[str], torch.Tensor]
"""A function of this type takes a parameter's name, and returns a new tensor with the value that the neighbors last received."""


@dataclass(frozen=True)
class Reading:
    """The sample of the weights followed by its marks, and the address and version of each sampled parameter."""

    values: gpus.Download
    stamps: list[tuple[int, int]]

    def result(self) -> Array:
        return self.values.result().reshape(2, -1)


class Shadow:
    """A copy of a model's weights, which is updated instead of the model when this rank exchanges outside an optimizer step.

    The copy exists only from the first such exchange until the next optimizer step.

    Attributes:
        before_step: The sample of the weights that `changes` has last read.
    """

    def __init__(self, parameters: dict[str, Exchanged]):
        self._exchanged = parameters
        self._runs = sample.runs_of(parameters)
        self._marks = [run.read() for run in self._runs]
        self._copies: dict[str, torch.Tensor] = {}
        self._fingerprint: int | None = None  # It hashes the trained weights that were copied, or is None.
        self.before_step: Array | None = None
        self._hook: RemovableHandle | None = None
        self._early: Reading | None = None  # from the start of the last backward pass
        self._unconfirmed: Reading | None = None  # from the last step, which has used the early one instead

    def watch_backward(self) -> None:
        """On a GPU, read the sample when the backward pass begins. `changes` then need not wait for the end of that pass."""
        trained = [one.tensor for one in self._exchanged.values() if one.tensor.requires_grad]
        if not (self._runs and trained and trained[-1].is_cuda):
            return
        own = weakref.ref(self)  # The model must not keep a training alive.

        def read_early(_: torch.Tensor) -> None:
            if not torch.compiler.is_compiling() and not gpus.is_capturing() and (shadow := own()):
                shadow._early = shadow._read()

        self._hook = trained[-1].register_post_accumulate_grad_hook(read_early)

    def remove(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def _read(self) -> Reading:
        values = sample.joined([*sample.read(self._runs), *self._marks])
        sampled = [run.parameter.tensor for run in self._runs]
        return Reading(gpus.Download(values), [(tensors.address(p), p._version) for p in sampled])

    def _now_and_marked(self) -> tuple[Array, Array]:
        """Return the present sample and the marked one.

        An early reading misses a later write through `.data`. That is reported a step late, and ends the early readings.
        """
        early, self._early = self._early, None
        unconfirmed, self._unconfirmed = self._unconfirmed, None
        if unconfirmed is not None and self.before_step is not None:
            written, _ = unconfirmed.result()
            if not np.array_equal(written, self.before_step, equal_nan=True):
                self.remove()
                return written, self.before_step
        reading = self._read()
        if early is not None and early.stamps == reading.stamps:
            self._unconfirmed, reading = reading, early
        now, marked = reading.result()
        return now, marked

    @property
    def _parameters(self) -> dict[str, torch.Tensor]:
        return {name: tensors.local(one.tensor) for name, one in self._exchanged.items()}

    def mark(self, only: torch.Tensor | None = None) -> None:
        """Record a sample of the weights, to detect later whether the script has replaced them.

        If `only` is given, only the sample of that parameter is renewed.
        """
        self._early = None
        if only is None:
            self._marks = sample.read(self._runs)
            return
        for k, run in enumerate(self._runs):
            if run.parameter.tensor is only:
                self._marks[k] = run.read()

    def changes(self) -> sample.Changes:
        """Return how the last step has changed the sample, and then the script, by more than rounding."""
        if not self._runs:
            return sample.Changes()
        now, marked = self._now_and_marked()
        step = sample.distance(self.before_step, marked)
        self.before_step = now
        if np.array_equal(now, marked):
            return sample.Changes(step, hash=crc32(now.data))
        types = {torch.float32, *(run.parameter.tensor.dtype for run in self._runs)}
        rounding = 4 * max(torch.finfo(dtype).eps for dtype in types)
        share = float(1 - np.isclose(now, marked, rtol=rounding, atol=0, equal_nan=True).mean())
        return sample.Changes(step, sample.distance(marked, now), share, crc32(now.data))

    def holds_trained_weights(self) -> bool:
        """Return whether the parameters still have the values of the last training step, judged by a sample of their entries."""
        now = (run.read() for run in self._runs)
        return all(torch.equal(part, mark.to(part)) for part, mark in zip(now, self._marks, strict=True))

    @contextmanager
    def in_place(self, last_sent: LastSent) -> Iterator[None]:
        """Make the parameters point to the copied weights within the block, so that updates leave the originals unchanged.

        If the script has swapped in other weights, the copy starts from `last_sent(name)`, the values that the neighbors last received.
        """
        # Copies that stood in for swapped weights are dropped at the next step, and with them whatever is done here.
        swapped_back = bool(self._copies) and self._fingerprint is None and self.holds_trained_weights()
        if not self._copies or swapped_back:
            self._copy(last_sent)
        parameters = self._parameters
        own = {name: parameters[name].data for name in self._copies}
        try:
            for name, copy in self._copies.items():
                parameters[name].data = self._copies[name] = copy.to(own[name])
            yield
        finally:
            for name, data in own.items():
                parameters[name].data = data

    @torch.inference_mode(False)
    def _copy(self, last_sent: LastSent) -> None:
        if self.holds_trained_weights():
            self._copies = {name: p.data.clone() for name, p in self._parameters.items()}
            self._fingerprint = tensors.fingerprint(self._parameters.values())
        else:
            self._copies = {name: last_sent(name) for name in self._parameters}
            self._fingerprint = None

    def adopt(self) -> None:
        """Write the copied weights back to the parameters at the start of a step, unless the script has changed the parameters."""
        copies, self._copies = self._copies, {}
        if copies and self._fingerprint == tensors.fingerprint(self._parameters.values()):
            for name, p in tensors.distinct(self._parameters).items():
                p.data.copy_(copies[name])

    def state_dict(self) -> dict[str, Any]:
        state = {"marks": list(self._marks), "copies": dict(self._copies), "fingerprint": self._fingerprint}
        if self.before_step is not None:
            state["before_step"] = self.before_step.tolist()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._early = self._unconfirmed = None
        self._marks = [mark.clone() for mark in state["marks"]]
        self._copies = {name: copy.clone() for name, copy in state["copies"].items()}
        self._fingerprint = state["fingerprint"]
        if "before_step" in state:
            self.before_step = np.array(state["before_step"], np.float32)
