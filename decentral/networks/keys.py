"""The keys of the problem "torch", and the functions that they name."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from decentral.data.dataset import USE_TASK
from decentral.errors import ConfigError
from decentral.networks.losses import LOSSES
from decentral.registry import own_function

CONVENTION = (
    f"The module must map one tensor (samples, features) to one tensor. For other inputs or outputs, {USE_TASK}"
)
UNREADABLE = (
    f"problem.loss does not show which class the outputs of the module stand for. For your own metrics, {USE_TASK}"
)
MODELS = ("mlp", "cnn", "lenet", "resnet18", "resnet20", "gpt", "lstm")
"""The built-in models, which `models` defines."""


@dataclass(frozen=True)
class TorchLoss:
    """The keys of the [problem] table for a PyTorch module.

    Attributes:
        model: The name of a built-in model (`MODELS`), "file.py:function" or "package.module:function". The function is
            called as `model(features, outputs, **params)` with the input and output sizes, and returns the module.
        loss: "cross-entropy", "mse", or a function of (outputs, targets), as "file.py:function" or "package.module:function".
        l2: The coefficient of the L2 regularizer.
        params: Keyword arguments for the model function.
        crop: Training images are padded with this many zeros on each side, and cropped to their size at a random place.
        flip: Whether training images are mirrored left to right with probability 1/2.
    """

    model: str = ""
    loss: str = "cross-entropy"
    l2: float = 0.0
    params: dict[str, Any] = field(default_factory=dict)
    crop: int = 0
    flip: bool = False

    def __post_init__(self) -> None:
        if not self.model:
            raise ConfigError(
                f'problem "torch" needs problem.model: {", ".join(MODELS)}, or your own, e.g. model = "my_model.py:net"'
            )


def function_of(name: str, key: str) -> Callable[..., Any]:
    """Return the built-in model, "package.module:function" or "file.py:function" that `name` refers to.

    Raises:
        ConfigError: If it cannot be found. The message names the configuration key `problem.<key>`.
    """
    if key == "model" and name in MODELS:
        from decentral.networks import models

        return getattr(models, name)  # type: ignore[no-any-return]
    return own_function(name, f'problem.{key} = "{name}"', LOSSES if key == "loss" else MODELS)


def in_words(error: Exception) -> str:
    """Return the type and message of an exception in one line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
