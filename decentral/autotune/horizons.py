"""Spend the budget of a search on `CompleteRuns`: how long its trials are, and in which order they come.

The starts are screened, and `compass.search` moves on from the best. If its winner has not reached the target, a few longer
trials follow. At last, other random draws must confirm it.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, product

from decentral.algorithms.amplifiers import STEP, is_strong, mixing_field
from decentral.autotune import compass, moves
from decentral.autotune.compass import Trial, Values
from decentral.autotune.meter import Meter
from decentral.autotune.scorer import FAILED, SEED, WARM_UP, CompleteRuns, Cost, Trials
from decentral.autotune.space import Space

TRIALS = 16
"""The budget pays for so many trials of the first length. Most of them end sooner."""
SCREENING, FINALISTS = 8, 4
"""Many starts first get trials that are shorter by this factor, and then so many of them get full ones."""
RESERVE = 0.15
"""The share of the budget that is kept for the longer trials, and for the confirmation."""
NOISY_ROUNDS = 1000
"""The most rounds of a trial with `sgd`."""
SAMPLED_DRAWS = 6
"""The most trials that confirm a winner with minibatches. A few steep samples decide whether it stalls."""
LUCK = 1.15
"""A winner was lucky if other draws need this multiple of its rounds."""
SAFER_SCALES = (2**-0.25, 2**-0.5, 0.5)
"""The factors on its step size that are then tried."""
LONG_SCALES = (2.0, 4.0, 8.0)
"""The scales that are tried if no shorter step converges, and always on a nonconvex loss."""


@dataclass(frozen=True)
class Winner:
    """The best point, and its trial. `derivation` says how the point differs from that of the trial, or is ""."""

    point: Values
    cost: Cost
    derivation: str = ""

    @property
    def rounds(self) -> float:
        return min(self.cost.rounds, self.cost.readings[-1].k)

    def digits(self, meter: Meter) -> float:
        """Return the digits that the trial has gained in its rounds."""
        if self.cost.is_finished:
            return meter.digits
        return max(0.01, meter.digits - math.log10(self.cost.readings[-1].miss))


def best_point(
    space: Space,
    trials: Trials,
    starts: Sequence[Values],
    floor_rounds: int,
    least_horizon: float = 0.0,
    overtime: float = 0.0,
    is_convex: bool = True,
) -> Winner | None:
    """Return the best point that the budget finds, or None if all trials diverge.

    Args:
        floor_rounds: The rounds of a run that has an error floor. For an exact one it is 0, and they have no influence.
        least_horizon: The fewest rounds of a trial that does not reach the target.
        overtime: Further seconds for longer trials, if none of the first has reached it.
        is_convex: If not, a short step may linger at a saddle point with a small error, while a far longer one leaves it.
    """
    is_noisy = trials.estimator is not None and trials.estimator.name == "sgd"
    horizon = max(trials.affordable_rounds / TRIALS, least_horizon, WARM_UP)
    horizon = min(horizon, floor_rounds or math.inf, NOISY_ROUNDS if is_noisy else math.inf)
    has_floor = floor_rounds > 0
    scorer = CompleteRuns(space, trials, int(horizon), has_floor, is_patient=not is_convex)
    reserve = RESERVE * trials.budget.seconds
    trials.budget.spend(reserve)
    starts = _screened(scorer, starts)
    if not is_convex and (start := _best_of(scorer, starts)):
        starts = [start.values, *_with_long_steps(space, start.values)]
    best = _improved(scorer, starts)
    trials.budget.spend(-reserve)
    if best is None:
        return None
    if best.cost.is_finished:
        best = _confirmed(scorer, best)
    elif has_floor:
        return _for_whole_run(scorer, best, floor_rounds, is_noisy)
    else:
        trials.budget.spend(-overtime)
        best = _with_longer_trials(replace(scorer, is_patient=True) if overtime else scorer, best)
    if best is None or not (best.cost.is_finished or best.cost.error < 1):
        return None
    return Winner(*best)


def _screened(scorer: CompleteRuns, starts: Sequence[Values]) -> list[Values]:
    """Return the most promising starts. The formulas are among them, since short trials favor values that diverge late."""
    if len(starts) <= FINALISTS:
        return list(starts)
    short = replace(scorer, horizon=max(WARM_UP, scorer.horizon // SCREENING))
    ranked = sorted(starts[1:], key=lambda point: short(point, FAILED))
    return [*ranked[: FINALISTS - 1], starts[0]]


def _best_of(scorer: CompleteRuns, points: Iterable[Values]) -> Trial[Cost] | None:
    best = Trial[Cost]({}, FAILED)
    for point in points:
        cost = scorer(point, best.cost)
        if cost < best.cost:
            best = Trial(point, cost)
    return best if best.cost < FAILED else None


def _improved(scorer: CompleteRuns, starts: Sequence[Values], is_last: bool = False) -> Trial[Cost] | None:
    """Move on from the best of the starts. If they all diverge, step back from the last, and then try longer steps."""
    start = _best_of(scorer, starts)
    if start is None:  # A given value may need a smaller one of another key.
        divisors = (4, 16, 64, 256) if scorer.trials.interventions else (4, 16)  # Late messages need slow mixing.
        lowered = product((starts[0], starts[-1]), scorer.space.fields, divisors)
        start = _best_of(scorer, [{**point, key: point[key] / divisor} for point, key, divisor in lowered])
    points: Iterable[Values]
    if start is None:  # Under strong compression, only the gradient steps may damp the errors.
        points = chain(scorer.space.steps_back(starts[-1]), _with_long_steps(scorer.space, starts[0]))
    else:
        points = [start.values]
    coarse, *fine = moves.directions(scorer.space)
    best = compass.search(points, [coarse], scorer, FAILED)
    if best is None or not (best.cost.is_finished or scorer.has_floor or is_last):
        return best  # Longer trials tell more than finer moves.
    return compass.search([best.values], fine, scorer, FAILED)


def _with_longer_trials(scorer: CompleteRuns, best: Trial[Cost]) -> Trial[Cost] | None:
    """Short trials favor values that start fast. Let those compete with more careful ones, for longer."""
    horizon = int(scorer.trials.affordable_rounds / 3)
    if horizon < 1.3 * scorer.horizon:
        return _improved(scorer, [best.values], is_last=True)
    longer = replace(scorer, horizon=min(horizon, 4 * scorer.horizon), seed=SEED + 1)
    found = _improved(longer, [_scaled(best.values, 0.5), best.values])
    if found is None or found.cost.is_finished:
        return found
    return _with_longer_trials(longer, found)


def _confirmed(scorer: CompleteRuns, best: Trial[Cost]) -> Trial[Cost]:
    """Near the stability limit, the rounds depend on the draws. Step back from the winner until they do not."""
    estimator = scorer.trials.estimator
    draws = 1 if estimator is None or estimator.name == "full" else SAMPLED_DRAWS
    draws = max(1, min(draws, int(scorer.trials.affordable_rounds / best.cost.rounds / 2)))
    horizon = max(WARM_UP, int(2 * best.cost.rounds))
    scorers = [replace(scorer, horizon=horizon, seed=SEED + 1 + draw) for draw in range(draws)]
    earlier = sorted((trial for trial in scorer.costs.values() if trial.cost.is_finished), key=lambda trial: trial.cost)
    safer = [_scaled(best.values, factor) for factor in SAFER_SCALES]
    confirmed = Trial(best.values, FAILED)
    for point in [best.values, *safer, *(trial.values for trial in earlier[1:FINALISTS])]:
        worst = _worst_cost(scorers, point, confirmed.cost)
        if worst.is_finished:
            confirmed = Trial(point, worst)
        if confirmed.cost.rounds <= LUCK * best.cost.rounds * best.values[STEP] / point[STEP]:
            break
    return confirmed if confirmed.cost.is_finished else best


def _worst_cost(scorers: Sequence[CompleteRuns], point: Values, best: Cost) -> Cost:
    costs = []
    for scorer in scorers:
        costs.append(scorer(point, best))
        if not costs[-1].is_finished:
            break
    return max(costs)


def _for_whole_run(scorer: CompleteRuns, best: Trial[Cost], rounds: int, is_noisy: bool) -> Winner | None:
    """Shorten the step size of a run with an error floor that outlasts its trials.

    The best constant step size for T rounds is about log(T) / T. It need not be shorter than the target demands: the floor
    is proportional to it with noise, and otherwise to its square.
    """
    last = best.cost.readings[-1]
    if best.cost.error >= 1 and rounds > WARM_UP:
        return None
    space = scorer.space
    if rounds <= last.k or STEP not in space.keys:
        return Winner(*best)
    ratio = max((last.k / rounds) ** 0.75, last.miss ** (-1 if is_noisy else -0.5))
    point = _scaled(best.values, ratio)
    mixing = mixing_field(space.method)
    if mixing and is_strong(space.method, space.formulas.facts.d):  # A smaller step size damps less.
        point[mixing] *= ratio
    return Winner(point, best.cost, "shortened for the length of the run")


def _with_long_steps(space: Space, point: Values) -> list[Values]:
    if STEP not in space.keys:
        return []
    return [{**point, STEP: scale} for scale in LONG_SCALES]


def _scaled(point: Values, factor: float) -> dict[str, float]:
    return {**point, STEP: factor * point[STEP]}
