"""What a configuration leaves open until its problem is loaded: the type of the models, and the length of the run."""

import math
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from decentral.algorithms.run_length import UNLIMITED, ResolvedRun
from decentral.experiment.epochs import has_open_steps, rounds_per_epoch
from decentral.experiment.schema import Experiment


def resolve_run(e: Experiment, dtype: str, method: Any, estimator: Any, sizes: Iterable[int]) -> ResolvedRun:
    """Resolve a run whose agents have these numbers of samples. With `epochs`, the local steps must not be "auto"."""
    per_epoch = 0.0
    has_fixed_work = not has_open_steps(method) and not getattr(method, "clients", 0)
    if e.epochs or (e.kind.has_module and has_fixed_work):
        per_epoch = rounds_per_epoch(method, estimator, sizes)
    if e.rounds == "auto":  # The set-up spaces the rows once it knows the work of a round.
        return ResolvedRun(dtype, UNLIMITED, e.schedule, e.record.every or 1, thins_out=not e.record.every)
    if not e.epochs:
        return ResolvedRun(dtype, e.rounds, e.schedule.in_rounds(e.rounds), e.record.every, per_epoch)
    rounds = math.ceil(round(e.epochs * per_epoch, 9))
    every = e.record.every
    if not every:
        usual = e.kind.record_defaults(replace(e, rounds=rounds), e.record.metrics).get("every", 1)
        every = max(1, min(usual, math.ceil(rounds / e.epochs)))
    return ResolvedRun(dtype, rounds, e.schedule.in_rounds(rounds), every, per_epoch)
