"""The notes below a table or figure: what the marks mean, why a target was missed, and what would mislead."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from decentral.algorithms.floors import WEIGHT_DECAY_FLOOR
from decentral.errors import counted
from decentral.experiment import marks
from decentral.report import remedies, unlearned
from decentral.report.groups import NAMED_VARIANTS, Group, in_words, listed, quoted
from decentral.report.ignored import dropped_by_studies, ignored
from decentral.report.note import Kind, Note
from decentral.report.remedies import Remedies
from decentral.report.rows import Row
from decentral.report.runs import COMPRESSOR, SIZES, Run, flat, networks_of
from decentral.report.targets import (
    AT_FLOOR,
    direction_notes,
    finite,
    grown,
    resolution_notes,
    shared_target,
    stays,
    why_not,
)
from decentral.report.tuned import how_tuned
from decentral.report.twins import twins
from decentral.report.uneven import uneven_notes

STEP = re.compile(r"algorithm\.(step_size|\w+_step|relaxation)")
FEW = 12  # most labels that get separate notes on missed targets
COMMON = ("algorithm.estimator.", "algorithm.compressor.", "schedule.", "time.", "x0", "dtype", "published", "epochs")
"""How the keys start that mean the same for all methods, and are not among those of graph, problem and data."""


def notes_on(rows: Sequence[Row], to: Mapping[str, float]) -> list[Note]:
    """Return all notes on these rows, in the order of the terminal. `to` is empty if the rows have no target."""
    together = [row.group for row in rows]
    notes = [Note("", line.removesuffix("."), kind=Kind.MARK) for line in footnotes(together)]
    notes += [*_networks([run for group in together for run in group.runs if run.rows]), *_settings(rows)]
    notes += sentences(rows, to)
    notes += _cautions(rows, to)
    notes += _special_rows(together)
    notes += resolution_notes([run for group in together for run in group.runs], to)
    return notes + uneven_notes(together, to)


def _special_rows(together: Sequence[Group]) -> Iterator[Note]:
    """Explain the gap of a time-varying graph that averages exactly, and the metrics of agents that never communicate."""
    if names := [group.middle.graph_name for group in together if group.where and group.middle.run_record.graph.exact]:
        finding = f"the gap of {listed(names)} is 1 because a whole cycle of rounds gives the exact mean; one round mixes less"
        yield Note("", finding, kind=Kind.ASIDE)
    if labels := [group.label for group in together if group.middle.is_isolated]:
        finding = (
            f"the metrics of {listed(labels)} are averages over the agents' own models, since none has the mean model"
        )
        yield Note("", finding, kind=Kind.ASIDE)


def _networks(runs: Sequence[Run]) -> Iterator[Note]:
    """Name the network of the modelled seconds, or warn that there are several."""
    units = " and ".join(f"seconds on {network}" if network else "arbitrary units" for network in networks_of(runs))
    if len(networks_of(runs)) > 1:
        yield Note("", f"the modelled times are not comparable, as they are in {units}", hint="give one --network")
    elif any(networks_of(runs)):
        times = [run.run_record.cost.t_g for run in runs]
        gradient = listed("its measured time" if t_g is None else f"{t_g:g} s" for t_g in times)
        yield Note("", f"Modelled {units}, where a sample's gradient takes {gradient}", kind=Kind.MARK)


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


def cautions(rows: Sequence[Row], reasons: bool = True) -> list[str]:
    """Return notes on results that could mislead: such as unused settings, coinciding methods, refusals and crashes.

    Args:
        rows: The rows of the table or figure.
        reasons: Whether to quote the error of a refusal or a crash.
    """
    notes = _cautions(rows, shared_target([run for row in rows for run in row.group.runs]))
    if reasons:
        return [f"{note.text}." for note in notes]
    return [note.in_paper for note in notes if note.for_paper]


def _cautions(rows: Sequence[Row], to: Mapping[str, float]) -> list[Note]:
    runs = [run for row in rows for run in row.group.runs]
    return [
        *dict.fromkeys(dropped_by_studies(runs)),
        *ignored([row.group for row in rows]),
        *(Note("", sentence.removesuffix("."), kind=Kind.ASIDE) for sentence in twins([row.group for row in rows])),
        *_silent(rows, to),
        *_refusals(rows),
        *_crashes(rows),
        *_spoiled(rows),
        *unlearned.notes(rows),
        *direction_notes(runs, sorted({metric for row in rows for metric in row.metrics})),
    ]


def tuned_values(rows: Sequence[Row]) -> list[tuple[str, str, str]]:
    """Return (label, setting, values as text) for tuned rows and for values that the labels leave out, method by method.

    For "auto", the value is that of the run of median length.
    """
    lines = []
    for group in sorted((row.group for row in rows if not row.refused), key=lambda group: group.label):
        run = group.middle
        keys = set(group.tuned)
        if group.is_tuned:
            keys |= {key for key, value in run.settings.items() if value == "auto" or STEP.fullmatch(key)}
        used = flat(run.run_record.parameters, "algorithm.")
        values = dict(run.settings)
        for chosen in how_tuned(run).keys:
            below = {key for key in run.settings if key.startswith(f"{chosen}.")}  # as of algorithm.compressor
            keys |= below or {chosen}
            values.setdefault(chosen, used.get(chosen))  # config.toml omits some keys that have their default
        given, searched = [], []
        for key in filter(keys.__contains__, values):
            if values[key] != "auto":
                given.append(in_words(key, values[key]))
            elif isinstance(used.get(key), int | float):
                searched.append(in_words(key, used[key]))
        if searched:
            given.append(f"auto: {', '.join(searched)}")
        if given:
            lines.append((group.label, group.where, ", ".join(given)))
    return lines


def _silent(rows: Sequence[Row], to: Mapping[str, float]) -> Iterator[Note]:
    def sent_nothing(run: Run) -> bool:
        return not run.is_isolated and run.rounds > 0 and "wire_bytes" in run.trace and run.trace["wire_bytes"][-1] == 0

    if silent := [row.group.located for row in rows if any(map(sent_nothing, row.group.runs))]:
        yield Note(listed(silent), "sent no bytes: no agent communicated with another")
    at_start = [row.group.located for row in rows if any(spent.get("rounds") == 0 for spent in row.costs)]
    if to and at_start:
        yield Note(listed(at_start), "met the target at the starting point and sent no bytes for it")


def _refusals(rows: Sequence[Row]) -> Iterator[Note]:
    """Name the rows with runs that were refused. The place is left out for a label that ran nowhere."""
    started = {row.group.label for row in rows if not row.refused}
    names_by_reason: dict[str, list[str]] = {}
    for row in rows:
        if refused := [run for run in row.group.runs if run.refused]:
            name = row.group.located if row.group.label in started else quoted(row.group.label)
            if not row.refused:
                name += f" with {len(refused)} of {len(row.costs)} seeds"
            names_by_reason.setdefault(refused[0].run_record.why or "", []).append(name)
    for why, names in names_by_reason.items():
        yield Note(listed(names), f"did not run: {why}", paper_finding="did not run: the configuration was refused")


def _crashes(rows: Sequence[Row]) -> Iterator[Note]:
    """Name the methods that crashed before the target. `sentences` names those that crashed after it."""
    for method in dict.fromkeys(row.group.method for row in rows):
        own = [row for row in rows if row.group.method == method]
        outcomes = [pair for row in own for pair in zip(row.group.runs, row.costs, strict=True)]
        if crashed := [run for run, spent in outcomes if run.status == "failed" and not spent and not run.refused]:
            why = crashed[0].run_record.why or "no reason was recorded"
            count = f" in {len(crashed)} of {len(outcomes)} runs" if len(outcomes) > 1 else ""
            meaning = "A crash counts as a miss, but says nothing about convergence"
            yield Note(quoted(method), f"crashed{count} ({why}). {meaning}", paper_finding=f"crashed{count}. {meaning}")


def _spoiled(rows: Sequence[Row]) -> Iterator[Note]:
    notices = [(row.group.method, run.spoiled) for row in rows for run in row.group.runs if run.spoiled]
    for method, notice in dict.fromkeys(notices):
        yield Note(f"{method}:", f"{notice}. Run it again before you compare it", kind=Kind.DOUBT, paper_finding=notice)
    changed = [(row.group.located, run.changed) for row in rows for run in row.group.runs if run.changed]
    for name, notice in dict.fromkeys(changed):
        yield Note(f"{name}:", f"{notice}, so a run from round 0 may end otherwise", kind=Kind.DOUBT)


def _advice(together: Sequence[Group]) -> Iterator[Note]:
    """Yield the advice for the failed runs. Seeds with the same remedy share a note."""
    every = [run for group in together for run in group.runs]
    for group in together:
        by_remedy: dict[tuple[str, ...], list[Run]] = {}
        for run in group.runs:
            if run.advice:
                by_remedy.setdefault(tuple(run.run_record.advice.set), []).append(run)
        place = f"on {quoted(group.where)} " if group.where else ""
        for runs in by_remedy.values():
            remedy = remedies.after_failure(runs[0], group.runs, every)
            finding = runs[0].advice.partition(" --set ")[0]
            if runs[0].run_record.advice.set and not remedy:
                finding = finding.rpartition(". ")[0]  # the last sentence introduces the remedy
            yield Note(quoted(group.label), place + finding, remedy, Kind.ADVICE, for_paper=False)


def untold(rows: Sequence[Row]) -> list[tuple[str, str]]:
    """Describe the compressors, local steps and differing `COMMON` keys that no label shows: they are constant for a method.

    Returns:
        Pairs such as ("LT-ADMM-CC", "takes 5 local steps per round").
    """
    return [(note.who, note.finding) for note in _settings(rows)]


class _Phrase(NamedTuple):
    """What is said of one or more methods."""

    singular: str
    plural: str
    what: str
    what_in_paper: str


def _settings(rows: Sequence[Row]) -> list[Note]:
    methods_by_phrase: dict[_Phrase, list[str]] = {}
    differing = _differing_keys([run for row in rows for run in row.group.runs])
    for method in dict.fromkeys(row.group.method for row in rows):
        runs = [run for row in rows if row.group.method == method for run in row.group.runs]
        constant = [key for key in differing if len({repr(run.settings.get(key)) for run in runs}) == 1]
        if words := [_key_in_words(key, runs[0].settings[key]) for key in constant if key in runs[0].settings]:
            what = ", ".join(words)
            phrase = _Phrase("has", "have", what, what.replace("=", " ").replace("_", " "))
            methods_by_phrase.setdefault(phrase, []).append(method)
        compressors = {run.compressor for run in runs}
        steps = {run.run_record.parameters.get("local_steps", 1) for run in runs}
        if len(compressors) == 1 and (compressor := compressors.pop()) not in ("", "auto"):
            phrase = _Phrase("compresses", "compress", f"with {compressor}", f"with {_compressor_in_words(runs[0])}")
            methods_by_phrase.setdefault(phrase, []).append(method)
        if len(steps) == 1 and isinstance(count := steps.pop(), int) and count > 1:
            what = f"{count} local steps per round"
            methods_by_phrase.setdefault(_Phrase("takes", "take", what, what), []).append(method)
    notes = []
    for phrase, methods in methods_by_phrase.items():
        verb = phrase.plural if methods[1:] else phrase.singular
        in_paper = f"{verb} {phrase.what_in_paper}"
        notes.append(Note(listed(methods), f"{verb} {phrase.what}", kind=Kind.SETTING, paper_finding=in_paper))
    return notes


def _compressor_in_words(run: Run) -> str:
    """Return a text for a paper, such as "4-bit quantization" or "top-k (k = 3)"."""
    name, _, sizes = run.compressor.partition(", ")
    if name == "quantize" and (bits := run.settings.get("algorithm.compressor.bits")):
        return f"{bits}-bit quantization"
    if sizes:
        return f"{name} ({sizes.replace('=', ' = ')})"
    return name


def _differing_keys(runs: Sequence[Run]) -> list[str]:
    """Return the `COMMON` keys that have several values, except those that `Run.compressor` states."""
    values: dict[str, set[str]] = {}
    for run in runs:
        for key, value in run.settings.items():
            if key.startswith(COMMON) and key not in (COMPRESSOR, *SIZES):
                values.setdefault(key, set()).add(repr(value))
    return [key for key, different in values.items() if len(different) > 1]


def _key_in_words(key: str, value: object) -> str:
    return in_words(key.removesuffix(".name"), value)


def sentences(rows: Sequence[Row], to: Mapping[str, float]) -> list[Note]:
    """Return the notes on what became of the runs: misses, remedies, restarts and lost agents."""
    notes = list(_advice([row.group for row in rows]))
    if to:
        notes = [*_misses(rows, to), *notes, *_after_the_target(rows, to)]
    return [*notes, *_restarts(rows), *_other_targets(rows, to), *_lost_agents(rows)]


def _misses(rows: Sequence[Row], to: Mapping[str, float]) -> list[Note]:
    """Notes such as "LEAD on ring: not reached: error floor 3.6e-05 (a bias)".

    A label gets one note for the places where all its runs missed the target, and one for those where some did. With more
    than `FEW` labels the notes are per method.
    """
    missed = [row for row in rows if row.reached < len(row.costs) and not row.refused]
    many = len({row.group.label for row in missed}) > FEW
    found: dict[tuple[str, bool], list[Row]] = {}
    for row in missed:
        found.setdefault((row.group.method if many else row.group.label, row.reached > 0), []).append(row)
    notes = []
    for (name, partly), (row, *others) in found.items():
        runs = [run for run, spent in zip(row.group.runs, row.costs, strict=True) if not spent]
        run = _typical(runs, next(iter(to)))
        place = f"on {row.group.where}" if row.group.where else ""
        text = f"{place}: " if place else ""
        if partly:
            text = f"{row.reached} of {len(row.costs)} reached the target {place}".rstrip() + "; a run that missed it: "
            why = why_not(run, to)
        else:
            why = why_not(run, to, runs)
            alike = sum(other.status == run.status for other in runs)
            if alike < len(runs):
                text += f"in {alike} of {len(runs)} runs, "
        text += why
        remedy: Remedies = ()
        # The reason is for constant step sizes, and trials may have found another cause.
        reason = run.run_record.floor_reason
        is_constant = not run.schedule and not run.settings.get("algorithm.decay")
        if reason and run.status == "finished" and "error floor" in why and is_constant and not run.advice:
            text += f" ({reason})"
            if reason == WEIGHT_DECAY_FLOOR and why.startswith(AT_FLOOR):
                remedy = remedies.for_methods([run], "algorithm.weight_decay", 0)
        if run.search_failed and not (run.advice or run.spoiled):
            text += (
                "; the step-size search failed, so the run used the method's default formulas: better ones may exist"
            )
        if others:
            places = [quoted(other.group.where) for other in others]
            named = f"in {counted(len(places), 'more row')}"
            if all(places) and len(places) < 3:
                named = f"on {' and on '.join(places)}"
            text += f"; some seeds also missed it {named}" if partly else f"; also missed {named}"
        notes.append(Note(quoted(name), text, remedy, Kind.MISS, for_paper=False))
    return notes


def _typical(runs: Sequence[Run], metric: str) -> Run:
    """Return the run with the median result among those that have the most frequent status."""
    ((status, _),) = Counter(run.status for run in runs).most_common(1)
    alike = [run for run in runs if run.status == status]
    alike.sort(key=lambda run: (run.sign(metric) * finite(run, metric)).min(initial=np.inf))
    return alike[len(alike) // 2]


def _after_the_target(rows: Sequence[Row], to: Mapping[str, float]) -> Iterator[Note]:
    """Notes on runs that reached the target and then failed or left it."""
    for row in rows:
        reached = [run for run, spent in zip(row.group.runs, row.costs, strict=True) if spent]
        events = []
        if failed := [run for run in reached if run.status == "failed"]:
            why = failed[0].run_record.why or "no reason was recorded"
            events.append(f"failed in {len(failed)} of {len(row.costs)} runs (still counted): {why}")
        if later := [run.rounds for run in reached if run.status == "diverged"]:
            events.append(f"diverged after {min(later):,} rounds")
        elif left := sum(any(grown(run, metric) for metric in to) and not stays(run, to) for run in reached):
            events.append(f"left it again in {left} of {len(row.costs)} runs")
        place = f"on {row.group.where}: " if row.group.where else ""
        for event in events:
            yield Note(
                quoted(row.group.label), f"{place}reached the target, then {event}", kind=Kind.OUTCOME, for_paper=False
            )


def _restarts(rows: Sequence[Row]) -> Iterator[Note]:
    if restarted := [row.group.label for row in rows for run in row.group.runs if run.began_again]:
        finding = f"restarted with other step sizes in {counted(len(restarted), 'run')}; costs count from the restart"
        yield Note(listed(restarted), finding, kind=Kind.OUTCOME)


def _other_targets(rows: Sequence[Row], to: Mapping[str, float]) -> Iterator[Note]:
    if other := [row.group.label for row in rows if any(_chose_for_stricter_target(run, to) for run in row.group.runs)]:
        finding = "used step sizes chosen for another target; a run with this target may be faster"
        yield Note(listed(other), finding, kind=Kind.OUTCOME, for_paper=False)


def _lost_agents(rows: Sequence[Row]) -> Iterator[Note]:
    for row in rows:
        if lost := max(len(run.run_record.lost_agents) for run in row.group.runs):
            finding = f"lost {counted(lost, 'agent')}, and continued towards the optimum of the remaining agents"
            yield Note(row.group.located, finding, kind=Kind.OUTCOME)


def _chose_for_stricter_target(run: Run, to: Mapping[str, float]) -> bool:
    """Whether a method with an error floor chose its step sizes for a stricter target, and so smaller than `to` needs."""
    own = run.run_record.target or {}
    closer = any(run.sign(metric) * (own[metric] - level) < 0 for metric, level in to.items() if metric in own)
    return run.run_record.exact is False and bool(run.run_record.expected_rounds) and closer
