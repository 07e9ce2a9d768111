"""This module defines the interface between the training of a model and the communication of its method."""

from contextlib import AbstractContextManager
from typing import Any, Protocol

import torch

from decentral.torch.loop.model.parameters import Exchanged
from decentral.torch.loop.model.shadow import Shadow
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.ranks.team import Team


class Engine(Protocol):
    """An engine exchanges one rank's parameters with its neighbors, for a fixed set of parameters and of active ranks.

    The active ranks are those that currently train the model. `Training` creates a new engine whenever either set
    changes. All active ranks then have equal parameters, except in the elastic mode of `pairs`. The dual variables are
    kept in the `Correction`, and outlive the engine.
    To add a method, implement this protocol and list it in `joining.ENGINES` and `traits.TRAITS`.

    Attributes:
        method: The method, with a value in place of every "auto".
        delay: Whether an exchange is completed only after a further gradient has been computed.
    """

    method: Any
    delay: bool

    def __init__(
        self, team: Team, parameters: dict[str, Exchanged], correction: Correction, saved: dict[str, Any] | None = None
    ):
        """Start the method, or resume it from `saved`, a result of `state_dict`. All ranks of `team` must call this.

        Raises:
            KeyError, ValueError, RuntimeError: If the saved state belongs to a different model, graph or memory format.
        """

    def describe(self) -> str:
        """Return the summary of traffic and extra memory that `join` logs after the method's name, or an empty string."""
        return ""

    def exchange(self, step: int, idle: bool) -> None:
        """Start the exchange of a step by sending this rank's messages.

        `idle` means that the rank has computed no gradient.

        Raises:
            DivergedError: If a parameter holds NaN or infinity.
        """

    def count_step(self) -> None:
        """Count a step that has no exchange."""
        return

    def receive(self) -> None:
        """Wait for the messages that `finish` leaves to later steps. They are kept, and belong to the `state_dict`."""
        return

    def pending(self) -> list[torch.Tensor]:
        """Return the parameters that must be updated before the next step, in the order of their updates."""
        return []

    def finish(self, until: torch.Tensor | None = None) -> None:
        """Wait for the neighbors' messages and update the parameters.

        If `until` is given, the engine may return as soon as that parameter has been updated.
        """
        return

    def outside_step(self, shadow: Shadow) -> AbstractContextManager[None]:
        """Return a context in which `exchange` and `finish` do not change the weights that the training script sees.

        The engine defers its updates of the weights, or applies them to the copy that `shadow` holds.
        """

    def poll(self, shadow: Shadow) -> None:
        """Send any replies that neighbors are waiting for, without blocking.

        It is called while this rank waits for something else. `shadow` tells whether the script has replaced the weights.
        """
        return

    def state_dict(self) -> dict[str, Any]:
        """Return the method's communication state between two exchanges, without copying its tensors."""

    def close(self) -> None:
        """Release the buffers and the communication state of the method."""
