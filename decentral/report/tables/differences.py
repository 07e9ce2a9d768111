"""The settings in which the rows of a comparison differ, as a table of values."""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations

from decentral.algorithms.choice import Source
from decentral.report.reading.groups import Group, in_words, listed, method_titles, range_in_words
from decentral.report.reading.keys import ROLES, is_factor, left_to_the_data
from decentral.report.reading.own_names import with_plain_names
from decentral.report.reading.runs import COMPRESSOR, SIZES, Run, flat
from decentral.report.reading.tuned import how_tuned
from decentral.report.tables.rows import Row
from decentral.roles import Role

STEP = re.compile(r"algorithm\.(step_size|\w+_step|relaxation)")
CHOSEN_BY = "step sizes"
TUNED = "tuned"
ABSENT = "-"
COLUMNS = {
    "algorithm.local_steps": "local steps",
    "algorithm.estimator.name": "estimator",
    "algorithm.estimator.batch": "batch",
    COMPRESSOR: "compressor",
    "algorithm.momentum": "momentum",
    CHOSEN_BY: CHOSEN_BY,
}
"""The settings that have a column of their own, with its heading. All others share the column "other"."""
PLAIN_VALUES = {
    "algorithm.local_steps": 1,
    "algorithm.momentum": 0,
    "algorithm.mixing_momentum": 0,
    "algorithm.outer_momentum": 0,
    "algorithm.probability": 1,
    "algorithm.parts": 1,
    "algorithm.delay": 0,
    "algorithm.decay": 0,
    "algorithm.warm_up": 0,
    "algorithm.cosine": 0,
    "algorithm.weight_decay": 0,
    "algorithm.estimator.warm_up": 0,
    "algorithm.estimator.cosine": 0,
}
"""The keys that only some methods have, with the value at which they do nothing."""
FREEDOMS = {"over-relaxation": "over-relaxation", "a longer dual step": "long dual step"}
"""The entries of `Run.freedoms` that no single key shows, with their names in the table."""
NOT_COMPARED = ("algorithm.name", "algorithm.label", "algorithm.file", *SIZES)
"""The names or the column of the compressor show these."""
IN_MARKS = ("algorithm.form", "published")
"""The marks of built-in methods show these. A user's method has no mark."""


@dataclass(frozen=True)
class Differences:
    """A table of text. It has no lines if the labels show all that differs.

    Attributes:
        headings: The name of each setting.
        lines: The values under these headings, by the name of a row. Rows of one method or label share a line if their values agree.
    """

    headings: tuple[str, ...]
    lines: dict[str, tuple[str, ...]]


def differences(together: Sequence[Group], for_paper: bool = False) -> Differences:
    """Return the table of the settings in which these rows differ, and of who chose their step sizes.

    For a paper, all ways of choosing a step size automatically count as one.
    """
    chooser = chosen_in_plain_words if for_paper else chosen_by
    values = differing_values(together, chooser)
    if not values:
        return Differences((), {})
    started = list(next(iter(values.values())))
    values[CHOSEN_BY] = {group: range_in_words(map(chooser, _started(group))) for group in started}
    columns = {heading: values[key] for key, heading in COLUMNS.items() if key in values}
    if other_keys := [key for key in values if key not in COLUMNS]:
        columns["other"] = {group: _other_settings(values, other_keys, group) for group in started}
    return _table(columns, started)


def automatic_step_sizes(together: Sequence[Group]) -> Differences:
    """Return the table of the step sizes on "auto" that trials have varied in all runs of a row, and of the others."""
    searched = [group for group in together if any(run.run_record.varied for run in _started(group))]
    if not searched or len(together) < 2:
        return Differences((), {})
    by_trials, by_formulas = {}, {}
    for group in searched:
        records = [run.run_record.varied for run in _started(group)]
        keys = dict.fromkeys(key for record in records for key in record)
        varied = [key for key in keys if all(record.get(key, True) for record in records)]
        by_trials[group] = ", ".join(varied) or ABSENT
        by_formulas[group] = ", ".join(key for key in keys if key not in varied) or ABSENT
    return _table({"step sizes varied by trials": by_trials, "not varied": by_formulas}, searched)


def _table(columns: Mapping[str, Mapping[Group, str]], started: Sequence[Group]) -> Differences:
    lines = {}
    cells = {group: tuple(column[group] for column in columns.values()) for group in started}
    titles = method_titles(started)
    for label in dict.fromkeys(group.label for group in started):
        own = [group for group in started if group.label == label]
        of_method = [group for group in started if group.method == own[0].method]
        if len({group.label for group in of_method}) > 1 and len({cells[group] for group in of_method}) == 1:
            lines[titles[own[0].method]] = cells[own[0]]
        elif len({cells[group] for group in own}) == 1:
            lines[label] = cells[own[0]]
        else:
            lines |= {group.located: cells[group] for group in own}
    return Differences(tuple(columns), lines)


def chosen_by(run: Run) -> str:
    """Return who chose the step sizes: "tuned", a `Source`, "auto" if the run does not say, or "given, " and a source."""
    if run.is_tuned or how_tuned(run).goal:  # In a tuned study, automatic values have competed with the trials.
        return TUNED
    sources = {}
    has_factors = any(map(is_factor, run.settings))  # A scaled value has lost its source.
    for key, value in run.settings.items():
        if STEP.fullmatch(key) and key != "algorithm.relaxation":
            sources[key] = str(Source.GIVEN)
            if value == "auto":
                sources[key] = "auto"
            if not has_factors and (recorded := run.run_record.sources.get(key.removeprefix("algorithm."))):
                sources[key] = recorded[0]
    main = sources.get("algorithm.step_size", ABSENT)
    if main not in (Source.GIVEN, ABSENT):
        sources = {key: source for key, source in sources.items() if source in (main, Source.GIVEN)}
    ways = sorted(set(sources.values()) - {Source.DEFAULT}, key=lambda way: (way != Source.GIVEN, way))
    return ", ".join(ways) or main


def chosen_in_plain_words(run: Run) -> str:
    """Return `chosen_by` for the readers of a paper: "tuned", "fixed", "automatic" or "partly automatic"."""
    ways = set(chosen_by(run).split(", "))
    if ways in ({ABSENT}, {TUNED}):
        return ways.pop()
    if ways <= {Source.GIVEN, Source.DEFAULT, Source.PAPER}:
        return "fixed"
    return "partly automatic" if Source.GIVEN in ways else "automatic"


def differing_values(
    together: Sequence[Group], chooser: Callable[[Run], str] = chosen_by
) -> dict[str, dict[Group, str]]:
    """Return the value in each row, for each key that differs between the rows and that their names do not show."""
    together = [group for group in together if _started(group)]
    if len(together) < 2:
        return {}
    of_relatives = _differing_among_relatives(together)
    settings = {
        group: [
            _compared_settings(run, of_relatives.get(group, set())) | {CHOSEN_BY: chooser(run)}
            for run in _started(group)
        ]
        for group in together
    }
    keys = dict.fromkeys(key for of_runs in settings.values() for of_run in of_runs for key in of_run)
    given = {key for group in together for run in _started(group) for key in _given_keys(run)}
    settled = left_to_the_data([run for group in together for run in group.runs])
    places = len({group.where for group in together})
    found = {}
    for key in keys:
        texts = {group: _text(of_runs, key) for group, of_runs in settings.items()}
        distinct = set(texts.values())
        if (
            key.startswith(("algorithm.", "problem."))
            and key not in COLUMNS
            and key not in given
            and not is_factor(key)
        ):
            distinct.discard(ABSENT)  # Another method or problem has other keys.
        if key in settled and len({(group.where, text) for group, text in texts.items()}) == places:
            continue  # The rows of each place agree.
        is_needed = any(key in own for own in of_relatives.values())
        if is_needed or (len(distinct) > 1 and not _is_in_names(key, together)):
            found[key] = dict(zip(texts, with_plain_names(texts.values()), strict=True))
    return found


def _text(of_runs: Sequence[Mapping[str, object]], key: str) -> str:
    return range_in_words(settings.get(key) for settings in of_runs) or ABSENT


def _differing_among_relatives(together: Sequence[Group]) -> dict[Group, set[str]]:
    """Return the keys in which a user's subclass differs from its parent or its siblings, whoever has set them.

    Rows are compared if they have the same varied settings. The table of tuned values has the step sizes of tuned rows.
    """
    families: dict[tuple[str, str], list[Group]] = {}
    for group in together:
        if group.middle.family:
            families.setdefault((group.middle.family, group.where), []).append(group)
    found: dict[Group, set[str]] = {}
    for family in families.values():
        if all(group.middle.origin for group in family):
            continue
        used = {group: [_used_settings(run) for run in _started(group)] for group in family}
        for first, second in combinations(family, 2):
            if first.method == second.method or not _are_counterparts(first, second):
                continue
            keys = {key for settings in used[first] + used[second] for key in settings}
            keys = {key for key in keys if _text(used[first], key) != _text(used[second], key)}
            if first.is_tuned or second.is_tuned:
                keys = {key for key in keys if not STEP.fullmatch(key)}
            for group in (first, second):
                found.setdefault(group, set()).update(keys)
    return found


def _are_counterparts(first: Group, second: Group) -> bool:
    """Whether two rows agree in the varied settings that both have."""
    pairs = ((value, second.own[key]) for key, value in first.own.items())
    return all(ours == theirs or None in (ours, theirs) for ours, theirs in pairs)


def _given_keys(run: Run) -> set[str]:
    """Return the keys of [algorithm] that the user has set. `tuned_values` shows those of a tuned run."""
    if run.is_tuned or how_tuned(run).goal:
        return set()
    return {f"algorithm.{key}" for key, origin in run.run_record.sources.items() if origin[0] == Source.GIVEN}


def _started(group: Group) -> list[Run]:
    return [run for run in group.runs if run.settings and not run.refused]


def _compared_settings(run: Run, needed: Collection[str]) -> dict[str, object]:
    """Return `_used_settings` without automatic step sizes and what a mark shows, unless these keys are `needed`."""
    settings = _used_settings(run)
    hidden = {key for key in settings if STEP.fullmatch(key)} - _given_keys(run)
    hidden.update(IN_MARKS if run.origin else ["published"])
    return {key: value for key, value in settings.items() if key in needed or key not in hidden}


def _used_settings(run: Run) -> dict[str, object]:
    """Return the settings that decide a run's result, with the values that it took for "auto"."""
    record = run.run_record
    settings: dict[str, object] = {"published": False, "algorithm.estimator.name": "full", **PLAIN_VALUES}
    for key, value in run.settings.items():
        if key.startswith("algorithm.") or ROLES.of(key) in (Role.FROM_THE_START, Role.FROM_NOW_ON):
            settings[key] = value
    settings |= flat(record.parameters, "algorithm.")
    for key in unused_keys(run) - PLAIN_VALUES.keys():
        del settings[key]
    if record.data.name and "data.name" in settings:
        settings["data.name"] = record.data.name  # After a fallback, this is not the configured one.
    for key, plain in PLAIN_VALUES.items():
        settings[key] = settings[key] or plain  # False and 0.0 are the same as 0.
    sizes = [in_words(key, settings[key]) for key in SIZES if settings.get(key)]
    settings[COMPRESSOR] = " ".join([str(settings.get(COMPRESSOR, "identity")), *sizes]).replace("identity", "none")
    for freedom, name in FREEDOMS.items():
        if freedom in (run.freedoms or ()):
            settings[name] = True
    return {key: value for key, value in settings.items() if key not in NOT_COMPARED}


def unused_keys(run: Run) -> set[str]:
    """Return the parameters that the form of a run's method does not use. They have no recorded source."""
    sources = run.run_record.sources
    if not sources:
        return set()
    scalars = [key for key, value in run.run_record.parameters.items() if not isinstance(value, dict)]
    return {f"algorithm.{key}" for key in scalars if key not in sources} - {*NOT_COMPARED, *IN_MARKS}


def _is_in_names(key: str, together: Sequence[Group]) -> bool:
    """Whether the places show a key, or the labels of each method do."""
    if key.endswith("seed") and len({repr(group.seeds) for group in together}) == 1:
        return True
    table = key.partition(".")[0]
    if key in together[0].place or (table == "graph" and "graph.topology" in together[0].place):
        return True
    keys = [key]
    if key == COMPRESSOR:
        keys += SIZES
    if table == "graph":
        keys.append("graph.topology")
    by_method: dict[str, set[str]] = {}
    for group in together:
        by_method.setdefault(group.method, set()).add(repr([group.own.get(name) for name in keys]))
    return all(len(values) > 1 for values in by_method.values())


def _other_settings(values: dict[str, dict[Group, str]], keys: Sequence[str], group: Group) -> str:
    """Return a row's values of these keys, such as "parts=6, dtype=float32", without those that do nothing."""
    texts = []
    for key in keys:
        value = values[key][group]
        if value not in (ABSENT, str(PLAIN_VALUES.get(key))):
            texts.append(f"{key.removeprefix('algorithm.').removesuffix('.name')}={value}")
    return ", ".join(texts) or ABSENT


def tuned_values(rows: Sequence[Row]) -> list[tuple[str, str, str]]:
    """Return (label, setting, values as text) for tuned rows and for values that the labels leave out, method by method.

    A value that differs between the seeds, by "auto" or after a restart, is given as a range.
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
        keys -= unused_keys(run)
        given, searched = [], []
        for key in filter(keys.__contains__, values):
            taken = [value for value in group.used(key) if isinstance(value, int | float)]
            if values[key] != "auto":
                given.append(in_words(key, range_in_words(taken) or values[key]))
            elif taken:
                searched.append(in_words(key, range_in_words(taken)))
        if searched:
            given.append(f"auto: {', '.join(searched)}")
        if given:
            lines.append((group.label, group.where, ", ".join(given)))
    return lines


def uneven(together: Sequence[Group]) -> list[str]:
    """Return a text such as "momentum: 0.5 for LEAD; 0 for CEDAS" for each setting in which the methods differ.

    A grid that gives each method the same values has none.
    """
    texts = []
    for key, by_group in differing_values(together).items():
        parts = [f"{values} for {listed(methods)}" for values, methods in methods_by_values(by_group).items()]
        if len(parts) > 1:
            texts.append(f"{COLUMNS.get(key, key)}: {'; '.join(parts)}")
    return texts


def methods_by_values(by_group: Mapping[Group, str]) -> dict[str, list[str]]:
    """Return the methods by the values that their rows have, such as "1 or 5"."""
    found: dict[str, list[str]] = {}
    for method in dict.fromkeys(group.method for group in by_group):
        values = sorted({value for group, value in by_group.items() if group.method == method})
        found.setdefault(" or ".join(values), []).append(method)
    return found
