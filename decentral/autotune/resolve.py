"""Replace every "auto" of a method by a value. `_choose` lists the steps, and `Draft` has them."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from decentral.algorithms.amplifiers import STEP
from decentral.algorithms.base import Algorithm, open_choices
from decentral.algorithms.checks import refusal_of_overruled
from decentral.algorithms.choice import Origin, Source
from decentral.algorithms.facts import Facts
from decentral.autotune import measured_error, progress
from decentral.autotune.draft import Draft, formula_values, ignored_auto, scalars, theory_warnings
from decentral.autotune.method import Method
from decentral.autotune.restarts import Ladder
from decentral.autotune.searches import Searches
from decentral.experiment import Experiment
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.roles import Role
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.record_migration import former_parameters
from decentral.storage.run_record import AttemptEntry


def resolve(
    searches: Searches,
    checkpoint: Checkpoint | None,
    formulas: bool,
    restart: int,
    history: Sequence[AttemptEntry] = (),
) -> Setup:
    """Return the setup with values in place of "auto", and with the record of that choice. COLLECTIVE.

    Args:
        searches: The setup and what a search needs of it.
        checkpoint: The checkpoint to resume from. Its values take precedence over a search.
        formulas: Whether to skip the search and use the default formulas of the method.
        restart: How many earlier attempts of the run have failed.
        history: The attempts so far, if they are known.
    """
    facts = replace(searches.facts, published=searches.experiment.published)
    draft = Draft(searches=replace(searches, facts=facts), facts=facts)
    failed = {entry.restart: entry.parameters for entry in history if entry.restart < restart and entry.parameters}
    with progress.shown():
        _choose(draft, checkpoint, formulas, restart, list(failed.values()))
    choice = draft.finished()
    method = replace(draft.method, **scalars(choice.parameters))
    setup = replace(
        draft.searches.setup, method=method, parameters=choice.parameters, facts=draft.facts, expected=choice.expected
    )
    return setup.amended(choice=choice, warnings=choice.warnings)


def _choose(
    draft: Draft, checkpoint: Checkpoint | None, only_formulas: bool, restart: int, failed: list[dict[str, Any]]
) -> None:
    e = draft.searches.experiment
    open_keys = [*open_choices(draft.method)]
    stored = kept_parameters(e, draft.method, checkpoint)
    draft.take_configuration()
    draft.settle_snapshots(stored)
    if checkpoint is not None and stored:
        draft.take_checkpoint(checkpoint, stored, open_keys)
        ladder = Ladder(draft.method.restart_fallback(draft.facts), failed, restart)
    else:
        draft.choose_compressor()
        draft.measure()
        open_keys = draft.hold_recursion(open_keys)
        ladder = Ladder(draft.method.restart_fallback(draft.facts), failed, restart)
        origin = Origin(Source.RESTART, f"number {restart}, after an instability")
        takes_fallback = ladder.has_untried_fallback and draft.is_turn_of_fallback(ladder)
        if takes_fallback:
            draft.settle(ladder.fallback_values, *origin)
            draft.measure_compressor()
        if e.has_auto_rounds:
            draft.choose_work_of_round(open_keys, only_formulas)
        else:
            draft.choose_by_modelled_time(open_keys, only_formulas)
            draft.apply_formulas()
            draft.settle_snapshots(stored)  # The local steps are known now.
            if not only_formulas:
                draft.search()
        if restart and not takes_fallback:
            failed = failed or [dict(draft.parameters)]
            draft.restart(ladder.step, origin)
        draft.apply_factors()
        draft.note_varied_keys()
    if restart:
        draft.warnings.append(ladder.description(next(iter(failed), {}), draft.parameters))
    draft.mark_derived()
    draft.enter_overruled_keys(has_begun=checkpoint is not None or restart > 0)
    draft.drop_unused_keys()
    draft.warn_of_snapshots()
    draft.allow_restart(checkpoint, ladder)


def kept_parameters(e: Experiment, method: Algorithm, checkpoint: Checkpoint | None) -> dict[str, Any]:
    """Return the parameters that a run takes from its checkpoint. Those of the schedule come from the configuration."""
    if checkpoint is None or not checkpoint.parameters:
        return {}
    stored = checkpoint.parameters
    kept = {name: stored[name] for name in stored if e.roles.of(f"algorithm.{name}") is not Role.FROM_NOW_ON}
    if e.schedule.a:
        kept.pop(STEP, None)
    return former_parameters(method) | kept


def by_formulas(
    method: Method, facts: Facts, ranks: Ranks, dtype: str, has_begun: bool = False
) -> tuple[Any, list[str]]:
    """Return the method with the values of its formulas for "auto", and its warnings. It needs no losses. COLLECTIVE.

    A value that cannot hold is refused, unless the training `has_begun` with it.
    """
    defaults = open_choices(method)
    method = replace(method, **defaults)
    values = ranks.share(lambda: formula_values(method, measured_error.on_random_vector(method, facts, dtype), dtype))
    tuned = replace(method, **values)
    warnings = theory_warnings(method, tuned, facts)
    for key, (value, reason) in tuned.overruled_keys(facts).items():
        if not has_begun:
            raise refusal_of_overruled(tuned, key, reason)
        tuned = replace(tuned, **{key: value})
    if defaults:
        warnings.append(ignored_auto(defaults, "no trials can run on your own loop"))
    return tuned, warnings
