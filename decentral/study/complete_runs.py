"""The trials that tune a method with rounds = "auto".

The first trial is the configuration itself. Each further one makes one of the `moves` from the best trial so far. It has numbers
for all step sizes, so it cannot restart with others, and `max_rounds` cuts it off once it has cost as much as that best trial.
A trial waits for all earlier ones of its method, so the result does not depend on the number of processes.
"""

import math
from typing import Any

from msgspec.structs import replace

from decentral.algorithms.base import local_steps_of
from decentral.autotune.compass import Directions
from decentral.autotune.workload import MOST_COMPILED_STEPS
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.experiment.samples import local_steps_key
from decentral.loop import Setup
from decentral.problems.device_samples import needs_whole_batches
from decentral.report.reading.runs import Run, flat
from decentral.report.reading.tuned import COST_GOALS
from decentral.report.tables.comparison import priced
from decentral.storage.run_record import Cause
from decentral.study.moves import BATCH, LOCAL_STEPS, of_complete_runs
from decentral.study.trials import BEYOND, Prices, Trial, Tuning, prepared_on_cpu, ran

MOST_ROUNDS = 100_000
"""The limit of a trial while none has reached the target, unless the configuration has `max_rounds`."""
TIGHTER = 1e-4
"""The run that validates a trial beyond its target ends early once it has reached this multiple of the target."""
LEAST_EXTENSION = 1.05
"""The least factor on the rounds of a trial that has used up its rounds but not its budget."""
PER_ROUND_GOALS = ("rounds", "bytes")
"""The goals that do not count the samples of a round."""


class CompleteRuns(Tuning):
    """The trials of one method with rounds = "auto".

    Their entries in the journal have further fields. "budget" is the cost at which a trial is cut off, and "cut" says whether
    it was. "restarts" counts those of its run, which only the first trial can have.
    """

    def __init__(self, e: Experiment, method: str, trials: int, goal: str, alone: bool, prices: Prices = (None, None)):
        if goal not in COST_GOALS:
            raise ConfigError(
                f'the goal "{goal}" is a value after the last round, and rounds = "auto" ends at the target: '
                "tune for rounds, bytes, gradients or seconds, or give a number of rounds"
            )
        super().__init__(e, method, trials, goal, alone, prices)

    def _start(self, prepared: Setup) -> dict[str, Any]:
        start = super()._start(prepared)
        # With its local steps as a number, a run would choose another batch.
        start["algorithm"] = self.base.algorithm | self._held_update(prepared)
        if "compressor" in prepared.parameters:
            start["algorithm"]["compressor"] = prepared.parameters["compressor"]
        start["largest_batch"] = int(prepared.problem.sizes.max())
        if needs_whole_batches(prepared.oracle.problem):
            start["largest_batch"] = int(prepared.problem.sizes.min())
        return start

    def _searched_values(self, prepared: Setup) -> dict[str, Any]:
        values = super()._searched_values(prepared)
        if not prepared.method.relaxed:
            values.pop("algorithm.relaxation", None)
        used = flat({"algorithm": prepared.parameters})
        steps_key = local_steps_key(self.base)
        if steps_key == "algorithm.probability" or (steps_key and local_steps_of(prepared.method) > 1):
            values[steps_key] = used[steps_key]
        if isinstance(used.get(BATCH), int):
            values[BATCH] = used[BATCH]
        return {path: value for path, value in values.items() if path not in self.varied}

    @property
    def is_parallel(self) -> bool:
        return False

    @property
    def values(self) -> dict[str, Any]:
        searched = [*self.best["steps"], *self.varied]
        return {path: value for path, value in super().values.items() if path in searched}

    @property
    def remarks(self) -> list[str]:
        trials = self.done()
        cut = sum(trial.get("cut", False) for trial in trials.values())
        remarks = [f"{cut} of {self.trials} trials were cut off at the cost of the best one before them"]
        if trials[0].get("restarts"):
            remarks.append("the untuned run restarted with other step sizes, and its cost is that of one attempt")
        return remarks

    def configured(self, trial: Trial) -> Experiment:
        """The configuration of a trial. Only the first leaves step sizes on "auto", which would allow restarts."""
        if not trial["set"]:
            return super().configured(trial)
        unused = {}
        if "relaxation" in self.base.method_keys.on_auto:  # If the method uses it, the trial has a value.
            unused["algorithm.relaxation"] = 0.5
        return super().configured({"set": unused | trial["set"]})

    def _new_trial(self, n: int) -> Trial | None:
        done = self.done()
        if not done.keys() >= set(range(n)):
            return None
        trial = self._varied_values(n)
        if n == 0:
            return trial | {"rounds": self._most_rounds}
        best = self.best
        if trial["set"]:
            trial["set"] = self._automatic(trial["set"]) | trial["set"]
        else:
            trial["set"] = self._next_values()
        if not best["reached"]:
            return trial | {"rounds": self._most_rounds}
        return trial | {"budget": best["cost"], "rounds": self._within_limit(self._affordable_rounds(trial, best))}

    @property
    def _most_rounds(self) -> int:
        return self.base.max_rounds or MOST_ROUNDS

    def _within_limit(self, rounds: float) -> int:
        return max(1, math.ceil(min(rounds, self.base.max_rounds or math.inf)))

    def _affordable_rounds(self, trial: Trial, best: Trial) -> float:
        """Return the rounds in which a trial costs as much as the best. If they are too few, `_execute` adds more."""
        rounds: int = best["rounds"]
        if self.goal in PER_ROUND_GOALS:
            return rounds
        own = self.study.user_attrs["start"]["own"]
        ratio = _samples(own | best["set"] | best["steps"]) / _samples(own | trial["set"])
        if self.goal == "gradients":
            return rounds * ratio
        return rounds * min(ratio, 1)  # The messages take time too.

    def _execute(self, trial: Trial) -> tuple[Run, Trial]:
        rounds = trial["rounds"]
        is_cut = False
        while True:
            run = ran(replace(self.configured(trial), max_rounds=rounds))
            if "budget" not in trial or run.run_record.cause != Cause.ROUND_LIMIT:
                break
            spent = self._spent(run)
            is_cut = spent >= trial["budget"]
            if is_cut or not spent > 0 or rounds == self.base.max_rounds:
                break
            rounds = self._within_limit(rounds * max(trial["budget"] / spent, LEAST_EXTENSION))
        restarts = max((attempt.restart for attempt in run.run_record.attempts), default=0)
        return run, self._judged(run) | {"cut": is_cut, "restarts": restarts}

    def _spent(self, run: Run) -> float:
        cost = self.cost
        if cost == "bytes":
            cost = "bytes_per_agent"
        return float(priced(run, *self.prices)[0].along(cost)[-1])

    def _automatic(self, given: dict[str, Any]) -> dict[str, Any]:
        """Return the values that a run with the given ones chooses for the searched keys."""
        initial = self.study.user_attrs["start"]["steps"]
        try:
            parameters = prepared_on_cpu(super().configured({"set": given})).parameters
        except Exception:  # The trial meets the same error, and records it.
            return dict(initial)
        chosen = flat({"algorithm": parameters})
        return {path: chosen.get(path, value) for path, value in initial.items()}

    def _directions(self) -> Directions:
        return of_complete_runs(self.study.user_attrs["start"]["steps"], is_work_free=self.goal in PER_ROUND_GOALS)

    def _nearest(self, path: str, value: float) -> float:
        if path == BATCH:
            largest: int = self.study.user_attrs["start"]["largest_batch"]
            return min(max(round(value), 1), largest)
        if path == LOCAL_STEPS:
            return min(max(round(value), 2), MOST_COMPILED_STEPS)
        return super()._nearest(path, value)

    def _whole(self, trial: Trial) -> Experiment:
        """The configuration of a trial with several times the rounds that it has run."""
        rounds = self._within_limit(BEYOND * trial["rounds"])
        if trial.get("restarts") or not (trial.get("reached", True) or trial.get("cut")):
            rounds = self._most_rounds
        return replace(self.configured(trial), max_rounds=rounds)

    def _beyond_target(self, trial: Trial) -> Experiment:
        e = self._whole(trial | {"set": trial["set"] | trial["steps"], "restarts": 0})
        record = replace(e.record, metrics=list(dict.fromkeys([*e.record.metrics, *e.target])))
        return replace(e, target={metric: TIGHTER * level for metric, level in e.target.items()}, record=record)

    def _cut_short(self, trial: Trial) -> bool:
        return trial.get("cut", False) and "whole" not in trial


def _samples(values: dict[str, Any]) -> float:
    """The samples of a round, up to a factor that all trials share."""
    return float(values.get(LOCAL_STEPS, 1) * values.get(BATCH, 1))
