"""Tell a training that waits for its messages which `parts`, `delay` and `exchange` would hide them.

A rank also waits for slower ranks, which parts do not help. So the ranks find out how long the slowest of them was busy
in each exchange of a window. Only the time beyond that is blamed on the bytes and the latency.
"""

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from decentral import algorithms
from decentral.algorithms.abilities import exchanges_mean
from decentral.algorithms.delay import LONGEST_DELAY, exchanges_in_flight, staleness
from decentral.algorithms.parts import most_parts, parts_of
from decentral.logs import number
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.torch import gpus, tensors
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.ranks.team import Team
from decentral.transport.progress import rest
from decentral.transport.rendezvous import Rendezvous
from decentral.transport.watchdog import watch

SKIPPED = 3
"""The first exchanges are not measured, because they allocate memory and warm up the connections."""
WINDOW = 12
WINDOWS_ON_GPU = 4
"""A measured step waits for its GPU, so only the first windows are measured there."""
LARGE_SHARE = 0.25
"""Advice is given if the messages take this share of the time, and at least `SHORTEST_WAIT` seconds per exchange."""
SHORTEST_WAIT = 0.01
MARGIN = 1.25
"""The link should be idle for a part of each step, because steps vary."""
NEGLIGIBLE = 0.1
"""A wait of this share of a step is not worth more parts."""
RECIPE_BYTES = 2.4 / 8
"""The bytes per parameter and neighbor of the default method under Adam."""


@dataclass(frozen=True)
class Reading:
    """This rank's clock, and its totals of the seconds waited, the seconds of gradients, the bytes sent and `Job.round_trips`."""

    now: float
    waited: float
    gradients: float
    sent: float
    round_trips: float = 0


@dataclass(frozen=True)
class Exchange:
    """The mean of an exchange and its steps.

    Attributes:
        busy: The time in which the slowest rank did not wait.
        gradient: The time from the exchange to the next step of an optimizer. Only this is sure to hide a message.
    """

    seconds: float
    busy: float
    gradient: float
    sent: float
    round_trips: float = 0


class Stopwatch:
    """Measures windows of exchanges. It passes `busy` through the graph, in `reach` exchanges and `lag` for each edge.

    Attributes:
        busy: For each exchange of the window, the longest time that any rank is known not to have waited.
    """

    def __init__(self, reach: int, lag: int = 1):
        self.busy = np.zeros(WINDOW, np.float32)
        self._skipped = SKIPPED * lag
        self._period = self._skipped + WINDOW + reach + 1
        self._exchanges = 0
        self._readings: list[Reading] = []

    def hear(self, busy: Array) -> None:
        np.maximum(self.busy, busy, out=self.busy)

    def note(self, reading: Reading) -> Exchange | None:
        """Record the start of an exchange. Once all ranks' times of a window have arrived, return its mean."""
        position = self._exchanges % self._period - self._skipped
        self._exchanges += 1
        if position < 0:
            self.busy[:] = 0
            self._readings = []
        elif position <= WINDOW:
            self._readings.append(reading)
        if 0 < position <= WINDOW:
            before = self._readings[-2]
            own = (reading.now - before.now) - (reading.waited - before.waited)
            self.busy[position - 1] = max(float(self.busy[position - 1]), own)
        if self._exchanges % self._period:
            return None
        first, last = self._readings[0], self._readings[-1]
        return Exchange(
            seconds=(last.now - first.now) / WINDOW,
            busy=float(self.busy.mean()),
            gradient=(last.gradients - first.gradients) / WINDOW,
            sent=(last.sent - first.sent) / WINDOW,
            round_trips=(last.round_trips - first.round_trips) / WINDOW,
        )


def latency_of(ranks: Ranks, repeats: int = 3) -> float:
    """Return half of the longest round trip from rank 0. This call is COLLECTIVE."""
    ends = []
    for _ in range(repeats):
        rendezvous = Rendezvous(ranks, np.zeros(1))
        begun = time.monotonic()
        with watch("in join()"):
            while not rendezvous.complete():
                rest(time.monotonic() - begun)
        rendezvous.close()
        ends.append(time.monotonic())
    return float(np.diff(ends).min() / 2)


def _messages(by_mean: bool, agents: int) -> float:
    """Return how many parts a rank sends in an exchange, to a mean or on a ring."""
    if by_mean:
        return 2 * (agents - 1) / agents
    return min(2, agents - 1)


def _transfer_seconds(exchange: Exchange, waiting: float, latency: float, method: Any) -> float:
    """Return for how long an exchange occupies the link, given the time for which the ranks wait for it."""
    stages = method.sequential_messages + bool(method.common)
    on_the_way = waiting
    if getattr(method, "delay", False):
        on_the_way += exchange.gradient + (exchanges_in_flight(method) - 1) * exchange.seconds
    return float(np.clip(on_the_way - stages * latency, 0, exchange.seconds))


def _parts_and_delay(exchange: Exchange, transfer: float, latency: float, most: int) -> tuple[int, int]:
    """Return the freshest setting that hides the `transfer` of a whole model and the `latency`, or else the longest delay."""
    settings = []
    longest = min(LONGEST_DELAY, most)
    for delay in range(1, longest + 1):
        room = min(delay * exchange.gradient - latency, exchange.gradient) + NEGLIGIBLE * exchange.busy
        if room <= 0 and delay == longest:
            room = latency / delay  # The latency then sets the time of a step.
        if room > 0:
            settings.append((max(math.ceil(MARGIN * transfer / room), delay), delay))
    parts, delay = min(settings, key=lambda setting: staleness(*setting))
    return min(parts, most), delay


def parts_advice(exchange: Exchange, latency: float, method: Any, entries: int, agents: int, keeps_graph: bool) -> str:
    """Return the advice for a model with so many entries, or an empty string. `keeps_graph` rules out a common model."""
    waiting = exchange.seconds - exchange.busy - 2 * latency * exchange.round_trips
    if waiting < max(SHORTEST_WAIT, LARGE_SHARE * exchange.seconds):
        return ""
    has_mean = exchanges_mean(method)
    by_mean = has_mean or (agents > 2 and not keeps_graph)  # Between two ranks it would only double the latency.
    has_parts = isinstance(method, algorithms.LTADMMCCInner)
    whole_model = RECIPE_BYTES * entries
    if has_parts:
        whole_model = exchange.sent * parts_of(method) / _messages(has_mean, agents)
    seconds_per_byte = _transfer_seconds(exchange, waiting, latency, method) / exchange.sent
    transfer = seconds_per_byte * whole_model * _messages(by_mean, agents)
    if has_parts:  # A link that idles lets short messages pass faster than its rate, so fewer parts are not advised.
        transfer = max(transfer, method.parts * exchange.gradient / MARGIN)
    parts, delay = _parts_and_delay(exchange, transfer, (1 + by_mean) * latency, most_parts(entries))
    if has_parts and by_mean == has_mean and parts <= method.parts and delay <= method.delay:
        return ""
    arguments = f'parts={parts}, delay={delay}, exchange="{"mean" if by_mean else "neighbors"}"'
    caveat = ""
    if not method.optimizer_rule.is_adamw:
        caveat = ", and with a delay SGD needs a lower learning rate"
    return (
        f"the steps wait for messages during {waiting / exchange.seconds:.0%} of their time ({number(waiting)} s per "
        f"exchange, at a latency of {number(1000 * latency)} ms). join(model, optimizer, {arguments}) sends one part of the "
        f"model in each step, beside the next gradients. More parts and a longer delay mix the models more slowly{caveat}"
    )


class Advisor:
    """Watches a training whose ranks are on several hosts, until it has advice."""

    def __init__(self, job: Job, team: Team, latency: float, keeps_graph: bool):
        self._keeps_graph = keeps_graph
        self._job = job
        self._team = team
        self._latency = latency
        self._gradients = 0.0
        self._gradient_begun: float | None = None
        self._windows = 0
        self._waits_for_gpu = False

    @property
    def is_over(self) -> bool:
        return self._waits_for_gpu and self._windows >= WINDOWS_ON_GPU

    def _own_time(self) -> float:
        """Return a clock that stands still in collective calls."""
        return time.monotonic() - self._job.waited

    def begin_gradient(self) -> None:
        self._gradient_begun = self._own_time()

    def end_gradient(self, parameter: torch.Tensor) -> None:
        if self._gradient_begun is None:
            return
        if (gpu := tensors.gpu_of(parameter)) is not None:  # The backward pass must not count as waiting time.
            gpus.record_event(gpu).synchronize()
            self._waits_for_gpu = True
        self._gradients += self._own_time() - self._gradient_begun
        self._gradient_begun = None

    def advice(self, stopwatch: Stopwatch, method: Any, parameters: Iterable[torch.Tensor]) -> str:
        """Record the start of an exchange, and return the advice if there is one."""
        sent, waited = self._team.traffic()
        exchange = stopwatch.note(
            Reading(time.monotonic(), waited + self._job.waited, self._gradients, sent, self._job.round_trips)
        )
        self._windows += exchange is not None
        if exchange is None or not exchange.sent:
            return ""
        entries = sum(tensors.real(p).numel() for p in parameters)
        return parts_advice(exchange, self._latency, method, entries, self._team.ranks.size, self._keeps_graph)
