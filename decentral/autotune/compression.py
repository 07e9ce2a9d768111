"""`compressor = "auto"`: measure at the start of a run whether compression pays, and with how many bits.

A digit is a tenfold reduction of the error. The candidate with the smallest product of two numbers wins:

    seconds per round   of the method itself, on the run's problem, ranks and network, plus what a network with the
                        configured latency and bandwidth would add. If only [time] describes links: the modelled seconds
    rounds per digit    of the error ‖∇F(x̄)‖² + (L²/N) Σ_i ‖x_i − x̄‖², over four to six digits of the run itself. If
                        that takes too long: on a synthetic surrogate with the run's L, μ, graph and weights

Twice that error bounds the mean of ‖∇F(x_i)‖². ‖∇F(x̄)‖² alone would say too little, since a compressor acts on the
disagreement. If L is unknown, as for a neural network, the error is the larger of F at x̄ and F at the iterate of
agent 0, because the gradient is small on plateaus too.

If the rounds cannot be measured, only 8 bits and no compression are compared, and their rounds are taken to be equal.
A candidate stops once it has cost more than a finished one. The measurement does not affect the run or its counters.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral import compressors
from decentral.algorithms.base import Algorithm
from decentral.algorithms.facts import Facts
from decentral.algorithms.parts import parts_of
from decentral.autotune.forecast import crossing
from decentral.autotune.method import Method
from decentral.autotune.surrogate import ExactOracle
from decentral.compressors.auto import Auto
from decentral.compressors.rotated import SHORTEST
from decentral.errors import DecentralError
from decentral.estimators import Oracle
from decentral.graph import Graph, MixingMatrix
from decentral.kernels.primal_dual import BLOCK
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess, Neighborhood
from decentral.problems.pooled import objective
from decentral.random import Key, Purpose
from decentral.state import Agents, Array
from decentral.timing.links import Switch
from decentral.timing.plan import Hardware, try_rounds

Rounds = list[tuple[float, bool]]
"""For each candidate, the `rounds` and `stopped` of its `Prediction`."""
SECONDS, FIRST_CANDIDATE_SHARE = 1.0, 1 / 3
"""The seconds for the whole choice, and the first candidate's share of what is left after timing the rounds."""
TIMING_SECONDS, TIMING_TURNS, TIMING_WINDOW = 0.08, 3, 0.0005
"""The seconds of timing per candidate, the most passes over all candidates, and the seconds of one timing window."""
TIMED_ROUNDS = 64
"""The timing restarts a method after this many rounds: some methods shrink a scale in every round, and would fail later."""
MIN_MEASURED_ROUNDS = 4
"""Convergence is measured on the real problem only if there is time for this many rounds."""
ERROR_DIGITS, LOSS_DIGITS = (4, 6), (1, 2)
"""The minimum and maximum digits that are measured, of the error and of F. Fewer could hide a late divergence."""
COST_TIE = 0.01
"""The relative difference in cost that timing cannot resolve."""
CANDIDATE_DIVERGED, MAX_SQUARED_NORM = 100.0, 1e20
"""A compressor has diverged at this relative error times the number of agents, or at this Σ ‖x_i‖², long before an overflow."""
SYNTHETIC_WIDTH, SYNTHETIC_ROUNDS, SYNTHETIC_AGENTS, SYNTHETIC_CONDITION = 512, 120, 64, 50.0
"""The limits of the synthetic surrogate's dimension, rounds, agents and L/μ, which keep its run short."""


def candidates(method: Method, facts: Facts) -> tuple[list[dict[str, Any]], list[Any], list[str]]:
    """Return the compressors to compare.

    Returns:
        Their configuration tables, the method tuned for each, and a message for each compressor that was skipped because
        the method would warn about it.
    """
    tables: list[dict[str, Any]] = []
    methods: list[Method] = []
    excluded = []
    quantizers: list[dict[str, Any]] = [{"name": "quantize", "bits": bits} for bits in (8, 4)]
    quantizers.append({"name": "eden" if facts.d / parts_of(method) >= SHORTEST else "quantize", "bits": 2})
    for table in [{"name": "identity"}, *quantizers]:
        tuned = replace(method, compressor=compressors.build(table)).tuned(facts)
        if methods and len(warnings := tuned.check(facts)) > len(methods[0].check(facts)):
            excluded.append(f"{describe(table)} is skipped: {warnings[-1]}")
        else:
            tables.append(table)
            methods.append(tuned)
    return tables, methods, excluded


@dataclass(frozen=True)
class Prediction:
    """The predicted cost of a compressor.

    Attributes:
        table: Its configuration table.
        seconds: The time of a round.
        rounds: The rounds per digit. It is inf if the method does not converge, and None if they were not measured.
        stopped: Whether it was stopped for costing more than another candidate. Then `rounds` is a lower bound.
    """

    table: dict[str, Any]
    seconds: float
    rounds: float | None = None
    stopped: bool = False

    @property
    def cost(self) -> float:
        """Seconds per digit, or per round if the rounds are unknown."""
        return self.seconds * (1.0 if self.rounds is None else self.rounds)

    def __str__(self) -> str:
        text = f"{describe(self.table):20} {self.seconds * 1e3:10.4g} ms per round"
        if self.rounds is None:
            return text
        if not np.isfinite(self.cost):
            return f"{text}, does not converge"
        bound = "more than " if self.stopped else ""
        return f"{text} x {self.rounds:6.3g} rounds = {bound}{self.cost * 1e3:.4g} ms per tenfold error reduction"


def describe(table: dict[str, Any]) -> str:
    """A candidate as text, such as `quantize bits = 4`."""
    return " ".join(str(v) if k == "name" else f"{k} = {v}" for k, v in table.items())


def choose(predictions: list[Prediction]) -> Prediction:
    """Return the cheapest candidate. If costs tie within `COST_TIE`, return the last, which sends the fewest bytes."""
    least = min(predictions, key=lambda p: p.cost)
    close = [p for p in predictions if not p.stopped and p.cost <= least.cost * (1 + COST_TIE) < np.inf]
    return close[-1] if close else least


def predict(
    made: Setup, tables: list[dict[str, Any]], methods: list[Method], auto: Auto | Hardware, facts: Facts
) -> tuple[list[Prediction], str]:
    """Predict, for each candidate compressor, the seconds per round and the rounds per tenfold error reduction. COLLECTIVE.

    `tables` has the configuration of each compressor, and `methods` the method that is tuned for it.
    With `Hardware` for `auto`, the seconds are modelled on it, and not measured.

    Returns:
        The predictions and "". If the rounds cannot be predicted, only the seconds of the first two candidates, and the reason.
    """
    hood = made.hood
    seconds, needed = measure(made, methods, auto, facts.L)
    if not needed and not np.isnan(facts.L) and hood.graph.n_agents <= SYNTHETIC_AGENTS:
        # A given step size above 1/L suits the curvature at the optimum, which is smaller.
        given: Any = getattr(made.method, "step_size", "auto")
        L = facts.L if given == "auto" else min(facts.L, 1 / given)
        local = replace(facts, L=L, mu=min(facts.mu, L))
        own = [rounds_of(m, local, hood.graph, hood.mixing) if 0 in hood.agents else 0.0 for m in methods]
        needed = [(r, False) for r in hood.sum(np.array(own)).tolist()]
    if needed and np.isfinite(needed[0][0]):
        return [Prediction(t, s, *r) for t, s, r in zip(tables, seconds, needed, strict=True)], ""
    reason = (
        "the error does not decrease even without compression"
        if needed
        else "measuring the rate of convergence would take too long"
    )
    return [Prediction(t, s) for t, s in zip(tables[:2], seconds[:2], strict=True)], reason


def measure(made: Setup, methods: list[Method], auto: Auto | Hardware, L: float) -> tuple[list[float], Rounds]:
    """Measure each method on the run's problem. COLLECTIVE, with the same result on all ranks.

    `L` is the smoothness of the f_i, which weights the disagreement in the error. If it is NaN, the error is F.

    Returns:
        Each method's seconds per round, and its rounds per digit. The second list is empty if the first method does not
        gain enough digits in the time available or within the run's rounds.
    """
    began = time.perf_counter()
    local = _seconds(made, methods)
    seconds = local.tolist()
    if isinstance(auto, Hardware):
        seconds = _modelled(made, methods, auto).tolist()
    elif auto != Auto():
        seconds = (local + _modelled(made, methods, switch_of(auto, made.graph))).tolist()
    allowed = FIRST_CANDIDATE_SHARE * (SECONDS - _elapsed(made.hood, began))
    needed = _rounds(made, methods, seconds, L, allowed) if MIN_MEASURED_ROUNDS * local[0] < allowed else []
    made.hood.forget()
    return seconds, needed


def _elapsed(hood: Neighborhood, since: float) -> float:
    """Seconds on the slowest rank. COLLECTIVE."""
    return float(hood.max(np.array([time.perf_counter() - since]))[0])


# --- Seconds per round ------------------------------------------------------------------------------------------------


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

    def __init__(self, setup: Setup):
        real = setup.oracle
        super().__init__(real.problem, real.estimator, real.agents, real.seed)
        x = setup.hood.give(setup.start.copy())
        self.hood, self.spent, self.gradient = setup.hood, 0.0, real(real.init(x), x, 0)

    def begin(self, memory: Any, x: Agents, k: int, who: Array | None = None) -> None:
        self._time(x, lambda: super(_TimedOracle, self).begin(memory, x, k, who))

    def __call__(self, memory: Any, x: Agents, k: int, t: int = 0) -> Agents:
        self._time(x, lambda: super(_TimedOracle, self).__call__(memory, x, k, t))
        return self.gradient.copy() if self.who is None else self.gradient[self.who]

    def _time(self, x: Agents, work: Callable[[], Any]) -> None:
        self.hood.take(x[:1, :1])  # waits for a device
        start = time.perf_counter()
        work()
        self.hood.take(x[:1, :1])
        self.spent += time.perf_counter() - start


# --- Rounds per digit -------------------------------------------------------------------------------------------------


def _rounds(setup: Setup, methods: list[Method], seconds: list[float], L: float, allowed: float) -> Rounds:
    """Each method's rounds per digit on the run's problem. The first may take `allowed` seconds. COLLECTIVE."""
    fewest, digits = LOSS_DIGITS if np.isnan(L) else ERROR_DIGITS
    hood, best, start = setup.hood, np.inf, 0.0
    results: Rounds = []
    for method, per_round in zip(methods, seconds, strict=True):
        trace: list[tuple[int, float]] = []
        stopped = False
        for k, value in progress(replace(setup, method=method), L):
            trace.append((k, value))
            if value <= 10.0**-digits or not value < CANDIDATE_DIVERGED * hood.graph.n_agents:
                break
            if stopped := per_round * k > best:
                break
            if not k:
                start = time.perf_counter()
            elif not results and _elapsed(hood, start) > allowed:
                break
        if not results:
            digits = min(digits, int(-np.log10(np.clip(min(v for _, v in trace), 1e-300, 1.0))))
            if digits < fewest:
                return []
        needed = float(trace[-1][0]) if stopped else crossing(trace, 10.0**-digits)
        best = min(best, per_round * needed)
        results.append((needed / digits, stopped))
    return results


def progress(made: Setup, L: float, looks: int = 4) -> Iterator[tuple[int, float]]:
    """Yield k and the error after k rounds, relative to the initial error. COLLECTIVE.

    The error is F if L is NaN, and inf if the iterates are huge. The next evaluation is 1 + k // `looks` rounds later, so
    exponential growth is detected before a single rank overflows.
    """
    hood, agents = made.hood, made.graph.n_agents
    first, due = 0.0, 0
    for k, state in rounds(made):
        if k != due and k != made.rounds:
            continue
        due = k + 1 + k // looks
        x = hood.take(state.x)
        total = hood.sum(np.append(x.sum(axis=0, dtype=np.float64), np.vdot(x, x)))
        mean = total[None, :-1] / agents
        if np.isnan(L):
            first_agent = hood.sum(x[hood.agents == 0].sum(axis=0, dtype=np.float64))
            value = float(hood.sum(objective(made.problem).loss_sums(np.vstack([mean, first_agent]))).max()) / agents
        else:
            mean_rows = hood.give(np.repeat(mean.astype(hood.dtype), hood.n, axis=0))
            deviations, gradients = x - mean, hood.take(objective(made.oracle.problem).estimate(mean_rows))
            sums = hood.sum(np.append(gradients.sum(axis=0, dtype=np.float64), np.vdot(deviations, deviations)))
            *gradient, disagreement = sums / agents
            value = error(gradient, disagreement, L)
        first = first or value
        yield k, value / first if first > 0 and total[-1] < MAX_SQUARED_NORM else np.inf


def error(gradient: Any, disagreement: float, L: float) -> float:
    """‖∇F(x̄)‖² + (L²/N) Σ_i ‖x_i − x̄‖², from ∇F(x̄) (d,) and the mean of ‖x_i − x̄‖²."""
    return float(np.dot(gradient, gradient) + L**2 * disagreement)


def rounds_of(method: Algorithm, facts: Facts, graph: Graph, weights: MixingMatrix) -> float:
    """Rounds per digit of the error on the synthetic surrogate; inf if it does not shrink."""
    d, mu = min(facts.d, SYNTHETIC_WIDTH), max(facts.mu, facts.L / SYNTHETIC_CONDITION)
    if parts_of(method) > 1:  # Each part needs a block.
        d = min(facts.d, max(d, BLOCK * parts_of(method)))
    oracle: Any = DiagonalQuadratics(graph.n_agents, d, facts.L, mu)
    tuned = method.tuned(replace(facts, mu=mu, d=d, L_max=facts.L, estimator="full", batch=1, samples=1.0))
    try:
        with np.errstate(all="ignore"):
            for k, value in progress(Setup(tuned, InProcess(graph, weights), oracle, rounds=SYNTHETIC_ROUNDS), facts.L):
                if not 1e-20 < value < np.inf or k >= SYNTHETIC_ROUNDS:
                    break
    except DecentralError:
        return np.inf
    digits = -np.log10(max(value, 1e-300))
    return k / digits if digits > 0.5 else np.inf


class DiagonalQuadratics(ExactOracle):
    """The synthetic surrogate: quadratics with random diagonal Hessians whose eigenvalues span [mu, L]."""

    def __init__(self, agents: int, d: int, L: float, mu: float, dtype: type = np.float64):
        draws = Key(0, Purpose.SYNTHETIC, 0, np.arange(agents)).uniform(2 * d)
        self.curvature: Array = (mu + (L - mu) * draws[:, :d]).astype(dtype)
        self.c: Array = (2 * draws[:, d:] - 1).astype(dtype)
        self.curvature[:, 0], self.curvature[:, -1] = mu, L
        self.problem, self.d, self.evaluations = self, d, np.zeros(agents)

    def estimate(self, x: Agents) -> Agents:
        return self.curvature * x - self.c
