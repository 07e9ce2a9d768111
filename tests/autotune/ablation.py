"""Switch off each phase of the step-size search in turn, and compare the rounds to the target on the fixed cases.

    python -m tests.autotune.ablation [PHASE ...]

A phase is worth keeping if some ratio reaches 1.10 without it, or another run misses its target.
"""

from __future__ import annotations

import math
import sys
from unittest import mock

from decentral.autotune import checks, error_floor, strategies
from decentral.autotune.candidate import NoValues
from decentral.autotune.search import Search
from decentral.preparation import cache
from tests.autotune.cases import CASES, quantile, rounds_to_target

# The owner and the name of each phase, and what stands in for it.
PHASES = {
    "mixings": (Search, "_mixings", lambda search: [{}]),
    "extend_horizon": (Search, "extend_horizon", lambda search: None),
    "poll_fields": (Search, "poll_fields", lambda search: None),
    "fine_move": (Search, "_fine_move", lambda search, name, ratio: False),
    "bound": (Search, "bound", property(lambda search: None, lambda search, bound: None)),
    "confirm_forecast": (Search, "confirm_forecast", lambda search: None),
    "check_on_problem": (Search, "check_on_problem", lambda search, real: None),
    # This phase gains little in CASES. Case 20000 of `decentral bench steps` needs it.
    "scale_for_noise": (checks, "scale_for_noise", lambda search: search.scale),
    "scale_for_graph": (checks, "flow_time", lambda search: math.inf),
    "balance": (error_floor, "balance", lambda search, surrogate, max_rounds: (search.scale, search.rounds)),
    "search": (strategies, "search", lambda *arguments: NoValues.DIVERGED),
}


def all_rounds() -> list[float]:
    cache._last = cache.Cache()
    return [rounds_to_target(number) for number in range(len(CASES))]


def main(phases: list[str]) -> None:
    full = all_rounds()
    print(f"{len(full)} cases, {full.count(math.inf)} missed. Rounds: {full}")
    print("phase               changed median   p90   max  further misses")
    for phase in phases:
        with mock.patch.object(*PHASES[phase], create=True):
            pairs = list(zip(all_rounds(), full, strict=True))
        ratios = [without / rounds for without, rounds in pairs if rounds < math.inf]
        median, p90 = quantile(ratios, 0.5), quantile(ratios, 0.9)
        changed, largest = sum(a != b for a, b in pairs), max(ratio for ratio in ratios if ratio < math.inf)
        print(f"{phase:20} {changed:6} {median:6.2f} {p90:5.2f} {largest:5.2f} {ratios.count(math.inf):15}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or [*PHASES])
