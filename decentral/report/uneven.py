"""Find what makes a comparison uneven, such as different samples per round, or momentum in only some methods.

Each method is judged by all of its runs on one graph and problem, so a grid that gives each method the same choices is even.
The configurations decide, so a run counts even if it diverged, crashed or missed the target.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from decentral.algorithms.parts import WITH_PARTS
from decentral.metrics.names import WORST
from decentral.report import remedies
from decentral.report.groups import SETTING, Group, listed
from decentral.report.keys import ROLES
from decentral.report.note import Kind, Note
from decentral.report.remedies import DUAL_STEP, STEP, Remedies
from decentral.report.runs import COMPRESSOR, Run
from decentral.report.targets import first_row, resolution, with_curve
from decentral.report.unrecorded import recorded_rows
from decentral.roles import Role

ALIKE = 1.05
"""Ratio up to which two numbers of samples count as equal."""
BEHIND = 10.0
"""How many times above the level of the target the worst agent must be for a note."""
COARSE = 0.25
"""Share of a run's rounds that may lie between its first record at the target and the record before, without a note."""
APART = 0.1
"""Distance of the agents from x̄, as a share of ‖x̄‖, that is worth a note."""
CHECKED_APART = ("algorithm", "published", "schedule", "seed")
PLAIN_WORDS = {"x0": "starting points", "dtype": "precision", "time": "time model", "faults": "lost agents"}
BY_DESIGN = "unless the methods are to differ by design"
SAME_VALUE = "use the same for all methods"

Methods = Mapping[str, Sequence[Run]]


def uneven(together: Sequence[Group], to: Mapping[str, float]) -> list[str]:
    """Return the text of each of the `uneven_notes`."""
    return [note.text for note in uneven_notes(together, to)]


def _uneven(
    finding: str, remedy: Remedies = (), who: str = "", *, in_words: str, caveat: str = "", in_paper: str = ""
) -> Note:
    """Return a note. `in_words` says what to do if there is no safe `remedy`, and `caveat` follows either."""
    hints = [caveat]
    if not remedy:
        hints = [in_words, caveat]
    return Note(who, finding, remedy, Kind.UNEVEN, ", ".join(filter(None, hints)), paper_finding=in_paper)


def uneven_notes(together: Sequence[Group], to: Mapping[str, float]) -> list[Note]:
    """Return a note for each reason, with its remedy. The list is empty for an even comparison.

    An example is "only LEAD used momentum: for lead, set algorithm.momentum = 0".
    """
    places: dict[str, dict[str, list[Run]]] = {}
    for group in together:
        begun = [run for run in group.runs if not (run.refused or run.is_isolated)]
        if begun:
            places.setdefault(group.where, {}).setdefault(group.method, []).extend(begun)
    started = [run for group in together for run in group.runs if not run.refused]
    notes: dict[str, Note] = {}
    for methods in places.values():
        found = [
            *_samples(methods, started),
            *_samples_of_estimators(methods, started),
            *_freedoms(methods, started),
            *_delay_and_parts(methods, started),
            *_estimators(methods),
            *_conditions(methods),
        ]
        for reason, note in (*found, *_compression(methods)):
            notes.setdefault(reason, note)
    if "samples" in notes:
        notes["samples"] = _reconciled(notes["samples"], notes.values())
    return [*_settings(together), *notes.values(), *_coarse_records(together, to), *_disagreement(together, to)]


def _reconciled(note: Note, others: Iterable[Note]) -> Note:
    """Return a note whose remedy includes each other remedy that gives one of its keys another value."""
    own = {(remedy.method, remedy.key): remedy for remedy in note.remedy}
    for other in others:
        theirs = {(remedy.method, remedy.key): remedy for remedy in other.remedy}
        if any(own.get(key, remedy) != remedy for key, remedy in theirs.items()):
            own |= theirs
    return replace(note, remedy=tuple(own.values()))


def _settings(together: Sequence[Group]) -> Iterator[Note]:
    """Yield a note if methods are compared although their graphs, problems, data or networks differ."""
    values: dict[str, dict[str, set[str]]] = {}  # by key, then by method
    for group in together:
        for key, value in group.own.items():
            if key.partition(".")[0] in SETTING:
                values.setdefault(key, {}).setdefault(group.method, set()).add(repr(value))
    differing = [key for key, by_method in values.items() if len(set(map(frozenset, by_method.values()))) > 1]
    if differing:
        finding = f"the methods ran with different values of {listed(differing)}"
        yield _uneven(
            finding,
            in_words=SAME_VALUE,
            in_paper=f"the methods differ in their {listed(map(_in_plain_words, differing))}",
        )


def _in_plain_words(key: str) -> str:
    """Return a key for the readers of a paper: "graph weights" for "graph.weights.name"."""
    words = key.removesuffix(".name").replace(".", " ").replace("_", " ")
    return PLAIN_WORDS.get(key, words)


def _coarse_records(together: Sequence[Group], to: Mapping[str, float]) -> Iterator[Note]:
    """Name the groups whose costs may be much too high, because no round shortly before their arrival was recorded."""
    coarse = [group for group in together if _median(_unrecorded_share(run, to) for run in group.runs) > COARSE]
    if coarse and len(together) > 1:
        runs = [run for group in coarse for run in group.runs]
        remedy = remedies.for_methods(runs, "record.every", 1)
        if to != runs[0].run_record.target and any(with_curve(runs, metric) != metric for metric in to):
            remedy += remedies.for_methods(runs, "record.metrics", list(to))
        who = listed(group.label for group in coarse)
        yield _uneven(
            "may have reached the target well before it was recorded", remedy, who, in_words="lower record.every"
        )


def _unrecorded_share(run: Run, to: Mapping[str, float]) -> float | None:
    """Return the share of the rounds to the target that the run may not have needed, or None if it did not reach it."""
    row = first_row(run, to)
    if not row:
        return None
    return float((resolution(run, to) - 1) / run.trace["round"][row])


def _samples(methods: Methods, started: Sequence[Run]) -> Iterator[tuple[str, Note]]:
    costs = [run.run_record.cost for runs in methods.values() for run in runs if run.run_record.cost]
    has_samples = all(cost.samples_per_round for cost in costs)

    def per_round(run: Run) -> float:
        if has_samples:
            return run.run_record.cost.samples_per_round or 0.0
        # Older releases recorded only the gradients, which include the snapshots of variance reduction.
        return run.run_record.cost.gradients_per_round or 0.0

    drawn = {name: sorted(set(map(per_round, runs)) - {0.0}) for name, runs in methods.items()}
    drawn = {name: counts for name, counts in drawn.items() if counts}
    skipping = [name for name, runs in methods.items() if any(0 < _exchanges(run) < 0.9 for run in runs)]
    if skipping and len(skipping) < len(methods):
        finding = "counts rounds without an exchange too, by design"
        yield "rounds", _uneven(finding, who=listed(skipping), in_words="compare bytes, not rounds")
    if all(run.run_record.choice and "algorithm.estimator.batch" not in run.settings for run in started):
        return  # Each method has taken the samples that it needs.
    if all(run.run_record.choice and run.is_tuned for run in started):
        return  # The trials have chosen them.
    counts = {count for own in drawn.values() for count in own}
    if all(any(1 / ALIKE <= count / one <= ALIKE for one in own) for count in counts for own in drawn.values()):
        return
    alike: dict[str, list[str]] = {}
    for name, own in sorted(drawn.items(), key=lambda item: -item[1][-1]):
        numbers = list(dict.fromkeys(f"{count:,.0f}" for count in own))
        text = f"{numbers[0]} to {numbers[-1]}" if len(numbers) > 3 else " or ".join(numbers)
        alike.setdefault(text, []).append(name)
    parts = [f"{text} for {listed(names)}" for text, names in alike.items()]
    shown = parts if len(parts) <= 4 else [*parts[:2], "…", parts[-1]]
    finding = f"samples per round differ ({'; '.join(shown)})"
    in_words = "use a minibatch estimator for all methods, with study.samples_per_round"
    if any(run.run_record.choice for run in started):
        in_words = 'leave algorithm.estimator.batch to rounds = "auto" for all methods'
    yield "samples", _uneven(finding, remedies.equal_samples(started), in_words=in_words)


def _samples_of_estimators(methods: Methods, started: Sequence[Run]) -> Iterator[tuple[str, Note]]:
    """Yield a topic and a note if the minibatch estimators of one method drew different numbers of samples."""
    for method, runs in methods.items():
        by_estimator: dict[str, list[Run]] = {}
        for run in runs:
            name = run.settings.get("algorithm.estimator.name", "full")
            if name != "full" and run.run_record.cost.samples_per_round:
                by_estimator.setdefault(f"{method} with {name}", []).append(run)
        yield from _samples(by_estimator, started)


def _estimators(methods: Methods) -> Iterator[tuple[str, Note]]:
    """Yield a topic and a note if the methods did not have the same gradient estimators."""
    users: dict[str, list[str]] = {}
    for name, runs in methods.items():
        if used := {_estimator(run) for run in runs if run.settings}:
            users.setdefault(" or ".join(sorted(used)), []).append(name)
    if len(users) > 1:
        parts = [f"{used} for {listed(names)}" for used, names in sorted(users.items())]
        details = "; ".join(parts)
        in_paper = f"the gradient estimators differ ({details})"
        yield "estimators", _uneven(f"algorithm.estimator differs ({details})", in_words=SAME_VALUE, in_paper=in_paper)


def _estimator(run: Run) -> str:
    name = str(run.settings.get("algorithm.estimator.name", "full"))
    if run.run_record.parameters.get("estimator", {}).get("sampling") == "smoothness":
        name += " by smoothness"
    return f"{name} with reset" if run.settings.get("algorithm.estimator.reset") else name


def _conditions(methods: Methods) -> Iterator[tuple[str, Note]]:
    """Yield a topic and a note for each condition that differs, and if no seed is common to all methods."""
    known = [runs for runs in methods.values() if all(run.settings for run in runs)]
    conditions = [key for runs in known for run in runs for key in run.settings if _is_condition(key)]
    for key in dict.fromkeys(key.partition(".")[0] for key in conditions):
        if len({frozenset(_conditions_under(key, run) for run in runs) for runs in known}) > 1:
            in_paper = f"the methods differ in their {_in_plain_words(key)}"
            yield (
                key,
                _uneven(f"the methods ran with different values of {key}", in_words=SAME_VALUE, in_paper=in_paper),
            )
    seeds = [{run.settings.get("seed") for run in runs} for runs in known]
    if seeds and not set.intersection(*seeds):
        finding = "the methods have no seed in common, so random data and graphs differ"
        yield "seed", _uneven(finding, in_words=SAME_VALUE)


def _is_condition(key: str) -> bool:
    """Whether a key decides the results from the start, and no other check in this module covers it."""
    return ROLES.of(key) is Role.FROM_THE_START and key.partition(".")[0] not in (*SETTING, *CHECKED_APART)


def _conditions_under(top_key: str, run: Run) -> str:
    under = [key for key in run.settings if key.partition(".")[0] == top_key and _is_condition(key)]
    return repr([(key, run.settings[key]) for key in sorted(under)])


def _exchanges(run: Run) -> float:
    exchanges = run.run_record.cost.exchanges_per_round
    if exchanges is None:
        return 1.0
    return exchanges


def _only(methods: Methods, has: Callable[[Run], bool]) -> list[str]:
    """Return the methods that have a run with this property, or none if all of them do."""
    names = [name for name, runs in methods.items() if any(map(has, runs))]
    return names if len(names) < len(methods) else []


def _freedoms(methods: Methods, started: Sequence[Run]) -> Iterator[tuple[str, Note]]:
    """Yield a topic and a note for each advantage that only some methods had, such as momentum or tuning.

    Only the freedoms that one of the `started` runs took count. A method whose search declined one counts as having it.
    """
    if scheduled := _only(methods, _has_schedule):
        yield "schedule", _uneven(f"only {listed(scheduled)} used a step-size schedule", in_words=SAME_VALUE)
    known = {name: runs for name, runs in methods.items() if any(run.freedoms is not None for run in runs)}
    advantages: dict[str, list[str]] = {}
    for freedom in sorted({freedom for run in started for freedom in run.freedoms or ()}):
        searching = [name for name, runs in known.items() if _searched(runs, freedom)]
        using = [name for name, runs in known.items() if any(freedom in (run.freedoms or ()) for run in runs)]
        names = [name for name in known if name in (*searching, *using)]
        if 0 < len(names) < len(known):
            verb = "used or searched" if searching else "used"
            advantages.setdefault(f"only {listed(names)} {verb}", []).append(freedom)
    for who, what in advantages.items():
        remedy = remedies.without_freedoms(what, started)
        in_words = "allow that for all methods or for none, and choose the step sizes again"
        yield repr(what), _uneven(f"{who} {listed(what)}", remedy, in_words=in_words, caveat=BY_DESIGN)
    stepping = {name: runs for name, runs in methods.items() if all(STEP in run.settings for run in runs)}
    is_tuned = any(run.is_tuned for runs in methods.values() for run in runs)
    if not is_tuned and (names := _only(stepping, lambda run: run.settings[STEP] == "auto")):
        fixed = [name for name in stepping if name not in names]
        finding = f'algorithm.step_size was "auto" only for {listed(names)}, and given for {listed(fixed)}'
        in_paper = f"the step size was chosen automatically only for {listed(names)}"
        yield "auto", _uneven(finding, in_words='use "auto" for all methods, or tune all', in_paper=in_paper)
    if names := _only(methods, lambda run: run.is_tuned):
        verb = "were" if names[1:] else "was"
        yield "tuned", _uneven(f"only {listed(names)} {verb} tuned", in_words="run decentral tune for all methods")


def _delay_and_parts(methods: Methods, started: Sequence[Run]) -> Iterator[tuple[str, Note]]:
    """Yield a topic and a note if only some methods hid their exchange by `delay`, or shortened it by `parts`."""
    known = {name: runs for name, runs in methods.items() if all(run.settings for run in runs)}
    delayed = _only(known, _has_delay)
    if delayed and _only(known, _overlaps):  # A method that always overlaps needs no delay.
        finding = f"only {listed(delayed)} used a delay to overlap the exchange with a gradient"
        remedy = remedies.unless_tuned(filter(_has_delay, started), "algorithm.delay", False)
        yield "delay", _uneven(finding, remedy, in_words=SAME_VALUE, caveat=BY_DESIGN)
    if divided := _only(known, _has_parts):
        remedy = remedies.without_parts(list(filter(_has_parts, started)))
        finding = f"only {listed(divided)} sent the model in parts"
        yield "parts", _uneven(finding, remedy, in_words=SAME_VALUE, caveat=BY_DESIGN)


def _has_delay(run: Run) -> bool:
    delay = run.settings.get("algorithm.delay")
    return delay is True or (run.settings.get("algorithm.name") in WITH_PARTS and bool(delay))


def _overlaps(run: Run) -> bool:
    return _has_delay(run) or bool(run.run_record.cost.overlap) or getattr(run.built_in_method, "overlaps", False)


def _has_parts(run: Run) -> bool:
    return run.settings.get("algorithm.name") in WITH_PARTS and run.settings.get("algorithm.parts", 1) > 1


def _has_schedule(run: Run) -> bool:
    """Whether a run has the table [schedule], or a schedule of its method or its estimator."""
    keys = ("decay", "warm_up", "cosine", "estimator.warm_up", "estimator.cosine")
    return bool(run.schedule) or any(run.settings.get(f"algorithm.{key}") for key in keys)


def _searched(runs: Sequence[Run], freedom: str) -> bool:
    """Whether a freedom was open to the search of one of a method's runs, or the runs try several of its own dual steps."""
    if any(freedom in run.searched for run in runs):
        return True
    dual_steps = {run.settings.get("algorithm.dual_step") for run in runs} - {None}
    return freedom == DUAL_STEP and len(dual_steps) > 1


def _compression(methods: Methods) -> Iterator[tuple[str, Note]]:
    """Yield a topic and a note if the methods were compressed differently."""
    known = {name: runs for name, runs in methods.items() if all(run.settings for run in runs)}
    if names := _only(known, lambda run: bool(run.compressor)):
        plain = listed(name for name in known if name not in names)
        in_words = "use the same algorithm.compressor for all methods"
        if any(COMPRESSOR not in run.settings for runs in known.values() for run in runs):
            in_words = "the methods differ by design, so compare their rounds too"
        finding = f"the bytes of {plain} are uncompressed, and those of {listed(names)} compressed"
        yield "compression", _uneven(finding, in_words=in_words)
    elif len(used_by := {name: sorted({run.compressor for run in runs}) for name, runs in known.items()}) > 1:
        first, *others = used_by.values()
        if any(own != first for own in others):
            yield "compression", _uneven("the methods used different compressors", in_words=SAME_VALUE)


def _disagreement(together: Sequence[Group], to: Mapping[str, float]) -> Iterator[Note]:
    """Name the groups whose average model reached the target while their agents had not."""
    if any(metric == "consensus" or metric.endswith(("_worst", "_agents")) for metric in to):
        return
    metric = next((metric for metric in to if metric in WORST), None)
    remedy: Remedies = ()
    if metric:
        runs = [run for group in together for run in group.runs]
        remedy = remedies.stricter_target(WORST[metric], to[metric], runs, to)
    measures = [(_worst_over_level, BEHIND, "the worst agent was at least {:,.0f} times above it")] if metric else []
    for measure, limit, words in [
        *measures,
        (_relative_disagreement, APART, "the agents' distance from it was {:.0%} of its norm"),
    ]:
        found = [(_median(measure(run, to) for run in group.runs), group) for group in together]
        if far := [(value, group) for value, group in found if value > limit]:
            least = min(value for value, _ in far)
            who = listed(group.label for _, group in far)
            finding = f"the average model of {who} reached the target, but {words.format(least)}"
            yield _uneven(finding, remedy, in_words="use a target for a metric that ends in _agents or _worst")
            return


def _median(values: Iterable[float | None]) -> float:
    return float(np.median([value for value in values if value is not None and np.isfinite(value)] or 0.0))


def _worst_over_level(run: Run, to: Mapping[str, float]) -> float | None:
    """Return the worst agent's metric divided by the target's level, in the round in which the average model reached it.

    A run measures that metric at its own target. If it is not recorded, the result is a lower bound from μ-strong convexity
    and the consensus error c: max_i F(x_i) − F* ≥ μc/2 and max_i ‖∇F(x_i)‖² ≥ μ²c.
    """
    metric, row = next(metric for metric in to if metric in WORST), first_row(run, to)
    if row is None or not to[metric] > 0:
        return None
    if row in recorded_rows(run, WORST[metric]):
        return float(run.trace[WORST[metric]][row] / to[metric])
    if row == run.rows - 1 and (worst := run.run_record.worst_at_target.get(WORST[metric])):
        return float(worst / to[metric])
    if "consensus" not in run.trace:
        return None
    mu = max(run.run_record.problem.mu or 0.0, 0.0)
    return float(run.trace["consensus"][row] * (mu / 2 if metric == "gap" else mu**2) / to[metric])


def _relative_disagreement(run: Run, to: Mapping[str, float]) -> float | None:
    """Return the square root of the consensus error divided by ‖x̄‖, or None unless the run ended at this target."""
    norm = run.run_record.model_norm
    if not norm or "consensus" not in run.trace or first_row(run, to) != run.rows - 1:
        return None
    return float(run.trace["consensus"][-1] ** 0.5 / norm)
