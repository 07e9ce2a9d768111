"""What a comparison says about runs that diverged or did not learn. Other step sizes may have worked, so they rank no method."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from decentral.algorithms.base import whose_step_sizes
from decentral.report.groups import listed, quoted
from decentral.report.note import Kind, Note
from decentral.report.rows import Row
from decentral.report.runs import Run


def notes(rows: Sequence[Row]) -> Iterator[Note]:
    """Yield a note for each label with runs that ended without having learned. The table does not mark them."""
    for label in dict.fromkeys(row.group.label for row in rows):
        runs = [run for row in rows if row.group.label == label for run in row.group.runs]
        failed = [run for run in runs if run.run_record.did_not_learn]
        if not failed:
            continue
        finding = "did not learn"
        if len(runs) > 1:
            finding += f" in {len(failed)} of {len(runs)} runs"
        yield Note(quoted(label), f"{finding}, with {_whose(failed)}", kind=Kind.DOUBT)


def with_warning(verdict: str, rows: Sequence[Row]) -> str:
    """Return a verdict, followed by a warning if it rests on failed runs."""
    failed = [(row.group.label, run) for row in rows for run in row.group.runs if _has_failed(run)]
    if not verdict or not failed or len(rows) < 2:
        return verdict
    labels_by_event: dict[str, list[str]] = {}
    for label, run in failed:
        event = "diverged"
        if run.run_record.did_not_learn:
            event = "did not learn"
        labels_by_event.setdefault(f"{event} with {_whose([run])}", []).append(label)
    events = [f"runs of {listed(sorted(labels))} {event}" for event, labels in sorted(labels_by_event.items())]
    return f"{verdict} This may not be a fair result: {'; '.join(events)}."


def _has_failed(run: Run) -> bool:
    return run.status == "diverged" or run.run_record.did_not_learn


def _whose(runs: Sequence[Run]) -> str:
    texts = []
    for run in runs:
        table = {key.removeprefix("algorithm."): value for key, value in run.settings.items()}
        texts.append(whose_step_sizes(table, run.built_in_method))
    return " or ".join(dict.fromkeys(texts))
