"""Group the runs that differ only in their seeds. A group is one curve of a figure and one row of a table."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np

from decentral.experiment import marks
from decentral.registry.objects import shown
from decentral.report.reading.budget import cost_along
from decentral.report.reading.keys import is_factor, left_to_the_data, varying
from decentral.report.reading.naming import fold_tuned_values, name_graphs
from decentral.report.reading.own_names import with_plain_names
from decentral.report.reading.runs import COMPRESSOR, LISTED, SIZES, FloatArray, Run, Source, as_runs, flat

NAMED_VARIANTS = 3  # variants of one method that a footnote explains one by one
SETTING = ("graph", "problem", "data", "network")  # the tables that define the setting of a comparison
SMALLEST, LARGEST = 1e-34, 1e60  # range of plotted values; squared float64 rounding errors lie above SMALLEST


@dataclass(frozen=True, eq=False)
class Group:
    """Runs whose configurations differ only in their seeds.

    Attributes:
        method: The name of the method, as `Run.label` gives it.
        label: The name in tables and legends: the method, the symbols of its mark, and the settings that distinguish the
            group from others of the same method.
        own: The varied settings that are not in `place`, by key, such as "algorithm.compressor.bits".
        place: The varied settings of graph, problem, data and network, by key. Groups with the same place are compared.
        runs: One run per seed.
        seeds: For each run, a tuple of its seeds.
        folder: The folder that distinguishes the group from another with the same settings and seeds, or None.
        mark: How the runs with this label depart from the published method, such as "variant: 5 local steps", or "".
        position: The index of its first run among all runs.
        tuned: The values that were chosen for this place, by key. The label leaves them out, so it is the same in all places.
    """

    method: str
    label: str
    own: dict[str, Any]
    place: dict[str, Any]
    runs: tuple[Run, ...]
    seeds: tuple[Any, ...]
    folder: Path | None = None
    mark: str = ""
    position: int = 0
    tuned: dict[str, Any] = field(default_factory=dict)

    @property
    def is_tuned(self) -> bool:
        """Whether its step sizes come from `decentral tune`."""
        return any(run.is_tuned for run in self.runs)

    @property
    def where(self) -> str:
        """The place as text, such as "ring, agents=9", or "" if it does not vary."""
        given = {key: value for key, value in self.place.items() if value is not None}
        return ", ".join(in_words(key, value) for key, value in (given or self.place).items())

    @property
    def located(self) -> str:
        """The label and the place for a sentence, such as "LEAD on ring"."""
        if self.where:
            return f"{quoted(self.label)} on {quoted(self.where)}"
        return quoted(self.label)

    @cached_property
    def gap(self) -> float | None:
        """The spectral gap of the mixing matrix: the median over the runs, None where it is not known."""
        known = [value for run in self.runs if (value := run.run_record.graph.gap) is not None]
        return float(np.median(known)) if known else None

    @cached_property
    def middle(self) -> Run:
        """The run of median length. The curves of the group are given at its rounds."""
        has_target = any(run.status == "target" for run in self.runs)  # a miss then counts as the longest
        ordered = sorted(self.runs, key=lambda run: (has_target and run.status != "target", run.rounds, run.folder))
        return ordered[len(ordered) // 2]

    def used(self, key: str) -> list[Any]:
        """Return the value of a dotted key of [algorithm] with which each run ended, or None if it has none."""
        return [flat(run.run_record.parameters, "algorithm.").get(key) for run in self.runs]

    def along(self, axis: str) -> FloatArray:
        """Return the median cost over the runs at each recorded round of `middle`.

        The cost of a run that ended earlier is extrapolated at its mean cost per round. If most runs stopped at their
        target, the costs are scaled to end at the median of the runs' total costs, where the table has them.

        Args:
            axis: The cost, as in `Run.along`, or "epochs".
        """
        rounds, own = self.middle.trace["round"], cost_along(self.middle, axis)
        if len(self.runs) == 1 or not own.size or not np.isfinite(own).all():
            return own
        ends = [max(run.trace["round"][-1], 1) for run in self.runs if run.rows]
        known = [np.interp(rounds, run.trace["round"], cost_along(run, axis)) for run in self.runs if run.rows]
        values = [spent * np.maximum(rounds / end, 1) for spent, end in zip(known, ends, strict=True)]
        found: FloatArray = np.maximum.accumulate(np.nanmedian(values, axis=0))
        total = np.median(
            [cost_along(run, axis)[-1] if run.status == "target" else np.inf for run in self.runs if run.rows]
        )
        if np.isfinite(total) and found[-1]:  # the median of products is not the product of the medians
            found *= total / found[-1]
        return found

    @property
    def expected(self) -> float | None:
        """The median of the predicted rounds for the error to fall by a factor of 1e10, or None without a prediction."""
        known = [value for run in self.runs if (value := run.run_record.ten_digit_rounds) is not None]
        return float(np.median(known)) if known else None

    def quartiles(self, metric: str, signed: bool = False) -> FloatArray:
        """Return the quartiles of a metric over the runs, as an array of shape (3, rows).

        They are given at the recorded rounds of `middle`, and are NaN where that run has no value. Values are clipped to
        [`SMALLEST`, `LARGEST`], unless they are `signed`, as those of a user's metric always are.
        A run that ended earlier keeps its last value.
        """
        rounds, own = self.middle.trace["round"], self.middle.trace.get(metric)
        if own is None or not np.isfinite(own).any():
            return np.full((3, len(rounds)), np.nan)
        signed |= metric in self.middle.own_metrics
        if len(self.runs) == 1:
            return np.tile(own if signed else np.clip(own, SMALLEST, LARGEST), (3, 1))
        values = []
        for run in self.runs:
            known = np.isfinite(run.trace.get(metric, np.empty(0)))
            if known.any():
                curve = run.trace[metric][known]
                scaled = curve if signed else np.log10(np.clip(curve, SMALLEST, LARGEST))
                between = np.interp(rounds, run.trace["round"][known], scaled)
                values.append(between if signed else 10**between)
        found: FloatArray = np.quantile(values, (0.25, 0.5, 0.75), axis=0)
        return np.where(np.isfinite(own), found, np.nan)


@dataclass(frozen=True)
class _Curve:
    """What identifies a curve. Groups on different graphs or problems share a curve's label and color.

    Attributes:
        method: The label of the method.
        own: For each setting of the method that varies, the position of its value among all values.
        folder: The folder that distinguishes runs with equal settings and seeds, if there are such runs.
    """

    method: str
    own: tuple[int, ...]
    folder: Path | None = None


@dataclass(frozen=True)
class _GroupKey:
    """What identifies a group: its curve, and the positions of its settings of graph, problem and data."""

    place: tuple[int, ...]
    curve: _Curve


def groups(runs: Source | Iterable[Source]) -> list[Group]:
    """Group the runs that differ only in their seeds.

    The settings of graph, problem and data are a group's `place`, and groups with the same place are compared.
    If no two groups have the same place, these settings appear in the labels instead.

    Args:
        runs: Run folders, or results of `decentral.run` or `read_runs`.

    Returns:
        The groups, sorted by place. Numeric settings are in ascending order, and others in the order of the runs.
    """
    runs = as_runs(runs)
    varied, settled = name_graphs(runs, varying(runs)), left_to_the_data(runs)
    varied = {key: with_plain_names(values) for key, values in varied.items() if key not in settled}
    if any(None in values for key, values in varied.items() if key.startswith("schedule.")):  # of different kinds
        varied = {key: values for key, values in varied.items() if not key.startswith("schedule.")}
        varied["schedule.name"] = [settings_text(run.schedule) or "constant step" for run in runs]
    seeds = list(zip(*(varied.pop(key) for key in list(varied) if key.rpartition(".")[2] == "seed"), strict=True))
    tuned = fold_tuned_values(runs, varied)
    setting = [key for key in varied if key.partition(".")[0] in SETTING]
    own = [key for key in varied if key not in setting]
    while setting and _nothing_to_compare(_members(runs, varied, setting, own)):
        own.append(setting.pop(0))
        moved = [varied[key] for key in own if key.partition(".")[0] in SETTING]
        own += [key for key in setting if _follows(varied[key], moved)]
        setting = [key for key in setting if key not in own]
    # the most informative keys come first
    own.sort(key=lambda key: (not key.startswith("algorithm."), key.partition(".")[0] not in SETTING))
    members = _split_by_folder(_members(runs, varied, setting, own), runs, seeds)
    described: dict[_Curve, list[dict[str, str]]] = {}
    for key, same in members.items():
        described.setdefault(key.curve, []).extend(runs[k].described for k in same)
    marked = {curve: marks.mark(records) for curve, records in described.items()}
    labels = _labels({key.curve: same[0] for key, same in members.items()}, runs, own, varied, marked)
    return [
        Group(
            method=key.curve.method,
            label=labels[key.curve],
            own={name: varied[name][same[0]] for name in own},
            place={name: varied[name][same[0]] for name in setting},
            runs=tuple(runs[k] for k in same),
            seeds=tuple(seeds[k] for k in same),
            folder=key.curve.folder,
            mark=marked[key.curve],
            position=same[0],
            tuned=tuned[same[0]],
        )
        for key, same in sorted(members.items(), key=lambda item: item[0].place)
    ]


def _follows(values: Sequence[object], others: Sequence[Sequence[object]]) -> bool:
    """Whether other settings determine a setting, as the topology does the size in "ring:12" and "star:37"."""
    causes = [repr(together) for together in zip(*others, strict=True)]
    return len(set(zip(causes, map(repr, values), strict=True))) == len(set(causes))


def _members(
    runs: Sequence[Run], varied: Mapping[str, Sequence[object]], setting: Sequence[str], own: Sequence[str]
) -> dict[_GroupKey, list[int]]:
    """Return the indices of each group's runs, where the keys `setting` define the place and `own` the curve."""
    order = {key: _order(values) for key, values in varied.items()}

    def positions(keys: Sequence[str], k: int) -> tuple[int, ...]:
        return tuple(order[key][repr(varied[key][k])] for key in keys)

    members: dict[_GroupKey, list[int]] = {}
    for k, run in enumerate(runs):
        curve = _Curve(run.label, positions(own, k))
        members.setdefault(_GroupKey(positions(setting, k), curve), []).append(k)
    return members


def _nothing_to_compare(members: Mapping[_GroupKey, list[int]]) -> bool:
    """Return whether each group is alone in its place."""
    return len({key.place for key in members}) == len(members)


def _split_by_folder(
    members: Mapping[_GroupKey, list[int]], runs: Sequence[Run], seeds: Sequence[tuple[object, ...]]
) -> dict[_GroupKey, list[int]]:
    """Split the groups in which a seed repeats. Their runs differ in something that the settings do not show."""
    kept: dict[_GroupKey, list[int]] = {}
    split: dict[_GroupKey, list[int]] = {}
    for key, same in members.items():
        if len({seeds[k] for k in same}) == len(same):
            kept[key] = same
            continue
        parents = {runs[k].folder.parent for k in same}  # such as two studies, each with its seeds
        by_parent = len(parents) < len(same) or all((folder / LISTED).is_file() for folder in parents)
        by_parent &= len({(runs[k].folder.parent, seeds[k]) for k in same}) == len(same)
        for k in same:
            curve = replace(key.curve, folder=runs[k].folder.parent if by_parent else runs[k].folder)
            split.setdefault(_GroupKey(key.place, curve), []).append(k)
    return kept | split


def method_titles(together: Sequence[Group]) -> dict[str, str]:
    """Each method with the symbols of all its runs, for places that have no room for the label of each group."""
    described: dict[str, list[dict[str, str]]] = {}
    for group in together:
        described.setdefault(group.method, []).extend(run.described for run in group.runs)
    return {method: marks.short(method, marks.mark(records)) for method, records in described.items()}


def quoted(name: str) -> str:
    """Return a name for a sentence: in quotation marks if a comma or semicolon in it would read as punctuation."""
    unenclosed = re.sub(r"\(.*?\)|“.*?”", "", name)
    if re.search("[,;] ", unenclosed):
        return f"“{name}”"
    return name


def listed(labels: Iterable[str]) -> str:
    """Join the distinct labels as in "A, B and C". Of more than four, name three and count the rest."""
    names = [quoted(label) for label in dict.fromkeys(labels)]
    if len(names) > 4:
        names = [*names[:3], f"{len(names) - 3} more"]
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)


def medians(counts: Sequence[int]) -> str:
    """What a line or a point stands for, e.g. "medians of 5 seeds"; "" where no run was repeated."""
    few, many = min(counts), max(counts)
    if many == 1:
        return ""
    return f"medians of {few} to {many} seeds" if few < many else f"medians of {many} seeds"


def _order(values: Sequence[Any]) -> dict[str, int]:
    """Return the position of each value by its repr. Numbers are sorted, and other values keep their order."""
    different = {repr(value): value for value in values}
    if all(isinstance(value, int | float) for value in different.values()):
        different = dict(sorted(different.items(), key=lambda item: item[1]))
    return {text: k for k, text in enumerate(different)}


def _labels(
    curves: Mapping[_Curve, int],
    runs: Sequence[Run],
    keys: Sequence[str],
    varied: Mapping[str, Sequence[object]],
    marked: Mapping[_Curve, str],
) -> dict[_Curve, str]:
    """Label each curve with its method, and with the settings that distinguish it from that method's other curves.

    Args:
        curves: The index of one run of each curve.
        runs: All runs.
        keys: The settings that a label may show, the most informative first.
        varied: The value of each setting in each run.
        marked: The mark of each curve. A label does not repeat a setting that its mark states.
    """
    # the label of a method with one curve names its setting if other methods ran in another
    place_keys = {
        key
        for key in keys
        if key.partition(".")[0] in SETTING and len({repr(varied[key][k]) for k in curves.values()}) > 1
    }
    by_method: dict[str, dict[_Curve, int]] = {}
    for curve, k in curves.items():
        by_method.setdefault(curve.method, {})[curve] = k
    labels: dict[_Curve, str] = {}
    for method, namesakes in by_method.items():
        stated = [key for key in keys if any(_states(marked[curve], key) for curve in namesakes)]
        suffixes = _suffixes(namesakes, runs, {key: varied[key] for key in (*stated, *keys)}, place_keys)
        if len(set(suffixes.values())) < len(namesakes):
            suffixes = _with_folders(suffixes, namesakes, runs)
        short, given, full = {}, {}, {}
        for curve, k in namesakes.items():
            details = suffixes[curve].removeprefix(", ")
            unstated = _without_stated(details, marked[curve], {key: varied[key][k] for key in stated})
            short[curve] = marks.short(method, marked[curve], unstated)
            without_defaults = _without_stated(details, "", {key: varied[key][k] for key in stated})
            given[curve] = marks.short(method, marked[curve], without_defaults)
            full[curve] = marks.short(method, marked[curve], details)
        choices = [short, given]
        if len({marked[curve] for curve in namesakes}) > NAMED_VARIANTS:  # their footnote does not tell them apart
            choices = [given]
        labels |= next((names for names in choices if len(set(names.values())) == len(namesakes)), full)
    return labels


def _suffixes(
    namesakes: Mapping[_Curve, int], runs: Sequence[Run], varied: Mapping[str, Sequence[object]], place_keys: set[str]
) -> dict[_Curve, str]:
    """Return a suffix such as ", tuned, bits=8" for each curve of one method.

    It has the `place_keys` and each setting in which the curves differ. The word "tuned" stands for the settings that
    tuning chose, so among tuned runs a setting is added only if it distinguishes more curves than those before it.
    """
    suffixes = {curve: ", tuned" if runs[k].is_tuned else "" for curve, k in namesakes.items()}
    is_tuned = any(suffixes.values())
    if len(set(suffixes.values())) == 1:
        suffixes = dict.fromkeys(namesakes, "")
    shown = set()
    for key, values in varied.items():
        words = {k: in_words(key, values[k]) for k in namesakes.values()}
        if key == COMPRESSOR and len({values[k] for k in namesakes.values()}) > 1:
            words = {k: str(runs[k].compressor or values[k]) for k in namesakes.values()}
        longer = {curve: f"{suffixes[curve]}, {words[k]}" for curve, k in namesakes.items()}
        distinguishes = len(set(longer.values())) > len(set(suffixes.values()))
        differs = len({repr(values[k]) for k in namesakes.values()}) > 1
        is_named = key in SIZES and COMPRESSOR in shown  # the words for a compressor have its size
        if distinguishes or key in place_keys or (differs and not is_tuned and not is_named):
            shown.add(key)
            with_key = {suffixes[curve] for curve, k in namesakes.items() if values[k] is not None}
            without_key = set(suffixes.values()) - with_key - {""}  # "identity" has no bits
            suffixes = {curve: text if text in without_key else longer[curve] for curve, text in suffixes.items()}
    return suffixes


def _with_folders(
    suffixes: Mapping[_Curve, str], namesakes: Mapping[_Curve, int], runs: Sequence[Run]
) -> dict[_Curve, str]:
    """Add folders to the suffixes that are still equal. The folder of a single run replaces its settings."""
    uses = Counter(text for curve, text in suffixes.items() if curve.folder is None)
    folders = {curve: runs[k].folder for curve, k in namesakes.items() if uses[suffixes[curve]] > 1}
    folders |= {curve: curve.folder for curve in namesakes if curve.folder is not None}
    names_repeat = len({folder.name for folder in folders.values()}) < len(set(folders.values()))
    extended = dict(suffixes)
    for curve, folder in folders.items():
        settings = "" if folder == runs[namesakes[curve]].folder else suffixes[curve]
        extended[curve] = f"{settings}, {folder if names_repeat else folder.name}"
    return extended


def _without_stated(details: str, mark: str, values: Mapping[str, object]) -> str:
    """Remove those of these settings from a label's details that the mark states, or that have their default."""
    given = {key: value for key, value in values.items() if value != "auto"}
    known = [in_words(key, value) for key, value in given.items() if value is None or _states(mark, key)]
    return ", ".join(part for part in details.split(", ") if part not in known)


def _states(mark: str, key: str) -> bool:
    """Whether a mark names a key of the method, as "5 local steps" does algorithm.local_steps."""
    table, _, name = key.rpartition(".")
    return table == "algorithm" and name.replace("_", " ") in marks.details(mark).get(marks.VARIANT, "")


def problem_text(run: Run) -> str:
    """Describe the problem of a run. The stored description has tables and lists in Python's notation."""
    description = shown(run.run_record.problem.description)
    if "= {" not in description and "= [" not in description:
        return description
    keys = {key: value for key, value in run.settings.items() if key.startswith("problem.")}
    return settings_text(keys | {"problem.name": description.partition(",")[0]})


def settings_text(settings: Mapping[str, Any]) -> str:
    return ", ".join(in_words(key, value) for key, value in settings.items() if value is not None)


def value_in_words(value: object) -> str:
    """Format a value without brackets or quotes. A list reads "32/16", and a long one is told apart by a checksum."""
    if isinstance(value, Mapping):
        return settings_text(value)
    if isinstance(value, list):
        text = "/".join(map(value_in_words, value)) or "none"
        return text if len(text) <= 40 else f"list {crc32(repr(value).encode()):08x}"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.4g}"
    return "default" if value is None else str(value)


def range_in_words(values: Iterable[object], digits: int = 4) -> str:
    """Return one text for the values of several runs, such as "5", "5 to 8" or "saga or sgd". None is no value."""
    known = [value for value in values if value is not None]
    numbers = sorted(value for value in known if isinstance(value, int | float) and not isinstance(value, bool))
    if len(numbers) < len(known):
        return " or ".join(sorted(set(map(value_in_words, known))))
    ends = [f"{end:,}" if isinstance(end, int) else f"{end:.{digits}g}" for end in numbers[:1] + numbers[-1:]]
    return " to ".join(dict.fromkeys(ends))


def gap_in_words(together: Iterable[Group]) -> str:
    """Return the spectral gap of these groups, or its range if their seeds drew different graphs. It is "" if unknown."""
    return range_in_words((run.run_record.graph.gap for group in together for run in group.runs), digits=2)


def in_words(key: str, value: object) -> str:
    """Format a setting: the name of a graph or component alone, a factor as in "step_size×2", and others as in "bits=8"."""
    last = key.rpartition(".")[2]
    text = value_in_words(value)
    if is_factor(key):
        return f"{last}×{text}"
    return text if last in ("name", "topology") else f"{last}={text}"
