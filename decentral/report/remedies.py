"""The remedies in the notes of a comparison. Each function returns none unless its remedy is safe for all these runs.

A remedy for a method reaches all of its runs in a study, also those that the note is not about.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from decentral.algorithms.base import UNRELAXED
from decentral.experiment.parsing import value_of
from decentral.experiment.remedy import Remedy, short_name
from decentral.report.runs import STUDY, Run
from decentral.report.targets import shared_target
from decentral.roles import flat

STEP = "algorithm.step_size"
OVER_RELAXATION, DUAL_STEP = "over-relaxation", "a longer dual step"
MOMENTA = "momentum mixing_momentum outer_momentum beta1 estimator.momentum estimator.beta1 estimator.outer_momentum"
PLAIN_VALUES: dict[str, dict[str, float]] = {
    "local steps": {"local_steps": 1, "probability": 1, "estimator.steps": 1},
    "momentum": dict.fromkeys(MOMENTA.split(), 0),
    OVER_RELAXATION: UNRELAXED,
    DUAL_STEP: {"dual_step": 1},
}
"""For each freedom, the keys of [algorithm] that give it, with the values that do not."""

Remedies = tuple[Remedy, ...]


def for_methods(runs: Iterable[Run], key: str, value: object) -> Remedies:
    """Return the remedies that give a value to the methods of these runs."""
    runs = list(runs)
    if not all(map(_method, runs)):
        return ()
    return _distinct(Remedy(_method(run), key, value, _is_in_study(run)) for run in runs)


def unless_tuned(runs: Iterable[Run], key: str, value: object) -> Remedies:
    """Return `for_methods`, or none if a run was tuned with its present value, or has failed and has its own remedy."""
    runs = list(runs)
    if any(run.is_tuned or run.has_fault for run in runs):
        return ()
    return for_methods(runs, key, value)


def without_parts(runs: Sequence[Run]) -> Remedies:
    """Return the settings with which these runs send whole models.

    A run whose delay spans all its local steps loses the delay too. Otherwise all its steps would be stale, which is less stable.
    """
    whole = unless_tuned(runs, "algorithm.parts", 1)
    if not whole:
        return ()
    delayed = [run for run in runs if run.settings.get("algorithm.delay")]
    always_stale = [
        run for run in delayed if run.settings.get("algorithm.local_steps", 0) <= run.settings["algorithm.delay"]
    ]
    return whole + for_methods(always_stale, "algorithm.delay", False)


def without_freedoms(freedoms: Sequence[str], runs: Sequence[Run]) -> Remedies:
    """Return the settings with which none of the runs uses these freedoms, which are keys of `PLAIN_VALUES`."""
    remedies: list[Remedy] = []
    for run in runs:
        taken = set(freedoms).intersection(run.freedoms or ())
        if taken:  # Its next search could take these too. A searched dual step is a step size, and not a factor.
            taken |= run.searched - {DUAL_STEP}
        for freedom in filter(taken.__contains__, freedoms):
            found = _without(freedom, run, _of_same_method(run, runs))
            if not found or not _bears_the_loss_of(freedom, run):
                return ()
            remedies += found
    if "local steps" in freedoms:
        remedies += _batches_for_one_step(runs)
    return _distinct(remedies)


def _batches_for_one_step(runs: Sequence[Run]) -> Remedies:
    """Return the batches with which the methods that lose their local steps draw the samples of `equal_samples`."""
    stepping = {_method(run) for run in runs if "local steps" in (run.freedoms or ())}
    return tuple(remedy for remedy in equal_samples(runs, in_one_step=True) if remedy.method in stepping)


def _without(freedom: str, run: Run, same_method: Sequence[Run]) -> Remedies:
    """Return the settings that take a freedom from one run."""
    remedies: Remedies = ()
    used = _parameters(run)
    for key, plain in PLAIN_VALUES.get(freedom, {}).items():
        is_auto = run.settings.get(f"algorithm.{key}") == "auto"
        if used.get(key, plain) == plain and not is_auto:
            continue
        values = [_parameters(other).get(key) for other in same_method]
        if None in values:  # another estimator
            return ()
        if freedom != OVER_RELAXATION:
            remedies += for_methods([run], f"algorithm.{key}", plain)
        elif key == "mixing_step" and is_auto and run.origin != "ours":
            remedies += for_methods([run], "published", True)
        elif all(isinstance(value, int | float) and value >= plain for value in values):  # no run gets a larger step
            remedies += for_methods([run], f"algorithm.{key}", plain)
        else:
            return ()
    return remedies


def _bears_the_loss_of(freedom: str, run: Run) -> bool:
    """Whether the step sizes of a run stay stable without a freedom. Given ones may rely on momentum or local steps."""
    if run.is_tuned or (run.has_fault and run.settings.get(STEP) != "auto"):  # a failed run has a remedy of its own
        return False
    if freedom in (OVER_RELAXATION, DUAL_STEP):
        return True
    if DUAL_STEP in (run.freedoms or ()):
        return False
    step = run.settings.get(STEP)
    if step == "auto":
        return True
    smoothness = run.run_record.problem.L
    if smoothness is None or not isinstance(step, int | float) or "algorithm.beta1" in run.settings:
        return False
    return step * smoothness <= 1


def equal_samples(runs: Sequence[Run], in_one_step: bool = False) -> Remedies:
    """Return the batches with which all runs draw as many samples per round as the one that draws most.

    With `in_one_step`, they are the batches for runs that no longer take local steps.
    """
    most = max(run.run_record.cost.samples_per_round or 0.0 for run in runs)
    batches: dict[str, int] = {}
    remedies: list[Remedy] = []
    for run in runs:
        samples, batch = run.run_record.cost.samples_per_round, run.settings.get("algorithm.estimator.batch")
        if not samples or not isinstance(batch, int):
            return ()
        if in_one_step:
            samples = batch
        needed = round(batch * most / samples)
        if needed != batch and not in_one_step and _has_chosen_steps(run):  # They would adapt to the batch.
            return ()
        fewest = min((holding.samples for holding in run.run_record.holdings), default=0)
        if not math.isclose(needed * samples, batch * most) or needed > fewest:
            return ()
        if batches.setdefault(_method(run), needed) != needed:
            return ()
        if needed != batch:
            remedies += for_methods([run], "algorithm.estimator.batch", needed)
    return _distinct(remedies)


def _has_chosen_steps(run: Run) -> bool:
    return _parameters(run).get("local_steps", 1) != 1 and run.settings.get("algorithm.local_steps", "auto") == "auto"


def stricter_target(metric: str, level: float, runs: Sequence[Run], to: Mapping[str, float]) -> Remedies:
    """Return one more metric for the target, if `to` is the runs' own target and no error floor is in the way."""
    if shared_target(runs) != to or not all(run.run_record.exact for run in runs):
        return ()
    return (Remedy("", f"target.{metric}", level),)


def after_failure(run: Run, seeds: Sequence[Run], runs: Sequence[Run]) -> Remedies:
    """Return the remedy in the advice of a failed run, for that run or for its study.

    Args:
        run: The failed run.
        seeds: The runs that differ from it only in their seeds.
        runs: All runs of the comparison.
    """
    overrides = run.run_record.advice.set
    pairs = [override.split("=", 1) for override in overrides]
    if not _is_in_study(run):
        return tuple(Remedy("", key, value_of(text)) for key, text in pairs)
    adapts = all(text == "auto" for _, text in pairs)
    for other in _of_same_method(run, runs):
        is_sound_seed = other in seeds and not other.has_fault
        if not adapts and not is_sound_seed and other.run_record.advice.set != overrides:
            return ()
    return tuple(remedy for key, text in pairs for remedy in for_methods([run], key, value_of(text)))


def _method(run: Run) -> str:
    return short_name(run.settings.get("algorithm.name", ""))


def _of_same_method(run: Run, runs: Sequence[Run]) -> list[Run]:
    return [other for other in runs if _method(other) == _method(run)]


def _is_in_study(run: Run) -> bool:
    return (run.folder.resolve().parent / STUDY).is_file()


def _parameters(run: Run) -> dict[str, object]:
    """Return the keys of [algorithm] with the values that the run used, or else with those that it was given."""
    if run.run_record.parameters:
        return flat(run.run_record.parameters)
    return {key.removeprefix("algorithm."): value for key, value in run.settings.items() if value != "auto"}


def _distinct(remedies: Iterable[Remedy]) -> Remedies:
    by_text = {(remedy.method, str(remedy)): remedy for remedy in remedies}  # a value may be a list
    return tuple(by_text.values())
