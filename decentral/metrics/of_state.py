"""The metrics that need more than the models. They are evaluated right after their round, which the next one overwrites."""

import copy
import dataclasses
from annotationlib import Format
from collections.abc import Callable
from inspect import Parameter, signature
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, DivergedError, TransportError
from decentral.neighborhood.error_tally import ErrorTally, squared_norms
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood


def reads_state(function: Callable[..., Any]) -> bool:
    """Whether the first parameter of a user's metric is called `state`."""
    try:
        return next(iter(signature(function, annotation_format=Format.FORWARDREF).parameters), "") == "state"
    except ValueError:  # Some functions in C have no signature.
        return False


@dataclasses.dataclass(frozen=True)
class StateMetric:
    """A user's function of the method's state. `what` names it in error messages."""

    function: Callable[..., Any]
    what: str

    def value(self, state: Any, hood: Neighborhood) -> float:
        """Return the mean of the agents' numbers, or the squared norm of the mean of their rows. COLLECTIVE."""
        with hood.uncounted():
            values = self._of_agents(_read_only(state), hood)
        rows = values.reshape(hood.n, -1)
        mean = hood.exact_mean(rows)
        is_column = rows.shape[1] == 1 and state.x.shape[1] > 1  # as `keepdims` and `hood.total` give numbers
        if values.ndim == 1 or is_column:
            return float(mean[0, 0])
        return float(squared_norms(mean)[0])

    def _of_agents(self, state: Any, hood: Neighborhood) -> Array:
        """Call the function, and raise ConfigError unless it returns numbers for each local agent."""
        try:
            returned = self._call(state, hood)
            if hood.device is not None and isinstance(returned, type(state.x)):
                returned = hood.take(returned)
            values = np.asarray(returned)
        except TransportError, DivergedError:  # The run deals with them as with those of a round.
            raise
        except Exception as error:  # A user's function may raise anything.
            raise ConfigError(f"{self.what} raised {type(error).__name__}: {error}") from None
        if values.shape[:1] != (hood.n,) or not values.size or values.dtype.kind not in "biuf":
            found = f"an array of shape {values.shape}" if values.shape else f"{returned!r:.40}"
            raise ConfigError(
                f"{self.what} returned {found}: return a number or a row for each of the {hood.n} agents of this process. "
                "hood.total(z) sums the rows of an agent's arcs, and hood.own(u) leaves out those of its neighbors"
            )
        return values.astype(np.float64, order="C")

    def _call(self, state: Any, hood: Neighborhood) -> Any:
        _, *others = signature(self.function, annotation_format=Format.FORWARDREF).parameters.values()
        if any(one.name == "hood" and one.kind is not Parameter.POSITIONAL_ONLY for one in others):
            return self.function(state, hood=hood)
        if others and others[0].default is Parameter.empty:
            return self.function(state, hood)
        return self.function(state)


def _read_only(value: Any) -> Any:
    """Return a state, or a part of one, through which the original cannot be changed."""
    if isinstance(value, np.ndarray):
        view = value.view()
        view.flags.writeable = False
        return view
    if isinstance(value, list):
        return [_read_only(item) for item in value]
    if dataclasses.is_dataclass(value):
        twin = copy.copy(value)
        for field in dataclasses.fields(value):
            content = _read_only(getattr(value, field.name))
            object.__setattr__(twin, field.name, content)  # The class may be frozen.
        return twin
    if value is None:
        return None
    return value.copy()  # An array on a device cannot be locked.


def compression_error(tally: ErrorTally, hood: Neighborhood) -> float:
    """Return the squared errors of all compressions of a round, per agent. COLLECTIVE."""
    of_agents = hood.exact_mean(tally.of_agents[:, None])
    return float(of_agents[0, 0] + tally.of_server / hood.graph.n_agents)
