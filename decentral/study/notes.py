"""What a study says about its runs at the end: each kind of finding once, with the number of runs."""

import re
from collections import Counter
from collections.abc import Sequence

from decentral.errors import counted
from decentral.experiment import marks
from decentral.report.note import Kind, Note
from decentral.report.reading.groups import listed
from decentral.report.reading.runs import Run
from decentral.report.tables.comparison import Comparison
from decentral.study.grid import Study

NUMBER = re.compile(r"\d+(?:[.,]\d+)*(?:e[-+]?\d+)?")


def lines(study: Study, comparison: Comparison) -> list[str]:
    """Return the notes on what became of the runs, and on the runs that are to be repeated."""
    notes = [note for note in comparison.notes if note.kind not in (Kind.MARK, Kind.SETTING, Kind.ADVICE)]
    alike: dict[tuple[Kind, str], list[Note]] = {}
    for note in notes:
        if note.methods:
            first_sentence = note.finding.partition(". ")[0]
            alike.setdefault((note.kind, NUMBER.sub("#", first_sentence)), []).append(note)
    found = [_counted(same) for same in alike.values()]
    # The dropped keys were printed at the start.
    found += [note.line for note in notes if not note.methods and f"{note.text}." not in study.dropped]
    if any(symbol in line for line in found for symbol in marks.SYMBOLS.values()):
        found += [note.line for note in comparison.notes_of(Kind.MARK)]
    return found + [f"{counted(count, 'run')} {reason}" for reason, count in unsettled(comparison.runs).most_common()]


def _counted(same: Sequence[Note]) -> str:
    """Return one line for notes of one kind, with the words of the first."""
    methods = [method for note in same for method in note.methods]
    who = f"{counted(len(methods), 'run')} of {listed(methods)}"
    if len(methods) > 1 and NUMBER.search(same[0].finding):
        who += ", for example"
    return Note(f"{who}:", same[0].finding, kind=same[0].kind).line


def unsettled(runs: Sequence[Run]) -> Counter[str]:
    """Return the reasons to run some runs of a study again or further, each with its number of runs, which it follows."""
    notes: Counter[str] = Counter()
    expected: dict[str, float] = {}
    short = 0
    for run in runs:
        record = run.run_record
        if run.status != "failed" and record.other_version:
            notes[
                f"came from {record.other_version}, and may differ now: without --resume, such runs are repeated"
            ] += 1
        if record.changes:
            notes["continued with --accept-changes: to repeat such a run, remove its folder"] += 1
        if (run.folder / "unused").is_dir():
            notes["left unused checkpoints in the subfolder unused/"] += 1
        asked, used = run.settings.get("data.name"), record.data.name
        if asked and used and used != asked:
            notes[f'used the data "{used}" because "{asked}" was unavailable: run the same command to retry'] += 1
        needed = record.expected_rounds or 0
        if run.status == "finished" and record.target and not run.has_fault and needed > run.rounds:
            expected[run.label] = max(needed, expected.get(run.label, 0))
            short += 1
    if short:
        needs = ", ".join(f"up to {count:,.0f} for {label}" for label, count in expected.items())
        notes[f"missed the target, probably for lack of rounds. Expected: {needs}"] = short
    return notes
