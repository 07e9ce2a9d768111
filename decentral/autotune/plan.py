"""The plan for a run's step sizes: where trials run, which keys vary, their budget, the restarts, and why.

`make_plan` alone decides this. It runs no trial, and gives the same plan on any number of ranks.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum

from decentral.algorithms.abilities import exchanges_mean, is_isolated
from decentral.algorithms.amplifiers import STEP, fragile_key, is_strong, mixing_field
from decentral.algorithms.base import is_auto, local_steps_of, open_ranges
from decentral.algorithms.facts import Facts
from decentral.algorithms.parts import parts_of
from decentral.algorithms.run_length import UNLIMITED
from decentral.autotune import constants as c
from decentral.autotune import prices, surrogate
from decentral.autotune.meter import has_error_level
from decentral.autotune.method import Method, method_of
from decentral.autotune.space import open_keys
from decentral.errors import counted
from decentral.estimators import LOCAL
from decentral.experiment.error_floor import floor_follows_step, has_bias_of_delay
from decentral.kinds import kind_of
from decentral.loop import Setup
from decentral.problems.consensus import Consensus
from decentral.problems.quadratic import Quadratic

MAX_RESTARTS, STRONG_RESTARTS = 3, 5
"""The most restarts, and those under strong compression."""
SEARCH_SECONDS = 3.6
"""The budget of complete runs, in the counted seconds of `prices`."""
LEAST_ROUNDS, LEAST_PASSES = 16_000, 500
"""Trials run on the problem if the budget pays for these rounds, and with variance reduction for these passes over the data."""
LEAST_NOISY_ROUNDS = 2700
"""The same with `sgd`, whose noise the surrogate lacks."""
GRADIENT_SECONDS = 2e-3
"""The highest price of a pass over the data for trials with `sgd`, and for a check of the surrogate's values."""
MIXING_ROUNDS = 400
"""The rounds of a trial that only looks for stable mixing."""
MAX_SAMPLED_ENTRIES = 20_000_000
"""The most entries of the data matrix X for trials on the problem, which need all of it on rank 0."""
MAX_MODEL_ENTRIES = 1 << 20
"""The most entries of all agents' models that rank 0 simulates. Beyond that, trials run on the ranks."""
MAX_SCORED_AGENTS = 1024
"""The largest graph that gets long trials on the ranks."""
LARGE_ROUNDS = 40
"""The rounds of a trial on a large problem whose L is known."""
TELLING_PASSES = 3
"""Until variance reduction has passed over the samples this often, a trial measures its early noise."""
REFINING_TRIALS, REFINING_ROUNDS, REFINING_GRADIENTS = 9, 300, 1500
"""The budget of `climb`, the rounds of its trials, and their most gradients per agent if a round has many local steps."""
STRONG_ROUNDS = 200
"""The rounds under strong compression if the run has a target. Longer trials favor steps that reach it later."""
SHORT_RUN = 100
"""A run with fewer rounds gets fewer trials on the ranks, because shorter ones would show nothing."""


class Place(Enum):
    """Where trials run."""

    PROBLEM = "on the problem in one process"
    SURROGATE = "on a quadratic model"
    RANKS = "on the ranks"


@dataclass(frozen=True)
class Plan:
    """How a run gets the values of its step sizes on "auto". Without a `place`, they are those of the formulas.

    Attributes:
        keys: Those that the trials vary.
        seconds: The budget of complete runs on the problem, in the counted seconds of `prices`; see `search`.
        trials: The budget of `climb`, which serves networks, consensus, and nonsmooth or large problems.
        rounds: The round in which the trials' errors are compared, or 0 if they run to the target whatever the run's length.
        holds_step: Whether the step size stays that of the formulas, and the trials only look for stable mixing.
        has_noise_floor: Whether the gradients are those of `sgd`.
        may_check: Whether trials on the surrogate may be followed by some on the problem.
        finds_rate: Whether short trials first find the learning rate, because the formulas lack their L.
        restarts: How often a run may restart with more careful values.
    """

    why: str
    place: Place | None = None
    keys: tuple[str, ...] = ()
    seconds: float = 0.0
    trials: int = 0
    rounds: int = 0
    holds_step: bool = False
    has_noise_floor: bool = False
    may_check: bool = False
    finds_rate: bool = False
    restarts: int = 0

    @property
    def counts_rounds(self) -> bool:
        """Whether the trials tell how many rounds the run needs."""
        return bool(self.seconds) and not self.holds_step and not self.has_noise_floor

    def __str__(self) -> str:
        text = "formulas"
        if self.place is not None:
            trials = f"up to {self.trials} trials of {self.rounds} rounds" if self.trials else "complete runs"
            text = f"{trials} {self.place.value} vary {', '.join(self.keys)}"
        if self.finds_rate:
            text = f"short trials on the ranks for the learning rate, then {text}"
        text += f", because {self.why}"
        if self.restarts:
            text += f"; up to {counted(self.restarts, 'restart')}"
        return text


def make_plan(setup: Setup, facts: Facts, target: Mapping[str, float]) -> Plan:
    """Return the plan for the method of a setup. `target` has the levels of the metrics at which the run ends."""
    method = method_of(setup)
    keys = open_keys(method, facts.d)
    if not keys:
        return Plan('no step size is "auto"')
    if has_long_rounds(setup):
        plan = Plan("the curvature near the optimum gives the length of a round")
    elif math.isnan(facts.L) or isinstance(setup.problem, Consensus):
        plan = _without_smoothness(setup, facts, target)
    elif reason := _why_no_trials(method, facts):
        plan = Plan(reason)
    elif setup.problem.nonsmooth_term is not None or exceeds_one_rank(setup, facts):
        plan = _without_surrogate(setup, facts)
    else:
        plan = _by_complete_runs(setup, facts, target, keys)
    plan = replace(_in_proportion(plan, setup.rounds), finds_rate=math.isnan(facts.L) and STEP in keys)

    if fragile_key(method, facts):
        return replace(plan, restarts=STRONG_RESTARTS)
    if plan.place is None and not has_long_rounds(setup):
        return plan
    return replace(plan, restarts=MAX_RESTARTS)


def has_long_rounds(setup: Setup) -> bool:
    """Whether a run has rounds = "auto", and a method with several local steps."""
    method = method_of(setup)
    return setup.rounds == UNLIMITED and "local_steps" in method.__dataclass_fields__ and method.local_steps != 1


def _in_proportion(plan: Plan, run_rounds: int | None) -> Plan:
    """Keep the trials on the ranks from taking far longer than the run."""
    if plan.place is not Place.RANKS or run_rounds is None:
        return plan
    if run_rounds >= SHORT_RUN:
        return replace(plan, rounds=min(plan.rounds, run_rounds))
    trials = plan.trials * run_rounds // SHORT_RUN
    if trials < plan.trials / 2:
        return Plan("trials would take far longer than this short run")
    return replace(plan, trials=trials, rounds=min(plan.rounds, SHORT_RUN))


def _by_complete_runs(setup: Setup, facts: Facts, target: Mapping[str, float], keys: tuple[str, ...]) -> Plan:
    """Return the plan for a smooth problem whose L is known."""
    method = method_of(setup)
    strong = is_strong(method, facts.d)
    is_sgd = facts.estimator == "sgd"
    plan = Plan("the problem is smooth", Place.PROBLEM, keys, SEARCH_SECONDS, has_noise_floor=is_sgd)
    if setup.data is not None and setup.data.shares is not None:
        plan = replace(plan, why="the samples stay on their ranks", place=Place.SURROGATE)
    elif _data_entries(setup, facts) > MAX_SAMPLED_ENTRIES:
        plan = replace(plan, why="the data set is large", place=Place.SURROGATE)
    elif not _is_affordable(setup, facts):
        may_check = not is_sgd and prices.on_problem(setup, facts).gradient <= GRADIENT_SECONDS
        plan = replace(plan, why="runs on the problem are costly", place=Place.SURROGATE, may_check=may_check)

    why_held = _why_step_is_held(setup, facts, target, plan)
    if why_held and strong and mixing_field(method):
        others = tuple(name for name in keys if name != STEP)
        return replace(plan, why=why_held, keys=others, rounds=MIXING_ROUNDS, holds_step=True, may_check=False)
    if why_held:
        return Plan(why_held)
    if is_sgd and not strong:
        plan = replace(plan, keys=(STEP, *open_ranges(method)))
    if floor_follows_step(setup) or has_bias_of_delay(setup):
        return replace(plan, rounds=setup.rounds or UNLIMITED)
    return plan


def _is_affordable(setup: Setup, facts: Facts) -> bool:
    """Whether the budget pays for enough rounds on the problem."""
    price = prices.on_problem(setup, facts)
    rounds = SEARCH_SECONDS / price.round
    if facts.estimator == "sgd":
        return rounds >= LEAST_NOISY_ROUNDS and price.gradient <= GRADIENT_SECONDS
    passes = rounds * prices.steps_of(method_of(setup), facts) * facts.batch / max(1.0, facts.samples)
    return rounds >= LEAST_ROUNDS and (not facts.stochastic or passes >= LEAST_PASSES)


def _why_step_is_held(setup: Setup, facts: Facts, target: Mapping[str, float], plan: Plan) -> str:
    """Return why complete runs cannot tell the best step size, or ""."""
    method = method_of(setup)
    if setup.schedule is not None:
        return "the step-size search assumes a constant step size"
    if facts.estimator == "sgd":
        is_free = STEP in plan.keys and method.usual_step is None and not method.personalized
        if not is_free or plan.place is Place.SURROGATE:
            return "the method has an error floor"
    elif floor_follows_step(setup) and not has_error_level(target):
        return "the method has an error floor"
    return ""


def _without_surrogate(setup: Setup, facts: Facts) -> Plan:
    """Return the plan for a problem that is nonsmooth, or too large for rank 0."""
    method = method_of(setup)
    why, place, rounds = "the problem is large", Place.RANKS, LARGE_ROUNDS
    if setup.problem.nonsmooth_term is not None:
        why = "the problem is nonsmooth"
        if not exceeds_one_rank(setup, facts) and not (setup.data and setup.data.shares):
            place, rounds = Place.PROBLEM, REFINING_ROUNDS
    if floor_follows_step(setup) or setup.schedule is not None or not is_auto(method, STEP):
        return Plan(f"{why}, so only the constant step size of an exact method is searched")
    samples = rounds * tuned_steps(method, facts) * facts.batch
    if facts.stochastic and samples < TELLING_PASSES * facts.samples:
        return Plan(f"{why}, and trials would end before they have seen the samples")
    return Plan(why, place, (STEP, *open_ranges(method)), trials=REFINING_TRIALS, rounds=rounds)


def _without_smoothness(setup: Setup, facts: Facts, target: Mapping[str, float]) -> Plan:
    """Return the plan for a neural network, another loss whose smoothness is unknown, or consensus."""
    method = method_of(setup)
    why = "the smoothness of the losses is unknown"
    if not is_small(setup, facts):
        return Plan("long trials are too costly for a task or a large model")
    if method.usual_step is not None:
        return Plan("the method has its own optimizer")
    strong = is_strong(method, facts.d)
    names = [STEP, mixing_field(method)]
    if strong:
        names = [mixing_field(method), STEP, "reference_step", "penalty"]
    if isinstance(setup.problem, Consensus):
        why = "consensus has no loss"
        names = [name for name in names if strong and name != STEP]
    own = open_ranges(method)
    keys = tuple(name for name in (*names, *own) if name in open_keys(method, facts.d))
    if not keys:
        return Plan(why)
    if len(keys) == 1 and not (strong or target or own):
        return Plan("a single step size gets long trials only if the run has a target")
    gradients_per_round = tuned_steps(method, facts) * getattr(setup.oracle.estimator, "steps", 1)
    rounds = min(REFINING_ROUNDS, max(REFINING_GRADIENTS // gradients_per_round, c.RATE_ROUNDS))
    if strong and target and not isinstance(setup.problem, Consensus):
        rounds = min(rounds, STRONG_ROUNDS)
    return Plan(why, Place.RANKS, keys, trials=REFINING_TRIALS, rounds=rounds)


def _why_no_trials(method: Method, facts: Facts) -> str:
    if is_isolated(method):
        return "the agents have no common optimum"
    if parts_of(method) > 1:
        return "the step-size search does not support parts"
    if exchanges_mean(method):
        return 'the step-size search does not support exchange = "mean"'
    if facts.estimator in LOCAL:
        return "the method has an error floor"
    if method.public:
        return "the method uses public samples, which the step-size search does not support"
    return ""


def tuned_steps(method: Method, facts: Facts) -> int:
    """Return the local steps of a round, which may depend on keys that are "auto"."""
    if math.isnan(facts.L):
        facts = facts.with_smoothness(1.0)
    return local_steps_of(method.tuned(facts))


def is_small(setup: Setup, facts: Facts) -> bool:
    """Return whether long trials are affordable. The size of a task's model says little about the cost of its gradient."""
    is_task = kind_of(setup.problem).is_task
    return not is_task and facts.agents <= MAX_SCORED_AGENTS and facts.agents * facts.d <= MAX_MODEL_ENTRIES


def exceeds_one_rank(made: Setup, facts: Facts) -> bool:
    """Return whether a search would hold too much on rank 0. The answer does not depend on the number of ranks."""
    problem = made.problem
    if isinstance(problem, Quadratic) and facts.agents * facts.d**2 > MAX_SAMPLED_ENTRIES:
        return True
    width = facts.d
    if problem.nonsmooth_term is not None:
        if _data_entries(made, facts) > c.MAX_DATA_ENTRIES:
            return True
    elif made.data is not None and made.data.shares is None:
        width = surrogate.reduced_width(problem, facts)
    return facts.agents * width > MAX_MODEL_ENTRIES


def _data_entries(setup: Setup, facts: Facts) -> float:
    """Return about how many numbers the samples of all agents have."""
    width = facts.d
    if setup.data is not None:
        width = math.prod(setup.data.dataset.X.shape[1:])
    if surrogate.has_sparse_samples(setup.problem):
        width = min(width, prices.SPARSE_ROW)
    return facts.agents * facts.samples * width
