"""The notes below a table or figure: what the marks mean, and the facts that a reader needs to trust a number."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from decentral.experiment import marks
from decentral.report.note import Kind, Note
from decentral.report.reading.groups import NAMED_VARIANTS, Group, listed, quoted
from decentral.report.reading.keys import key_in_words
from decentral.report.reading.runs import STUDY, Run, networks_of
from decentral.report.reading.targets import direction_notes, resolution_notes
from decentral.report.tables import coordinates
from decentral.report.tables.differences import (
    ABSENT,
    COLUMNS,
    STEP,
    TUNED,
    chosen_by,
    chosen_in_plain_words,
    differences,
    differing_values,
    methods_by_values,
)
from decentral.report.tables.recorded import recorded_notes
from decentral.report.tables.rows import Row

UNTUNED = Note("", "Untuned step sizes can change the order: see decentral tune", kind=Kind.ADVICE, for_paper=False)


def notes_on(rows: Sequence[Row], to: Mapping[str, float]) -> list[Note]:
    """Return all notes on these rows. `to` is empty if the rows have no target."""
    together = [row.group for row in rows]
    runs = [run for group in together for run in group.runs]
    notes = [Note("", line.removesuffix("."), kind=Kind.MARK) for line in footnotes(together)]
    notes += network_notes(runs)
    notes += _settings(together)
    if to:
        notes += coordinates.notes(together, list(to))
    if len(rows) > 1 and any(chosen_by(run) not in (TUNED, ABSENT) for run in runs if run.rows):
        notes.append(UNTUNED)
    notes += recorded_notes(rows, to)
    notes += dict.fromkeys(_dropped_by_studies(runs))
    notes += _silent(rows, to)
    notes += _special_rows(together)
    notes += direction_notes(runs, sorted({metric for row in rows for metric in row.metrics}))
    return notes + resolution_notes(runs, to)


def footnotes(together: Sequence[Group]) -> list[str]:
    """One line for each symbol in the labels, such as "* Variant of the published method. LEAD: 5 local steps."."""
    marked: list[tuple[str, str]] = []
    for method in dict.fromkeys(group.method for group in together):
        own = [group for group in together if group.method == method and group.mark]
        variants = [group for group in own if marks.VARIANT in marks.details(group.mark)]
        marked += [(method, group.mark) for group in own if group not in variants]
        labels = {group.label: group.mark for group in variants}
        if len(set(labels.values())) > 1 and len(labels) <= NAMED_VARIANTS:
            marked += labels.items()
        else:
            marked.append((method, marks.mark(run.described for group in variants for run in group.runs)))
    return marks.footnotes(marked)


def _settings(together: Sequence[Group]) -> Iterator[Note]:
    """Yield the lines of the table of `differences` as text, for CSV and JSON."""
    table = differences(together)
    names_by_values: dict[str, list[str]] = {}
    for name, cells in table.lines.items():
        parts = [f"{heading}: {cell}" for heading, cell in zip(table.headings, cells, strict=True) if cell != ABSENT]
        names_by_values.setdefault("; ".join(parts), []).append(name)
    for values, names in names_by_values.items():
        yield Note(", ".join(map(quoted, names)), f"({values})", kind=Kind.SETTING)


def differences_in_words(together: Sequence[Group]) -> list[str]:
    """Return a sentence for a caption, such as "Momentum: 0 for CEDAS; 0.5 for LEAD.", for each setting that differs.

    The values of step sizes are left to the table.
    """
    sentences = []
    for key, by_group in differing_values(together, chosen_in_plain_words).items():
        if STEP.fullmatch(key):
            continue
        parts = [
            f"{values} for {listed(methods)}"
            for values, methods in methods_by_values(by_group).items()
            if values != ABSENT
        ]
        sentences.append(f"{COLUMNS.get(key, key_in_words(key)).capitalize()}: {'; '.join(parts)}.")
    return sentences


def network_notes(runs: Sequence[Run]) -> Iterator[Note]:
    """Name the network of the modelled seconds, or warn that there are several."""
    runs = [run for run in runs if run.rows]
    units = " and ".join(f"seconds on {network}" if network else "arbitrary units" for network in networks_of(runs))
    if len(networks_of(runs)) > 1:
        yield Note("", f"the modelled times are not comparable, as they are in {units}", hint="give one --network")
    elif any(networks_of(runs)):
        times = [run.run_record.cost.t_g for run in runs]
        gradient = listed("its measured time" if t_g is None else f"{t_g:g} s" for t_g in times)
        yield Note("", f"Modelled {units}, where a sample's gradient takes {gradient}", kind=Kind.MARK)


def _dropped_by_studies(runs: Sequence[Run]) -> Iterator[Note]:
    """Yield the notes that studies have stored about keys which they dropped for these runs."""
    names = {run.folder.name for run in runs}
    for folder in dict.fromkeys(run.folder.parent for run in runs):
        with suppress(OSError, ValueError, AttributeError):  # not a study, or one of a release without these notes
            notes = json.loads((folder / STUDY).read_text(encoding="utf-8")).get("dropped", {})
            for sentence, concerned in notes.items():
                if names.intersection(concerned):
                    yield Note("", sentence.removesuffix("."), kind=Kind.ASIDE, for_paper=False)


def _silent(rows: Sequence[Row], to: Mapping[str, float]) -> Iterator[Note]:
    def sent_nothing(run: Run) -> bool:
        return not run.is_isolated and run.rounds > 0 and "wire_bytes" in run.trace and run.trace["wire_bytes"][-1] == 0

    if silent := [row.group.located for row in rows if any(map(sent_nothing, row.group.runs))]:
        yield Note(listed(silent), "sent no bytes: no agent communicated with another")
    at_start = [row.group.located for row in rows if any(spent.get("rounds") == 0 for spent in row.costs)]
    if to and at_start:
        yield Note(listed(at_start), "met the target at the starting point and sent no bytes for it")


def _special_rows(together: Sequence[Group]) -> Iterator[Note]:
    """Explain the numbers of a time-varying graph, of isolated agents, and of a server."""
    changing = [group for group in together if group.where and group.middle.run_record.graph.messages is not None]
    if names := [group.middle.graph_name for group in changing if group.gap]:
        finding = f"the gap of {listed(names)} is that of the mean of the rounds' mixing matrices"
        yield Note("", finding, kind=Kind.ASIDE)
    if labels := [group.label for group in together if group.middle.is_isolated]:
        finding = (
            f"the metrics of {listed(labels)} are averages over the agents' own models, since none has the mean model"
        )
        yield Note("", finding, kind=Kind.ASIDE)
    if methods := [group.method for group in together if group.middle.uses_server and _has_varied_edges(group)]:
        yield Note("", f"the server of {listed(methods)} does not use the graph's edges or weights", kind=Kind.ASIDE)


def _has_varied_edges(group: Group) -> bool:
    return any(key.startswith("graph.") and key != "graph.agents" for key in group.place | group.own)
