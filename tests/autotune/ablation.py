"""Switch off each scorer or phase of the step-size search in turn, and compare the rounds to the target on the fixed cases.

    python -m tests.autotune.ablation [PHASE ...]

One is worth keeping if some ratio reaches 1.10 without it, or another run misses its target.
"""

from __future__ import annotations

import math
import sys
import time
from dataclasses import replace
from unittest import mock

from decentral.autotune import checks, error_floor, grid, pattern, plan, strategies
from decentral.autotune import constants as c
from decentral.autotune.candidate import NoValues
from decentral.preparation import cache
from tests.autotune.cases import CASES, quantile, rounds_to_target

SHORT_SEARCH = pattern.search


def by_long_trials(subject, short):
    if subject.method.floor:  # Long trials have no model of the floor.
        return SHORT_SEARCH(subject, short)
    long = {"place": plan.Place.ONE_PROCESS, "trials": c.LONG_TRIALS, "rounds": plan.TRIAL_LENGTHS[-1]}
    return grid.search(subject, replace(short, strategy=plan.Strategy.GRID, fallback=None, **long))


# The owner and the name of each phase, and what stands in for it.
PHASES = {
    "short_trials": (pattern, "search", by_long_trials),
    "long_trials": (grid, "search", SHORT_SEARCH),
    "confirmation": (pattern, "_confirmed", lambda best: best),
    "on_problem": (pattern, "_on_problem", lambda best, real: best),
    # This phase gains little in CASES. Case 20000 of `decentral bench steps` needs it.
    "scale_for_noise": (checks, "scale_for_noise", lambda best: best.scale),
    "scale_for_graph": (checks, "flow_time", lambda best: math.inf),
    "balance": (error_floor, "balance", lambda best, *others: (best.scale, best.rounds)),
    "search": (strategies, "search", lambda *arguments: NoValues.DIVERGED),
}


def all_rounds() -> tuple[list[float], float]:
    """Return the rounds of each case, and the processor seconds of all."""
    cache._last = cache.Cache()
    began = time.process_time()
    return [rounds_to_target(number) for number in range(len(CASES))], time.process_time() - began


def main(phases: list[str]) -> None:
    full, full_seconds = all_rounds()
    print(f"{len(full)} cases, {full.count(math.inf)} missed. Rounds: {full}")
    print("phase               changed median   p90   max  further misses  time")
    for phase in phases:
        with mock.patch.object(*PHASES[phase]):
            found, seconds = all_rounds()
        pairs = list(zip(found, full, strict=True))
        ratios = [without / rounds for without, rounds in pairs if rounds < math.inf]
        median, p90 = quantile(ratios, 0.5), quantile(ratios, 0.9)
        changed, largest = sum(a != b for a, b in pairs), max(ratio for ratio in ratios if ratio < math.inf)
        misses, slower = ratios.count(math.inf), seconds / full_seconds
        print(f"{phase:20} {changed:6} {median:6.2f} {p90:5.2f} {largest:5.2f} {misses:15} {slower:5.2f}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or [*PHASES])
