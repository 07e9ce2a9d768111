"""Gradient clipping by the norm of the mean gradient, which no rank has.

A batch with a rare label has a long gradient, so clipping by each rank's own norm would suppress that label. Instead each
rank folds its gradient, with random signs, into a short vector. This *sketch* is linear and nearly keeps norms. So the mean
of the ranks' sketches has about the norm of their mean gradient.
"""

from __future__ import annotations

import math
from functools import cache
from zlib import crc32

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral import kernels
from decentral.state import Array
from decentral.torch import sharding, tensors
from decentral.torch.loop.job import CLIP_MESSAGE, empty_message
from decentral.torch.loop.training import Training

LENGTH = CLIP_MESSAGE - 2
"""The entries of a sketch. The norm has a standard error of 1/√(2 LENGTH). A prime spreads a matrix's column over all."""
FINITE = LENGTH
OVERFLOWED = LENGTH + 1
"""A message is a sketch, followed by the numbers of ranks whose gradients are finite, and not finite."""
CHUNKS_ON_GPU = 16
"""A GPU folds this many chunks at once, which saves launches of kernels and gives the same sketch."""


@torch.no_grad()
def clip(training: Training, parameters: list[Tensor], max_norm: float) -> Tensor:
    """Implement `Peers.clip_grad_norm_`."""
    starts = _starts([*training.parameters.named.values(), *parameters])
    device = tensors.local(parameters[0]).device if parameters else torch.device("cpu")
    sketch = torch.zeros(LENGTH, dtype=torch.float32, device=device)
    for p in parameters:
        if p.grad is not None:
            _add_gradient(sketch, p.grad, starts[id(p)])
    own = _message(sketch.cpu().numpy())
    selection = crc32(repr([starts[id(p)] for p in parameters]).encode())
    if training.team.experiment.transport.patience:
        total = _sum_with_latest(training, own, selection)
    elif training.relays_sketches:
        total = _sum_with_relayed(training, own, selection)
    else:
        total = training.job.sum_sketches(own)
        ranks = training.job.world.size
        training.team.direct.sent += 2 * (ranks - 1) * own.nbytes // ranks

    # The factor leaves out an overflow, because the GradScaler of another rank would not skip a step with NaN.
    norm = math.hypot(*total[:LENGTH].tolist()) / max(float(total[FINITE]), 1)
    factor = max_norm / (norm + 1e-6)
    for p in parameters:
        if factor < 1 and p.grad is not None:
            tensors.local(p.grad).mul_(factor)
    return torch.tensor(math.inf if total[OVERFLOWED] else norm, device=device)


def _starts(parameters: list[Tensor]) -> dict[int, int]:
    """Number all entries consecutively, and return the number of each parameter's first one, by the parameter's id."""
    starts: dict[int, int] = {}
    count = 0
    for p in parameters:
        if id(p) not in starts:
            starts[id(p)] = count
            count += p.numel() * (2 if p.is_complex() else 1)
    return starts


@cache
def _signs(device: torch.device) -> Tensor:
    bits = np.random.default_rng(0).integers(2, size=tensors.CHUNK + LENGTH, dtype=np.int8)
    return torch.from_numpy(2 * bits - 1).to(device)


def _add_gradient(sketch: Tensor, gradient: Tensor, start: int) -> None:
    """Add the entry with the number k to entry k mod LENGTH of the sketch, with a sign that is the same on all ranks."""
    shards = 1
    if sharding.is_sharded(gradient):  # Only one in `shards` of the ranks contributes these entries to the mean.
        mesh = gradient.device_mesh
        shards = mesh.size(mesh.ndim - 1)
        size = max(gradient.shape[gradient.placements[-1].dim], 1)
        start += mesh.get_coordinate()[-1] * math.ceil(size / shards) * (gradient.numel() // size)
    dense = tensors.local(gradient).to_dense()
    at_once = CHUNKS_ON_GPU if dense.is_cuda else 1
    for part in tensors.chunks(dense, count=at_once):
        sketch.add_(_fold(part, start).to(sketch.device), alpha=shards)
        start += len(part)


def _fold(chunk: Tensor, start: int) -> Tensor:
    """Return the sketch of a chunk whose first entry has the number `start`. A GPU may get several chunks."""
    if chunk.device.type != "cpu" or kernels.training is None:
        return _fold_several(chunk, start)
    sums = np.zeros(LENGTH, np.float32)
    signs = _signs(chunk.device).numpy()
    kernels.training.fold(chunk.float().numpy(), signs[: len(chunk)], sums)
    cut = -start % LENGTH
    return torch.from_numpy(np.concatenate((sums[cut:], sums[:cut])) * signs[_further_signs(start)])


def _fold_several(part: Tensor, start: int) -> Tensor:
    """Return the sum of the sketches of consecutive chunks, with few kernel launches."""
    size = min(tensors.CHUNK, len(part))
    starts = range(start, start + len(part), size)
    chunks = pad(part, (0, -len(part) % size)).view(-1, size) * _signs(part.device)[:size]
    rows = pad(chunks, (0, -size % LENGTH)).view(len(starts), -1, LENGTH)
    twice = rows.sum(dim=1, dtype=torch.float32).repeat(1, 2)
    rolled = [row.narrow(0, -first % LENGTH, LENGTH) for row, first in zip(twice, starts, strict=True)]
    signs = [_signs(part.device)[_further_signs(first)] for first in starts]
    return (torch.stack(rolled) * torch.stack(signs)).sum(dim=0)


def _further_signs(start: int) -> slice:
    """Select the signs for a chunk's sketch. They make the chunks independent, whose entries have used the same signs."""
    first = crc32(str(start).encode()) % tensors.CHUNK
    return slice(first, first + LENGTH)


def _message(sketch: Array) -> Array:
    message = empty_message()
    if np.isfinite(sketch).all():
        message[:LENGTH] = sketch
        message[FINITE] = 1
    else:
        message[OVERFLOWED] = 1
    return message


def _sum_with_latest(training: Training, own: Array, selection: int) -> Array:
    """Send this rank's message, and add the latest of each other active rank to it. This does not wait.

    The ranks draw their batches independently. So while the model changes slowly, an earlier batch of another rank gives
    this rank's factor the same distribution as the current one would. `selection` identifies the clipped parameters.
    """
    team = training.team
    mailbox = training.job.mailbox()
    mailbox.advance()
    topic = ("sketch", training.number, selection)
    total = own.copy()
    for name in team.names:
        if name == team.own_name:
            continue
        if own[FINITE]:
            team.direct.sent += mailbox.send(name, topic, own)
        latest = mailbox.peek(name, topic)
        if latest is not None:
            total += latest.view(np.float32)
    return total


def _sum_with_relayed(training: Training, own: Array, selection: int) -> Array:
    """Like `_sum_with_latest`, but with the same result in every run."""
    total = own.copy()
    if training.relay is None:  # This rank is returning from a long pause.
        return total
    if own[FINITE]:
        training.relay.offer(selection, own)
    with training.job.guarded():
        for others in training.relay.of_others(selection):
            total += others
    return total
