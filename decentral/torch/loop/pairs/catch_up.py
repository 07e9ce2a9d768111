"""This module copies the model and the optimizer states from an up-to-date rank to one whose model is stale.

The sender lists its tensors with their hashes. The receiver requests those that differ from its own, and acknowledges
each chunk.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from decentral.torch import tensors
from decentral.torch.loop.model.parameters import ModelParameters, named
from decentral.torch.loop.optimizer.optimizers import Handle
from decentral.torch.loop.ranks.link import Link, Steps
from decentral.transport import serialization

LIST, WANTED, PIECE, TAKEN = "list", "wanted", "piece", "taken"
AHEAD = 2
"""At most this many chunks of a state transfer are in flight without an acknowledgment."""
DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
Key = tuple[str, ...]
"""A key identifies a value in a state transfer.

It holds either the name of a parameter or buffer, or an optimizer's label, a parameter's name and a key of the
optimizer's state.
"""


@dataclass(frozen=True)
class Description:
    """The shape, type and hash of a tensor on the sending rank, from which the receiver tells whether its own differs."""

    shape: tuple[int, ...]
    dtype: str
    on_cpu: bool
    fingerprint: int

    @classmethod
    def of(cls, t: torch.Tensor) -> Description:
        return cls(tuple(t.shape), str(t.dtype), t.device.type == "cpu", tensors.fingerprint([t]))


def _entries(parameters: ModelParameters, handles: Iterable[Handle]) -> Iterator[tuple[Key, Any]]:
    for name, t in (parameters.named | named(parameters.model.named_buffers())).items():
        yield (name,), t
    for handle in handles:
        states = getattr(handle.optimizer, "state", {})
        for name, p in parameters.named.items():
            for key, value in states.get(p, {}).items():
                yield (handle.label, name, key), value


def _is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.layout == torch.strided


def refuse(link: Link) -> None:
    link.send(LIST, serialization.encode(None))


def give(link: Link, parameters: ModelParameters, handles: Iterable[Handle], counters: Any) -> Steps[None]:
    """Send this rank's model, optimizer states and step `counters` over `link` to a rank whose model is out of date."""
    own = dict(_entries(parameters, handles))
    listed = {key: Description.of(value) for key, value in own.items() if _is_dense(value)}
    listed |= {key: value for key, value in own.items() if isinstance(value, int | float)}  # type: ignore[misc]
    link.send(LIST, serialization.encode((counters, listed)))
    wanted = serialization.decode((yield from link.receive(WANTED)).data)
    count = 0
    for key in wanted:
        for part in tensors.chunks(own[key]):
            if count >= AHEAD:
                yield from link.receive((TAKEN, count - AHEAD))
            link.send((PIECE, count), part.to("cpu", copy=True).view(torch.uint8).numpy())
            count += 1
    for number in range(max(0, count - AHEAD), count):
        yield from link.receive((TAKEN, number))


def take(link: Link, parameters: ModelParameters, handles: dict[str, Handle]) -> Steps[Any]:
    """Overwrite this rank's model and optimizer states with those of the rank at the other end of `link`.

    This coroutine returns the sender's step counters, or None if the sender refuses to send its state.
    """
    answer = serialization.decode((yield from link.receive(LIST)).data)
    if answer is None:
        return None
    counters, listed = answer
    own = dict(_entries(parameters, handles.values()))
    wanted = {}
    for key, entry in listed.items():
        if len(key) > 1:
            own[key] = _make_room(key, entry, own.get(key), parameters, handles)
        if isinstance(entry, Description) and _is_dense(t := own.get(key)):
            description = Description.of(t)
            if (description.shape, description.dtype) == (entry.shape, entry.dtype) and description != entry:
                wanted[key] = t
    link.send(WANTED, serialization.encode(list(wanted)))
    count = 0
    for t in wanted.values():
        for part in tensors.chunks(t, write=True):
            letter = yield from link.receive((PIECE, count))
            part.copy_(torch.from_numpy(letter).view(part.dtype))
            link.send((TAKEN, count), np.zeros(0, np.uint8))
            count += 1
    return counters


def _make_room(key: Key, entry: Any, own: Any, parameters: ModelParameters, handles: dict[str, Handle]) -> Any:
    """Return the entry of an optimizer's state that will receive the sender's value, or None if the optimizer is missing.

    `entry` is the sender's plain number, which is stored at once, or the `Description` of its tensor. `own` is this rank's
    current value. If that is not a dense tensor, as before the optimizer's first step, a tensor of zeros is created.
    """
    label, name, state_key = key
    optimizer = handles[label].optimizer if label in handles else None
    if optimizer is None:
        return None
    p = parameters.named[name]
    if not isinstance(entry, Description):
        own = entry
    elif not _is_dense(own):
        own = torch.zeros(entry.shape, dtype=DTYPES[entry.dtype], device="cpu" if entry.on_cpu else p.device)
        own = torch.zeros_like(p.data, dtype=DTYPES[entry.dtype]) if own.shape == p.shape else own
    optimizer.state[p][state_key] = own
    return own
