"""The plan for a run's step sizes: where trials run, what they score, which keys vary, their budget, the restarts, and why.

`make_plan` alone decides this. It runs no trial, and gives the same plan on any number of ranks.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from decentral.algorithms.abilities import exchanges_mean, is_isolated
from decentral.algorithms.amplifiers import STEP, fragile_key, is_strong, mixing_field
from decentral.algorithms.base import PLAIN, is_auto, local_steps_of
from decentral.algorithms.facts import Facts
from decentral.algorithms.parts import parts_of
from decentral.algorithms.run_length import UNLIMITED
from decentral.autotune import constants as c
from decentral.autotune import surrogate
from decentral.autotune.method import Method, method_of
from decentral.autotune.space import open_keys
from decentral.errors import counted
from decentral.estimators import LOCAL
from decentral.kinds import kind_of
from decentral.loop import Setup
from decentral.metrics.names import WORST
from decentral.problems.consensus import Consensus
from decentral.problems.quadratic import Quadratic

MAX_RESTARTS = 3
TRIAL_LENGTHS = (100, 300, 1000)
"""A long trial has the most of these rounds that the run has. With few lengths, similar runs share their step sizes."""
LARGE_ROUNDS = 40
"""The rounds of a trial on a large convex problem."""
TELLING_PASSES = 3
"""Until variance reduction has passed over the samples this often, a trial measures its early noise."""
SEARCH_SECONDS = 0.9
"""The budget with up to `FEW_AGENTS` agents. A search should take at most a second, and `PRICES` are inexact."""
MAX_SAMPLED_ENTRIES = 20_000_000
"""The most entries of the data matrix X for a search with stochastic gradients, which runs on all of the data."""
MAX_MODEL_ENTRIES = 1 << 20
"""The most entries of all agents' models that rank 0 simulates. Beyond that, trials run on the ranks."""
MAX_LOCAL_STEPS = 200
"""The most local steps of a search on a convex problem. Trials make them one by one, without the run's compiled call."""
SPARSE_ROW = 100
"""The number of entries that a sparse sample counts toward `MAX_SAMPLED_ENTRIES`."""
STRONG_RESTARTS = 5
"""The most restarts under strong compression."""
NOISY_ROUNDS = 300
"""The fewest rounds of a run with `sgd` whose step size is searched. Shorter runs end before the noise dominates."""
REFINING_TRIALS, REFINING_ROUNDS, REFINING_GRADIENTS = 9, 300, 1500
"""The budget of the long trials, the rounds of one, and its most gradients per agent if a round has many local steps."""


class Strategy(Enum):
    """How the candidates are found."""

    FORMULAS = auto()
    """There are none besides the method's formulas."""
    BALANCE = auto()
    """The formulas get the length of a round from the surrogate's curvature; see `workload`."""
    PATTERN = auto()
    """Short trials are extrapolated; see `pattern`."""
    GRID = auto()
    """Long trials begin with a coarse grid; see `long_trials`."""
    UNCOMPRESSED = auto()
    """`PATTERN` finds the step size for uncompressed messages, and the formulas give the other values."""
    CLIMB = auto()
    """Long trials begin with the formulas; see `climb`."""


class Place(Enum):
    """Where trials run."""

    SURROGATE = "on a quadratic model"
    ONE_PROCESS = "on the problem in one process"
    RANKS = "on the ranks"


class Goal(Enum):
    """What the trials score."""

    ROUNDS = "the fewest rounds"
    FINAL_ERROR = "the lowest final error"
    STABILITY = "stable mixing"


@dataclass(frozen=True)
class Plan:
    """How a run gets the values of its step sizes on "auto".

    Attributes:
        keys: Those that the trials vary.
        trials, rounds: The budget of long trials: the rounds of so many trials of this length.
        seconds: The budget of `Strategy.PATTERN`, in the estimated seconds of `trial.price`.
        finds_rate: Whether short trials first find the learning rate, because the formulas lack their L.
        restarts: How often a run may restart with more careful values.
        fallback: The plan that decides if these trials prove too short to tell, or too costly.
        uncompressed: If that fallback is `Strategy.UNCOMPRESSED`, the plan for the method without its compressor.
    """

    why: str
    strategy: Strategy = Strategy.FORMULAS
    place: Place | None = None
    goal: Goal | None = None
    keys: tuple[str, ...] = ()
    trials: int = 0
    rounds: int = 0
    seconds: float = 0.0
    finds_rate: bool = False
    restarts: int = 0
    fallback: Plan | None = None
    uncompressed: Plan | None = None

    @property
    def summary(self) -> str:
        """What the trials do, in a few words."""
        if self.place is None or self.goal is None:
            return "formulas"
        if self.strategy is Strategy.UNCOMPRESSED:
            return "trials without compression for the step size"
        return f"trials {self.place.value} for {self.goal.value}"

    def __str__(self) -> str:
        text = "formulas"
        if self.place and self.goal:
            budget = f"about {self.seconds:.0f} s of short trials"
            if self.trials:
                budget = f"up to {self.trials} trials of {self.rounds} rounds"
            text = f"{budget} {self.place.value} vary {', '.join(self.keys)} for {self.goal.value}"
        if self.finds_rate:
            text = f"short trials on the ranks for the learning rate, then {text}"
        text += f", because {self.why}"
        if self.fallback:
            text += f"; if {self.fallback.why}, {self.fallback.summary}"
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
        plan = Plan("the curvature near the optimum gives the length of a round", Strategy.BALANCE)
    elif not setup.problem.convex or isinstance(setup.problem, Consensus):
        plan = _without_optimum(setup, facts)
    elif reason := _why_no_trials(setup, facts):
        plan = Plan(reason)
    elif setup.problem.nonsmooth_term is not None or exceeds_one_rank(setup, facts):
        plan = _without_surrogate(setup, facts)
    else:
        plan = _with_surrogate(setup, facts, target, keys)
    plan = replace(_in_proportion(plan, setup.rounds), finds_rate=math.isnan(facts.L) and STEP in keys)
    plan = replace(plan, fallback=_fallback(plan, method, facts, setup.rounds))
    if plan.fallback is not None and plan.fallback.strategy is Strategy.UNCOMPRESSED:
        plan = replace(plan, uncompressed=make_plan(*without_compression(setup, facts), target))

    if fragile_key(method, facts):
        return replace(plan, restarts=STRONG_RESTARTS)
    if plan.strategy is Strategy.FORMULAS:
        return plan
    return replace(plan, restarts=MAX_RESTARTS)


def without_compression(setup: Setup, facts: Facts) -> tuple[Setup, Facts]:
    method = replace(method_of(setup), compressor=PLAIN)
    return replace(setup, method=method), replace(facts, compression_error=None)


def _fallback(plan: Plan, method: Method, facts: Facts, run_rounds: int | None) -> Plan | None:
    """Return the plan for the case that trials on the problem do not decide. Only running them shows that."""
    outlasts_trials = plan.goal is Goal.ROUNDS and (run_rounds or UNLIMITED) > plan.rounds
    if plan.strategy is Strategy.GRID and outlasts_trials and method.needs_slow_reference(facts):
        why = "they do not reach the target on the problem"
        return Plan(why, Strategy.UNCOMPRESSED, Place.SURROGATE, Goal.ROUNDS, (STEP,))
    if plan.place is not Place.ONE_PROCESS:
        return None
    if plan.strategy is Strategy.PATTERN and not method.floor:
        return replace(plan, why="they are too short to tell", place=Place.SURROGATE)
    if plan.strategy is not Strategy.GRID:
        return None
    why = "rounds on the problem are too costly"
    if plan.goal is Goal.ROUNDS:
        return replace(plan, why=why, place=Place.SURROGATE)
    if is_strong(method, facts.d):  # The surrogate has no sampling noise, so it cannot show the final error.
        return replace(plan, why=why, place=Place.SURROGATE, goal=Goal.STABILITY)
    return Plan(why)


def has_long_rounds(setup: Setup) -> bool:
    """Whether a run has rounds = "auto", and a method with several local steps."""
    method = method_of(setup)
    return setup.rounds == UNLIMITED and "local_steps" in method.__dataclass_fields__ and method.local_steps != 1


def _in_proportion(plan: Plan, run_rounds: int | None) -> Plan:
    """Shorten long trials to the run."""
    if not plan.trials or run_rounds is None:
        return plan
    lengths = [length for length in TRIAL_LENGTHS if length <= run_rounds]
    if not lengths:
        return Plan(f"trials would take far longer than a run of fewer than {TRIAL_LENGTHS[0]} rounds")
    if plan.strategy is Strategy.GRID and plan.goal is Goal.FINAL_ERROR:  # Its values depend on the length anyway.
        return replace(plan, rounds=min(plan.rounds, run_rounds))
    return replace(plan, rounds=min(plan.rounds, lengths[-1]))


def _with_surrogate(setup: Setup, facts: Facts, target: Mapping[str, float], keys: tuple[str, ...]) -> Plan:
    method = method_of(setup)
    strong = is_strong(method, facts.d)
    is_private = setup.data is not None and setup.data.shares is not None
    fits = _data_entries(setup, facts) <= MAX_SAMPLED_ENTRIES
    long_place = Place.ONE_PROCESS
    if is_private or (facts.stochastic and not fits):
        long_place = Place.SURROGATE
    long = Plan("", Strategy.GRID, long_place, Goal.ROUNDS, keys, c.LONG_TRIALS, TRIAL_LENGTHS[-1])
    levels = levels_of(target).keys()

    if setup.schedule is not None:
        why = "the step-size search assumes a constant step size"
    elif facts.estimator == "sgd" or (method.floor and not levels & aimed_metrics(method, facts)):
        why = "the method has an error floor"
    elif strong and not method.floor:
        return replace(long, why="strong compression can diverge late")
    else:
        short = Plan("", Strategy.PATTERN, Place.SURROGATE, Goal.ROUNDS, keys, seconds=seconds(facts.agents))
        if not facts.stochastic:
            return replace(short, why="the problem is smooth and convex")
        if is_private:
            return replace(short, why="the gradient of a minibatch would reveal its samples")
        if fits:
            both = 2 * short.seconds  # The surrogate may have to decide afterwards.
            return replace(short, place=Place.ONE_PROCESS, seconds=both, why="sampling noise limits the step size")
        return replace(short, why="the data set is too large for trials with minibatches")

    is_free = STEP in keys and setup.schedule is None and method.usual_step is None and not method.personalized
    is_measured = levels <= {"grad_norm_sq", "gap"} and long_place is Place.ONE_PROCESS
    if is_free and is_measured and facts.estimator == "sgd" and (setup.rounds or 0) >= NOISY_ROUNDS:
        if not strong:
            keys = (STEP,)
        return replace(long, why=why, goal=Goal.FINAL_ERROR, keys=keys)
    if strong and mixing_field(method):
        others = tuple(name for name in keys if name != STEP)
        return replace(long, why=why, goal=Goal.STABILITY, keys=others, rounds=c.STABILITY_HORIZON)
    return Plan(why)


def _without_surrogate(setup: Setup, facts: Facts) -> Plan:
    """Return the plan for a convex problem that is nonsmooth, or too large for rank 0."""
    method = method_of(setup)
    why, place, rounds = "the problem is large", Place.RANKS, LARGE_ROUNDS
    if setup.problem.nonsmooth_term is not None:
        why = "the problem is nonsmooth"
        if not exceeds_one_rank(setup, facts) and not (setup.data and setup.data.shares):
            place, rounds = Place.ONE_PROCESS, REFINING_ROUNDS
    if method.floor or facts.estimator == "sgd" or setup.schedule is not None or not is_auto(method, STEP):
        return Plan(f"{why}, so only the constant step size of an exact method is searched")
    samples = min(rounds, setup.rounds or rounds) * tuned_steps(method, facts) * facts.batch
    if facts.stochastic and samples < TELLING_PASSES * facts.samples:
        return Plan(f"{why}, and trials would end before they have seen the samples")
    return Plan(why, Strategy.CLIMB, place, Goal.FINAL_ERROR, (STEP,), REFINING_TRIALS, rounds)


def _without_optimum(setup: Setup, facts: Facts) -> Plan:
    """Return the plan for a neural network, another nonconvex loss, or consensus."""
    method = method_of(setup)
    why = "the losses are not known to be smooth and convex"
    if not is_small(setup, facts):
        return Plan("long trials are too costly for a task or a large model")
    if method.usual_step is not None:
        return Plan("the method has its own optimizer")
    names = []
    if is_strong(method, facts.d):
        names = [mixing_field(method), STEP, "reference_step", "penalty"]
    elif not math.isnan(facts.L):
        names = [STEP]
    if isinstance(setup.problem, Consensus):
        why = "consensus has no loss"
        names = [name for name in names if name != STEP]
    keys = tuple(name for name in names if name in open_keys(method, facts.d))
    if not keys:
        return Plan(why)
    gradients_per_round = tuned_steps(method, facts) * getattr(setup.oracle.estimator, "steps", 1)
    rounds = min(REFINING_ROUNDS, max(REFINING_GRADIENTS // gradients_per_round, c.RATE_ROUNDS))
    return Plan(why, Strategy.CLIMB, Place.RANKS, Goal.FINAL_ERROR, keys, REFINING_TRIALS, rounds)


def _why_no_trials(setup: Setup, facts: Facts) -> str:
    method = method_of(setup)
    if is_isolated(method):
        return "the agents have no common optimum"
    if parts_of(method) > 1:
        return "the step-size search does not support parts"
    if exchanges_mean(method):
        return 'the step-size search does not support exchange = "mean"'
    if math.isnan(facts.L):
        return "the losses are not known to be smooth and convex"
    if facts.estimator in LOCAL:
        return "the method has an error floor"
    if method.public:
        return "the method uses public samples, which the step-size search does not support"
    if facts.agents > c.MAX_AGENTS:
        return f"the step-size search supports at most {c.MAX_AGENTS} agents"
    has_fixed_steps = "local_steps" in method.__dataclass_fields__ and isinstance(method.local_steps, int)
    if has_fixed_steps and local_steps_of(method) > MAX_LOCAL_STEPS:
        return f"trials with more than {MAX_LOCAL_STEPS} local steps would take too long"
    return ""


def tuned_steps(method: Method, facts: Facts) -> int:
    """Return the local steps of a round, which may depend on keys that are "auto"."""
    if math.isnan(facts.L):
        facts = facts.with_smoothness(1.0)
    return local_steps_of(method.tuned(facts))


def is_small(setup: Setup, facts: Facts) -> bool:
    """Return whether long trials are affordable. The size of a task's model says little about the cost of its gradient."""
    is_task = kind_of(setup.problem).is_task
    return not is_task and facts.agents <= c.MAX_AGENTS and facts.agents * facts.d <= MAX_MODEL_ENTRIES


def seconds(agents: int) -> float:
    """Return the budget of a search, in the estimated seconds of `trial.price`."""
    return float(SEARCH_SECONDS * max(1.0, agents / c.FEW_AGENTS) ** c.BUDGET_EXPONENT)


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
        width = min(width, SPARSE_ROW)
    return facts.agents * facts.samples * width


def aimed_metrics(method: Method, facts: Facts) -> tuple[str, ...]:
    """The metrics that a search can aim at. The gap may be known only on the surrogate, which has no sampling noise."""
    samples_clients = bool(method.floor) and bool(getattr(method, "clients", 0))
    return ("grad_norm_sq",) if facts.stochastic or samples_clients else ("grad_norm_sq", "gap")


def levels_of(target: Mapping[str, float]) -> dict[str, float]:
    """Rename the worst-agent metrics of a target to those of x̄. If the target has both, keep the lower level."""
    levels = {name: level for name, level in target.items() if name not in WORST.values()}
    return levels | {name: min(target[own], target.get(name, math.inf)) for name, own in WORST.items() if own in target}
