"""The trials that tune one method.

Each trial is a run with its own folder. The first uses the configured step sizes. `compass.propose` chooses the others, with
the journal as its history. While all trials diverge or fail, the search has no direction, so `safer` steps back instead.
If other keys are varied too, up to half of the trials go to them, with "auto" step sizes. Their combinations are enumerated if
they fit, and else Optuna proposes them. `complete_runs` has the trials for rounds = "auto".

Processes on any number of machines share the trials through Optuna's journal, which lies beside the run folders. The process that
holds the lock of a trial runs it. If it is killed, the lock is released and the trial resumes from its last checkpoint.
"""

import dataclasses
import itertools
import json
import math
import os
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from zlib import crc32

from msgspec.structs import replace

from decentral.algorithms.base import SEARCHED, freedoms
from decentral.autotune import compass
from decentral.autotune.safer import safer
from decentral.errors import ConfigError, DecentralError, FormatError, need
from decentral.experiment import Experiment, parse
from decentral.experiment.named_run import NamedRun
from decentral.experiment.parsing import value_of
from decentral.experiment.published import ceilings, is_bound
from decentral.experiment.samples import local_steps_key, with_samples
from decentral.experiment.written import derived
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import inputs
from decentral.preparation.prepare import setup
from decentral.problems import AUTO, preconditioning_of
from decentral.registry import objects
from decentral.report.reading.runs import Run, cost_named, flat
from decentral.report.reading.targets import DEFAULT_TARGET, finite, first_row, is_linear, stays
from decentral.report.reading.tuned import COST_GOALS
from decentral.report.tables.comparison import priced
from decentral.runner.running.signals import raise_for
from decentral.storage import formats, wrong_start
from decentral.storage.folder import Lock, busy, now
from decentral.storage.recorder import unwritable
from decentral.storage.run_record import RunRecord
from decentral.study import moves
from decentral.study.workers import continued, final_status, record_error

BEYOND, LEAST = 4, 2000
"""The best trial is validated for BEYOND times its rounds to the target, at least LEAST, and at most the configured rounds."""
MARGIN = 1.1
"""If the untuned step sizes miss the target, the best trial is validated with its step size multiplied by this."""
OTHER_SEEDS = range(6, 11)
"""The seed offsets that validate the best trial. Offsets 1 to 5 are reserved for the final, independent comparison."""
VALIDATION_RUNS = 1 + 2 * len(OTHER_SEEDS)
"""The most runs that validate one trial: one beyond the target, and two for each other seed."""
DIVERGED = 1e30
"""The cost of a trial that diverged or failed: finite, but larger than any other."""
LEAST_PROGRESS = 1e-12
"""The share of the way to the target that a trial without progress is taken to have gone."""
NO_RIVAL = (True, True, math.inf)
"""The `rank` of a trial that the search must not start from."""
OPTION = "--samples-per-round"

Prices = tuple[str | None, float | None]  # the values of --network and --t-g
Rank = tuple[bool, bool, float]  # whether a trial missed the target, whether it also overshot, and its cost
Trial = dict[str, Any]
"""A trial as the journal stores it.

"set" has its overrides by key, "rounds" its limit of rounds, and "trial" Optuna's number if Optuna proposed it. A finished trial
also has "folder", "cost", "reached", "value" (the last value of the metric) and "steps" (the step sizes used, by key), and
"rounds" is then the number that it needed. "maximize" is that of its run, if it has any. The cost of such a metric is its negative.
"grew" says whether it ended worse than it began. A trial that raised an error has that as "failure", and keeps its limit of rounds.
"""


class Turn:
    """A lock with Optuna's interface. Optuna's own lock outlives a killed process, and then blocks the others forever."""

    def __init__(self, folder: Path):
        self.lock = Lock(folder)

    def acquire(self) -> bool:
        self.lock.take(math.inf)
        return True

    def release(self) -> None:
        self.lock.release()


def trials_folder(e: Experiment) -> Path:
    return Path(e.out) / f"{e.name}-tune"


class Tuning:
    """The trials of one method."""

    def __init__(self, e: Experiment, method: str, trials: int, goal: str, alone: bool, prices: Prices = (None, None)):
        self.given, self.trials, self.goal, self.prices = e, trials, goal, prices
        network, t_g = prices
        self.options = [f"{flag}={one}" for flag, one in (("--network", network), ("--t-g", t_g)) if one is not None]
        self.networks = (network or ("configured" if e.time.has_links else ""),)
        self.cost = goal if goal == "bytes" else cost_named(goal, self.networks)
        priced([], network, t_g)  # refuses a mistake before any trial
        if self.options and self.cost != "modelled":
            raise ConfigError(f'--network and --t-g do not affect the goal "{goal}": give --network and --for seconds')
        self.name = objects.shown(method).rpartition("/")[2].replace(".py:", "-").replace(":", "-")
        self.folder = trials_folder(e)
        table: dict[str, Any] = e.table() | {"out": str(self.folder), "name": self.name}
        if goal not in COST_GOALS:
            metrics = list(dict.fromkeys([*e.record.metrics, goal]))
            table |= {"target": {}, "record": table["record"] | {"metrics": metrics}}
        elif not e.target:
            if not DEFAULT_TARGET.keys() <= set(e.metrics):
                raise ConfigError(
                    f"tuning for {goal} requires a target: add e.g. --set target.loss=0.1, or use --for loss"
                )
            table["target"] = DEFAULT_TARGET
        if not alone:  # each trial gets one core
            table["transport"] |= {"threads": 1}
        self.base = derived(parse(table, [f"algorithm.name={json.dumps(method)}"]), e)
        self.has_epochs = bool(table.get("epochs"))
        self.runs_whole = self.has_epochs or self.base.schedule.has_shares
        """Whether trials keep their length: only their set-up knows it, or it decides their step sizes."""
        self.varied: dict[str, str] = {}
        self.held: dict[str, Any] = {}
        """The keys that the search must not move because a study compares them, with their values."""
        self.lacks: list[str] = []
        """Keys that were varied for other methods, and that this one does not have."""
        self.samples = 0
        """The samples per round of every trial, or 0 if the batch stays as it is configured."""

    def vary(self, text: str) -> str:
        """Add a key to the search space.

        Args:
            text: The key and its values, as in "path=1,2,5" or "path=8..128". algorithm.local_steps stands for whichever key
                sets the local steps of this method.

        Returns:
            The reason why this method cannot vary the key, or "" on success.
        """
        path, _, values = text.partition("=")
        if not values:
            return "give PATH=VALUES, e.g. algorithm.local_steps=1,2,5 or algorithm.estimator.batch=8..128"
        if (key := path.strip().partition(".")[0]) in ("name", "out", "seed", "rounds", "epochs", "target"):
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
        if not (self.base.published and is_bound(method)):
            return ""
        for value in values:
            other = parse(self.base.table(), [f"{path}={value}"]).method()[0]
            if other.departure not in ("", method.departure):
                return str(other.departure)
            if "over-relaxation" in freedoms(other) - freedoms(method):
                return "over-relaxed"
        return ""

    def hold_samples(self, samples: int) -> None:
        """Set the batch of each trial so that a round uses this many samples. Raise ConfigError if some trial cannot."""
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
        self.optuna = need("optuna", "decentral tune")
        self.optuna.logging.set_verbosity(self.optuna.logging.ERROR)
        identity: list[object] = [self.base.digest, self.cost, self.varied, *self.options]
        paths = map(Path, self.networks[0].removeprefix("file:").split(","))
        identity += [crc32(path.read_bytes()) for path in paths if path.is_file()]  # a network's file may be edited
        if self.samples:
            identity.append(self.samples)
        if self.held:
            identity.append(self.held)
        self.key = f"{self.name}-{crc32(json.dumps(identity).encode()):08x}"
        lock = Lock(self.folder / ".locks" / self.key)
        try:
            lock.take(math.inf)
            turn = Turn(self.folder / ".locks" / "journal")
            self._repair_journal(turn)
            journal = self.optuna.storages.journal.JournalFileBackend(str(self.folder.absolute() / "journal.log"), turn)
            storage = self.optuna.storages.JournalStorage(journal)
            self.study = self.optuna.create_study(storage=storage, study_name=self.key, load_if_exists=True)
            while inputs.changed(self.base, RunRecord.of(self.study.user_attrs.get("start", {}))):
                identity.append("other inputs")
                self.key = f"{self.name}-{crc32(json.dumps(identity).encode()):08x}"
                self.study = self.optuna.create_study(storage=storage, study_name=self.key, load_if_exists=True)
            if "start" not in self.study.user_attrs:
                prepared = prepared_on_cpu(self.base)
                start = self._start(prepared)
                if preconditioning_of(self.base.problem) == AUTO:  # A trial's step size would switch it off.
                    start["precondition"] = prepared.coordinates is not None
                self.study.set_user_attr("start", formats.stamp("tuning journal") | start)
            formats.check("tuning journal", self.study.user_attrs["start"], self.folder / "journal.log")
        except OSError as error:
            raise unwritable(self.folder, error) from None
        finally:
            lock.release()
        algorithm = dict(self.study.user_attrs["start"]["algorithm"])
        if self.base.method_keys.label is None:  # the journal has the label with which it began
            algorithm.pop("label", None)
        elif self.base.label is not None:
            algorithm["label"] = self.base.label
        table = self.base.table() | {"algorithm": algorithm}
        if "precondition" in self.study.user_attrs["start"]:
            table["problem"]["precondition"] = self.study.user_attrs["start"]["precondition"]
        self.base = derived(parse(table), self.base)

    def _repair_journal(self, turn: Turn) -> None:
        """Remove an incomplete last line that a killed process left in the journal."""
        journal = self.folder / "journal.log"
        turn.acquire()
        try:
            if journal.is_file() and not (content := journal.read_bytes()).endswith(b"\n"):
                os.truncate(journal, content.rfind(b"\n") + 1)
        finally:
            turn.release()

    def _start(self, prepared: Setup) -> dict[str, Any]:
        """Return the journal's first entry: the initial step sizes, the search space, and the method's table."""
        numbers = prepared.parameters
        steps = {path: value for path, value in self._searched_values(prepared).items() if path not in self.held}
        configured = flat(self.base.table()) | flat({"algorithm": numbers})
        space = {path: _range(self.optuna.distributions, path, text, configured) for path, text in self.varied.items()}
        if not steps and not space and self.held:
            raise ConfigError(f"the study varies {' and '.join(self.held)}, so {self.name} has nothing left to tune")
        if not steps and not space:
            ranges = [f"{k}={v / 10:g}..{v * 10:g}" for k, v in numbers.items() if isinstance(v, float) and v > 0]
            remedy = f"choose what to tune, e.g. --vary algorithm.{ranges[0]}" if ranges else "there is nothing to tune"
            raise ConfigError(f"{self.name} has no step_size: {remedy}")
        floats = [f"algorithm.{k}" for k, v in numbers.items() if isinstance(v, float)]
        chosen = {k: v for k, v in numbers.items() if k in ("compressor", *prepared.method.auto_choices)}
        return {
            **inputs.described(NamedRun(self.base), prepared),
            "steps": steps,
            "factor": moves.FAR if prepared.expected is None else moves.NEAR,
            "own": {path: configured[path] for path in space if path in configured},
            "space": {path: self.optuna.distributions.distribution_to_json(kind) for path, kind in space.items()},
            "algorithm": self.base.algorithm | chosen | self._held_update(prepared),
            "left": [path for path in floats if path not in steps | space | self.held],
        }

    def _held_update(self, prepared: Setup) -> dict[str, str]:
        """Return the edge update that the trials must name, because "auto" does not take it with a given dual step."""
        varies_method = any(path.startswith(("algorithm.form", "algorithm.compressor")) for path in self.varied)
        if prepared.parameters.get("edge_update") == "slow-dual" and not varies_method:
            return {"edge_update": "slow-dual"}
        return {}

    def _searched_values(self, prepared: Setup) -> dict[str, Any]:
        """Return the initial value of each key that the search moves."""
        names = ["step_size", *(name for name in SEARCHED[1:] if name in self.base.method_keys.on_auto)]
        if self.base.published and not prepared.method.relaxed:
            names = [name for name in names if name != "relaxation"]
        steps = {f"algorithm.{name}": prepared.parameters.get(name) for name in names}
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
        candidates = [one for one in held if one["cost"] < DIVERGED] or done.values()
        return min(candidates, key=rank)

    @property
    def failures(self) -> dict[int, str]:
        """The error of each trial that has raised one, by its number."""
        return {n: trial["failure"] for n, trial in self.done().items() if "failure" in trial}

    def validation_runs(self) -> list[Experiment]:
        """Return the runs that `confirm` needs to judge the best trial. They may be executed beforehand, in any order."""
        best = self.best
        if "lucky" in best:
            return []
        runs = []
        if best["reached"]:
            runs.append(self._beyond_target(best))
        if best["set"]:
            for trial in self._contest(best):
                runs += self._with_other_seeds(trial)
        return runs

    def _contest(self, trial: Trial) -> tuple[Trial, Trial]:
        """Return the pair that is compared with other seeds: this trial, and the untuned one that it must beat.

        If only the untuned one missed the target, even a step size at the edge of divergence would beat it. Then the
        step size times `MARGIN` must beat half the step size.
        """
        untuned = self.done()[0]
        if untuned["reached"] or not trial["reached"] or not trial["steps"]:
            return trial, untuned
        return self._scaled(trial, MARGIN), self._scaled(trial, 0.5)

    def _scaled(self, trial: Trial, factor: float) -> Trial:
        """Return a trial with its first step size multiplied, if that is allowed."""
        path, step = next(iter(trial["steps"].items()))
        chosen = trial["set"] | trial["steps"] | {path: self._nearest(path, step * factor)}
        if not self._allowed(chosen):
            return trial
        return trial | {"set": chosen}

    def _whole(self, trial: Trial) -> Experiment:
        """The configuration of a trial that is not cut short."""
        return self.configured(trial)

    def _beyond_target(self, trial: Trial) -> Experiment:
        e = self.configured({"set": trial["set"] | trial["steps"]})  # "auto" may have others without the target
        record = replace(e.record, metrics=list(dict.fromkeys([*e.record.metrics, *e.target])))
        keys: dict[str, Any] = {"target": {}, "record": record}
        if not self.runs_whole:
            keys["rounds"] = min(self.base.rounds, max(BEYOND * trial["rounds"], LEAST))
        return replace(e, **keys)

    def _with_other_seeds(self, trial: Trial) -> list[Experiment]:
        return [replace(self._whole(trial), seed=self.base.seed + k) for k in OTHER_SEEDS]

    def confirm(self) -> None:
        """Validate the best trial, and then the next best, until one passes.

        A trial is marked "lucky" and rejected if it fails or its error grows again after the target, or if the untuned
        first trial does better on other seeds and is itself stable; see `_contest`. Trials that were stopped early run
        to their end before they can replace a rejected one.
        """

        def unstable(trial: Trial) -> bool:
            run = ran(self._beyond_target(trial))
            return run.status == "failed" or not stays(run, self.base.target)

        def worse(trial: Trial, rival: Trial) -> bool:
            extra_cost = 0.0
            for pair in zip(self._with_other_seeds(trial), self._with_other_seeds(rival), strict=True):
                mine, other = (self._judged(ran(e)) for e in pair)
                if other["reached"] and not mine["reached"]:
                    return True
                extra_cost += mine["cost"] - other["cost"]
            return extra_cost > 0

        def lucky(trial: Trial, untuned: Trial) -> bool:
            if trial["reached"] and unstable(trial):
                return True
            remaining = [one for one in self.done().values() if one["reached"] and not one.get("lucky")]
            if not trial["set"] or (not untuned["reached"] and len(remaining) == 1):  # nothing could replace it
                return False
            return worse(*self._contest(trial)) and not (untuned["reached"] and unstable(untuned))

        turn = Turn(self.folder / ".locks" / f"{self.key}-confirm")
        turn.acquire()
        try:
            while (best := self.best).get("lucky") is not False:
                known = self.done()
                cut = [n for n, one in known.items() if self._cut_short(one) and (one == best or best.get("lucky"))]
                if cut:
                    n = min(cut, key=lambda n: known[n]["cost"])
                    result = self._judged(ran(self._whole(known[n])))
                    self.study.set_user_attr(str(n), known[n] | result | {"whole": True})
                elif "lucky" in best:
                    return
                else:
                    found = lucky(best, known[0])
                    for n in [n for n, trial in known.items() if trial["set"] == best["set"]]:
                        self.study.set_user_attr(str(n), known[n] | {"lucky": found})
        finally:
            turn.release()

    def _judged(self, run: Run) -> Trial:
        return judged(priced(run, *self.prices)[0], self.cost, self.base.target)

    def _cut_short(self, trial: Trial) -> bool:
        """Whether a trial was stopped before the target, at the number of rounds that an earlier trial had needed."""
        unfinished = not (trial["reached"] or "whole" in trial or self.runs_whole)
        return unfinished and trial["rounds"] < self.base.rounds and trial["cost"] < DIVERGED

    @property
    def other_version(self) -> str:
        """A note if another version of decentral began this tuning, else ""."""
        start = RunRecord.of(self.study.user_attrs["start"])  # The journal has these facts in the form of a run.
        other = start.other_version
        note = f"the trials of {self.name} were begun by {other}, and may differ now"
        if other and (notice := wrong_start.notice(self.base.table(), start)):
            note = f"the trials of {self.name} are not valid, because {notice}"
        return f"{note}: remove {self.folder} to run them again" if other else ""

    @property
    def left(self) -> list[str]:
        """The keys of a user-defined method's floating-point fields that are not tuned."""
        return self.study.user_attrs["start"].get("left", []) if ":" in self.base.method_keys.name else []

    @property
    def untried(self) -> str:
        """A note on how many combinations of the values in `vary` were not tried, or "" if all were."""
        listed, left = self._combinations()
        enough = max(2 * listed, self.trials + len(left))
        note = f"{len(left)} of {listed} combinations of --vary were not tried; --trials {enough} tries them"
        return note if left else ""

    @property
    def remarks(self) -> list[str]:
        """Notes for the summary on how the trials ended."""
        return []

    @property
    def values(self) -> dict[str, Any]:
        """The value of each tuned key in the best trial."""
        found = self.best["steps"] | self.study.user_attrs["start"]["own"] | self.best["set"]
        if self.samples:
            found["algorithm.estimator.batch"] = self.tuned.method()[1].batch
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
        e = derived(e, self.base)
        return with_samples(e, self.samples, OPTION) if self.samples else e

    @property
    def tuned(self) -> Experiment:
        """The configuration of the best trial. Its step sizes are numbers, since "auto" depends on the seed."""
        return self._to_run(self.configured({"set": self.best["set"] or self.best["steps"]}))

    @property
    def untuned(self) -> Experiment:
        """The first trial as a configuration to run, in which step sizes on "auto" stay on "auto"."""
        return self._to_run(self.base)

    @property
    def winner(self) -> Experiment:
        """`tuned`, or `untuned` if no trial was better: what "auto" chose for one seed may miss the target with another."""
        return self.tuned if self.best["set"] else self.untuned

    def _to_run(self, chosen: Experiment) -> Experiment:
        """The configuration of a trial with the output folder and the transport of the given experiment."""
        e = self.given
        return replace(chosen, name=f"{e.name}-{self.name}", out=e.out, transport=e.transport)

    @property
    def has_direction(self) -> bool:
        """Whether the search has a trial to start from. Until then, each step of it waits for the one before."""
        return not all(overshoots(trial) for trial in self.done().values())

    @property
    def is_parallel(self) -> bool:
        """Whether the next trial can start before the earlier ones have ended."""
        return self.has_direction

    def run(self, n: int) -> bool:
        """Run or resume trial n, or retry it if it failed. Return False if it must wait for another process."""
        lock = Lock(self.folder / ".locks" / f"{self.key}-{n}")
        try:
            lock.take(patience=0)
        except ConfigError:
            return False
        try:
            turn = Turn(self.folder / ".locks" / self.key)
            turn.acquire()  # otherwise two processes could propose the same values
            try:
                trial = self.study.user_attrs.get(str(n)) or self._propose(n)
            finally:
                turn.release()
            if trial is None:
                return False
            if "cost" in trial and "failure" not in trial:  # another process has just finished it
                return True
            trial = {key: trial[key] for key in ("trial", "set", "rounds", "budget") if key in trial}
            run, result = self._execute(trial)
            if n == 0 and run.refused:  # a fault of the arguments, such as a goal that the task does not measure
                raise ConfigError(run.run_record.why)
            trial |= result
            used = flat({"algorithm": run.run_record.parameters})
            # A run that failed in its set-up has recorded no parameters.
            trial["steps"] = {
                path: used.get(path, trial["set"].get(path, initial))
                for path, initial in self.study.user_attrs["start"]["steps"].items()
            }
            if "trial" in trial:
                self.study.tell(trial["trial"], trial["cost"], skip_if_finished=True)
            self.study.set_user_attr(str(n), trial)
            return True
        finally:
            lock.release()

    def _execute(self, trial: Trial) -> tuple[Run, Trial]:
        """Run a trial up to its limit. Return the run, and the fields of its result."""
        e = self.configured(trial)
        if not self.runs_whole:
            e = replace(e, rounds=trial["rounds"])
        run = ran(e)
        return run, self._judged(run)

    def _propose(self, n: int) -> Trial | None:
        """Choose trial n and store it. Return None if the choice needs the results of trials that have not ended."""
        trial = self._new_trial(n)
        if trial is not None:
            self.study.set_user_attr(str(n), trial)
        return trial

    def _varied_values(self, n: int) -> Trial:
        """Return trial n with its values of the keys in `vary`. It has no overrides if it is the first, or a step of the search."""
        start = self.study.user_attrs["start"]
        trial: Trial = {"set": {}}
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
        if n == 0:
            trial["set"] = {}
        return trial

    def _new_trial(self, n: int) -> Trial | None:
        """Return the overrides and the limit of rounds of trial n, or None if it must wait."""
        trial = self._varied_values(n)
        if n > 0 and not trial["set"]:
            if not self.has_direction and not self.done().keys() >= set(range(n)):
                return None
            trial["set"] = self._next_values()
        trial["rounds"] = self.base.rounds
        if not self.varied and self.goal in COST_GOALS:  # a trial that needs more rounds than the best cannot win
            needed = [other["rounds"] for other in self.done().values() if other["reached"]]
            if needed and not self.done().get(0, {}).get("reached", True):
                needed = [2 * min(needed)]  # but it may replace a winner without a margin
            trial["rounds"] = min([*needed, self.base.rounds])
        return trial

    def _combinations(self) -> tuple[int, list[dict[str, Any]]]:
        """Return the number of combinations of the varied values, and the untried ones. There are none if a key has a range."""
        start = self.study.user_attrs["start"]
        kinds = {path: self.optuna.distributions.json_to_distribution(text) for path, text in start["space"].items()}
        product = itertools.product(*(getattr(kind, "choices", ()) for kind in kinds.values()))
        every = [dict(zip(kinds, one, strict=True)) for one in product]
        sets: list[dict[str, Any]] = [{}]
        sets += [trial["set"] for n, trial in self.study.user_attrs.items() if n.isdecimal()]
        untried = [one for one in every if not any(one.items() <= (start["own"] | other).items() for other in sets)]
        return (len(every) if kinds else 0), untried

    def _next_values(self) -> dict[str, Any]:
        """Return the overrides of the next trial of the search. If it has no move left, they repeat the best trial."""
        best = self.best
        history = self._history(best)

        def admit(values: compass.Values) -> compass.Values | None:
            nearest = {path: self._nearest(path, value) for path, value in values.items()}
            return nearest if self._allowed(best["set"] | nearest) else None

        values = self._step_back(best, history, admit) or compass.propose(
            best["steps"], self._directions(), history, admit
        )
        return {**best["set"], **(values or best["steps"])}

    def _step_back(
        self, best: Trial, history: list[compass.Trial[Rank]], admit: compass.Admit
    ) -> compass.Values | None:
        """Return the next safer values, while all trials overshoot, and then while each step gains but misses the target."""
        first = self.done().get(0)
        is_lost = not self.has_direction
        if not first or not overshoots(first) or (best["reached"] and not is_lost):
            return None
        last = rank(first)
        for values in filter(None, map(admit, self._safer_values())):
            tried = [trial.cost for trial in history if trial.values == values]
            if not tried:
                return values if is_lost or last <= rank(best) else None
            last = tried[0]
        return None

    def _safer_values(self) -> Iterator[dict[str, float]]:
        """Yield the searched values of the first trial after each step back."""
        first = self.done()[0]["steps"]
        paths = {name: f"algorithm.{name}" for name in SEARCHED}
        failed = {name: float(first[path]) for name, path in paths.items() if path in first}
        e = replace(self.configured({"set": first}), device="cpu")
        prepared = setup(e, ranks=Ranks(), optimum=False, formulas=True)
        method: Any = prepared.method
        facts = prepared.facts
        try:
            method = dataclasses.replace(method, **dict.fromkeys(failed, "auto"))
        except Exception:  # A user's method may insist on numbers. Then it has no formulas to return to.
            facts = None
        n = 1
        while values := safer(method, facts, failed, n):
            yield first | {paths[name]: value for name, value in values.items()}
            n += 1

    def _history(self, best: Trial) -> list[compass.Trial[Rank]]:
        """Return the trials that have the varied values of the best one, also those that are still running."""
        known = self.study.user_attrs
        initial, own = known["start"]["steps"], known["start"]["own"]
        history = []
        for trial in (known[str(n)] for n in range(self.trials) if str(n) in known):
            if any((own | trial["set"]).get(path) != (own | best["set"]).get(path) for path in self.varied):
                continue
            values = initial | trial.get("steps", trial["set"])
            is_rival = "cost" in trial and (trial == best or not trial.get("lucky"))
            history.append(
                compass.Trial({path: values[path] for path in initial}, rank(trial) if is_rival else NO_RIVAL)
            )
        return history

    def _directions(self) -> compass.Directions:
        start = self.study.user_attrs["start"]
        return moves.of_step_sizes(start["steps"], start["factor"])

    def _nearest(self, path: str, value: float) -> float:
        """Return a searched value with four digits, and within the range of the paper if the method is bound to that."""
        limits = ceilings(self.base.method()[0]) if self.base.published else {}
        return min(float(f"{value:.4g}"), limits.get(path.removeprefix("algorithm."), math.inf))

    def _allowed(self, chosen: dict[str, Any]) -> bool:
        try:
            return bool(self.configured({"set": chosen}))
        except Exception:  # Some step sizes must not exceed 1, and a user's method may check others.
            return False


def prepared_on_cpu(e: Experiment) -> Setup:
    """Set a run up on the CPU. Workers are forked later, and CUDA fails in the fork of a process that has used it."""
    on_cpu = replace(e, device="cpu")
    try:
        return setup(on_cpu, ranks=Ranks(), optimum=False)
    except Exception:  # A user's method may fail in the search of "auto". Any other error occurs again.
        return setup(on_cpu, ranks=Ranks(), optimum=False, formulas=True)


def rank(trial: Trial) -> Rank:
    """The key that sorts trials from the best to the worst."""
    missed = not trial["reached"]
    return missed, missed and overshoots(trial), trial["cost"]


def _turn_folder(e: Experiment) -> Path:
    """The lock at which processes wait that need the same run, such as two trials with equal numbers."""
    return Path(e.out) / ".locks" / e.folder.name


def is_running(e: Experiment) -> bool:
    """Whether another process of this tuning is executing this run."""
    return busy(_turn_folder(e))


def ran(e: Experiment) -> Run:
    """Run an experiment to its end. One that raises an error has the status "failed", as in a study.

    Raises:
        DecentralError: If the run folder cannot be used, which says nothing about the trial.
    """
    turn = Turn(_turn_folder(e))
    turn.acquire()
    try:
        begun = now()
        try:
            outcome = continued(e, try_remedies=False)
        except FormatError:
            raise
        except (Exception, SystemExit) as error:
            record_error(e, error, begun)
            if not final_status(e, begun):
                raise
            return Run.read(e.folder)
        raise_for(outcome.signal)
        if outcome.status == "failed":
            raise DecentralError(outcome.why)
        return Run.read(outcome.folder)
    finally:
        turn.release()


def judged(run: Run, goal: str, target: Mapping[str, float]) -> Trial:
    """Return the result of a run as the fields of a `Trial`.

    If the run missed the target, its cost is extrapolated from its progress. An undefined goal counts as divergence.
    """
    trial: Trial = {"folder": str(run.folder), "reached": False}
    if run.maximize:
        trial["maximize"] = run.maximize
    if run.status == "failed":
        return trial | {"cost": DIVERGED, "value": math.nan, "failure": str(run.run_record.why)}
    metric = next(iter(target)) if goal in COST_GOALS else goal
    trial |= {"rounds": run.rounds, "value": float(run.trace[metric][-1])}
    if run.status == "diverged" or (goal not in COST_GOALS and not math.isfinite(run.trace[metric][-1])):
        return trial | {"cost": DIVERGED}
    trial["grew"] = _has_grown(run, metric)
    if goal not in COST_GOALS:
        return trial | {"cost": run.sign(goal) * float(run.trace[goal][-1]), "reached": True}
    spent = run.along("bytes_per_agent" if goal == "bytes" else goal)
    if (row := first_row(run, target)) is not None:
        return trial | {"cost": float(spent[row]), "reached": True, "rounds": int(run.trace["round"][row])}
    share = min(_progress(run, metric, level) for metric, level in target.items())
    return trial | {"cost": float(spent[-1]) / max(share, LEAST_PROGRESS)}


def _has_grown(run: Run, metric: str) -> bool:
    """Whether a run ended with a higher loss than it began. Without a recorded loss, this metric decides."""
    if "loss" in run.trace:
        metric = "loss"
    values = run.sign(metric) * finite(run, metric)
    return bool(values.size and values[-1] > values[0])


def overshoots(trial: Trial) -> bool:
    """Whether the step sizes of a trial may be far too long: it diverged, failed, or ended worse than it began."""
    return bool(trial["cost"] >= DIVERGED or trial.get("grew"))


def _progress(run: Run, metric: str, level: float) -> float:
    """Return the share of the way from its worst value to a level that a metric has gone, for an error in digits."""
    values = run.sign(metric) * finite(run, metric)
    limit = run.sign(metric) * level
    if not values.size:
        return 0.0
    worst = float(values.max())
    last = float(values[-1])
    if last <= limit:
        return 1.0
    if is_linear(run, metric, level):
        return (worst - last) / (worst - limit)
    return math.log(worst / last) / math.log(worst / limit)


def _reciprocals(text: str) -> str:
    """Local steps such as "1,2,5" or "1..8" as probabilities."""
    separator = ".." if ".." in text else ","
    steps = [value_of(part) for part in text.split(separator)]
    if not all(isinstance(count, int) and count > 0 for count in steps):
        raise ConfigError(f'--vary "algorithm.local_steps={text}": give integers, at least 1')
    return separator.join(repr(1 / count) for count in steps)


def _range(kinds: Any, path: str, text: str, own: dict[str, Any]) -> Any:
    """Return Optuna's distribution for "1,2,5" or "8..128", extended to include the key's configured value in `own`."""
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
