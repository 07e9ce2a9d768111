"""The built-in losses of `problem.loss`, and that of distillation."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor


LOSSES = ("cross-entropy", "mse")


def cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean of −log softmax(outputs)[target] over the samples.

    `outputs` has shape (B, classes), and `targets` is int64 of shape (B,). For text, the shapes are (B, T, classes)
    and (B, T), with T positions.
    """
    # PyTorch's implementation is slower under vmap.
    return (outputs.logsumexp(dim=-1) - outputs.gather(-1, targets[..., None])[..., 0]).mean()


def cross_entropy_alone(outputs: Tensor, targets: Tensor) -> Tensor:
    """Compute `cross_entropy` with PyTorch's implementation, which is faster outside vmap."""
    from torch.nn import functional

    return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())


def soft_cross_entropy(temperature: float, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the distillation loss −τ² Σ_c T_c log softmax(outputs/τ)_c, averaged over the samples.

    τ is the temperature, and T the target probabilities. Up to a constant, this is τ² KL(T ‖ softmax(outputs/τ)).
    """
    return -(temperature**2) * (targets * (outputs / temperature).log_softmax(dim=-1)).sum(dim=-1).mean()


def mse(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean squared error. `outputs` has shape (B,) or (B, 1), and `targets` has shape (B,)."""
    return (outputs.reshape(targets.shape) - targets).square().mean()
