"""The trials of one method: what is tuned, what was tried, and what comes next.

A trial is a run with a folder of its own. The first has the steps of "auto". The others move one step size at a time away from those of
the best so far, by a factor that shrinks when none is better (a pattern search). Where more than steps is varied, half of the trials
vary that, each with the steps of "auto", as Optuna proposes; where that half suffices, each listed combination has one trial.
Optuna's journal lies beside the run folders, so that any number of processes on any machines share the trials. Who has the lock of a
trial runs it. The lock of a killed process is free, and its trial goes on from its last checkpoint.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import signal
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from zlib import crc32

from msgspec.structs import replace

from decentral import formats
from decentral.autotune.step_sizes import SINGLE
from decentral.errors import ConfigError, DecentralError
from decentral.experiment import Experiment, parse
from decentral.experiment.folder import Lock, busy
from decentral.experiment.metrics import METRICS
from decentral.experiment.parsing import value_of
from decentral.experiment.published import ceilings, has_paper
from decentral.experiment.recorder import unwritable
from decentral.experiment.samples import local_steps_key, with_samples
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.report.extras import need
from decentral.report.runs import Run, flat
from decentral.report.targets import DEFAULT_TARGET, first_row, stays
from decentral.runner.prepare import setup
from decentral.study.workers import continued

NEAR, FAR = 1.5, 4.0
"""The first factor between step sizes: where "auto" has tried the method, and where it has not."""
SAME = 1.01
"""The factor below which nothing new is to be found."""
BEYOND, LEAST = 4, 2000
"""For how many times the rounds to its target the best trial must not diverge, and for how many at least; no more than a run has."""
OTHER_SEEDS = range(6, 11)
"""What is added to the seed to confirm the best trial. 1 to 5 are left for the comparison at the end, which must not choose."""
DIVERGED = 1e30
"""The cost of a trial that diverged: worse than any other, and a number."""
OPTION = "--samples-per-round"

Trial = dict[str, Any]
"""As the journal has it: trial, Optuna's number where it proposed;  set, path -> value;  rounds, at most. At its end also folder, cost,
reached, value, the last of the metric, steps, path -> the numbers that ran, and rounds, until the target."""


class Turn:
    """Whose turn it is to write. Optuna has a lock of its own, but it outlives a process that is killed, and the others wait for ever."""

    def __init__(self, folder: Path):
        self.lock = Lock(folder)

    def acquire(self) -> bool:
        self.lock.take(math.inf)
        return True

    def release(self) -> None:
        self.lock.release()


class Tuning:
    """The trials of one method."""

    def __init__(self, e: Experiment, method: str, trials: int, goal: str, alone: bool):
        self.given, self.trials, self.goal = e, trials, goal
        self.name = method.rpartition("/")[2].replace(".py:", "-").replace(":", "-")
        self.folder = Path(e.out) / f"{e.name}-tune"
        table = e.table() | {"out": str(self.folder), "name": self.name}
        if goal in METRICS:
            metrics = list(dict.fromkeys([*e.record.metrics, goal]))
            table |= {"target": {}, "record": table["record"] | {"metrics": metrics}}
        elif not e.target:
            if not DEFAULT_TARGET.keys() <= set(e.metrics):
                raise ConfigError(
                    f"tuning for {goal} requires a target: add e.g. --set target.loss=0.1, or use --for loss"
                )
            table["target"] = DEFAULT_TARGET
        if not alone:  # a core is for one trial
            table["transport"] |= {"threads": 1}
        self.base = parse(table, [f"algorithm.name={json.dumps(method)}"])
        self.varied: dict[str, str] = {}
        self.lacks: list[str] = []
        """Keys that were varied for other methods, and that this one does not have."""
        self.samples = 0
        """The samples per round of every trial, or 0 if the batch stays as it is configured."""

    def vary(self, text: str) -> str:
        """Tune a key as well, "path=1,2,5" or "path=8..128"; returns why not where this method has no such key.

        algorithm.local_steps stands for the key that sets the local steps of this method: see `local_steps_key`.
        """
        path, _, values = text.partition("=")
        if not values:
            return "give PATH=VALUES, e.g. algorithm.local_steps=1,2,5 or algorithm.estimator.batch=8..128"
        if (key := path.strip().partition(".")[0]) in ("name", "out", "seed", "rounds", "target"):
            return f"{key} must be the same for all trials so that they can be compared"
        if path.strip() == "algorithm.local_steps":
            path = local_steps_key(self.base) or path
            values = _reciprocals(values) if path == "algorithm.probability" else values
        first, *others = values.replace("..", ",").split(",")
        try:
            parse(self.base.table(), [f"{path}={first}"])
        except ConfigError as error:
            self.lacks.append(path.strip())
            return str(error)
        for value in others:  # the key is there, so a wrong value is refused before any trial
            parse(self.base.table(), [f"{path}={value}"])
        if departure := self._departure(path, [first, *others]):
            self.lacks.append(f"published {path.strip()}")
            return f"with published = true, {self.name} is not tuned beyond its paper ({departure})"
        self.varied[path.strip()] = values
        return ""

    def _departure(self, path: str, values: list[str]) -> str:
        """With ``published = true``, how a value of this key would take the method further from its paper; else ""."""
        method = self.base.method()[0]
        if not (self.base.published and has_paper(method)):
            return ""
        found = [parse(self.base.table(), [f"{path}={value}"]).method()[0].departure for value in values]
        return next((text for text in found if text and text != method.departure), "")

    def hold_samples(self, samples: int) -> None:
        """Give every trial the batch that makes so many samples per round. Raises ConfigError unless all trials can have it."""
        if "algorithm.estimator.batch" in self.varied:
            raise ConfigError(f"{OPTION} sets the batch of each trial: do not vary algorithm.estimator.batch with it")
        self.samples = samples
        paths = [path for path in self.varied if path in (local_steps_key(self.base), "algorithm.estimator.steps")]
        for path in paths:
            if ".." in self.varied[path]:
                raise ConfigError(f"{OPTION} needs a list of local steps that divide {samples}, not a range")
        lists = [[value_of(value) for value in self.varied[path].split(",")] for path in paths]
        tried = [self.configured({"set": dict(zip(paths, one, strict=True))}) for one in itertools.product(*lists)]
        try:
            self.base = self.configured({"set": {}})
        except ConfigError:  # the configured local steps are "auto", or do not divide
            self.base = tried[0]

    def open(self) -> None:
        """Open the journal. The first process to do so records the keys to tune and their ranges."""
        self.optuna = need("optuna", "decentral tune", "tune")
        self.optuna.logging.set_verbosity(self.optuna.logging.ERROR)
        what = [self.base.digest, self.goal, self.varied, *[self.samples] * bool(self.samples)]
        self.key = f"{self.name}-{crc32(json.dumps(what).encode()):08x}"
        lock = Lock(self.folder / ".locks" / self.key)
        try:
            lock.take(math.inf)
            turn = Turn(self.folder / ".locks" / "journal")
            self._mend(turn)
            journal = self.optuna.storages.journal.JournalFileBackend(str(self.folder / "journal.log"), turn)
            storage = self.optuna.storages.JournalStorage(journal)
            self.study = self.optuna.create_study(storage=storage, study_name=self.key, load_if_exists=True)
            if "start" not in self.study.user_attrs:
                self.study.set_user_attr("start", formats.stamp("tuning journal") | self._start())
            formats.check("tuning journal", self.study.user_attrs["start"], self.folder / "journal.log")
        except OSError as error:
            raise unwritable(self.folder, error) from None
        finally:
            lock.release()
        algorithm = dict(self.study.user_attrs["start"]["algorithm"])
        if "label" not in self.base.algorithm:  # the journal has the label with which it began
            algorithm.pop("label", None)
        elif self.base.label is not None:
            algorithm["label"] = self.base.label
        self.base = parse(self.base.table() | {"algorithm": algorithm})

    def _mend(self, turn: Turn) -> None:
        """Take away a last line of the journal that a process was killed in the middle of."""
        journal = self.folder / "journal.log"
        turn.acquire()
        try:
            if journal.is_file() and not (content := journal.read_bytes()).endswith(b"\n"):
                os.truncate(journal, content.rfind(b"\n") + 1)
        finally:
            turn.release()

    def _start(self) -> dict[str, Any]:
        """Return the journal's first entry: the initial step sizes, the search space, and the method's table."""
        # on the CPU, because workers are forked later, and CUDA fails in the fork of a process that has used it
        made = setup(replace(self.base, device="cpu"), ranks=Ranks(), optimum=False)
        numbers = made.parameters
        steps = self._step_sizes(made)
        own = flat(self.base.table()) | {f"algorithm.{k}": v for k, v in numbers.items()}
        space = {path: _range(self.optuna.distributions, path, text, own) for path, text in self.varied.items()}
        if not steps and not space:
            ranges = [f"{k}={v / 10:g}..{v * 10:g}" for k, v in numbers.items() if isinstance(v, float) and v > 0]
            remedy = f"choose what to tune, e.g. --vary algorithm.{ranges[0]}" if ranges else "there is nothing to tune"
            raise ConfigError(f"{self.name} has no step_size: {remedy}")
        floats = [f"algorithm.{k}" for k, v in numbers.items() if isinstance(v, float)]
        chosen = {k: v for k, v in numbers.items() if k in ("compressor", *made.method.auto_choices)}
        return {
            "steps": steps,
            "factor": FAR if made.expected is None else NEAR,
            "own": {path: own[path] for path in space if path in own},
            "space": {path: self.optuna.distributions.distribution_to_json(kind) for path, kind in space.items()},
            "algorithm": self.base.algorithm | chosen,
            "left": [path for path in floats if path not in steps | space],
        }

    def _step_sizes(self, made: Setup) -> dict[str, float]:
        """Return the initial value of each step size that the pattern search moves, by its key."""
        names = ["step_size", *(name for name in SINGLE if self.base.algorithm.get(name) == "auto")]
        if self.base.published and not getattr(made.method, "relaxed", True):
            names = [name for name in names if name != "relaxation"]
        steps = {f"algorithm.{name}": made.parameters.get(name) for name in names}
        return {path: value for path, value in steps.items() if value is not None and path not in self.varied}

    def done(self) -> dict[int, Trial]:
        """Return the record of each finished trial by its number, whichever process ran it."""
        known = self.study.user_attrs
        return {n: known[str(n)] for n in range(self.trials) if "cost" in known.get(str(n), {})}

    @property
    def best(self) -> Trial:
        """The first trial with the lowest cost. One that `confirm` rejected is passed over if another reaches the target."""
        done = self.done()
        held = [one for one in done.values() if not one.get("lucky") and one["reached"] >= done.get(0, one)["reached"]]
        return min(held or done.values(), key=lambda trial: (not trial["reached"], trial["cost"]))

    def confirm(self) -> None:
        """Validate the best trial, and then the next best, until one passes.

        A trial is marked "lucky" and rejected if its error grows again after the target, or if the untuned first trial
        does better on other seeds and is itself stable. Trials that were stopped early run to their end before they
        can replace a rejected one.
        """

        def unstable(trial: Trial) -> bool:
            e = self.configured({"set": trial["set"] | trial["steps"]})  # "auto" may have others without the target
            record = replace(e.record, metrics=list(dict.fromkeys([*e.record.metrics, *e.target])))
            rounds = min(self.base.rounds, max(BEYOND * trial["rounds"], LEAST))
            run = ran(replace(e, target={}, record=record, rounds=rounds))
            return not stays(run, self.base.target)

        def worse(trial: Trial, untuned: Trial) -> bool:
            more = 0.0
            for k in OTHER_SEEDS:
                keys: dict[str, Any] = {"rounds": self.base.rounds, "seed": self.base.seed + k}
                runs = [ran(replace(self.configured(one), **keys)) for one in (trial, untuned)]
                mine, other = (judged(run, self.goal, self.base.target) for run in runs)
                if other["reached"] and not mine["reached"]:
                    return True
                more += mine["cost"] - other["cost"]
            return more > 0

        def lucky(trial: Trial, untuned: Trial) -> bool:
            if trial["reached"] and unstable(trial):
                return True
            return bool(trial["set"]) and worse(trial, untuned) and not (untuned["reached"] and unstable(untuned))

        turn = Turn(self.folder / ".locks" / f"{self.key}-confirm")
        turn.acquire()
        try:
            while (best := self.best).get("lucky") is not False:
                known = self.done()
                cut = [n for n, one in known.items() if self._cut_short(one) and (one == best or best.get("lucky"))]
                if cut:
                    n = min(cut, key=lambda n: known[n]["cost"])
                    whole = judged(ran(self.configured(known[n])), self.goal, self.base.target)
                    self.study.set_user_attr(str(n), known[n] | whole | {"whole": True})
                elif "lucky" in best:
                    return
                else:
                    found = lucky(best, known[0])
                    for n in [n for n, trial in known.items() if trial["set"] == best["set"]]:
                        self.study.set_user_attr(str(n), known[n] | {"lucky": found})
        finally:
            turn.release()

    def _cut_short(self, trial: Trial) -> bool:
        """Was it ended where the best before it had arrived?"""
        unfinished = not (trial["reached"] or "whole" in trial)
        return unfinished and trial["rounds"] < self.base.rounds and trial["cost"] < DIVERGED

    @property
    def other_version(self) -> str:
        """A note if another version of decentral began this tuning, else ""."""
        other = formats.other_version(self.study.user_attrs["start"])
        note = f"the trials of {self.name} were begun by {other}, and may differ now"
        return f"{note}: remove {self.folder} to run them again" if other else ""

    @property
    def left(self) -> list[str]:
        """The keys of a user-defined method's floating-point fields that are not tuned."""
        return self.study.user_attrs["start"].get("left", []) if ":" in self.base.algorithm["name"] else []

    @property
    def untried(self) -> str:
        """A note on how many combinations of the values in `vary` were not tried, or "" if all were."""
        listed, left = self._combinations()
        enough = max(2 * listed, self.trials + len(left))
        note = f"{len(left)} of {listed} combinations of --vary were not tried; --trials {enough} tries them"
        return note if left else ""

    @property
    def values(self) -> dict[str, Any]:
        """The value of each tuned key in the best trial."""
        found = self.best["steps"] | self.study.user_attrs["start"]["own"] | self.best["set"]
        if self.samples:
            found["algorithm.estimator.batch"] = self.tuned.algorithm["estimator"]["batch"]
        return found  # type: ignore[no-any-return]

    @property
    def at_edge(self) -> list[str]:
        """The keys whose best value is at an end of its range, as "path = value". The natural limits 0 and 1 are omitted."""
        start, found = self.study.user_attrs["start"], []
        for path, text in start["space"].items():
            kind = self.optuna.distributions.json_to_distribution(text)
            value = (start["own"] | self.best["set"]).get(path)
            values = getattr(kind, "choices", None) or (kind.low, kind.high)
            numeric = len(values) > 1 and all(isinstance(one, int | float) for one in values)
            if numeric and value in {min(values), max(values)} - {0, 1}:
                found.append(f"{path} = {value:g}")
        return found

    def configured(self, trial: Trial) -> Experiment:
        """The configuration of a trial."""
        e = parse(self.base.table(), [f"{path}={json.dumps(value)}" for path, value in trial["set"].items()])
        return with_samples(e, self.samples, OPTION) if self.samples else e

    @property
    def tuned(self) -> Experiment:
        """The configuration of the best trial. Its step sizes are numbers, since "auto" depends on the seed."""
        return self._to_run(self.configured({"set": self.best["set"] or self.best["steps"]}))

    @property
    def untuned(self) -> Experiment:
        """The first trial as a configuration to run, in which step sizes on "auto" stay on "auto"."""
        return self._to_run(self.base)

    def _to_run(self, chosen: Experiment) -> Experiment:
        """The configuration of a trial with the output folder and the transport of the given experiment."""
        e = self.given
        return replace(chosen, name=f"{e.name}-{self.name}", out=e.out, transport=e.transport)

    def run(self, n: int) -> bool:
        """Run or resume trial n. Return False if another process is running it."""
        lock = Lock(self.folder / ".locks" / f"{self.key}-{n}")
        try:
            lock.take(patience=0)
        except ConfigError:
            return False
        try:
            turn = Turn(self.folder / ".locks" / self.key)
            turn.acquire()  # else two processes choose the same
            try:
                trial = self.study.user_attrs.get(str(n)) or self._ask(n)
            finally:
                turn.release()
            if "cost" in trial:  # since a moment ago
                return True
            e = replace(self.configured(trial), rounds=trial["rounds"])
            try:
                run = ran(e)
            except ConfigError:
                if busy(e.folder):  # another trial has the same numbers
                    return False
                raise
            trial |= judged(run, self.goal, self.base.target)
            paths = self.study.user_attrs["start"]["steps"]
            trial["steps"] = {path: run.fact("parameters", path.partition(".")[2]) for path in paths}
            if "trial" in trial:
                self.study.tell(trial["trial"], trial["cost"], skip_if_finished=True)
            self.study.set_user_attr(str(n), trial)
            return True
        finally:
            lock.release()

    def _ask(self, n: int) -> Trial:
        """What trial n is to set: nothing in the first."""
        start, trial = self.study.user_attrs["start"], Trial()
        listed, left = self._combinations()
        # few combinations are enumerated: random draws would repeat some and miss others
        few = 0 < listed <= (self.trials / 2 if start["steps"] else self.trials)
        if few and (left or start["steps"]):
            trial = {"set": left[0] if left else {}}
        elif start["space"] and (n < self.trials / 2 or not start["steps"]):
            samplers, kinds = self.optuna.samplers, self.optuna.distributions
            self.study.sampler = samplers.TPESampler(seed=crc32(f"{self.given.seed} {n}".encode()))  # differs by trial
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Optuna calls this sampler experimental
                if n == 0:
                    self.study.sampler = samplers.PartialFixedSampler(start["own"], self.study.sampler)
                asked = self.study.ask({path: kinds.json_to_distribution(one) for path, one in start["space"].items()})
            trial = {"trial": asked.number, "set": asked.params}
        trial |= {"set": {} if n == 0 else trial.get("set") or self._beside(start), "rounds": self.base.rounds}
        if not self.varied and self.goal not in METRICS:  # who needs more than the best is not better
            needed = [other["rounds"] for other in self.done().values() if other["reached"]]
            trial["rounds"] = min(needed, default=self.base.rounds)
        self.study.set_user_attr(str(n), trial)
        return trial

    def _combinations(self) -> tuple[int, list[dict[str, Any]]]:
        """How many the lists of `vary` have, and those that no trial has had; none where one is a range."""
        start = self.study.user_attrs["start"]
        kinds = {path: self.optuna.distributions.json_to_distribution(text) for path, text in start["space"].items()}
        product = itertools.product(*(getattr(kind, "choices", ()) for kind in kinds.values()))
        every = [dict(zip(kinds, one, strict=True)) for one in product]
        sets = [{}, *(trial["set"] for n, trial in self.study.user_attrs.items() if n.isdecimal())]
        untried = [one for one in every if not any(one.items() <= (start["own"] | other).items() for other in sets)]
        return len(every) * bool(kinds), untried

    def _beside(self, start: dict[str, Any]) -> dict[str, Any]:
        """The best trial so far with one of its step sizes larger or smaller, as no trial has had it."""
        best = self.best if self.done() else {"set": {}, "steps": start["steps"]}
        tried = [trial["set"] for n, trial in self.study.user_attrs.items() if n.isdecimal()]
        factor = start["factor"]
        while True:
            for path in start["steps"]:
                for value in (best["steps"][path] * factor, best["steps"][path] / factor):
                    chosen = best["set"] | best["steps"] | {path: float(f"{value:.4g}")}
                    if (chosen not in tried or factor < SAME) and self._allowed(chosen):
                        return chosen
            factor **= 0.5

    def _allowed(self, chosen: dict[str, Any]) -> bool:
        limits = ceilings(self.base.method()[0]) if self.base.published else {}
        searched = {path.partition(".")[2]: value for path, value in chosen.items() if path not in self.varied}
        if any(searched.get(name, 0) > most for name, most in limits.items()):
            return False
        try:
            return bool(self.configured({"set": chosen}))
        except ConfigError:  # some steps end at 1
            return False


def ran(e: Experiment) -> Run:
    """Run an experiment to its end."""
    outcome = continued(e)
    if outcome.signal:
        raise KeyboardInterrupt if outcome.signal == signal.SIGINT else SystemExit(outcome.exit_status)
    if outcome.status == "failed":
        raise DecentralError(outcome.why)
    return Run.read(outcome.folder)


def judged(run: Run, goal: str, target: Mapping[str, float]) -> Trial:
    """What a run cost, or would have cost, and whether it reached the target; its last value of the metric."""
    metric = goal if goal in METRICS else next(iter(target))
    trial = {"folder": str(run.folder), "rounds": run.rounds, "reached": False, "value": float(run.trace[metric][-1])}
    if run.status == "diverged":
        return trial | {"cost": DIVERGED}
    if goal in METRICS:
        return trial | {"cost": trial["value"], "reached": True}
    spent = run.along("bytes_per_agent" if goal == "bytes" else goal)
    if (row := first_row(run, target)) is not None:
        return trial | {"cost": float(spent[row]), "reached": True, "rounds": int(run.trace["round"][row])}
    ends = [(run.trace[metric].max(), run.trace[metric][-1], level) for metric, level in target.items()]
    # the fraction of the required digits that the run has gained
    share = min(math.log(most / last) / math.log(most / level) for most, last, level in ends if last > level)
    return trial | {"cost": float(spent[-1]) / max(share, 1e-3)}


def _reciprocals(text: str) -> str:
    """Local steps such as "1,2,5" or "1..8" as probabilities."""
    separator = ".." if ".." in text else ","
    steps = [value_of(part) for part in text.split(separator)]
    if not all(isinstance(count, int) and count > 0 for count in steps):
        raise ConfigError(f'--vary "algorithm.local_steps={text}": give integers, at least 1')
    return separator.join(repr(1 / count) for count in steps)


def _range(kinds: Any, path: str, text: str, own: dict[str, Any]) -> Any:
    """What "1,2,5" or "8..128" stands for. The value that the configuration has is in it, unless that is a table, or none."""
    low, dots, high = text.partition("..")
    values = [value_of(part) for part in ((low, high) if dots else text.split(","))]
    if own.get(path, values[0]) not in values:
        values.append(own[path])
    if not dots:
        return kinds.CategoricalDistribution(values)
    if not all(isinstance(value, int | float) for value in values):
        now = f", and {path} is {own[path]}" if path in own else ""
        raise ConfigError(f"--vary {path}={text}: a range needs two numbers, e.g. 8..128{now}")
    kind = kinds.IntDistribution if all(isinstance(value, int) for value in values) else kinds.FloatDistribution
    return kind(min(values), max(values), log=min(values) > 0)
