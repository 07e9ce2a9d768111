"""Notes on settings without an effect: those that a study drops for a run, and those that a method ignores."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Sequence
from contextlib import suppress

from decentral.report.groups import Group, listed, settings_text, value_in_words
from decentral.report.keys import ROLES
from decentral.report.note import Kind, Note
from decentral.report.runs import STUDY, Run
from decentral.roles import Role

SERVER = "the graph has no effect: the server does not use its edges or weights"
EDGES = 'only the edges count: the chosen weights have no effect, unless they are "uniform"'


def dropped_by_studies(runs: Sequence[Run]) -> Iterator[Note]:
    """Yield the notes that studies have stored about keys which they dropped for these runs."""
    names = {run.folder.name for run in runs}
    for folder in dict.fromkeys(run.folder.parent for run in runs):
        with suppress(OSError, ValueError, AttributeError):  # not a study, or one of a release without these notes
            notes = json.loads((folder / STUDY).read_text(encoding="utf-8")).get("dropped", {})
            for sentence, concerned in notes.items():
                if names.intersection(concerned):
                    yield Note("", sentence.removesuffix("."), kind=Kind.ASIDE, for_paper=False)


def ignored(together: Sequence[Group]) -> list[Note]:
    """Return notes on the methods that are listed under settings which have no effect on them.

    Most are found by their equal curves, so that this covers every key, and a user's methods too.
    """
    methods_by_note: dict[str, list[str]] = {}
    for method in dict.fromkeys(group.method for group in together):
        own = [group for group in together if group.method == method]
        explained: tuple[str, ...] = ()
        for note, keys, applies in ((SERVER, "graph.", _ignores_graph), (EDGES, "graph.weights", _ignores_weights)):
            labels = [group.label for group in own if applies(group)]
            if labels and not explained:
                explained = (keys,)
                if len({_algorithm(group) for group in own}) == 1:
                    labels = [method]
                methods_by_note.setdefault(note, []).extend(labels)
        for note in _equal_curves(own, explained):
            methods_by_note.setdefault(note, []).append(method)
    for_paper = (SERVER, EDGES)  # the others name keys
    return [
        Note("", f"For {listed(methods)}, {note}", kind=Kind.ASIDE, for_paper=note in for_paper)
        for note, methods in methods_by_note.items()
    ]


def _settings(group: Group) -> dict[str, object]:
    return group.place | group.own


def _algorithm(group: Group) -> str:
    return repr([value for key, value in group.own.items() if key.startswith("algorithm.")])


def _ignores_graph(group: Group) -> bool:
    """Whether a method with a server is listed under one of several graphs."""
    graphs_vary = any(key.startswith("graph.") and key != "graph.agents" for key in _settings(group))
    return graphs_vary and group.middle.uses_server


def _ignores_weights(group: Group) -> bool:
    return group.middle.ignores_weights


def _may_change_curves(key: str) -> bool:
    return ROLES.of(key) not in (Role.STOPPING, Role.EXECUTION)


def _equal_curves(own: Sequence[Group], explained: tuple[str, ...]) -> Iterator[str]:
    """Describe the settings of one method that give equal curves, except those whose keys start with `explained`."""
    by_curve: dict[bytes, list[Group]] = {}
    for group in own:
        if all(run.rows > 1 for run in group.runs):
            by_curve.setdefault(_fingerprint(group), []).append(group)
    places: dict[tuple[str, str], list[str]] = {}
    covered: dict[tuple[str, str], int] = {}
    for same in by_curve.values():
        values = {key: dict.fromkeys(value_in_words(_settings(one)[key]) for one in same) for key in _settings(same[0])}
        common = {key: value for key, value in _settings(same[0]).items() if len(values[key]) == 1}
        keys = [key for key in values if key not in common and _may_change_curves(key)]
        keys = [key for key in keys if not key.startswith(explained)]
        if keys:
            choices = "; ".join(f"{key} = {listed(values[key])}" for key in keys)
            subject = listed(key.removesuffix(".name").rpartition(".")[2] for key in keys)
            places.setdefault((choices, subject), []).append(settings_text(common))
            covered[choices, subject] = covered.get((choices, subject), 0) + len(same)
    for (choices, subject), where in places.items():
        scope = ""
        if covered[choices, subject] < len(own) and all(where):
            scope = f" (with {listed(where)})"
        yield f"{choices} give the same curve{scope}: the result does not depend on this choice of {subject}"


def _fingerprint(group: Group) -> bytes:
    """A digest of all that the runs of a group recorded, except the measured time."""
    digest = hashlib.sha256()
    for run in group.runs:
        for name, column in run.trace.items():
            if name != "seconds":
                digest.update(column.tobytes())
    return digest.digest()
