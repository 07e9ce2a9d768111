"""Clips on the GPU by the norm that `Clipping` would estimate, so that the host need not wait for the backward pass."""

import math
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from decentral.state import Array
from decentral.torch import views
from decentral.torch.loop.optimizer.sketch import LENGTH

EPSILON = 1e-6
"""PyTorch adds this to the norm by which it divides."""


@dataclass(frozen=True)
class Known:
    """What the host knows without this rank's sketch.

    Attributes:
        others: The messages of the other ranks, whose sketches are added to it in this order.
        finite: How many finite gradients they sum.
        spike: An own norm above this counts as common to all ranks.
        returned: The norm that the script gets, if this rank's gradient is finite.
    """

    others: list[Array]
    finite: float
    spike: float
    returned: float


def can_clip(gradients: list[Tensor]) -> bool:
    """Return whether these are plain float32 tensors on one GPU. In another type, the factor would be rounded otherwise."""
    if not gradients or not gradients[0].is_cuda:
        return False
    return set(map(views.form_of, gradients)) == {(Tensor, torch.strided, torch.float32, gradients[0].device)}


def clip(gradients: list[Tensor], sketch: Tensor, max_norm: float, known: Known) -> Tensor:
    """Scale the gradients, or set them to zero if their sketch is not finite. Return the norm for the script."""
    total = sketch.clone()
    if known.others:
        for other in torch.from_numpy(np.stack(known.others)).to(sketch.device, non_blocking=True):
            total += other[:LENGTH]
    own_norm, total_norm = torch.linalg.vector_norm(torch.stack([sketch, total]), dim=1, dtype=torch.float64)
    norm = total_norm / (known.finite + 1)
    norm = torch.where(own_norm > known.spike, torch.maximum(norm, own_norm), norm)
    factor = (max_norm / (norm + EPSILON)).clamp(max=1.0)
    torch._foreach_mul_(gradients, factor.float())
    is_finite = own_norm.isfinite()
    torch._foreach_mul_([g.view(torch.int32) for g in gradients], is_finite.int())  # As a float, NaN would stay NaN.
    return torch.where(is_finite, known.returned, math.inf)
