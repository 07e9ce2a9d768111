"""The terminal output of a run: header, progress and outcome."""

import dataclasses
import logging
import math
import sys
import time
from collections import Counter
from typing import Any

from decentral import estimators, logs
from decentral.algorithms.run_length import UNLIMITED
from decentral.errors import counted
from decentral.experiment import Experiment, marks, shell
from decentral.experiment.network_tables import NetworkTable, TimeTable
from decentral.launcher import launched
from decentral.metrics.names import WORST
from decentral.runner import Outcome
from decentral.runner.models.linear_model import LINEAR
from decentral.runner.outcome import Reason
from decentral.runner.running import recipe
from decentral.runner.running.provenance import constants
from decentral.storage.record_migration import upgrade
from decentral.storage.run_record import RunRecord
from decentral.transport.status import Event, Status, report

LINE_SECONDS = 5
MAIN_KEYS = ("step_size", "bits", "k")
"""The parameters that the header shows even at their defaults."""
USUAL_METRICS = ("grad_norm_sq_worst", "grad_norm_sq", "loss", "test_loss", "test_loss_agents", "consensus")
"""Unless a metric of the target is at hand, the progress shows the first of these that is."""


class Printer:
    """Prints the header and the progress: a live bar on a terminal, otherwise a line every `LINE_SECONDS`."""

    def __init__(self, quiet: bool, experiment: Experiment | None = None):
        self.quiet, self.experiment = quiet, experiment
        self.live: Any = None
        self.record = RunRecord()
        self.header_lines: list[str] = []
        self.first = self.total = 0
        self.unit = "round"
        self.training_row: dict[str, float] = {}
        self.expected_end = math.inf
        self.since = self.printed = time.monotonic()

    def say(self, sentence: str) -> None:
        logs.to_stderr(logging.INFO, sentence)  # a warning arrives with its prefix

    def start(self, record: dict[str, Any], first: int, rounds: int) -> None:
        report(Status(Event.BEGUN))
        self.record = upgrade(record)
        self.training_row = {}
        self.expected_end = math.inf
        if not self.quiet:
            self._print_header()
            lost = self.record.lost
            if first and not (lost and lost[-1].round == first):
                print(f"resumed   at round {first}")
        self.count(first, rounds)

    def _print_header(self) -> None:
        """Print the header. After a restart or a loss of agents, print only the lines that have changed."""
        lines = header(self.record, self.experiment)
        for line in lines:
            if line not in self.header_lines:
                print(line)
        self.header_lines = lines

    def count(self, first: int, total: int, unit: str = "round") -> None:
        """Start the progress display, with `first` of `total` already done."""
        self.first, self.total, self.unit, self.since = first, total, unit, time.monotonic()
        self.printed = self.since
        if self.quiet:
            return
        sys.stdout.flush()
        if sys.stdout.isatty() and not launched():  # ranks get a terminal even if the launcher has none
            from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

            counter = TextColumn(unit + " {task.completed:.0f}/{task.total:.0f}")
            if total >= UNLIMITED:
                counter = TextColumn(unit + " {task.completed:.0f}")
            columns = counter, BarColumn(), TextColumn("{task.fields[what]}", markup=False), TimeRemainingColumn()
            # refreshed by `at` instead of a thread, because this process may fork
            self.live = Progress(*columns, transient=True, auto_refresh=False)
            self.live.start()
            self.live.add_task("", total=total if total < UNLIMITED else None, completed=first, what="")

    def training(self, row: dict[str, float]) -> None:
        self.training_row = row

    def forecast(self, rounds: float) -> None:
        self.expected_end = rounds

    def progress(self, k: int, row: dict[str, float]) -> None:
        if not self._is_due():  # This is called for every row of the trace.
            return
        parts = []
        if per_epoch := self.record.rounds_per_epoch:
            parts.append(f"epoch {k / per_epoch:.2f}")
        rate = self._rate(k)
        parts.append(f"{1 / rate:,.1f} s per round" if 0 < rate < 1 else f"{rate:,.0f} rounds/s")
        if self.record and (step := recipe.step_size(self.record, max(k - 1, 0))):
            is_constant = not self.record.schedule and step == recipe.step_size(self.record, 0)
            if not is_constant:
                parts.append(f"step size {step:.3g}")
        for name in ("train_loss", "train_grad_norm"):
            if name in self.training_row:
                parts.append(f"{name} {self.training_row[name]:.4g} (worst {self.training_row[name + '_worst']:.4g})")
        parts += self._metrics(k, row)
        if k < self.expected_end < math.inf and rate > 0:
            left = self.expected_end - k
            parts.append(f"about {float(f'{left:.2g}'):,.0f} rounds ({duration(left / rate)}) left")
        self.at(k, ", ".join(parts))

    def _metrics(self, k: int, row: dict[str, float]) -> list[str]:
        """Describe the last row of the trace and the target. Most rows lack the worst agent, and show the mean model."""
        target = self.record.target or {}
        lacking = {name: level for name, level in target.items() if name not in row}
        shown = [name for name in target if name in row]
        shown += [mean for mean, worst in WORST.items() if worst in lacking and mean in row]
        if not shown:
            shown = [name for name in USUAL_METRICS if name in row][:1]
        if self.experiment and self.experiment.record.best in row:
            shown.append(self.experiment.record.best)
        parts = []
        for name in dict.fromkeys(shown):
            text = metric_text(name, row[name], digits=2)
            if name in target:
                text += f" (target {target[name]:g})"
            elif WORST.get(name) in lacking:
                text += f" (worst agent's target {lacking.pop(WORST[name]):g})"
            parts.append(text)
        if parts and self.training_row and row["round"] != k:  # The training loss is more recent.
            parts[-1] += f" at round {row['round']:.0f}"
        if lacking:
            parts.append(f"target {_target_text(lacking)}")
        return parts

    def _is_due(self) -> bool:
        return self.live is not None or (not self.quiet and time.monotonic() - self.printed > LINE_SECONDS)

    def _rate(self, k: int) -> float:
        return (k - self.first) / max(time.monotonic() - self.since, 1e-9)

    def at(self, k: int, what: str) -> None:
        """Show that k are done."""
        if self.live is not None:
            self.live.update(self.live.task_ids[0], completed=k, what=what, refresh=True)
        elif self._is_due():
            self.printed = time.monotonic()
            parts = [f"{self.unit} {k} of {self.total}", what]
            if self.total >= UNLIMITED:
                parts[0] = f"{self.unit} {k}"
            elif k > self.first:
                parts.append(f"{duration((self.total - k) / self._rate(k))} left")
            print(", ".join(filter(None, parts)), flush=True)

    def runs(self, ended: Counter[str], total: int) -> None:
        """Show the progress of a study; `ended` counts its runs by status."""
        if not self.total:
            self.count(ended.total(), total, "run")
        self.at(
            ended.total(), ", ".join(f"{ended[how]} {how}" for how in ("diverged", "failed", "refused") if ended[how])
        )

    def stop(self) -> None:
        if self.live is not None:
            self.live.stop()
            self.live = None


def metric_text(name: str, value: float, digits: int = 3) -> str:
    """Format a metric. Those of a test set, such as an accuracy, stay near 1; the others span many decades."""
    if name.startswith("test_"):
        return f"{name} {value:.4g}"
    return f"{name} {value:.{digits}e}"


def duration(seconds: float) -> str:
    """Format seconds: 40 s, 12 min, 3.5 h."""
    if seconds < 99.5:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 99.5 * 60 else f"{seconds / 3600:.1f} h"


def _target_text(target: dict[str, float]) -> str:
    return " and ".join(f"{name} {level:g}" for name, level in target.items())


def header(record: RunRecord, experiment: Experiment | None = None) -> list[str]:
    """The lines that describe a run, from its run.json. Given the experiment, they omit the method's defaults."""
    graph, data, problem = record.graph, record.data, record.problem
    samples = [holding.samples for holding in record.holdings]
    each = f"{min(samples)}" if min(samples) == max(samples) else f"{min(samples)} to {max(samples)}"
    edges = f"{graph.messages:.4g} messages per round" if graph.messages is not None else f"{graph.edges} edges"
    lines = [f"problem   {constants(problem)}"]
    if data.rows > 0:
        lines.append(f"data      {data.name}, {data.rows} rows, split {data.split}, {each} per agent")
    if record.holdings[0].batch is not None:
        lines.append(f"batches   {', '.join(str(holding.batch) for holding in record.holdings)}")
    table = record.parameters
    if record.sources:  # A key that the method's form does not use has no source.
        table = {key: value for key, value in table.items() if key in record.sources}
    if experiment:
        method, estimator = experiment.method()
        table = _without_defaults(table, method)
        if getattr(estimator, "every", None) == "auto":  # L-SVRG then runs with a probability that nobody has given.
            estimator = estimators.build(record.parameters["estimator"])
        table["estimator"] = _without_defaults(record.parameters["estimator"], estimator)
    values = [*parameters(table)]
    if problem.is_preconditioned:  # A step size that is pasted without it is meant for the columns as they are.
        values.append("with problem.precondition = true")
    lines += [
        f"graph     {graph.name}: {graph.agents} agents, {edges}, spectral gap {graph.gap:.3g}",
        f"executor  {_executor(record)}",
        f"method    {title(record)}: {', '.join(values)}",
        *(f"{name:<10}{text}" for name, text in recipe.described(record).items()),
    ]
    if record.target:
        lines.append(f"target    {_target_text(record.target)}")
    return lines


def _without_defaults(table: dict[str, Any], configured: Any) -> dict[str, Any]:
    """Return the values that a component runs with, without the keys that its configuration leaves at their defaults."""
    kept = dict(table)
    if not dataclasses.is_dataclass(configured):
        return kept
    for field in dataclasses.fields(configured):
        key = field.name
        if key not in table or key == "name" or key in MAIN_KEYS:
            continue
        given = getattr(configured, key)
        if isinstance(table[key], dict):
            kept[key] = _without_defaults(table[key], given)
        elif given == field.default:
            del kept[key]
    return kept


def title(record: RunRecord) -> str:
    """The label of the method with its mark."""
    return marks.title(record.parameters.get("label") or record.label, marks.mark([marks.of_record(record)]))


def _executor(record: RunRecord) -> str:
    """Say where a run computes. The CPU, compiled kernels and a single thread go without saying."""
    parts = ["in one process"]
    if record.executor == "mpi":
        parts = [f"{record.ranks} MPI ranks, {record.mpi_library}"]
    if record.device != "cpu":
        parts.append(record.device)
    elif record.kernels != "compiled":
        parts.append("numpy kernels")
    elif record.threads > 1:
        parts.append(f"{record.threads} threads")
    return ", ".join(parts)


def parameters(table: dict[str, Any]) -> list[str]:
    """Return a string "key value" for each entry of a method's configuration table, except its name and label."""
    return [f"{key} {value_text(value)}" for key, value in applying(table).items() if key != "label"]


def applying(table: dict[str, Any]) -> dict[str, Any]:
    """Leave out the name, and the keys of a method's own schedule that are off. They would seem to contradict [schedule]."""
    hidden = ["name", *(key for key in recipe.OWN_SCHEDULE if table.get(key) == 0)]
    return {key: value for key, value in table.items() if key not in hidden}


def value_text(value: Any) -> str:
    if isinstance(value, dict):
        inner = ", ".join(f"{k}={value_text(v)}" for k, v in applying(value).items())
        return f"{value.get('name', '')}" + (f"({inner})" if inner else "")
    return f"{value:.4g}" if isinstance(value, float) else f"{value}"


def outcome_text(outcome: Outcome, chosen: Experiment) -> str:
    """Say in one line how a run ended."""
    text = f"{'reached its target' if outcome.status == 'target' else outcome.status} after {outcome.rounds} rounds"
    if newton := outcome.run_record.newton:
        return f"reached its target after {counted(outcome.rounds, 'round')} and {counted(newton.steps, 'Newton step')}"
    if outcome.again:
        return f"{text} ({outcome.why})" if outcome.why else text
    if outcome.status == "finished" and chosen.target:
        text += ", target not reached"
    if outcome.run_record.did_not_learn:
        text += ", but the agents did not learn"
    if lost := len(outcome.run_record.lost_agents):
        text += f", {counted(lost, 'agent')} lost"
    return text


def _print_advice(outcome: Outcome) -> None:
    if outcome.advice:
        print(f"advice    {outcome.advice}")


def _print_traffic(record: RunRecord) -> None:
    if record.ranks > 1 and record.overhead_bytes:
        sent = {"method": record.transport_bytes, **record.overhead_bytes}
        parts = ", ".join(f"{purpose} {count:,}" for purpose, count in sent.items())
        print(f"          bytes between ranks: {parts}")


def print_outcome(outcome: Outcome, chosen: Experiment, wall_seconds: float | None = None) -> None:
    """Print how a run ended, what it cost, and the command to type next. `wall_seconds` are those of the command."""
    if outcome.again:
        print(f"{outcome.folder} was run already: {outcome_text(outcome, chosen)}; use --force to run it again")
        _print_advice(outcome)
        print(f"next      {shell.command('report', outcome.folder)}")
        return
    lost = len(outcome.run_record.lost_agents)
    print(f"outcome   {outcome_text(outcome, chosen)}")
    if outcome.why:
        print(f"          {outcome.why}", file=sys.stderr, flush=True)
    row = outcome.row
    if row and row["round"] == outcome.rounds:  # a stopped run may be between two records
        if newton := outcome.run_record.newton:  # The trace lacks the final model.
            costs = {name: row[name] for name in ("gradients", "wire_bytes", "seconds", "modelled_seconds")}
            row = costs | newton.metrics
        added = [name for name in row if name.startswith(("test_", "loss")) and name not in chosen.metrics]
        metrics = ", ".join(metric_text(m, row[m]) for m in (*added, *chosen.metrics) if m in row)
        graph = outcome.run_record.graph
        arcs = 2 * (graph.edges or 0) if graph.messages is None else graph.messages
        per_arc = f"{row['wire_bytes'] / arcs:,.0f} bytes per arc, " if arcs and not lost else ""
        if lost and not chosen.data_keys.adopts:
            metrics += f", on the data of the {graph.agents} remaining agents"
        if attackers := outcome.run_record.attackers:
            metrics += f", for the {graph.agents - len(attackers)} honest agents"
        print(f"          {metrics}")
        spent = f"measured {row['seconds']:.3g} s"
        if outcome.run_record.cost.network:
            spent = f"modelled time {row['modelled_seconds']:,.6g} s, {spent}"
        elif chosen.time != TimeTable() or chosen.network != NetworkTable():
            spent = f"modelled time {row['modelled_seconds']:,.6g} in arbitrary units, {spent}"
        print(f"          {row['gradients']:,.0f} gradients per agent, {per_arc}{spent}")
    _print_traffic(outcome.run_record)
    if wall_seconds is not None:
        print(f"          wall time {logs.short_number(wall_seconds)} s, with set-up, metrics and storage")
    if best := outcome.run_record.best:
        print(f"best      {metric_text(best.metric, best.value)} in round {best.round}")
    _print_advice(outcome)
    print(f"folder    {outcome.folder}")
    if any(attempt.reason == Reason.BAD_BATCH for attempt in outcome.run_record.attempts[-1:]):
        return  # A resume would draw the same batch.
    if outcome.status in ("interrupted", "failed"):
        again = [part for part in sys.argv[1:] if part not in ("--force", "--resume")]
        print(f"next      {shell.command(*again, '--resume')}")
    else:
        print(f"next      {shell.command('report', outcome.folder)}")
        can_export = chosen.kind.has_module or chosen.problem_keys.name in LINEAR
        if can_export and outcome.run_record.best:
            print(f"          {shell.command('export', outcome.folder, '--best')}")
        elif can_export and outcome.status != "diverged":
            print(f"          {shell.command('export', outcome.folder)}")
