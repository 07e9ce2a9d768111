"""Tune each method for rounds and for gradients, run it with new seeds, and write tuned.csv.

The journals stay in runs/local_training, so the script continues after an interruption.
"""

# It takes 40 minutes on one core of an Intel Xeon.

import warnings
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from decentral.study import grid
from decentral.study.tuned_study import tune_study
from decentral.study.tuning import Search
from results.local_training.measure import METHODS, Case, costs_of, job, write

TRIALS = 20
SEEDS = 3
L2 = (1e-1, 1e-4)
GOALS = ("rounds", "gradients")
UNTUNED = "untuned"


def study_of(case: Case) -> grid.Study:
    jobs = [job(case, method, "runs/local_training") for method in METHODS]
    own_keys = ("published", "algorithm")
    shared = {key: value for key, value in jobs[0].items() if key not in own_keys}
    cases = [{key: one[key] for key in own_keys} for one in jobs]
    return grid.from_tables(shared | {"study": {"seeds": SEEDS, "cases": cases}}, [], Path(f"l2-{case.l2:g}"))


def tuned_rows(l2: float, goal: str) -> list[dict[str, Any]]:
    """Return a row for each winner and seed. The first goal also gives the untuned runs with these seeds."""
    tuned = tune_study(study_of(Case("a9a", l2)), Search(TRIALS, goal), workers=1, join=False, printer=None)
    rows = []
    for method, tuning in zip(METHODS, tuned.tunings, strict=True):
        cut_off = sum(trial["cut"] for trial in tuning.done().values())
        for seed in tuned.seeds:
            row = {"l2": l2, "method": method, "seed": seed}
            rows.append(row | {"goal": goal, "cut_off": cut_off} | costs_of(replace(tuning.winner, seed=seed)))
            if goal == GOALS[0]:
                rows.append(row | {"goal": UNTUNED, "cut_off": 0} | costs_of(replace(tuning.untuned, seed=seed)))
    return rows


def main() -> None:
    warnings.simplefilter("ignore")
    rows = []
    for l2 in L2:
        for goal in GOALS:
            print(f"l2 = {l2:g}, {goal}", flush=True)
            rows += tuned_rows(l2, goal)
            write("tuned.csv", rows)


if __name__ == "__main__":
    main()
