"""Take back the length that the rules of `defaults` gave to a run, for a study or a tuning that compares several."""

from typing import Any

from msgspec.structs import replace

from decentral.algorithms.choice import Source
from decentral.experiment import defaults, method_table
from decentral.experiment.schema import Experiment, RecordTable, Top


class DefaultTarget(dict[str, float]):
    """Old pickles of an `Experiment` name this class; see `pickle_migration`."""


def without_finish(e: Experiment) -> Experiment:
    """Return the experiment in which the method alone has to reach the target."""
    if not e.newton_finish:
        return e
    sources = {key: origin for key, origin in e.sources.items() if key != "newton_finish"}
    return replace(e, newton_finish=False, sources=sources)


def with_fixed_work(e: Experiment) -> Experiment:
    """Replace a default of rounds = "auto", which would choose the batch and the local steps, by its limit."""
    if not defaults.has_default_target(e) or not e.has_auto_rounds:
        return e
    return method_table.spelled_out(_with_length(e, rounds=e.max_rounds, max_rounds=0))


def undone(e: Experiment) -> Experiment:
    """Return the experiment without a default target, and so with the general default of `rounds`."""
    if not defaults.has_default_target(e):
        return e
    e = with_fixed_work(without_finish(e))
    sources = {key: origin for key, origin in e.sources.items() if key not in ("target", "rounds", "max_rounds")}
    return replace(e, rounds=Top().rounds, target={}, sources=sources)


def _with_length(e: Experiment, **length: Any) -> Experiment:
    """Return the experiment with another length, and with the defaults of [record] that follow from it."""
    sources = dict(e.sources)
    given = {}
    for name in RecordTable.__struct_fields__:
        key = f"record.{name}"
        if key in sources and sources[key].source is Source.GIVEN:
            given[name] = getattr(e.record, name)
        else:
            sources.pop(key, None)
    e = replace(e, record=RecordTable(**given), sources=sources, **length)
    return defaults.applied(e, [rule for rule in defaults.RULES if rule.key.startswith("record.")])
