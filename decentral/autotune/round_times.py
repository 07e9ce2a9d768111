"""The seconds of a round: measured on the run's ranks, or modelled on a network."""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from decentral.autotune.method import Method
from decentral.compressors.auto import Auto
from decentral.estimators import Oracle
from decentral.graph import Graph
from decentral.loop import Setup, rounds
from decentral.state import Agents, Array
from decentral.timing.links import Switch
from decentral.timing.plan import Hardware, try_rounds

TIMING_SECONDS, TIMING_TURNS, TIMING_WINDOW = 0.08, 3, 0.0005
"""The seconds of timing per candidate, the most passes over all candidates, and the seconds of one timing window."""
TIMED_ROUNDS = 64
"""The timing restarts a method after this many rounds: some methods shrink a scale in every round, and would fail later."""


def seconds_per_round(setup: Setup, methods: list[Method], network: Auto | Hardware) -> list[float]:
    """Return the seconds of each method, which are the same on all ranks. The run's counters are not affected. COLLECTIVE.

    On `Hardware` they are modelled. Otherwise they are measured, and a given latency or bandwidth adds its modelled time.
    """
    if isinstance(network, Hardware):
        seconds = _modelled(setup, methods, network)
    else:
        seconds = _seconds(setup, methods)
        if network != Auto():
            seconds += _modelled(setup, methods, switch_of(network, setup.graph))
    setup.hood.forget()
    return [float(one) for one in seconds]


def switch_of(auto: Auto, graph: Graph) -> Hardware:
    """Return the network that the keys of the compressor describe. Its gradients take no time."""
    return Hardware(Switch(graph.n_agents, auto.bandwidth or np.inf, auto.latency or 0.0), t_g=0.0)


def _modelled(setup: Setup, methods: list[Method], hardware: Hardware) -> Array:
    """Each method's modelled seconds per round. COLLECTIVE."""
    return np.array([try_rounds(replace(setup, method=method)).plan.seconds(hardware) for method in methods])


def gradient_seconds(setup: Setup) -> float:
    """Measure the seconds of a round's gradients on the slowest rank. COLLECTIVE."""
    timed = _TimedOracle(setup)
    return min(gradients for _, gradients in _windows(replace(setup, oracle=timed), timed, warm=False))


def _seconds(setup: Setup, methods: list[Method]) -> Array:
    """Each method's seconds per round on the slowest rank. COLLECTIVE.

    Gradients cost the same for all candidates and may dominate, so they are timed separately and pooled. The rest is
    measured in turns, which tells the candidates apart even if the speed of the machine drifts.
    """
    timed = _TimedOracle(setup)
    gradients, rest = np.inf, np.full(len(methods), np.inf)
    used, turn = 0.0, 0
    while turn < 2 or (turn < TIMING_TURNS and used < TIMING_SECONDS * len(methods)):
        for i, method in enumerate(methods):
            windows = _windows(replace(setup, method=method, oracle=timed), timed, turn > 0)
            gradients = min(gradients, *(g for _, g in windows))
            rest[i] = min(rest[i], *(max(0.0, total - g) for total, g in windows))
            used += sum(total for total, _ in windows)
        turn += 1
    return gradients + rest


def _windows(setup: Setup, timed: _TimedOracle, warm: bool) -> list[tuple[float, float]]:
    """Time a method in windows of consecutive rounds.

    The first round determines the length of the windows. Its own time counts only if its buffers already exist (`warm`).

    Returns:
        For each window, the seconds per round in total and for gradients.
    """
    hood = setup.hood
    done = 0
    k, count = TIMED_ROUNDS, 1  # this k makes the first window start the method
    left = TIMING_SECONDS / TIMING_TURNS
    windows: list[tuple[float, float]] = []
    while not windows or left > 0:
        if k + count > TIMED_ROUNDS:
            running = rounds(setup, TIMED_ROUNDS)
            k, _ = next(running)
        hood.max(np.zeros(1))  # a barrier
        spent_before, start = timed.spent, time.perf_counter()
        for _ in range(count):
            k, state = next(running)
        hood.take(state.x)  # waits for a device
        total, gradients = hood.max(
            np.array([time.perf_counter() - start, timed.spent - spent_before]) / count
        ).tolist()
        done += count
        if done > 1 or (warm and total > TIMING_WINDOW):
            windows.append((total, gradients))
            left -= total * count
        count = int(np.clip(TIMING_WINDOW / max(total, 1e-9), 1, TIMED_ROUNDS))
    return windows


class _TimedOracle(Oracle):
    """Computes real gradients and adds their time to `spent`, but always returns the first, so nothing diverges."""

    allows_compiled_steps = True

    def __init__(self, setup: Setup):
        real = setup.oracle
        super().__init__(real.problem, real.estimator, real.agents, real.seed)
        x = setup.hood.give(setup.start.copy())
        self.hood, self.spent, self.gradient = setup.hood, 0.0, real(real.init(x), x, 0)

    def begin(self, memory: Any, x: Agents, k: int, who: Array | None = None) -> None:
        self.timed(x, lambda: super(_TimedOracle, self).begin(memory, x, k, who))

    def __call__(self, memory: Any, x: Agents, k: int, t: int = 0) -> Agents:
        self.timed(x, lambda: super(_TimedOracle, self).__call__(memory, x, k, t))
        return self.gradient.copy() if self.who is None else self.gradient[self.who]

    @cached_property
    def compiled_steps(self) -> Any:
        kernel = super().compiled_steps
        return kernel and _TimedSteps(kernel, self, kernel.fewest_steps)

    def _on_participants(self, memory: Any, work: Callable[[Oracle, Any], Any]) -> Any:
        return self.timed(self.gradient, lambda: super(_TimedOracle, self)._on_participants(memory, work))

    def timed(self, x: Agents, work: Callable[[], Any]) -> Any:
        """Return the result of `work`. If it calls this method again, its time counts once."""
        self.hood.take(x[:1, :1])  # waits for a device
        spent_before, start = self.spent, time.perf_counter()
        result = work()
        self.hood.take(x[:1, :1])
        self.spent = spent_before + time.perf_counter() - start
        return result


@dataclass(frozen=True)
class _TimedSteps:
    """Times the compiled steps on a copy of the models. These move by the oracle's first gradient."""

    kernel: Any
    oracle: _TimedOracle
    fewest_steps: int

    def take(self, memory: Any, x: Agents, *arguments: Any) -> Any:
        models = x.copy()
        x -= self.oracle.gradient
        return self.oracle.timed(models, lambda: self.kernel.take(memory, models, *arguments))
