"""The notes of a table that could mislead a reader who skips them."""

from decentral.report.reading.targets import shared_target
from decentral.report.tables.notes import notes_on


def cautions(rows):
    to = shared_target([run for row in rows for run in row.group.runs])
    return [f"{note.text}." for note in notes_on(rows, to) if note.kind.is_caution]
