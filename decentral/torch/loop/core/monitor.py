"""This module sends a short status message to each neighbor with every exchange, for all methods.

The message tells a waiting rank that its neighbor is still training. Once in each cycle of the parts, it carries a sample
of the weights to measure drift. It also forwards requests for a *review*, a collective check of which ranks are active,
which tensors are exchanged, and the learning rates. A review is scheduled late enough for the request to reach every rank.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError
from decentral.state import Array
from decentral.torch.loop.checks.waiting import WINDOW, Stopwatch
from decentral.torch.loop.model import sample
from decentral.torch.loop.model.parameters import Exchanged
from decentral.torch.loop.optimizer.learning_rates import TOLERANCE
from decentral.torch.loop.ranks.team import Team

if TYPE_CHECKING:
    from decentral.transport.channel import Channel

log = logs.Logger(__name__, stderr=True)

STATUS = np.dtype([("step", np.int64), ("review", np.int64), ("rate_change", np.float32), ("busy", np.float32, WINDOW)])
NEVER = 2**62
DRIFTED = 0.3
"""A warning is logged if the relative distance between the weights of two neighbors exceeds this value."""
LASTING = 10
"""The distance must stay above `DRIFTED` for this many samples, or jump from a tenth, as after a load on one rank."""
CYCLES_APART = 3
"""With parts, neighbors always differ by their own steps of about a cycle. This many times as much is still normal."""
EXPLODED = 20
"""The weights have probably diverged if their norm has grown by this factor, and beyond a root mean square of 1."""
SETTLED = 20
"""No warning about drifting weights is logged during this many samples at the start."""


@dataclass
class Agenda:
    """The number of exchanges since the method started, and the exchange after which the next review is due.

    In a review, the ranks that take part in the exchanges check together whether a rank has stopped training, or
    whether the set of exchanged tensors must change.
    """

    exchanges: int = 0
    review: int = NEVER


@dataclass
class Sent:
    """A status message of this rank. The neighbors' are read at the latest before the exchange `read_before`."""

    step: int
    sample: Array
    rate_change: float
    read_before: int


class Monitor:
    """A monitor that exchanges status messages with the neighbors, to check that they are in step and to measure model drift.

    Attributes:
        channel: The channel that carries the messages, or None if only one rank takes part in the exchanges.
        disagreement: The root mean square of the relative distances to the neighbors' models, estimated from a sample of the weights.
        has_exploded: Whether the sample of this rank has grown as `EXPLODED` says.
        stopwatch: It tells waiting for bytes from waiting for slower ranks, whose times the messages carry.
    """

    def __init__(self, team: Team, parameters: dict[str, Exchanged], parts: int):
        self.channel: Channel | None = team.open_channel(0) if team.ranks.size > 1 else None
        self.agenda = Agenda()
        self.disagreement = 0.0
        self._names = team.names
        self._name = team.own_name
        self._comparisons = 0
        self._recent = deque[float](maxlen=LASTING)
        self._parts = parts
        self._lag = team.lag
        self._reach = team.lag * team.channel_graph.diameter_bounds[1]  # the exchanges until all ranks have heard
        self.stopwatch = Stopwatch(self._reach, team.lag)
        self._runs = sample.runs_of(parameters)
        self._unanswered = deque[Sent]()
        self._last_sample: Array | None = None
        self._warned = False
        self._first_size: float | None = None
        self.has_exploded = False

    def request_review(self) -> None:
        if self.agenda.review == NEVER:
            self.agenda.review = self.agenda.exchanges + (1 + self._reach if self.channel else 0)

    @property
    def review_is_due(self) -> bool:
        return self.agenda.exchanges >= self.agenda.review

    def sample(self) -> Array:
        return sample.joined(sample.read(self._runs)).cpu().numpy()  # type: ignore[no-any-return]

    def send(self, step: int, lags: bool, rate_change: float, recent: Array | None = None) -> None:
        """Send this rank's status for `step`, after `read`.

        `lags` means that this rank makes steps without gradients, or did so until recently. Its weights then say
        nothing about drift, so NaN replaces their sample. A `recent` sample spares a wait for the GPU.
        `rate_change` is from `LearningRates.change`, or NaN in a step without a gradient.
        """
        if self.channel is None:
            return
        values = np.zeros(0, np.float32)
        if self.agenda.exchanges % self._parts == 0:
            if recent is None:
                recent = self.sample()
            values = recent
        if lags:
            values = np.full_like(values, np.nan)
        self.agenda.exchanges += 1
        status = np.array([(step, self.agenda.review, rate_change, self.stopwatch.busy)], STATUS)
        message = np.concatenate([status.view(np.uint8), values.view(np.uint8)])
        self._unanswered.append(Sent(step, values, rate_change, self.agenda.exchanges + self._lag))
        self.channel.swap(message)

    def read(self, meanwhile: Callable[[], None] = lambda: None, keep: int = 0) -> None:
        """Wait for the neighbors' status messages, except for those of the last `keep` exchanges.

        `meanwhile` is called during the wait. ConfigError is raised if a message belongs to a different step than this rank's.
        """
        while len(self._unanswered) > keep:
            self._read_oldest(meanwhile)

    def _read_oldest(self, meanwhile: Callable[[], None]) -> None:
        assert self.channel is not None
        sent = self._unanswered.popleft()
        step, own = sent.step, sent.sample
        messages = self.channel.receive(f"in step {step}", meanwhile)
        if not self._unanswered:
            self.channel.drain(f"in step {step}")
        samples = {}
        for rank, message in zip(self.channel.neighbors, messages, strict=True):
            status = message[: STATUS.itemsize].view(STATUS)[0]
            if status["step"] != step:
                raise ConfigError(
                    f"rank {self._name} exchanges in step {step}, and rank {self._names[rank]} in step {status['step']}: "
                    "change peers.every and peers.steps on all ranks at the same step"
                )
            self.agenda.review = min(self.agenda.review, int(status["review"]))
            if abs(status["rate_change"] - sent.rate_change) > TOLERANCE:  # A save may read it early.
                self.agenda.review = min(self.agenda.review, sent.read_before + self._reach)
            self.stopwatch.hear(status["busy"])
            samples[self._names[rank]] = message[STATUS.itemsize :].view(np.float32)
        if len(own):
            self.compare(step, own, samples)

    def compare(self, step: int, own: Array, samples: dict[int, Array]) -> None:
        """Update `disagreement` from samples of this rank's and other ranks' weights, and warn once if they are far apart."""
        distances = {name: _distance(own, other) for name, other in samples.items()}
        distances = {name: distance for name, distance in distances.items() if not math.isnan(distance)}
        if not distances:
            return
        here = self._name
        self._comparisons += 1
        size = float(np.sqrt(np.mean(np.square(own, dtype=np.float64))))
        self._first_size = self._first_size or size
        self.has_exploded = size > max(1.0, EXPLODED * self._first_size)
        self.disagreement = float(np.sqrt(np.mean(np.square([*distances.values()]))))
        far = max(distances, key=distances.__getitem__)
        has_jumped = distances[far] > max(DRIFTED, 10 * max(self._recent, default=0))
        self._recent.append(distances[far])
        normal = DRIFTED
        if self._parts > 1 and self._last_sample is not None:
            normal = max(DRIFTED, CYCLES_APART * _distance(own, self._last_sample))
        self._last_sample = own
        has_drifted = has_jumped or min(self._recent) > normal
        if self._comparisons > SETTLED and has_drifted and here < far and not self._warned:
            self._warned = True
            log.warning(
                f"step {step}: ranks {here} and {far} have drifted apart, by {distances[far]:.0%} in a sample of the weights. "
                "Exchange more often, take a denser graph or lower the learning rate; load weights on all ranks or on none"
            )

    def is_awaited(self, *rank: int) -> bool:
        """Return whether any neighbor, or the given rank, has begun an exchange that this rank has not."""
        return self.channel is not None and self.channel.unexpected(*rank)


def _distance(one: Any, other: Any) -> float:
    one, other = one.astype(np.float64), other.astype(np.float64)
    with np.errstate(invalid="ignore"):  # the method reports a model that has diverged
        return math.sqrt((one - other) @ (one - other) / max(one @ one, other @ other, 1e-60))
