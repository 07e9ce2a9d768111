"""What the runs of a comparison recorded: each distinct warning, cause and event once, with the rows that had it."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from decentral import errors
from decentral.metrics.names import WORST
from decentral.report.note import Kind, Note
from decentral.report.reading.groups import Group, listed, method_titles, quoted
from decentral.report.reading.runs import Run
from decentral.report.reading.targets import stays, why_not
from decentral.report.tables.rows import Row
from decentral.storage.run_record import Cause

NUMBER = re.compile(r"\d+(?:[.,]\d+)*(?:e[-+]?\d+)?")
MOST_NAMES = 20
MOST_SETTINGS = 2  # of one method that a note names
FAR_BEHIND = 10.0
"""How many times above the mean model's target the worst agent must be for a note."""


@dataclass(frozen=True)
class Entry:
    """One thing that one run recorded. Its note does not name the run yet."""

    group: Group
    run: Run
    note: Note


def recorded_notes(rows: Sequence[Row], to: Mapping[str, float]) -> list[Note]:
    """Return the notes, with the warnings last. Texts that differ only in their numbers or graphs share a note."""
    alike: dict[tuple[Kind, str], list[Entry]] = {}
    for row in rows:
        missed = [run for run, costs in zip(row.group.runs, row.costs, strict=True) if to and not costs]
        for run in row.group.runs:
            for note in (*_ending(run, to, missed), *_events(run, to), *_warnings(run)):
                pattern = _without_particulars(note.finding, run)
                alike.setdefault((note.kind, pattern), []).append(Entry(row.group, run, note))
    together = [row.group for row in rows]
    notes = [_shared_note(entries, together) for entries in alike.values()]
    return sorted(notes, key=lambda note: note.kind is Kind.WARNING)


def recorded_cause(run: Run) -> str:
    """Return the words after "the run" for the cause of a poor result, with its remedy if trials have confirmed one."""
    if run.run_record.advice.tried:
        return run.advice.replace(" --set ", " ")  # That option does not change a key that a study varies.
    if run.run_record.did_not_learn:
        return run.run_record.finding or "did not learn"
    return run.run_record.finding


def _ending(run: Run, to: Mapping[str, float], missed: Sequence[Run]) -> Iterator[Note]:
    """Say how a run ended, unless that was as planned. `missed` are the runs of its row that missed the target."""
    record = run.run_record
    why = record.why or "no reason was recorded"
    if run.refused:
        yield Note("", f"did not run: {why}", paper_finding="did not run, as the configuration was refused")
        return
    if run.status == "failed":
        crashed = "crashed"
        if to and run not in missed:
            crashed = "reached the target, then crashed"
        yield Note("", f"{crashed} ({why})", paper_finding=crashed)
        return
    cause = recorded_cause(run)
    if record.cause in (Cause.OUT_OF_ROUNDS, Cause.ROUND_LIMIT):  # The note on a miss has the rounds.
        cause = ""
    if record.did_not_learn:
        yield Note("", cause, kind=Kind.DOUBT, paper_finding="did not learn")
        cause = ""
    if run in missed:
        finding = why_not(run, to, missed)
        if cause and (record.advice.tried or run.status != "diverged"):
            finding += f"; the run {cause}"
        yield Note("", finding, kind=Kind.MISS, for_paper=False)
    elif to and run.status == "diverged":
        finding = f"reached the target, then diverged after {run.rounds:,} rounds"
        yield Note("", finding, kind=Kind.OUTCOME, for_paper=False)
    elif to and not stays(run, to):
        yield Note("", "reached the target, then left it again", kind=Kind.OUTCOME, for_paper=False)
    elif cause:
        yield Note("", cause, kind=Kind.OUTCOME, for_paper=False)


def _events(run: Run, to: Mapping[str, float]) -> Iterator[Note]:
    """Say what happened in a run that its costs do not show."""
    record = run.run_record
    if run.began_again:
        yield Note("", f"{run.restart}; costs count from the restart", kind=Kind.OUTCOME)
    if record.lost_agents:
        lost = errors.counted(len(record.lost_agents), "agent")
        yield Note("", f"lost {lost}, and continued towards the optimum of the remaining agents", kind=Kind.OUTCOME)
    if run.spoiled:
        yield Note("", f"{run.spoiled}. Run it again before you compare it", kind=Kind.DOUBT, paper_finding=run.spoiled)
    if run.changed:
        yield Note("", f"{run.changed}, so a run from round 0 may end otherwise", kind=Kind.DOUBT)
    for metric, level in to.items():
        of_worst = WORST.get(metric, "")
        worst = record.worst_at_target.get(of_worst)
        if worst and of_worst not in to and worst > FAR_BEHIND * level:
            finding = f"only the mean model met the target, and {of_worst} ended at {worst:.2g}"
            if record.agents_at_target:
                finding += f" or more ({record.agents_at_target} agents were evaluated)"
            yield Note("", finding, kind=Kind.OUTCOME)


def _warnings(run: Run) -> Iterator[Note]:
    for warning in dict.fromkeys(run.run_record.warnings):
        yield Note("", warning.removesuffix("."), kind=Kind.WARNING, for_paper=False)


def _without_particulars(text: str, run: Run) -> str:
    """Return a text without its numbers and the names of the run's graph."""
    topology = str(run.settings.get("graph.topology", "")).removeprefix("file:")
    for name in (run.run_record.graph.name, topology, run.graph_name):
        if name:
            text = re.sub(rf"(?<!\w){re.escape(name)}(?!\w)", "GRAPH", text)
    return NUMBER.sub("#", text)


def _shared_note(entries: Sequence[Entry], together: Sequence[Group]) -> Note:
    """Return the note of the first entry, with the rows of all."""
    first = entries[0]
    concerned = list(dict.fromkeys(entry.group for entry in entries))
    remarks = []
    having, runs = len({entry.run for entry in entries}), sum(len(group.runs) for group in concerned)
    if having < runs:
        remarks.append(f"{having} of {runs} runs")
    if any(entry.note.finding != first.note.finding for entry in entries):
        example = "one run"
        if len(concerned) > 1:
            example = first.group.located
        remarks.append(f"shown for {example}")
    who = _names(concerned, together)
    if remarks:
        who += f" ({'; '.join(remarks)})"
    methods = {entry.run: entry.group.method for entry in entries}
    return replace(first.note, who=f"{who}:", methods=tuple(methods.values()))


def _names(concerned: Sequence[Group], together: Sequence[Group]) -> str:
    """Name some rows briefly. A label alone stands for all rows that have it."""
    if len(concerned) == len(together) > 2:
        return "All rows"
    labels_by_places: dict[tuple[str, ...], list[str]] = {}
    for label in dict.fromkeys(group.label for group in concerned):
        places = tuple(group.where for group in concerned if group.label == label)
        if len(places) == sum(group.label == label for group in together):
            places = ()
        labels_by_places.setdefault(places, []).append(label)
    parts = []
    for places, labels in labels_by_places.items():
        part = _all_listed(_counted_by_method(labels, together))
        if places:
            part += f" on {_all_listed(places)}"
        parts.append(part)
    return "; ".join(parts)


def _counted_by_method(labels: Sequence[str], together: Sequence[Group]) -> list[str]:
    """Replace many labels of one method with a text such as "LEAD in 8 of 16 settings"."""
    names = []
    for method, title in method_titles(together).items():
        known = {group.label for group in together if group.method == method}
        own = [label for label in labels if label in known]
        if len(own) > MOST_SETTINGS:
            own = [title if len(own) == len(known) else f"{title} in {len(own)} of {len(known)} settings"]
        names += own
    return names


def _all_listed(names: Sequence[str]) -> str:
    if len(names) <= 4:
        return listed(names)
    return errors.listed([quoted(name) for name in names], MOST_NAMES)
