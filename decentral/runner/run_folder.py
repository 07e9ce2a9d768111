"""The run folder, as a source of stored work and as the sink of each attempt. docs/run-folder.md has its files."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.data.table_migration import READER
from decentral.errors import ConfigError, Notice, Topic
from decentral.estimators.training import mode_of
from decentral.experiment.named_run import NamedRun
from decentral.loop import Setup
from decentral.metrics.running_statistics import stored_statistics
from decentral.neighborhood.ranks import Ranks, version
from decentral.runner.outcome import Ending, Outcome, Reason
from decentral.runner.resuming import site_tables
from decentral.runner.resuming.changed_inputs import origin
from decentral.runner.resuming.checkpoint_choice import Choice, Request, set_aside
from decentral.runner.resuming.copies import Copies
from decentral.runner.resuming.newest_copy import follow_newest
from decentral.runner.resuming.replacement import complete_replacement, replacement
from decentral.runner.resuming.resume import OUTDATED, Outdated, move_outdated, stored_result, take
from decentral.runner.running.ledger import Ledger
from decentral.runner.running.provenance import first_record
from decentral.runner.running.result import Result, in_original_coordinates, scaling_of
from decentral.runner.running.sink import Sink
from decentral.state import Array, nbytes, rows
from decentral.storage import attempts as kept_attempts
from decentral.storage import final, formats, npz
from decentral.storage.checkpoint import Checkpoint, Verify, save_part
from decentral.storage.disks import Disks
from decentral.storage.events import Events
from decentral.storage.folder import now
from decentral.storage.models import latest_models
from decentral.storage.recorder import Recorder, unwritable
from decentral.storage.records import (
    DONE,
    Row,
    folder_to_resume,
    read_arrays,
    read_last,
    read_run_record,
    read_with_mean,
)
from decentral.storage.run_record import AttemptEntry, RunRecord
from decentral.storage.verification import share_verifying
from decentral.transport.overhead import SETUP

log = logs.Logger(__name__)
LARGE = 1 << 26
"""Bytes of state from which each rank writes its own part of a checkpoint, because rank 0 may lack the memory for all."""


class RunFolder(Sink):
    """The folder of one run on all its disks, as one rank sees it. It holds the locks, and keeps the copies up to date.

    An attempt begins with `stored`, `choice` and `make_room`, or after a loss of agents with `lock`. Then come `open`,
    the calls of a `Sink`, `outcome` and `close`. `release` ends the run.

    Attributes:
        run: The run whose `folder` is written. While a result of another version is being replaced,
            that is the `replacement` of the one that was asked for.
    """

    _copies: Copies  # Both last for one attempt, since the next may have other ranks.
    _ledger: Ledger

    def __init__(self, run: NamedRun, ranks: Ranks, quick_seconds: float = 0.0):
        """`quick_seconds` is that of a `Request`."""
        self._quick_seconds = quick_seconds
        self._asked = self.run = run
        self._ranks = ranks
        self._at_home = self._recorder = Recorder(run.folder)
        self._outdated = Outdated()
        self._events: Events | None = None
        self._kept_row: Row = {}  # the last row of an earlier attempt, if that has become the result

    # --- before an attempt --------------------------------------------------------------------------------------------

    def stored(self, request: Request) -> Outcome | None:
        """Return the stored result if it can be reused, and otherwise lock the folder. COLLECTIVE."""
        if not self._is_replacing and (status := self._ranks.share(self._status_of_replacement)):
            self._begin_replacement()
            if status in DONE:  # A kill has kept it from taking its place.
                self.lock()
                self._complete_replacement()
                self.close()
        found = stored_result(self.run, self._ranks, self._recorder.lock, request)
        if isinstance(found, Outcome):
            return found
        self._outdated = found
        if found.voids_checkpoints:
            self._give_up_result()
        self._lock_copies()
        return None

    def choice(self, request: Request) -> Choice:
        """Return the checkpoints that the run may continue from. COLLECTIVE."""
        if not request.force:
            follow_newest(self.run, self._copies.disks, request, self._recorder)
        return Choice(self.run, self._copies.disks, request, has_result=bool(self._outdated.why))

    def make_room(self, start: Checkpoint | None, request: Request) -> None:
        """Keep the results that a run from `start` does not continue out of its way. COLLECTIVE."""
        if start is not None and start.folder == self.run.folder:
            return
        if self._outdated.why:
            self._give_up_result()
        if self._copies.folder != self.run.folder:
            self._copies.release()
            self._lock_copies()
        if not request.force:
            self._copies.move_results()

    def lock(self) -> None:
        """Lock the folder on all disks. After a loss of ranks, another process may be rank 0. COLLECTIVE."""
        self._ranks.share(lambda: take(self._recorder.lock))
        self._lock_copies()

    def _lock_copies(self) -> None:
        self._copies = Copies(Disks.find(self._ranks, self.run.folder))
        self._copies.lock()

    def _give_up_result(self) -> None:
        """This version can compute its own results again, so only that of another stays until it is replaced."""
        why = self._outdated.why
        if self._outdated.is_of_other_version:
            self._begin_replacement()
            self._ranks.share(lambda: take(self._recorder.lock))
            log.warning(f"{why}, so it runs again. It moves to {OUTDATED}/ when the new result is complete")
        else:
            self._ranks.share(lambda: move_outdated(self.run.folder, self._recorder.lock, why))
        self._outdated = Outdated()

    @property
    def _is_replacing(self) -> bool:
        return self.run is not self._asked

    def _status_of_replacement(self) -> str:
        folder = folder_to_resume(self._asked.folder)
        if folder == self._asked.folder:
            return ""
        take(self._at_home.lock)
        return read_run_record(folder).status  # Another process may have completed it meanwhile.

    def _begin_replacement(self) -> None:
        self.run = replacement(self._asked)
        self._recorder = Recorder(self.run.folder)

    def _complete_replacement(self) -> None:
        """The copies come first, because a replacement that rank 0 has completed is never looked for again."""
        self._copies.change_each(lambda: complete_replacement(self._asked.folder))
        self._ranks.share(lambda: complete_replacement(self._asked.folder))
        self.release()
        self.run = self._asked
        self._recorder = self._at_home
        with suppress(ConfigError):  # The result stands, even if another run has been faster.
            self._ranks.share(lambda: take(self._recorder.lock))

    def open(self, ledger: Ledger) -> None:
        """Write the files that an attempt begins with. COLLECTIVE. Raises ConfigError."""
        self._ledger, self._kept_row = ledger, {}
        copies = self._copies
        copies.overhead = ledger.overhead
        if ledger.start is None:
            copies.forget_checkpoints()
        opened = share_verifying(copies.disks, self._open_first_disk)
        copies.begin(ledger.record, ledger.start, opened["unused"])
        if ledger.start is not None:
            copies.disks.connect(ledger.start, ledger.overhead)

    def _open_first_disk(self, verify: Verify) -> dict[str, Any]:
        run, ledger = self.run, self._ledger
        start, past = ledger.start, ledger.past
        record = ledger.record = first_record(ledger, self._copies.disks.hosts)
        if notice := record.change_notice:
            log.warning(f"{notice} of this run, so a run from round 0 may end otherwise")
        if start is not None:
            if (begun_by := start.first_version or formats.UNNAMED) != version():
                record.begun_by = begun_by
            if not start.lost and len(past.rows) < len(ledger.row_rounds.before(start.round)):
                log.warning(
                    f"the trace lacks rows of the first {start.round} rounds, so `decentral compare` is unreliable for those rounds"
                )
        best_attempt = kept_attempts.best_of(ledger.attempts[:-1])
        try:
            if best_attempt:
                kept_attempts.keep(run.folder, best_attempt.restart, (start or run).folder)
            unused = set_aside(run, start, verify)
            self._recorder.begin(
                ledger.settings.run.experiment.toml(), record, ledger.trace.names, start, past.rows, past.best_model
            )
            kept_attempts.remove_others(run.folder, best_attempt)
            if layout := ledger.settings.kind.layout(ledger.setup.problem):
                layout.save(run.folder, scaling_of(ledger.setup))
            if ledger.settings.record.tensorboard:
                self._events = Events(run.folder, past.rows)
        except OSError as error:
            raise unwritable(run.folder, error) from None
        past.rows, past.best_model = [], {}  # They would only take memory now.
        return {"unused": unused}

    # --- the sink -----------------------------------------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        return bool(self._recorder.trouble)

    @property
    def needs_mean(self) -> bool:
        return not self._copies.disks.is_shared

    def rows(self, rows: list[Row], training: list[Row]) -> None:
        self._recorder.rows(rows, training)
        if self._events and (rows or training):
            try:
                self._events.add(sorted([*training, *rows], key=lambda row: row["round"]))
            except OSError as error:
                self._events = None
                log.warning(f"cannot write TensorBoard events ({error}): --resume writes them again from the trace")

    def best(self, model: Array) -> None:
        """Store the model, unless an earlier attempt has stored a better one."""
        best, setup = self._ledger.best, self._ledger.setup
        if not self._copies.disks.is_keeper or best.value is None or not best.is_better(best.value, self._best_value()):
            return
        x, statistics = np.split(model.astype(setup.hood.dtype, copy=False), [setup.problem.d], axis=1)
        arrays = {"x": in_original_coordinates(x, setup)}
        if statistics.size:
            arrays["statistics"] = statistics
        arrays |= {"metric": np.array(best.metric), "round": np.array(best.round), "value": np.array(best.value)}
        if self._ranks.rank == 0:
            self._recorder.best(arrays)
        else:
            self._copies.keep_best(arrays)

    def _best_value(self) -> float | None:
        if self._ranks.rank > 0:
            return self._copies.best_value()
        stored = self._ledger.record.best
        return stored.value if stored else None

    def wants_last_state(self, ending: Ending, seconds: float) -> bool:
        misses_target = bool(self._ledger.settings.target) and ending.reason is not Reason.TARGET_REACHED
        return misses_target or not self._quick_seconds or seconds >= self._quick_seconds

    def checkpoint(self, k: int, state: Any, keep: int, facts: dict[str, Any]) -> None:
        run, ledger, ranks = self.run, self._ledger, self._ranks
        setup, hood = ledger.setup, ledger.setup.hood
        if hood.device is not None:
            hood.fetch()  # It raises the deferred errors of the kernels before a file is begun.
        tables = site_tables.of_state(state, setup)
        shared = nbytes(state) - sum(table.nbytes for table in tables.values())
        disks = self._copies.disks
        in_parts = not disks.is_shared or (ranks.size > 1 and hood.sum(np.array([shared], np.float64))[0] >= LARGE)
        token, failures = "", []
        if tables:
            token = ranks.share(site_tables.new_token)
            failures = ranks.gather(lambda: {ranks.rank: site_tables.save(run.folder, setup, k, token, tables)})
        kinds = {name: kind for name, kind, _ in rows(state)}
        arrays = _arrays(state, setup, dict.fromkeys(tables, np.array(token)), in_parts or ranks.size == 1)
        part = failure = ""
        if in_parts and (ranks.rank or not disks.is_shared):
            part, failure = save_part(run.folder, k, arrays)
        reports = ranks.all_gather((part, failure)) if in_parts else []
        parts = [name for name, _ in reports if name]
        files, hosts = hood.placement, []
        if not disks.is_shared:  # The first file is only an index, so that every host can have it.
            files, hosts = hood.placement + 1, disks.hosts
            for name in arrays.keys() - tables.keys():
                arrays[name] = np.empty((0, *arrays[name].shape[1:]), arrays[name].dtype)
        evaluations = hood.collect("agents", setup.oracle.evaluations)
        sizes = hood.collect("agents", np.asarray(setup.problem.sizes, np.int64))
        traffic = ledger.traffic()

        def write() -> str:
            assert evaluations is not None and sizes is not None
            checkpoint = Checkpoint(
                round=k, kinds=kinds, arrays=arrays, parts=parts, hosts=hosts, evaluations=evaluations,
                sizes=sizes, degrees=hood.graph.degree, ranks=files, vectors=hood.vectors,
                parameters=setup.parameters, expected=setup.expected, origin=origin(run), version=version(),
                plan=setup.plan, is_rough=setup.is_rough, search=setup.choice.stored_search(ledger.settings.target),
                data=data_name(setup), begun_by=ledger.record.begun_by, first=setup.first,
                lost=ledger.start.lost if ledger.start else [], attempts=ledger.attempts[:-1],
                first_reader=setup.data is not None and setup.data.first_reader,
                reader=setup.data.dataset.parameters.get("reader", READER) if setup.data else "",
                coordinates=setup.coordinates.arrays() if setup.coordinates else {},
                overtime=ledger.overtime.stored() if ledger.overtime and not ledger.has_accurate_coefficients else {},
                restart=ledger.attempts[-1].restart, **traffic._asdict(), **facts,
            )  # fmt: skip
            errors = [(rank, why) for rank, (_, why) in enumerate(reports) if why]
            errors += [(rank, why) for rank, why in enumerate(failures) if why]
            trouble = next((f"{disks.hosts[rank]}, rank {rank}: {why}" for rank, why in errors), "")
            self._recorder.checkpoint(checkpoint, trouble)
            return self._recorder.trouble

        # The other ranks wait in `share`, where a slow disk is not mistaken for a lost rank.
        if ranks.share(write):
            if part:
                with suppress(OSError):  # rank 0 cannot remove it from another host's disk
                    (run.folder / "checkpoint" / part).unlink()
        elif trouble := self._copies.add_checkpoint(ledger.record, f"round-{k}.npz"):
            log.warning(f"{trouble}. The run continues, and retries later")
        else:
            self._prune(k, parts, token, keep)

    def _prune(self, k: int, parts: list[str], token: str, keep: int) -> None:
        """Delete older checkpoints, now that every disk has that of round k. COLLECTIVE."""
        kept = []
        if self._ranks.rank == 0:
            kept = self._recorder.prune(parts, keep)
        kept = self._ranks.all_gather([name for name in kept if name not in parts])[0]
        self._copies.prune([*kept, *parts])
        if token:
            site_tables.prune(self.run.folder, self._ledger.setup, k, token, kept)

    def end(self, result: Result) -> None:
        """Write final.npz, choose the attempt that gives the result, and write the last run.json on every disk."""
        ranks, recorder = self._ranks, self._recorder
        trouble = ""
        if ranks.rank == 0 and result.models is not None:
            trouble = recorder.models(result.models, result.arrays)
        for stream in (result.models, result.arrays.get("statistics")):
            if isinstance(stream, npz.Stream):
                for _ in stream.pieces:  # The other ranks send here, and rank 0 discards what it could not write.
                    pass
        trouble = ranks.share(lambda: trouble)

        totals, mean = result.totals, result.mean
        best = kept_attempts.best_of(result.attempts)
        has_missed = result.status in ("finished", "diverged")
        if not trouble and has_missed and best and best.restart < result.attempts[-1].restart:
            trouble = self._return_to(best, totals)
        if self._kept_row:
            totals, mean = RunRecord(), self._kept_mean()
        # The copies come first, because a run that rank 0 has recorded as finished is never resumed.
        if not trouble:
            ended = RunRecord.of(self._ledger.record.content | totals.content)
            ended.end = now()
            trouble = self._copies.finish(ended, mean, self._beside_mean)
        if ranks.rank == 0:
            recorder.finish(totals, trouble)
        result.trouble = ranks.share(lambda: recorder.trouble)

    def _return_to(self, best: AttemptEntry, totals: RunRecord) -> str:
        """Make an earlier attempt the result, if this disk has it. Return why that failed, or "". COLLECTIVE."""
        folder, record = self.run.folder, self._ledger.record
        count = self._ledger.attempts[-1].restart + 1

        def restore() -> dict[str, Any]:
            if not kept_attempts.is_kept(folder, best.restart):
                return {}
            record.content.update(totals.content)
            try:
                kept_attempts.restore(folder, best.restart, record)
            except OSError as error:
                return {"trouble": str(unwritable(folder, error))}
            warning = (
                f"the models and the trace are those of attempt {best.restart + 1} of {count}, "
                f"which came nearest to the target, and ended in round {best.round}"
            )
            log.warning(Notice.of(Topic.RESTART, warning))
            record.warnings = [*record.warnings, warning]
            return {"row": read_last(folder / "trace.csv")}

        restored = self._ranks.share(restore)
        self._kept_row = restored.get("row", {})
        self._copies.forget_sent()
        return str(restored.get("trouble", ""))

    def _kept_mean(self) -> Array | None:
        """Return the mean model of rank 0's final.npz, if the other disks need it. COLLECTIVE."""
        if not self.needs_mean:
            return None
        mean: Array = self._ranks.share(lambda: read_with_mean(self.run.folder / "final.npz")["x"])
        return mean.astype(self._ledger.setup.hood.dtype)

    def _beside_mean(self) -> dict[str, Array]:
        """Return the other arrays of a final.npz that has only the mean model, computed as an export on rank 0 does."""
        folder, ledger = self.run.folder, self._ledger
        arrays = read_arrays(folder / "final.npz", without=("x",))
        if ledger.statistics is not None and ledger.record.final != "mean":
            statistics = stored_statistics(folder, latest_models(folder, ledger.record), mode_of(ledger.setup.problem))
            arrays["statistics"] = statistics[None].astype(ledger.setup.hood.dtype)
        return arrays

    # --- after an attempt ---------------------------------------------------------------------------------------------

    def outcome(self, result: Result) -> Outcome:
        """Return the outcome of the run, whose last attempt has this result. COLLECTIVE."""
        ledger = self._ledger
        self._close_files()
        if self._kept_row and not result.trouble:
            self._count_later_attempts()
        if self._is_replacing and result.status in DONE:
            self._complete_replacement()
        folder = self.run.folder
        x: Any = None
        record = {}
        if self._ranks.rank == 0:
            x, record = result.models, ledger.record.content
            if self._kept_row or isinstance(x, npz.Stream):
                x = final.stored_models(folder)
        return Outcome(
            folder=Path(self._ranks.share(lambda: str(folder))),
            status=result.status,
            why=result.trouble or result.ending.detail,
            rounds=int(self._kept_row.get("round", result.ending.round)),
            row=self._kept_row or result.row,
            x=x,
            record=record,
            expected=ledger.setup.expected,
            own_folder=folder.absolute(),
        )

    def _count_later_attempts(self) -> None:
        """Add what the later attempts have sent to the set-up of an earlier one that gives the result. COLLECTIVE."""
        traffic = self._ledger.traffic()
        if self._ranks.rank > 0 or self._ranks.size == 1:
            return
        record = self._ledger.record
        sent = traffic.transport_bytes + sum(traffic.overhead_bytes.values())
        recorded = record.transport_bytes + sum(record.overhead_bytes.values())
        setup_bytes = record.overhead_bytes.get(SETUP, 0) + max(sent - recorded, 0)
        record.overhead_bytes = record.overhead_bytes | {SETUP: setup_bytes}
        self.amend(record)

    def amend(self, record: RunRecord) -> None:
        """Write the record of a run that has ended again. The result stands, even if its folder has become unusable."""
        with suppress(OSError, ConfigError):
            self._recorder.write(record)

    def note_failure(self, ending: Ending) -> None:
        """Record in run.json why the open attempt has failed. Any rank may do this alone."""
        self._close_files()
        if record := read_run_record(self.run.folder):
            for attempt in record.attempts[-1:]:
                ending.note_in(attempt)
            record.status = ending.reason.status
            record.why = ending.detail
            record.end = now()
            self.amend(record)

    def _close_files(self) -> None:
        self._recorder.close()
        if self._events:
            with suppress(OSError):
                self._events.close()
            self._events = None

    def close(self) -> None:
        """End an attempt, however far it has got."""
        self._close_files()
        if hasattr(self, "_copies"):
            self._copies.release()
            del self._copies
        if hasattr(self, "_ledger"):
            del self._ledger

    def release(self) -> None:
        """Unlock the folder."""
        self._recorder.lock.release()
        self._at_home.lock.release()


def _arrays(state: Any, setup: Setup, tokens: dict[str, Array], has_own_file: bool) -> dict[str, Array | npz.Stream]:
    """Return the arrays that this rank writes: its own rows, or without a file of its own all rows on rank 0. COLLECTIVE.

    `tokens` has what is stored in place of each site table.
    """
    hood = setup.hood
    arrays: dict[str, Array | npz.Stream] = {}
    for name, kind, array in rows(state):
        if name in tokens:
            arrays[name] = tokens[name]
        elif has_own_file:
            arrays[name] = npz.streamed(hood.own_rows(kind, array), hood.take)
        elif (whole := hood.collect(kind, array, setup.problem.sizes)) is not None:
            arrays[name] = whole
    return arrays


def data_name(setup: Setup) -> str:
    """The name of the data set in use, which differs from the configured one after a fallback."""
    return str(setup.data.dataset.name) if setup.data else ""
