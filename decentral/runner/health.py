"""The health check of an attempt: it turns rows of the trace into a `Reason` to end. All ranks reach the same verdict."""

from __future__ import annotations

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.estimators import LOCAL
from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.metrics.names import WORST
from decentral.metrics.rows import Metrics, largest
from decentral.runner.outcome import Ending, Reason
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import Row

GROWTH = 1e10
"""A run has blown up when an entry is this many times larger than both 1 and the largest entry after the first round.

No step of a convergent method is much longer than its first, so it would need about as many rounds to get there.
"""
LARGEST_SCALE = 1e20
"""The upper bound of `Health.scale`, so that its product with `GROWTH` fits into float32."""
WORSE = 1e3
"""A run has diverged if its metric ends this many times larger than it began."""
UNCHANGED = 0.98
"""A metric that keeps this share of its value has not fallen."""
WARM_UP = 100
"""Rounds before the error is expected to fall."""
REGROWN = 100.0
"""The error has grown again when it is this many times its maximum over a recent span of rounds from k to 2k."""
STALL_WARM_UP, MIXING_TIMES, SETTLING_PASSES = 512, 50, 16
"""A run has settled after so many rounds, multiples of 1 / the spectral gap, and passes over its samples."""
SLOW_ROUNDS = 1 << 15
"""If the error falls steadily, however slowly, a run with rounds = "auto" gets this many rounds to leave the plateau."""
DIVERGED = ": the method diverged"


class Health:
    """Examines the rows of one attempt in order.

    Attributes:
        scale: The largest entry of a model after the first round, and at least 1.
        limit: The largest allowed magnitude of an entry.
        watched: The metric whose progress decides on a restart. It is that of the worst agent if the target is, and
            otherwise that of the average model.
        spans: For each b, the smallest and largest value of that metric in the rounds k with `k.bit_length() == b`.
    """

    def __init__(self, experiment: Experiment, setup: Setup, metrics: Metrics, checkpoint: Checkpoint | None):
        self.experiment, self.setup, self.metrics = experiment, setup, metrics
        self.has_lost_agents = checkpoint is not None and bool(checkpoint.lost)
        self.watched = _watched(experiment)
        self.spans = {b: (least, most) for b, least, most in (checkpoint.errors if checkpoint else ())}
        self.set_scale(checkpoint.scale if checkpoint else 1.0)

    def set_scale(self, largest_entry: float) -> None:
        self.scale = float(np.clip(np.nan_to_num(largest_entry), 1.0, LARGEST_SCALE))
        self.limit = GROWTH * self.scale

    def check(self, index: int, row: Row) -> Ending | None:
        """Whether row `index` of the last evaluation of the metrics shows a divergence. COLLECTIVE."""
        k = int(row["round"])
        if self.metrics.beyond[index]:
            return self._blow_up(index, k)
        if not finite(row):
            return Ending(Reason.NON_FINITE, k, f"round {k}: the metrics are no longer finite{DIVERGED}")
        return None

    def check_progress(self, row: Row) -> Ending | None:
        """Whether a row that misses the target shows that more rounds will not help."""
        if self.experiment.has_auto_rounds:
            return self._stall(row)
        return self._progress(int(row["round"]), row.get(self.watched))

    def check_end(self, first: Row, last: Row, k: int) -> Ending | None:
        """Whether an attempt that has made all its k rounds has diverged."""
        metric, ratio = self.growth(first, last)
        setup = self.setup
        # The logistic loss has bounded gradients, so unstable mixing need not blow up.
        is_unchecked = setup.may_restart and setup.expected is None and setup.problem.convex
        should_fall = is_unchecked and k > WARM_UP and self.experiment.x0 == "zero"
        if ratio > WORSE or (ratio > 1 and should_fall):
            return Ending(Reason.METRIC_GREW, k, f"{metric} ended {ratio:.2g} times as large as it began{DIVERGED}")
        return None

    def growth(self, first: Row, last: Row) -> tuple[str, float]:
        """A metric that should fall, and the ratio of its last to its first value; ("", 0) if there is none."""
        if self.has_lost_agents or self.metrics.is_isolated or first.get("round") != 0:
            return "", 0.0
        for metric in ("grad_norm_sq", "gap", "loss", "test_loss", "grad_norm_sq_worst", "gap_worst", "distance_sq"):
            if metric in last and first.get(metric, 0.0) > 1e-12:
                return metric, last[metric] / first[metric]
        return "", 0.0

    def _blow_up(self, index: int, k: int) -> Ending:
        """Name the first agent whose model is beyond the limit. COLLECTIVE."""
        hood, limit = self.setup.hood, self.limit
        own = zip(hood.graph.ids[hood.agents], self.metrics.snapshots.models(index), strict=True)
        first = min((float(agent) for agent, x in own if not largest(x) <= limit), default=np.inf)
        agent = -hood.max(np.array([-first]))[0]
        return Ending(Reason.BLOW_UP, k, f"round {k}: agent {agent:.0f} has entries beyond {limit:.0e}{DIVERGED}")

    def _note(self, k: int, error: float) -> bool:
        """Add the error of round k to the `spans`, and return whether it begins one."""
        b = k.bit_length()
        is_new = b not in self.spans
        least, most = self.spans.get(b, (error, error))
        self.spans[b] = min(least, error), max(most, error)
        return is_new

    def _has_settled(self, rounds: int) -> bool:
        """Whether the error should be falling by now. At first, agents drift apart, and tables hold old gradients."""
        facts = self.setup.facts
        assert facts is not None
        samples = rounds * self.setup.oracle.estimator.cost(facts.samples, local_steps_of(self.setup.method))
        has_mixed = rounds * facts.gap >= MIXING_TIMES or rounds >= SLOW_ROUNDS
        return rounds >= STALL_WARM_UP and has_mixed and samples >= SETTLING_PASSES * facts.samples

    def _stall(self, row: Row) -> Ending | None:
        """End an attempt without a limit on its rounds, if the later half of them has hardly lowered the error."""
        setup = self.setup
        assert setup.facts is not None
        k = int(row["round"])
        error = row["grad_norm_sq"] + setup.facts.L**2 * row["consensus"]
        age = k - setup.first
        if not self._note(age, error) or age < STALL_WARM_UP or len(self.spans) < 4:
            return None
        first, *_, before, recent, _ = (self.spans[b] for b in sorted(self.spans))
        if recent[0] < 0.9 * before[0]:
            return None
        stalled = f"round {k}: grad_norm_sq stays at {row['grad_norm_sq']:.1e}, and consensus at {row['consensus']:.1e}"
        dtype = setup.resolved.dtype
        rounding = float(np.finfo(dtype).eps) * first[0]
        if recent[0] <= rounding:
            cause = f"the models are as near to the optimum as {dtype} allows, so loosen the target"
            if dtype != "float64":
                cause += ', or set dtype = "float64"'
            return Ending(Reason.OUT_OF_REACH, k, f"{stalled}: {cause}")
        if error < recent[0] and recent[1] < before[0]:  # It falls steadily, so smaller steps would be slower still.
            if age < SLOW_ROUNDS:
                return None
            cause = "the step sizes are too small for a problem of this condition number"
            return Ending(Reason.OUT_OF_REACH, k, f"{stalled}: {cause}")
        if not self._has_settled(age):
            return None
        if setup.may_restart or error > WORSE * first[0]:
            return Ending(Reason.STALLED, k, stalled)
        cause = "the error fluctuates, so the step sizes are too large for this batch or compressor"
        return Ending(Reason.OUT_OF_REACH, k, f"{stalled}: {cause}")

    def _progress(self, k: int, error: float | None) -> Ending | None:
        """Detect step sizes from a search that lead to a cycle, or to oscillations that grow slowly."""
        setup = self.setup
        is_searched = setup.expected is not None or setup.may_restart
        is_noisy = setup.oracle.estimator.name in ("sgd", *LOCAL)
        is_linear = setup.problem.convex and setup.schedule is None and not (setup.method.floor or is_noisy)
        if not is_searched or not is_linear or error is None:
            return None
        spans, b = self.spans, k.bit_length()
        new_span = self._note(k, error)
        if k <= WARM_UP or not {0, b - 2, b - 1} <= spans.keys():
            return None
        eps = float(np.finfo(self.setup.resolved.dtype).eps)
        rounding = max(eps * spans[0][0], 1e3 * eps**2)
        # With few rows in a span, all of them may lie where an oscillating error is low.
        every = self.setup.resolved.every
        if self.watched in WORST.values():
            every = max(every, self.metrics.worst_every)
        dense = k >= 32 * every
        expected, recent = self.setup.expected, min(spans[b - 1][1], spans[b - 2][1])
        if expected is None:  # Under strong compression, a run may converge in spite of bursts.
            expected, recent = self.setup.resolved.rounds / 4, spans[0][0]
        falls_steadily = error < spans[b - 1][0] and spans[b - 1][1] < spans[b - 2][0]
        is_late = k > expected or (setup.may_restart and self._has_settled(k) and not falls_steadily)
        if dense and error > REGROWN * max(recent, rounding):
            reason, what = Reason.ERROR_REGREW, f"has grown again, to {error:.1e}"
        elif new_span and is_late and spans[b - 1][0] > max(0.9 * spans[b - 2][0], rounding):
            reason, what = Reason.STALLED, f"has stayed at {error:.1e} for half of the rounds"
        else:
            return None
        return Ending(reason, k, f"round {k}: {self.watched} {what}")


def _watched(experiment: Experiment) -> str:
    """The squared gradient norm that suits the target, or the other if only that is computed."""
    every_agent = not experiment.target.keys().isdisjoint(WORST.values())
    order = ("grad_norm_sq_worst", "grad_norm_sq") if every_agent else ("grad_norm_sq", "grad_norm_sq_worst")
    return next((name for name in order if name in experiment.metrics), order[0])


def finite(row: Row) -> bool:
    return all(np.isfinite(value) for value in row.values())
