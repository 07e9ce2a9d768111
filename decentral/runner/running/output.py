"""What an attempt writes to its run folder: the first and the last run.json, and checkpoints."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral import logs
from decentral.data.table_migration import READER
from decentral.errors import Notice, Topic, several
from decentral.estimators.training import mode_of
from decentral.experiment.schema import Experiment
from decentral.experiment.spacing import row_spacing
from decentral.loop import Setup
from decentral.metrics.rows import Metrics
from decentral.metrics.running_statistics import own_samples, pooled, stored_statistics
from decentral.neighborhood.ranks import version
from decentral.runner.judging import coefficient_error, metrics_traffic
from decentral.runner.outcome import Ending, spent_rounds
from decentral.runner.resuming import site_tables
from decentral.runner.resuming.changed_inputs import origin
from decentral.runner.resuming.checkpoint_choice import set_aside
from decentral.runner.resuming.copies import Copies
from decentral.runner.resuming.past import Past, take_over
from decentral.runner.running.provenance import provenance
from decentral.state import Array, nbytes, rows
from decentral.storage import attempts as kept_attempts
from decentral.storage import final, formats, npz
from decentral.storage.checkpoint import Checkpoint, Verify, save_part
from decentral.storage.events import Events
from decentral.storage.folder import Lock, now
from decentral.storage.models import latest_models
from decentral.storage.recorder import Recorder, unwritable, write_record
from decentral.storage.records import (
    DONE,
    TRAINING,
    Row,
    read_arrays,
    read_last,
    read_rows,
    read_run_record,
    read_with_mean,
)
from decentral.storage.run_record import AttemptEntry, RunRecord
from decentral.storage.verification import share_verifying
from decentral.transport.overhead import PURPOSES, Overhead

log = logs.Logger(__name__)
LARGE = 1 << 26
"""Bytes of state from which each rank writes its own part of a checkpoint, because rank 0 may lack the memory for all."""


class Traffic(NamedTuple):
    """Totals over all ranks, named as in `Checkpoint`."""

    wire_bytes: int
    ideal_bits: float
    transport_bytes: int
    saturated: int
    down_bytes: int
    overhead_bytes: dict[str, int]


class Output:
    """The run folder, as one attempt on one rank sees it.

    Attributes:
        start: The checkpoint that the attempt continues from.
        attempts: The entries of run.json for the earlier attempts and, last, for this one.
        statistics: The running statistics of this rank's final models, shape (n, s), if their network has any.
        best: What the rows before the first of this attempt show of `record.best`.
        first_row: The first of these rows, or an empty one.
        changes: The entry "changes" of run.json.
        end: The last round that the attempt may make.
        warnings: What the attempt has to tell at its end.
        x: The value for `Outcome.x`, after `finish`.
        kept_row: The last row of an earlier attempt, if `finish` has made that the result.
    """

    def __init__(
        self,
        experiment: Experiment,
        setup: Setup,
        metrics: Metrics,
        copies: Copies,
        lock: Lock,
        start: Checkpoint | None,
        attempts: list[AttemptEntry],
    ):
        """Open the folder, which rank 0 has locked. COLLECTIVE. Raises ConfigError if it cannot be written."""
        self.experiment = experiment
        self.copies = copies
        ranks = copies.ranks
        self.setup, self.ranks, self.start, self.attempts = setup, ranks, start, attempts
        self._events: Events | None = None
        self._spacing = row_spacing(
            experiment, setup.resolved, setup.method, setup.problem.d, setup.weights, metrics.other_bytes()
        )
        self.row_rounds = replace(setup.resolved.row_rounds, every=self._spacing)
        if self._spacing > setup.resolved.every:
            log.info(f"metrics every {self._spacing} rounds, to save traffic: record.every sets another interval")
        self.recorder: Recorder | None = None
        self.statistics: Array | None = None
        self.x: Any = None
        self.kept_row: Row = {}
        self.warnings: list[str] = []
        self.end = setup.first + setup.resolved.rounds
        if experiment.max_rounds:
            self.end = experiment.max_rounds - spent_rounds(attempts[:-1])
        self.overhead = Overhead(start.overhead_bytes if start and ranks.rank == 0 else {})
        self.metrics = metrics
        self.overtime = coefficient_error.Overtime.of(start, experiment)
        self.has_accurate_coefficients = False
        past = take_over(experiment, setup, metrics, ranks, start)
        self.best = past.best
        self.first_row = past.first_row
        self.changes = past.changes
        if start is None:
            copies.forget_checkpoints()
        opened = share_verifying(copies.disks, lambda verify: self._open(lock, copies.disks.hosts, past, verify))
        try:
            copies.begin(self.record, start, opened["unused"])
        except BaseException:
            self.close()
            raise

    @property
    def record(self) -> RunRecord:
        """The content of run.json on rank 0, and an empty record elsewhere."""
        if self.recorder is None:
            return RunRecord()
        return self.recorder.record

    def _open(self, lock: Lock, hosts: list[str], past: Past, verify: Verify) -> dict[str, Any]:
        """Write the files that a run begins with."""
        e, start = self.experiment, self.start
        record = self._first_record(hosts)
        if notice := record.change_notice:
            log.warning(f"{notice} of this run, so a run from round 0 may end otherwise")
        if start is not None:
            if start.kinds and (begun_by := start.begun_by or start.version or formats.UNNAMED) != version():
                record.begun_by = begun_by
            if not start.lost and len(past.rows) < len(self.row_rounds.before(start.round)):
                log.warning(
                    f"the trace lacks rows of the first {start.round} rounds, so `decentral compare` is unreliable for those rounds"
                )
        best_attempt = kept_attempts.best_of(self.attempts[:-1])
        try:
            if best_attempt:
                kept_attempts.keep(e.folder, best_attempt.restart, (start or e).folder)
            unused = set_aside(e, start, verify)
        except OSError as error:
            raise unwritable(e.folder, error) from None
        path = start.path if start else None
        training = _training_rows(start)
        self.recorder = Recorder(
            lock, e.table(), record, self.metrics.names, past.rows, path, past.best_model, training
        )
        try:
            kept_attempts.remove_others(e.folder, best_attempt)
            if layout := e.kind.layout(self.setup.problem):
                layout.save(e.folder)
            if e.record.tensorboard:
                self._events = Events(e.folder, past.rows)
        except OSError as error:
            self.close()
            raise unwritable(e.folder, error) from None
        return {"unused": unused}

    def _first_record(self, hosts: list[str]) -> RunRecord:
        e, start = self.experiment, self.start
        record = provenance(e, self.setup, self.ranks, hosts)
        record.lost = start.lost if start else []
        record.attempts = self.attempts
        record.retransmits = bool(e.network.retransmits(self.setup.method))
        record.cost.per_agent = bool(e.time.is_per_agent)
        if e.time.has_links:
            record.cost.network = e.time.network_text(self.setup.graph.name)
        record.maximize = list(self.metrics.maximized)
        record.changes = self.changes
        return record

    def rows(self, rows: list[Row], training: list[Row]) -> list[Row]:
        """Append rows to the trace, training.csv and the events, on rank 0. Return the new ones by their rounds."""
        if self.recorder is None:
            return []
        rows = [row for row in rows if row["round"] > self.recorder.last]
        self.recorder.rows(rows, training)
        new = sorted([*training, *rows], key=lambda row: row["round"])
        if self._events and new:
            try:
                self._events.add(new)
            except OSError as error:
                self._events = None
                log.warning(f"cannot write TensorBoard events ({error}): --resume writes them again from the trace")
        return new

    def keep_best(self, model: Array) -> None:
        """Store the mean model (1, d + s) of the best row, unless an earlier attempt has stored a better one."""
        best = self.best
        if not self.copies.disks.is_keeper or best.value is None:
            return
        stored = self._stored_best_value()
        if stored is not None and not best.is_better(best.value, stored):
            return
        x, statistics = np.split(model.astype(self.setup.hood.dtype, copy=False), [self.setup.problem.d], axis=1)
        arrays = {"x": self._in_original_coordinates(x)}
        if statistics.size:
            arrays["statistics"] = statistics
        arrays |= {"metric": np.array(best.metric), "round": np.array(best.round), "value": np.array(best.value)}
        if self.recorder:
            self.recorder.best(arrays)
        else:
            self.copies.keep_best(arrays)

    def _in_original_coordinates(self, models: Array) -> Array:
        """Undo problem.precondition, so that stored models mean the same with and without it."""
        coordinates = self.setup.coordinates
        if coordinates is None:
            return models
        return np.concatenate([coordinates.to_original(row[None]) for row in self.setup.hood.take(models)])

    def _stored_best_value(self) -> float | None:
        if self.recorder is None:
            return self.copies.best_value()
        if stored := self.recorder.record.best:
            return stored.value
        return None

    def records(self, k: int) -> bool:
        """Whether the trace has a row for round k."""
        return k in self.row_rounds or k == self.end or (self.overtime is not None and k == self.overtime.first)

    def traffic(self) -> Traffic:
        """Sum the traffic counters over all ranks. COLLECTIVE."""
        hood = self.setup.hood
        self.overhead.sent["storage"] += self.copies.sent_bytes
        self.copies.sent_bytes = 0
        own = np.array([hood.wire_bytes, hood.ideal_bits, hood.sent, hood.saturated, hood.down_bytes], np.float64)
        wire, ideal, sent, saturated, down, *others = hood.sum(np.append(own, list(self.overhead.sent.values())))
        overhead = dict(zip(PURPOSES, map(round, others), strict=True))
        return Traffic(int(wire), float(ideal), int(sent), int(saturated), int(down), overhead)

    def save(self, k: int, state: Any, keep: int, **facts: Any) -> None:
        """Write a checkpoint of the state after k rounds, and keep the last `keep`. COLLECTIVE.

        `facts` are the fields of `Checkpoint` that only the attempt knows.
        """
        e, setup, hood, ranks = self.experiment, self.setup, self.setup.hood, self.ranks
        if hood.device is not None:
            hood.fetch()  # It raises the deferred errors of the kernels before a file is begun.
        tables = self._site_tables(state)
        shared = nbytes(state) - sum(table.nbytes for table in tables.values())
        disks = self.copies.disks
        in_parts = not disks.is_shared or (ranks.size > 1 and hood.sum(np.array([shared], np.float64))[0] >= LARGE)
        token, failures = "", []
        if tables:
            token = ranks.share(site_tables.new_token)
            failures = ranks.gather(lambda: {ranks.rank: site_tables.save(e.folder, setup, k, token, tables)})
        kinds = {name: kind for name, kind, _ in rows(state)}
        arrays = self._arrays(state, dict.fromkeys(tables, np.array(token)), in_parts)
        part = failure = ""
        if in_parts and (ranks.rank or not disks.is_shared):
            part, failure = save_part(e.folder, k, arrays)
        reports = ranks.all_gather((part, failure)) if in_parts else []
        parts = [name for name, _ in reports if name]
        files, hosts = hood.placement, []
        if not disks.is_shared:  # The first file is only an index, so that every host can have it.
            files, hosts = hood.placement + 1, disks.hosts
            for name in arrays.keys() - tables.keys():
                arrays[name] = np.empty((0, *arrays[name].shape[1:]), arrays[name].dtype)
        evaluations = hood.collect("agents", setup.oracle.evaluations)
        sizes = hood.collect("agents", np.asarray(setup.problem.sizes, np.int64))
        traffic = self.traffic()

        def write() -> str:
            assert self.recorder is not None and evaluations is not None and sizes is not None
            checkpoint = Checkpoint(
                round=k, kinds=kinds, arrays=arrays, parts=parts, hosts=hosts, evaluations=evaluations,
                sizes=sizes, degrees=hood.graph.degree, ranks=files, vectors=hood.vectors,
                parameters=setup.parameters, expected=setup.expected, origin=origin(e), version=version(),
                plan=setup.plan, is_rough=setup.is_rough,
                data=data_name(setup), begun_by=self.recorder.record.begun_by, first=setup.first,
                lost=self.start.lost if self.start else [], attempts=self.attempts[:-1],
                first_reader=setup.data is not None and setup.data.first_reader,
                reader=setup.data.dataset.parameters.get("reader", READER) if setup.data else "",
                coordinates=setup.coordinates.arrays() if setup.coordinates else {},
                overtime=self.overtime.stored() if self.overtime and not self.has_accurate_coefficients else {},
                restart=self.attempts[-1].restart, **traffic._asdict(), **facts,
            )  # fmt: skip
            errors = [(rank, why) for rank, (_, why) in enumerate(reports) if why]
            errors += [(rank, why) for rank, why in enumerate(failures) if why]
            trouble = next((f"{disks.hosts[rank]}, rank {rank}: {why}" for rank, why in errors), "")
            self.recorder.checkpoint(checkpoint, trouble)
            return self.recorder.trouble

        # The other ranks wait in `share`, where a slow disk is not mistaken for a lost rank.
        if ranks.share(write):
            if part:
                with suppress(OSError):  # rank 0 cannot remove it from another host's disk
                    (e.folder / "checkpoint" / part).unlink()
        elif trouble := self.copies.add_checkpoint(self.record, f"round-{k}.npz"):
            log.warning(f"{trouble}. The run continues, and retries later")
        else:
            self._prune(k, parts, token, keep)

    def _prune(self, k: int, parts: list[str], token: str, keep: int) -> None:
        """Delete older checkpoints, now that every disk has that of round k. COLLECTIVE."""
        kept = []
        if self.recorder:
            kept = self.recorder.prune(parts, keep)
        kept = self.ranks.all_gather([name for name in kept if name not in parts])[0]
        self.copies.prune([*kept, *parts])
        if token:
            site_tables.prune(self.experiment.folder, self.setup, k, token, kept)

    def _site_tables(self, state: Any) -> dict[str, Array]:
        """The arrays with a row per sample, if each agent has its own data file. They do not leave their rank."""
        data, hood = self.setup.data, self.setup.hood
        if data is None or data.shares is None:
            return {}
        return {name: hood.take(array) for name, kind, array in rows(state) if kind == "samples"}

    def _arrays(self, state: Any, tokens: dict[str, Array], in_parts: bool) -> dict[str, Array | npz.Stream]:
        """The arrays that this rank writes: its own rows if `in_parts`, and otherwise all rows on rank 0. COLLECTIVE.

        `tokens` has what is stored in place of each site table.
        """
        hood = self.setup.hood
        arrays: dict[str, Array | npz.Stream] = {}
        for name, kind, array in rows(state):
            if name in tokens:
                arrays[name] = tokens[name]
            elif in_parts or self.ranks.size == 1:
                arrays[name] = npz.streamed(hood.own(array) if kind == "known" else array, hood.take)
            elif (whole := hood.collect(kind, array, self.setup.problem.sizes)) is not None:
                arrays[name] = whole
        return arrays

    def _warn_of_other_mean(self, x: Array) -> list[str]:
        """Return a warning if the agents of the problem "consensus" have left the mean of their starts. COLLECTIVE.

        No metric shows that, because the loss is zero everywhere. The first few entries stand for a large model.
        """
        hood = self.setup.hood
        if self.experiment.problem["name"] != "consensus" or self.experiment.gone:
            return []
        start = np.asarray(self.setup.start[:, :8], np.float64)
        with self.overhead.counting("storage"):
            moved = hood.sum((hood.take(x[:, :8]) - start).sum(axis=0)) / hood.graph.n_agents
            largest = float(hood.max(np.abs(start).max(keepdims=True).ravel())[0])
        drift = float(np.abs(moved).max())
        if not drift > 1e-4 * largest:
            return []
        return [
            f"the agents' mean has moved by {drift:.2g} from that of their starting points: with these keys, "
            f'{self.setup.method.label} does not compute the average. "d-psgd" and "choco-sgd" do'
        ]

    def finish(self, status: str, ending: Ending, x: Array | None, k: int, seconds: float) -> str:
        """Write final.npz and the last run.json, and return why that failed, or "". COLLECTIVE.

        Args:
            x: The final models of this rank's agents, if the attempt has any. They may be on the device.
            k: The number of rounds that were run, which may exceed the round of the ending.
        """
        hood = self.setup.hood
        keeps_only_mean = self.experiment.record.final == "mean"
        mean = None
        if x is not None and (keeps_only_mean or not self.copies.disks.is_shared):
            with self.overhead.counting("storage"):
                mean = self.metrics.shared.final_mean(x, ending.round)
            mean = self._in_original_coordinates(mean)
        self.metrics.shared.forget_mean()
        models: Array | npz.Stream | None
        statistics: Array | npz.Stream | None
        if mean is not None and keeps_only_mean:
            models, statistics = mean, self._mean_statistics()
            self.record.final = "mean"
        else:
            models = None
            if x is not None:
                models = self._gathered(self._in_original_coordinates(x))
            statistics = self._gathered(self.statistics)
        model_norm = None
        if x is not None and status == "target":
            with self.overhead.counting("storage"):
                model_norm = final.norm_of_mean(x, hood)
        if x is not None and status in DONE:
            self.warnings += self._warn_of_other_mean(x)
        if x is not None and status in DONE and not (self.has_accurate_coefficients or self.overtime):
            with self.overhead.counting("storage"):
                self.warnings += coefficient_error.warnings(self.experiment, self.setup, x)
        traffic = self.traffic()
        totals = RunRecord()
        trouble = ""
        if self.recorder:
            cost = self.recorder.record.cost.copy()
            if k and hood.mixing.sent:
                cost.exchanges_per_round = hood.vectors / k
                cost.bytes_per_arc_per_round = traffic.wire_bytes / hood.mixing.sent / k
            sent = traffic.overhead_bytes["metrics"]
            costly = metrics_traffic.warnings(
                self.experiment, self.metrics, sent, traffic.transport_bytes, self._spacing, k
            )
            costly = [Notice.of(Topic.SPEED, warning) for warning in costly]
            warnings = [*self._warnings(ending, k, traffic.saturated), *costly, *self.warnings]
            for message in warnings:
                log.warning(message)
            dataset = self.setup.data.dataset if self.setup.data else None
            scaling = {name: array for name in ("shift", "size") if (array := getattr(dataset, name, None)) is not None}
            if statistics is not None:
                scaling["statistics"] = statistics
            totals = RunRecord(
                status=status, why=ending.detail, rounds_run=ending.round, seconds=seconds, cost=cost,
                transport_bytes=traffic.transport_bytes, down_bytes=traffic.down_bytes, saturated=traffic.saturated,
                warnings=self.setup.warnings + warnings, overhead_bytes=traffic.overhead_bytes, model_norm=model_norm,
            )  # fmt: skip
            if models is not None:
                trouble = self.recorder.models(models, scaling)
            self.x = final.stored_models(self.recorder.folder) if isinstance(models, npz.Stream) else models
        for stream in (models, statistics):
            if isinstance(stream, npz.Stream):
                for _ in stream.pieces:  # The other ranks send here, and rank 0 discards what it could not write.
                    pass
        return self._conclude(status, totals, mean, self.ranks.share(lambda: trouble))

    def _conclude(self, status: str, totals: RunRecord, mean: Array | None, trouble: str) -> str:
        """Choose the attempt that gives the result, and write the last run.json on every disk. COLLECTIVE."""
        best = kept_attempts.best_of(self.attempts)
        if not trouble and status in ("finished", "diverged") and best and best.restart < self.attempts[-1].restart:
            trouble = self._return_to(best, totals)
        if self.kept_row:
            totals = RunRecord()
            mean = self._kept_mean()
        # The copies come first, because a run that rank 0 has recorded as finished is never resumed.
        if not trouble:
            ended = RunRecord.of(self.record.content | totals.content)
            ended.end = now()
            trouble = self.copies.finish(ended, mean, self._beside_mean)
        if self.recorder:
            self.recorder.finish(totals, trouble)
        return self.ranks.share(lambda: self.recorder.trouble if self.recorder else "")

    def _return_to(self, best: AttemptEntry, totals: RunRecord) -> str:
        """Make an earlier attempt the result, if this disk has it. Return why that failed, or "". COLLECTIVE."""
        folder = self.experiment.folder

        def restore() -> dict[str, Any]:
            if not kept_attempts.is_kept(folder, best.restart):
                return {}
            record = self.record
            record.content.update(totals.content)
            try:
                kept_attempts.restore(folder, best.restart, record)
            except OSError as error:
                return {"trouble": str(unwritable(folder, error))}
            warning = (
                f"the models and the trace are those of attempt {best.restart + 1} of {self.attempts[-1].restart + 1}, "
                f"which came nearest to the target, and ended in round {best.round}"
            )
            log.warning(Notice.of(Topic.RESTART, warning))
            record.warnings = [*record.warnings, warning]
            self.x = final.stored_models(folder)
            return {"row": read_last(folder / "trace.csv")}

        result = self.ranks.share(restore)
        self.kept_row = result.get("row", {})
        self.copies.forget_sent()
        return str(result.get("trouble", ""))

    def _kept_mean(self) -> Array | None:
        """Return the mean model of rank 0's final.npz, if the other disks need it. COLLECTIVE."""
        if self.copies.disks.is_shared:
            return None
        mean: Array = self.ranks.share(lambda: read_with_mean(self.experiment.folder / "final.npz")["x"])
        return mean.astype(self.setup.hood.dtype)

    def _beside_mean(self) -> dict[str, Array]:
        """Return the other arrays of a final.npz that has only the mean model, computed as an export on rank 0 does."""
        folder = self.experiment.folder
        arrays = read_arrays(folder / "final.npz", without=("x",))
        if self.statistics is not None and self.record.final != "mean":
            statistics = stored_statistics(folder, latest_models(folder, self.record), mode_of(self.setup.problem))
            arrays["statistics"] = statistics[None].astype(self.setup.hood.dtype)
        return arrays

    def _mean_statistics(self) -> Array | None:
        """Return the running statistics (1, s) of the mean of the final models. COLLECTIVE."""
        if self.statistics is None:
            return None
        hood, problem = self.setup.hood, self.setup.problem
        with self.overhead.counting("storage"):
            statistics = pooled(mode_of(problem), self.statistics, hood.sum, own_samples(problem))
        return statistics[None].astype(hood.dtype)

    def _gathered(self, rows: Array | None) -> Array | npz.Stream | None:
        """Return `final.gathered` of these rows, and count its bytes. COLLECTIVE."""
        if rows is None:
            return None
        hood = self.setup.hood
        with self.overhead.counting("storage"):
            if hood.ranks > 1 and self.setup.method.common and hood._is_common(rows):
                return final.repeated(hood.take(rows[:1]), hood)
            whole = final.gathered(rows, hood, self.ranks.comm)
        if isinstance(whole, npz.Stream) and self.ranks.rank:  # It is sent after the totals are taken.
            self.overhead.sent["storage"] += rows.nbytes
        return whole

    def _warnings(self, ending: Ending, k: int, clipped: int) -> Iterable[str]:
        if clipped:
            yield (
                f"{clipped} entries of messages were beyond the range of the quantizer and were clipped: if the error "
                "stopped shrinking, the scale decays too fast; give a scale_decay nearer to 1, a larger scale, or more bits"
            )
        for fault in self.experiment.faults:
            if fault.round >= k and ending.reason.status in ("finished", "target"):
                who = several("agent", fault.agents, "was", "were")
                yield f"the run ended before round {fault.round}, in which {who} to be lost according to [[faults]]"

    def close(self) -> None:
        if self.recorder:
            self.recorder.close()
        if self._events:
            with suppress(OSError):
                self._events.close()
            self._events = None


def _training_rows(start: Checkpoint | None) -> list[Row]:
    """Return the rows of training.csv up to a checkpoint."""
    if start is None:
        return []
    rows = [*read_rows(start.folder / TRAINING, start.round), *start.training.get("rows", [])]
    return list({row["round"]: row for row in rows}.values())


def data_name(setup: Setup) -> str:
    """The name of the data set in use, which differs from the configured one after a fallback."""
    return str(setup.data.dataset.name) if setup.data else ""


def note_failure(folder: Path, ending: Ending) -> None:
    """Record in run.json why the run has failed. Any rank may do this alone."""
    if record := read_run_record(folder):
        for attempt in record.attempts[-1:]:
            ending.note_in(attempt)
        record.status = ending.reason.status
        record.why = ending.detail
        record.end = now()
        with suppress(OSError):  # the message on stderr remains
            write_record(folder, record)
