"""The cause of a run that has made its number of rounds: the one for which rounds = "auto" would have ended it.

The rules of `health` read the trace, so both kinds of run share one diagnosis. Only rank 0 has that trace.
"""

import math
from collections.abc import Iterator, Mapping

import numpy as np

from decentral.metrics.trend import Spans, has_fallen
from decentral.runner.judging import health
from decentral.runner.judging.course import STALL_WARM_UP, Course
from decentral.runner.judging.final_checks import End
from decentral.state import Array
from decentral.storage.records import Row
from decentral.storage.run_record import Cause

LEAST_ROWS = 16
"""With fewer rows, all those of a span may lie where an oscillating error is low."""
AT_OPTIMUM = (Cause.SOLVED, Cause.ROUNDING)


def cause(course: Course, end: End, trace: Mapping[str, Array]) -> Cause | None:
    """Return the first cause that the rules find in the trace, unless the error has fallen since, as after a plateau."""
    setup = course.setup
    assert setup.facts is not None
    has_columns = {"grad_norm_sq", "consensus"} <= trace.keys()
    if not has_columns or not math.isfinite(setup.facts.L) or not setup.problem.convex or end.round < STALL_WARM_UP:
        return None

    replay = Course(course.settings, setup, course.metrics, None)
    replay.counts_disagreement = True
    replay.errors = Spans(end.round)
    replay.misses = Spans(end.round)

    def norm(index: int) -> float:
        """Near the optimum, any agent stands for the mean model."""
        assert end.x is not None
        return float(np.linalg.norm(setup.hood.take(end.x[:1])))

    rules = health.out_of_reach_rules(replay, lambda row: replay.forecast(row, {}), norm)
    found = []
    for index, row in enumerate(_rows(trace)):
        replay.note(row)
        if index < LEAST_ROWS or not replay.begins_span:
            continue
        if ending := health.first_ending(rules, index, row):
            found.append((ending.cause, replay.errors.ago(1).least))

    for named, error in found:
        if named in AT_OPTIMUM and not course.settings.target:
            return None
        if named in AT_OPTIMUM or not has_fallen(error, replay.error):
            return named
    return None


def _rows(trace: Mapping[str, Array]) -> Iterator[Row]:
    """Yield the rows that have the error, each with its recorded values."""
    has_error = np.isfinite(trace["grad_norm_sq"] + trace["consensus"])
    columns = [column[has_error].tolist() for column in trace.values()]
    for values in zip(*columns, strict=True):
        yield {name: value for name, value in zip(trace, values, strict=True) if not math.isnan(value)}
