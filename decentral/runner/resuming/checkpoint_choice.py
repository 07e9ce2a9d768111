"""Which checkpoint a run continues from, and what happens to the others.

A run continues from a checkpoint only if it would have passed through that state itself, or if the user accepts what has
changed. Keys, files and code are compared first. The length, the data and the model are known only after the first
stage of the set-up, so the driver loads each proposed checkpoint's problem before `Choice.takes` decides.
"""

from contextlib import suppress
from dataclasses import dataclass
from glob import escape
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.algorithms.run_length import ResolvedRun
from decentral.algorithms.schedule import Schedule
from decentral.autotune.resolve import kept_parameters
from decentral.data.rank_samples import is_per_rank
from decentral.errors import ConfigError, FormatError, InputsChangedError
from decentral.experiment.named_run import NamedRun
from decentral.preparation import inputs
from decentral.preparation.prepare import Loaded, complete
from decentral.roles import Role
from decentral.runner.outcome import Reason
from decentral.runner.resuming.changed_inputs import StoredRun, origin
from decentral.runner.resuming.past import earlier_ending
from decentral.storage import formats, npz
from decentral.storage.checkpoint import Checkpoint, Verify, checkpoints, intact, kept
from decentral.storage.disks import Disks
from decentral.storage.layout import Layout
from decentral.storage.records import BEST, DONE
from decentral.storage.run_record import AcceptedChange, RunRecord
from decentral.storage.verification import share_verifying

log = logs.Logger(__name__)
ACCEPT = "continue with --accept-changes (accept_changes=True)"


@dataclass(frozen=True)
class Request:
    """What the user has allowed a run to do with stored work.

    Attributes:
        continues_others: Whether it may continue from the checkpoint of another run of the same name.
        may_keep_defaults: Whether it may be a stored run with former defaults, which has another folder.
        quick_seconds: A run in one process whose rounds take less writes no last checkpoint, unless it misses its target.
    """

    force: bool = False
    resume: bool = False
    accept_changes: bool = False
    continues_others: bool = True
    may_keep_defaults: bool = False
    quick_seconds: float = 0.0

    @classmethod
    def of_user(cls, force: bool = False, resume: bool = False, accept_changes: bool = False) -> Request:
        """Return the request for these arguments of `run`, or these options of the command."""
        resume = resume or accept_changes
        return cls(force, resume, accept_changes, may_keep_defaults=resume and not force)


@dataclass
class Candidate:
    """A checkpoint of a stored run, and what the user must accept to continue from it."""

    stored: StoredRun
    checkpoint: Checkpoint
    changes: list[str]

    @property
    def is_repair(self) -> bool:
        """Whether only a named file or a key of [problem] differs. A run with another schedule may be part of a sweep."""
        keys = self.stored.keys(Role.FROM_NOW_ON)
        if keys:
            return all(key.startswith("problem.") for key in keys)
        return not self.stored.has_same_files(self.checkpoint)

    @property
    def is_other_fit(self) -> bool:
        """Whether it had other samples of `per_rank`, as the folds of a cross-validation do."""
        return is_per_rank(self.stored.e.data) and not self.stored.has_same_files(self.checkpoint)

    @property
    def has_other_schedule(self) -> bool:
        return any(key.startswith("schedule.") or key in ("rounds", "epochs") for key in self.changes)

    def needs_search(self, resolved: ResolvedRun) -> bool:
        """Whether its step sizes were searched for another length, as they are for a method with an error floor.

        A run keeps those of another version, and those from before a change of the schedule.
        """
        record = self.stored.record
        if self.checkpoint.expected is None or self.has_other_schedule or record.other_version:
            return False
        return record.exact is False and record.rounds != resolved.rounds

    def order(self) -> tuple[float, ...]:
        """The run's own come first, then those with the fewest changes. Among changed runs, the last one is meant."""
        age = 0.0
        if self.changes and not self.stored.is_own:
            age = -self.checkpoint.path.stat().st_mtime
        return not self.stored.is_own, len(self.changes), age, -self.checkpoint.round


class Choice:
    """Goes through the checkpoints that a run may continue from. Rank 0 decides, and all ranks learn the result.

    `has_result` says that the run's folder has a result, which is outdated or lacks something.
    """

    def __init__(self, run: NamedRun, disks: Disks, request: Request, has_result: bool = False):
        self.run, self.ranks, self.request, self.has_result = run, disks.ranks, request, has_result
        self.disks = disks
        self.own = StoredRun(Path(), run)
        self._open: list[Candidate] = []
        self._unaccepted: list[Candidate] = []
        self._reasons: dict[Path, str] = {}  # why another run is not continued
        self._other_keys: dict[Path, int] = {}  # in how many decisive keys it differs
        self._faults: list[str] = []  # why a checkpoint of this run cannot be used
        self._lacks_parts = False
        self.ranks.share(self._list_candidates)

    def _list_candidates(self) -> None:
        run, request = self.run, self.request
        self.own = StoredRun(run.folder, run)
        record = self.own.record  # A newer format is refused even with --force.
        if request.force:
            return
        ended_on_fallback_data = record.status in DONE and not self.has_result
        if ended_on_fallback_data:
            return
        if checkpoints(run.folder) and not request.resume and not self.has_result:
            raise ConfigError(
                f"{run.folder} was stopped before its end: continue with --resume, or start over with --force"
            )
        folders = []
        if request.continues_others:
            pattern = f"{escape(run.experiment.name)}-????????/checkpoint"
            folders = [path.parent for path in run.folder.parent.glob(pattern)]
        if not request.resume:  # Then only a stopped run is worth a warning.
            folders = [folder for folder in folders if not (folder / "final.npz").exists()]
        if checkpoints(run.folder):
            self._add(self.own)
        for folder in sorted(set(folders) - {run.folder}):
            with suppress(FormatError):
                self._add(StoredRun(folder, run))
        self._open.sort(key=Candidate.order)

    def _add(self, stored: StoredRun) -> None:
        """Add the checkpoints of a run, unless it is another run whatever its data and length are."""
        if not stored.settings:
            return
        other_keys = stored.keys(Role.FROM_THE_START)
        if other_keys and self.request.accept_changes:
            self._reasons[stored.folder] = f"it has another {' and another '.join(other_keys)}"
            self._other_keys[stored.folder] = len(other_keys)
        if stored.is_other_run:
            return
        for path in checkpoints(stored.folder):
            try:
                checkpoint = Checkpoint.load(path, origin(self.run) if stored.is_own else None, check=False)
            except ConfigError as error:
                if isinstance(error, FormatError):
                    raise
                self._reject(stored, str(error))
                continue
            checkpoint.arrays = {}  # closes its file
            if checkpoint.restart < next_restart(stored.record):
                continue
            if stored.is_own or self._may_continue(stored, checkpoint):
                self._open.append(Candidate(stored, checkpoint, stored.changes(checkpoint)))

    def _may_continue(self, other: StoredRun, checkpoint: Checkpoint) -> bool:
        if not checkpoint.origin:  # Only the name of its folder says what it is a checkpoint of.
            return False
        if other.keys(Role.FROM_THE_START) and not other.has_same_files(checkpoint):
            return False
        if self.run.experiment.transport.on_loss == "stop" and any(loss.ranks for loss in checkpoint.lost):
            self._reject(other, 'it has lost ranks, and transport.on_loss is "stop"')
            return False
        return True

    def _reject(self, stored: StoredRun, why: str) -> None:
        if not stored.is_own:
            self._reasons[stored.folder] = why
        elif not self.has_result and why not in self._faults:
            self._faults.append(why)

    def _is_allowed(self, candidate: Candidate) -> bool:
        """Whether the user lets the run continue from a candidate. Raises ConfigError for a change of a stopped run."""
        is_own = candidate.stored.is_own
        if not candidate.changes:
            return is_own or self.request.resume
        if self.request.accept_changes or self._was_accepted(candidate):
            return True
        if is_own and not self.has_result:
            raise _refusal(candidate)
        if not is_own and not candidate.is_other_fit:
            self._unaccepted.append(candidate)
        return False

    def _was_accepted(self, candidate: Candidate) -> bool:
        """Whether this run has continued the candidate's run before, and was stopped without a checkpoint of its own."""
        earlier = self.own.record.changes
        if not earlier or not self.request.resume or self.has_result or candidate.stored.is_own:
            return False
        return earlier[-1].from_ == candidate.stored.folder.name and not self.own.changed_code

    def propose(self) -> Checkpoint | None:
        """Return the next checkpoint to try, or None if the run starts at round 0. COLLECTIVE.

        Raises:
            ConfigError: If the run should have been continued, and the user must say what to do.
        """

        def next_path() -> str:
            while self._open and not self._is_allowed(self._open[0]):
                del self._open[0]
            if self._open:
                return str(self._open[0].checkpoint.path)
            self._explain_new_start()
            return ""

        ranks = self.ranks
        proposal = ranks.share(next_path)
        if not proposal:
            return None
        path, content = self.disks.local(Path(proposal)), None
        # A private disk may have a stale file of that name, and a client of a shared one may not see it yet.
        if not self._all_have(path):
            content = ranks.share(lambda: np.fromfile(path, np.uint8)).tobytes()
        return ranks.together(lambda: Checkpoint.load(path, check=False, content=content))

    def _all_have(self, path: Path) -> bool:
        """Whether every rank has rank 0's file, which may hold a best model, under its own name. COLLECTIVE."""
        if self.disks.is_shared:
            return not self.ranks.sum(np.array([float(not path.exists())]))[0]
        checksums = self.ranks.all_gather(sorted(npz.checksums(path)))
        return all(own == checksums[0] for own in checksums)

    def takes(self, start: Checkpoint, loaded: Loaded) -> bool:
        """Whether the run continues from the proposed checkpoint. If so, that learns of the changes. COLLECTIVE."""
        resolved = loaded.resolved(kept_parameters(self.run.experiment, loaded.setup.method, start))
        has_other_steps = False
        if self.ranks.share(lambda: self._open[0].needs_search(resolved)):
            has_other_steps = complete(loaded, restart=start.restart).parameters != start.parameters

        def judge(verify: Verify) -> dict[str, Any]:
            candidate = self._open.pop(0)
            candidate.checkpoint = start
            if has_other_steps:
                self._reject(candidate.stored, "the search finds other step sizes for this number of rounds")
                return {}
            return self._judge(candidate, loaded, resolved, verify)

        verdict = share_verifying(self.disks, judge)
        if verdict:
            start.changes = [AcceptedChange.of(change) for change in verdict["changes"]]
            start.step_size = verdict["step_size"]
        return bool(verdict)

    def _judge(self, candidate: Candidate, loaded: Loaded, resolved: ResolvedRun, verify: Verify) -> dict[str, Any]:
        stored, checkpoint = candidate.stored, candidate.checkpoint
        candidate.changes += inputs.changed_in_setup(self.run.experiment, loaded.setup, stored.record)
        if not candidate.changes and not np.array_equal(checkpoint.sizes, loaded.sizes) and not loaded.setup.data:
            candidate.changes.append("the lengths of the Datasets")
        changes = _all_changes(candidate)
        changed_at = max((change.round for change in changes), default=0)
        if why := earlier_ending(stored, checkpoint, resolved, loaded.experiment.target, changed_at):
            self._reject(stored, f"{checkpoint.path} cannot be used: {why}" if stored.is_own else why)
            return {}
        if not self._is_allowed(candidate):
            return {}
        if not _is_intact(checkpoint, verify):
            self._reject_incomplete(candidate, verify)
            return {}
        _check_fit(candidate, loaded, resolved.dtype)

        for fault in self._faults:
            log.warning(fault)
        if not stored.is_own:
            log.info(f"continuing from round {checkpoint.round} of {stored.folder}")
        if other := formats.other_version({"version": checkpoint.version}):
            log.info(f"the checkpoint was written by {other}; the run keeps its step sizes")
        if candidate.changes and checkpoint.round == checkpoint.first + resolved.rounds:
            log.warning("no round is left in which the changes apply: to train with them, raise rounds or epochs")
        return {"changes": [change.content for change in changes], "step_size": _last_step_size(candidate)}

    def _reject_incomplete(self, candidate: Candidate, verify: Verify) -> None:
        """A part on a private disk may come back with its host. So without it, not even a finished run starts over."""
        path, names = candidate.checkpoint.path, list(candidate.checkpoint.kinds)
        if candidate.checkpoint.hosts and verify([path], names):
            parts = candidate.checkpoint.lacking(lambda part: verify([path, part], names))
            self._faults.append(f"{path} needs {parts} (missing or damaged on the hosts of this job)")
            self._lacks_parts = True
        else:
            self._reject(candidate.stored, f"{path} is damaged")

    def _explain_new_start(self) -> None:
        """Say why the run starts at round 0. Raise ConfigError if that would give up a stopped run."""
        run, request = self.run, self.request
        if request.force:
            return
        if self._lacks_parts:
            raise ConfigError(
                f"{self._faults[0]}. Nothing was deleted: bring that host back, copy its files into "
                "the same folder of another host, or start at round 0 with --force"
            )
        if self._faults:
            raise ConfigError(
                f"{self._faults[0]}, so there is nothing to resume from. {kept(run.folder / 'checkpoint')}"
            )
        stopped = [one for one in self._unaccepted if one.stored.record.status in ("interrupted", "failed")]
        repaired = [one for one in stopped if one.is_repair]
        if repaired and request.resume and not self.own.record:
            raise _refusal(repaired[0])
        if request.resume:
            stopped += self._unaccepted
        if stopped:
            stored = stopped[0].stored
            log.warning(
                f"{stored.in_words(stopped[0].changes)} changed since {stored.folder} ran, so it is not continued: "
                f"starting at round 0. To {ACCEPT}, stop this run and remove {run.folder}"
            )
        elif self._reasons and request.resume:
            folder = min(self._reasons, key=lambda other: self._other_keys.get(other, 0))
            why = self._reasons[folder]
            say = log.warning if request.accept_changes else log.info
            say(f"{folder} is not continued, because {why}: starting at round 0")
        elif request.resume:
            log.info(f"nothing to resume in {run.folder}: starting at round 0")
        elif self.own.record.status in ("running", "interrupted"):
            log.info(f"{run.folder} was stopped before its first checkpoint: starting over")


def _refusal(candidate: Candidate) -> InputsChangedError:
    stored = candidate.stored
    return InputsChangedError(
        f"{stored.in_words(candidate.changes)} changed since {stored.folder} was stopped after round "
        f"{candidate.checkpoint.round}: undo that, {ACCEPT}, or start at round 0 with --force"
    )


def _check_fit(candidate: Candidate, loaded: Loaded, dtype: str) -> None:
    """Raise ConfigError if the state of the checkpoint does not fit the graph, the model or the data."""
    stored, checkpoint = candidate.stored, candidate.checkpoint
    e, setup = stored.e, loaded.setup
    if not candidate.changes:
        split = stored.record.data.split
        if setup.data and setup.data.dataset.name == "file" and split not in ("", setup.data.split):
            raise checkpoint.unusable(
                f'was computed with the split "{split}", and the rows are now assigned "{setup.data.split}"'
            )
        return
    if inputs.GRAPH in candidate.changes or e.graph.topology in stored.changed_files:
        raise checkpoint.unusable(f"was computed on another graph: {e.graph.topology} has changed")
    layout, stored_layout = e.kind.layout(setup.problem), Layout.read(stored.folder)
    if layout and stored_layout and (difference := layout.difference(stored_layout)):
        raise checkpoint.unusable(f"has the weights of another model: {difference}")
    no_rows = checkpoint.read("x", np.zeros(0, np.int64), None)
    if (no_rows.shape[1], no_rows.dtype) != (setup.problem.d, dtype):
        raise checkpoint.unusable(
            f"has {no_rows.shape[1]} parameters in {no_rows.dtype}, and the model has {setup.problem.d} in {dtype} now"
        )
    if "samples" in checkpoint.kinds.values() and not np.array_equal(checkpoint.sizes, loaded.sizes):
        raise checkpoint.unusable("has a table of samples, and was computed on data of other lengths")


def _all_changes(candidate: Candidate) -> list[AcceptedChange]:
    """Return the entry "changes" for the run.json of the run that continues from a candidate."""
    k = candidate.checkpoint.round
    entries = []
    for entry in candidate.stored.record.changes:
        if entry.round > k:  # It was made at a later checkpoint, and now applies from this one on.
            entry = AcceptedChange(round=k, from_=entry.from_, what=entry.what)
        entries.append(entry)
    if candidate.changes:
        entries.append(AcceptedChange(round=k, from_=candidate.stored.folder.name, what=candidate.changes))
    return entries


def _last_step_size(candidate: Candidate) -> float:
    """Return the step size of the checkpoint's last round if [schedule] has changed, and otherwise 0."""
    if not candidate.has_other_schedule:
        return 0.0
    checkpoint = candidate.checkpoint
    keys = {}
    for key, value in candidate.stored.settings.items():
        if key.startswith("schedule."):
            keys[key.removeprefix("schedule.")] = value
    schedule = Schedule(**(candidate.stored.record.schedule or keys))  # The record has shares in rounds.
    factor = schedule.at(max(checkpoint.round - 1, checkpoint.first))
    return float(checkpoint.parameters["step_size"] * factor)


def next_restart(record: RunRecord) -> int:
    """Return the restart with which a stopped run goes on. Earlier ones have failed, and their checkpoints are void."""
    if record.status in DONE or not record.attempts:
        return 0
    last = record.attempts[-1]
    has_failed = record.status == "interrupted" and last.reason and Reason(last.reason).blames_step_sizes
    return last.restart + bool(has_failed)


def set_aside(run: NamedRun, start: Checkpoint | None, verify: Verify = intact) -> list[str]:
    """Move the files that this run does not supersede to FOLDER/unused/, where no run deletes them. Raises OSError.

    These are the checkpoints that cannot be loaded, and at a start from round 0 also those of other versions. If a run
    continues in its own folder despite changes, they are its models too. Return the stems of those checkpoints.
    """
    stems = []
    for path in checkpoints(run.folder):
        if start is not None and path == start.path:
            continue
        with suppress(ConfigError):
            found = Checkpoint.load(path, origin(run), check=False)
            is_superseded = start is not None or not formats.other_version({"version": found.version})
            if is_superseded and _is_intact(found, verify):
                continue
        stems.append(path.stem)
        log.warning(f"{path} is not used by this run; it was moved to {set_aside_round(run.folder, path.stem)}")
    set_aside_models(run.folder, start)
    return stems


def set_aside_round(folder: Path, stem: str) -> Path:
    """Move all files of one checkpoint to a new folder in FOLDER/unused/, and return that."""
    return move_to_unused(folder, list(folder.glob(f"checkpoint/{escape(stem)}.*")))


def set_aside_models(folder: Path, start: Checkpoint | None) -> None:
    """Move the models to FOLDER/unused/ if the run continues in this folder despite changes."""
    models = [path for path in (folder / "final.npz", folder / BEST) if path.exists()]
    if models and start is not None and start.has_just_changed and start.folder == folder:
        log.info(f"the models from before the change are now in {move_to_unused(folder, models)}")


def move_to_unused(folder: Path, files: list[Path]) -> Path:
    place = next(place for n in count(1) if not (place := folder / "unused" / str(n)).exists())
    place.mkdir(parents=True)
    for file in files:
        file.rename(place / file.name)
    return place


def _is_intact(checkpoint: Checkpoint, verify: Verify) -> bool:
    return verify([checkpoint.path, *map(checkpoint.path.with_name, checkpoint.parts)], list(checkpoint.kinds))
