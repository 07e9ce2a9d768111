"""The mean gradient of the ranks of a host, for `agent="host"`.

It is computed when it is first needed: by a `GradScaler`, by clipping or by the optimizer. So a step pays for it once,
however many backward passes it accumulates.
"""

import weakref
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from decentral.torch import tensors
from decentral.torch.loop.ranks.siblings import Siblings

BUCKET = 1 << 23
"""Gradients are copied together until they have this many entries. A larger one is averaged in place."""


class HostGradients:
    """Averages gradients over `siblings`, and remembers which of them are means already."""

    def __init__(self, siblings: Siblings):
        self._siblings = siblings
        # By parameter: its gradient, and that one's version.
        self._means: dict[int, tuple[weakref.ref[Tensor], int]] = {}

    @contextmanager
    def averaged(self, parameters: list[Tensor]) -> Iterator[None]:
        """Give the parameters their mean gradients, which the block may change in the same way on all ranks."""
        if self._siblings.size == 1 or not parameters:
            yield
            return
        self._average(parameters)
        yield
        for p in parameters:
            if p.grad is not None:
                self._means[id(p)] = weakref.ref(p.grad), p.grad._version

    def before_step(self, parameters: list[Tensor]) -> None:
        """Average the gradients for their last use. A CUDA graph may write the next ones without changing a version."""
        if self._siblings.size > 1:
            self._average(parameters)
            for p in parameters:
                self._means.pop(id(p), None)

    def _status(self, p: Tensor) -> tuple[bool, int]:
        """Return whether the parameter has a gradient of this rank alone, and its sparse dimensions."""
        if p.grad is None:
            return False, 0
        if id(p) in self._means:
            reference, version = self._means[id(p)]
            if version == p.grad._version and reference() is p.grad:
                return False, 0
        return True, p.grad.sparse_dim()

    @torch.no_grad()
    def _average(self, parameters: list[Tensor]) -> None:
        statuses = self._siblings.largest([self._status(p) for p in parameters])
        shared = tensors.overlapping([p.grad for p in parameters])
        alike = defaultdict(list)
        for p, (is_new, _) in zip(parameters, statuses, strict=True):
            if not is_new:
                continue
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            elif p.grad.is_sparse:
                p.grad = p.grad.to_dense()
            elif id(p.grad) in shared:
                p.grad = p.grad.clone()
            alike[p.grad.dtype, p.device].append(tensors.real(p.grad))
        for gradients in alike.values():
            for bucket in _buckets(gradients):
                self._average_bucket(bucket)
        for p, (_, sparse_dimensions) in zip(parameters, statuses, strict=True):
            if sparse_dimensions:
                p.grad = p.grad.to_sparse(sparse_dimensions)

    def _average_bucket(self, gradients: list[Tensor]) -> None:
        if len(gradients) == 1 and gradients[0].is_contiguous():
            self._siblings.average(gradients[0].view(-1))
            return
        vector = torch.cat([gradient.reshape(-1) for gradient in gradients])
        self._siblings.average(vector)
        means = vector.split([gradient.numel() for gradient in gradients])
        torch._foreach_copy_(gradients, [mean.view_as(like) for mean, like in zip(means, gradients, strict=True)])


def _buckets(gradients: list[Tensor]) -> list[list[Tensor]]:
    buckets: list[list[Tensor]] = []
    room = 0
    for gradient in gradients:
        if gradient.numel() >= room:
            buckets.append([])
            room = BUCKET
        buckets[-1].append(gradient)
        room -= gradient.numel()
    return buckets
