"""Check on a few samples that a module and its loss can be trained."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import isclose

import torch
from torch import Tensor, nn

from decentral import logs
from decentral.data.dataset import USE_TASK
from decentral.errors import ProblemError
from decentral.networks.array_model import ArrayModel, Weights, each_gradient
from decentral.networks.keys import CONVENTION, in_words
from decentral.networks.losses import cross_entropy
from decentral.networks.training_mode import TrainingMode, is_random
from decentral.registry.seeding import torch_seeded

log = logs.Logger(__name__)
NOT_REPEATABLE = (
    "the loss differs between two calls on the same samples: a random layer must draw from PyTorch's default "
    "generator, and only if self.training is true"
)


def needs_training_mode(mode: TrainingMode, model: ArrayModel, X: Tensor, y: Tensor) -> bool:
    """Whether training differs from evaluation. If so, check that its steps can be repeated."""
    module = model.module
    start = model.start
    at = torch.arange(3) % len(y)
    samples = X[at] + 0.01 if X.is_floating_point() else X[at]  # Zeros would hide dropout.

    def loss(row: Tensor) -> Tensor:
        return model.mean_loss(model.weights(row), samples, y[at])

    before = {name: buffer.clone() for name, buffer in module.named_buffers()}
    losses = []
    try:
        if not mode.reason and not is_random(loss, start):
            return False
        for _ in range(2):
            with torch_seeded(0, start.device):
                losses.append(loss(start))
    except Exception as error:  # User code may raise anything.
        if not mode.reason:  # A later check reports the error.
            return False
        raise ProblemError(f"the module or its loss fails in training mode: {in_words(error)}. {CONVENTION}") from error
    mode.prepare(module, torch.from_numpy(mode.start))
    check_buffers(module, before)
    if losses[0].isfinite().all() and not torch.equal(*losses):
        raise ProblemError(NOT_REPEATABLE)
    mode.reason = mode.reason or "a random layer"
    return True


@dataclass(frozen=True)
class Probe:
    """What a few samples show: their outputs, the memory of their activations, and the result of `is_plain_mean`."""

    outputs: Tensor
    bytes_per_sample: int
    is_plain_mean: bool


def probe(model: ArrayModel, X: Tensor, y: Tensor, classes: int) -> Probe:
    """Check on a few samples that the loss is stateless, deterministic and a mean over samples."""
    mode = model.training_mode
    statistics = torch.from_numpy(mode.start) if mode and mode.norms else None
    weights = Weights(model.parts(model.start), statistics).tracked()
    version = model.start._version
    held: list[int] = []

    def hold(t: Tensor) -> Tensor:
        held[-1] += t.nbytes
        return t.detach()  # An output that held its own node would never be freed.

    before = {name: buffer.clone() for name, buffer in model.module.named_buffers()}
    try:
        outputs = model.outputs(weights, X)
        with torch.autograd.graph.saved_tensors_hooks(hold, lambda t: t):
            for i in range(len(y)):
                held.append(0)
                model.mean_loss(weights, X[i : i + 1], y[i : i + 1])
            held.append(0)
            loss = model.mean_loss(weights, X, y)
        again = model.mean_loss(weights, X, y)
        shape = tuple(outputs.shape)
        alone = torch.cat([model.outputs(weights, one).reshape(-1, *shape[1:]) for one in X.split(1)])
    except Exception as error:  # User code may raise anything.
        raise ProblemError(
            f"the module or its loss fails on an input of shape {tuple(X.shape)}: {in_words(error)}. {CONVENTION}"
        ) from error
    has_score_per_class = shape == (*y.shape, classes)
    if classes and model.loss is cross_entropy and not has_score_per_class:
        raise ProblemError(
            f"the module returns outputs of shape {shape} for {len(y)} samples, but {classes} classes need "
            f"{(*y.shape, classes)}. For other outputs, give your own loss, or {USE_TASK}"
        )
    if model.start._version != version:
        raise ProblemError(
            "the forward pass changes a parameter, as Embedding(max_norm=...) does, but only the method may: "
            "compute with a copy"
        )
    check_buffers(model.module, before)
    check_loss(loss, again, weights)
    try:
        is_plain = is_plain_mean(model.loss, outputs.detach(), alone.detach(), y, classes)
    except (RuntimeError, IndexError) as error:
        raise ProblemError(f"the loss fails on some targets: {in_words(error)}. {CONVENTION}") from error
    return Probe(outputs.detach(), max(1, (held[-1] - held[0]) // max(1, len(y) - 1)), is_plain)


def may_branch(model: ArrayModel) -> bool:
    """Whether a user's code is called, which may read `self.training`."""
    if isinstance(model.loss, nn.Module):
        return True
    return any(not type(layer).__module__.startswith(("torch.nn.", "decentral.")) for layer in model.module.modules())


def evaluation_outputs(model: ArrayModel, X: Tensor, y: Tensor, probed: Tensor) -> Tensor:
    """Return the outputs that metrics will get for X. Those of `probe` remain if evaluation mode gives unusable ones."""
    if model.training_mode:
        return probed
    with suppress(Exception), model.evaluating():  # User code may raise anything.
        outputs = model.outputs(model.weights(model.start), X)
        if outputs.shape == probed.shape and model.loss(outputs, y).ndim == 0:
            return outputs
    model.can_evaluate = False
    log.warning(
        "in evaluation mode the module fails, or its outputs do not fit the loss, so metrics and predictions use "
        f"training mode. To evaluate in your own way, {USE_TASK}"
    )
    return probed


def check_buffers(module: nn.Module, before: dict[str, Tensor]) -> None:
    for name, buffer in module.named_buffers():
        if not buffer.equal(before[name]):
            raise ProblemError(
                f'the module changes its buffer "{name}", but agents keep only the statistics of the BatchNorm and '
                f"InstanceNorm layers of torch.nn: use those, GroupNorm or LayerNorm, or {USE_TASK}"
            )


def check_loss(loss: Tensor, again: Tensor, weights: Weights) -> None:
    """Check that the loss at these weights is a number with a finite gradient, and equals a second call."""
    if loss.ndim or not loss.requires_grad:
        what = f"has shape {tuple(loss.shape)}" if loss.ndim else "does not depend on the parameters"
        raise ProblemError(f"the loss {what}: give the mean over samples, a number, without detach() or no_grad()")
    values = [loss.detach()]
    each_gradient(loss, weights.parameters, lambda _, gradient: values.append(gradient.sum()))
    if not all(value.isfinite() for value in values):
        raise ProblemError(
            "the loss or its gradient is not finite at the start: check the initialization and the scale of the data"
        )
    if again.item() != loss.item():
        raise ProblemError(NOT_REPEATABLE)


def is_plain_mean(
    loss: Callable[[Tensor, Tensor], Tensor], outputs: Tensor, alone: Tensor, y: Tensor, classes: int
) -> bool:
    """Whether the loss of a batch is the mean of its samples' losses. Warn of a weighted mean, and refuse a sum.

    Args:
        outputs: The detached outputs for a batch with the targets y.
        alone: The same, computed sample by sample.
    """
    value = loss(outputs, y)
    if value.requires_grad:
        log.warning(f"the loss has parameters, which are not trained: make them part of the module, and {USE_TASK}")
    doubled = loss(torch.cat([alone, alone]), torch.cat([y, y])).item()
    if not isclose(value.item(), doubled, rel_tol=1e-4):
        raise ProblemError(
            f"the loss of {len(y)} samples is {value.item():.6g}, but {doubled:.6g} if each is computed alone and counted "
            f"twice: give a mean over samples, of outputs that do not depend on the other samples, or {USE_TASK}"
        )
    if classes and y.ndim == 1:  # The answer must not depend on the classes that this rank has.
        y = torch.arange(max(classes, len(y))) % classes
        y = y[:1000]
        outputs = outputs[torch.arange(len(y)) % len(outputs)]
    mean = sum(loss(outputs[i : i + 1], y[i : i + 1]).item() for i in range(len(y))) / len(y)
    if isclose(mean, loss(outputs, y).item(), rel_tol=1e-4):
        return True
    log.warning(
        "the loss is normalized in each batch, as with class weights or ignore_index. Reported losses are means over "
        f"batches, weights cancel in a batch of one class, and errors count every class. For your own metrics, {USE_TASK}"
    )
    return False
