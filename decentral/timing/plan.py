"""The seconds of a run that has not begun, from a few trial rounds."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.extrapolation import SUM_BYTES
from decentral.algorithms.parts import parts_of
from decentral.estimators.site_batches import each_agent
from decentral.experiment.network_tables import NetworkTable
from decentral.loop import Setup, rounds
from decentral.neighborhood.unreliable import Unreliable
from decentral.state import Array
from decentral.timing.links import Links
from decentral.timing.replay import WINDOW, Replay, Traffic
from decentral.timing.timeline import Pace, Timeline
from decentral.timing.turns import Turns, work_of

MOST = 1000
"""A method that sends nothing in this many rounds is assumed never to send."""
MEASURED_PARTS = 32
"""The rounds of so many parts of a model stand for all."""
SETTLING = 16
"""The first rounds of `pairs` are not typical, because it repairs most blocks until it knows the partners' distance."""


@dataclass(frozen=True)
class Hardware:
    """The links, and the seconds of a sample gradient on each agent or on all alike."""

    links: Links
    t_g: Array | float


@dataclass(frozen=True)
class Plan:
    """The turns of a run, and the traffic and the local steps of its average round."""

    turns: Turns
    traffic: Traffic
    steps: float = 1

    def seconds(self, hardware: Hardware, count: int = WINDOW) -> float:
        """Return the mean seconds of the first `count` rounds."""
        method = self.turns.method
        share = min(method.vectors, 1) or 1  # of the rounds that communicate
        exchanges = max(round(count * share), 1)
        traffic = replace(self.traffic, gradients=self.traffic.gradients / share, nbytes=self.traffic.nbytes / share)
        timeline = Timeline(self.turns.graph, Pace.of(method), hardware.links)
        times = Replay(timeline, self.turns, hardware.t_g).rounds(0, exchanges, traffic)
        return float(times[-1] * share / exchanges)

    def with_bytes(self, nbytes: float) -> Plan:
        return replace(self, traffic=replace(self.traffic, nbytes=nbytes))

    def mean_round(self) -> tuple[float, float]:
        """Return the gradients and the bytes of all agents together in an average round."""
        count = self.turns.period or WINDOW
        work, messages = self.turns.totals(0, count)
        nbytes = self.traffic.nbytes * messages / count
        if self.turns.extrapolate_every:
            nbytes += 2 * SUM_BYTES * self.turns.graph.n_agents / self.turns.extrapolate_every
        return self.traffic.gradients * work / count, nbytes


@dataclass(frozen=True)
class Trial:
    """What a few rounds have shown.

    Attributes:
        first_bytes: What all agents sent before the first round.
        is_average: Whether the bytes are not those of one measured round.
        state: The method's state after them.
    """

    plan: Plan
    first_bytes: float
    is_average: bool
    state: Any


def try_rounds(setup: Setup) -> Trial:
    """Compute rounds until each part of the model has been sent. COLLECTIVE."""
    method = _typical(setup.method)
    hood = setup.hood

    def counters() -> Array:
        return hood.sum(np.array([setup.oracle.evaluations.sum(), hood.wire_bytes, hood.down_bytes], np.float64))

    running = rounds(replace(setup, method=method, first=0), MOST)
    _, state = next(running)
    _, first_bytes, first_down_bytes = counters()
    wanted = min(parts_of(method), MEASURED_PARTS)
    first = 1  # Several methods do more or less in round 0.
    if method.matchings:
        first = wanted = SETTLING
    for _ in range(first):
        next(running)
    before = counters()
    vectors_before = hood.vectors
    for k, _ in running:
        count = k - first
        gradients, nbytes, down_bytes = counters() - before
        moved = int(hood.max(np.array([float(hood.vectors - vectors_before)]))[0])
        if moved >= wanted and (nbytes or not setup.graph.n_arcs):
            break

    turns = _turns(setup, method, averages=bool(down_bytes))
    expected_bytes = nbytes
    if method.vectors < 1:  # It sends in random rounds.
        expected_bytes *= method.vectors * count / max(moved, 1)
    steps: float = local_steps_of(method)
    if not getattr(setup.method, "fixed_steps", True):  # The trial has rounded the expected number.
        steps = 1 / method.probability
    gradients *= steps / local_steps_of(method)
    traffic = Traffic.of(turns, first, count, gradients, expected_bytes, down_bytes / (nbytes or 1))
    return Trial(Plan(turns, traffic, steps), first_bytes - first_down_bytes, method.vectors != moved, state)


def _typical(method: Any) -> Any:
    """Return the method without settings that make a single round unusually short or long."""
    typical = {"fixed_steps": True, "alone": 0}
    return replace(method, **{name: value for name, value in typical.items() if hasattr(method, name)})


def _turns(setup: Setup, method: Any, averages: bool) -> Turns:
    """COLLECTIVE."""
    hood = setup.hood
    work = np.zeros(setup.graph.n_agents)
    estimators = each_agent(setup.oracle.estimator, setup.graph.n_agents)
    work[hood.agents] = work_of(
        [estimators[agent] for agent in hood.agents], setup.problem.sizes, local_steps_of(method)
    )
    weights = setup.weights
    sleep = 0.0
    if isinstance(weights, Unreliable):
        sleep = weights.sleep
        weights = weights.reliable
    failures = NetworkTable(sleep=sleep)
    if hood.meter is not None:
        failures = NetworkTable(hood.meter.loss, hood.meter.burst, sleep)
    return Turns(weights, method, averages, hood.sum(work), hood.seed, failures, setup.extrapolate_every)
