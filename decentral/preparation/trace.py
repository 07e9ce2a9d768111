"""The metrics that a configuration asks for, as a `Metrics`."""

import math

from decentral.algorithms.abilities import exchanges_mean, has_one_model, is_isolated
from decentral.algorithms.base import PLAIN, compressor_of
from decentral.algorithms.cohorts import cohort_rounds_of
from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.metrics import own_metrics
from decentral.metrics.mean_model import Travel
from decentral.metrics.names import WORST
from decentral.metrics.objective import Objective
from decentral.metrics.rows import Metrics, Prices
from decentral.metrics.shared_models import SharedModels
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import checks

FEW_AGENTS = 128
"""For a target on the worst agent, F is evaluated at about this many models per row, on average."""


def metrics_of(e: Experiment, setup: Setup, ranks: Ranks) -> Metrics:
    """Return the metrics of an attempt."""
    traffic = setup.hood
    setup = setup.measured
    last_round = setup.first + setup.resolved.rounds
    evaluated = setup.evaluated_problem
    if setup.data:
        evaluator = setup.data.evaluator(e, evaluated, setup.hood)
    else:
        evaluator = e.kind.evaluator(setup.problem, setup.hood, ranks)
    mapping_step = 1.0
    if setup.facts is not None and setup.facts.L > 0:
        mapping_step = 1 / setup.facts.L
    start = None
    if setup.first == 0:
        start = setup.start
    last_cycle = None
    if exchanges_mean(setup.method):
        last_cycle = compressor_of(setup.method) if setup.graph.n_arcs else PLAIN
    travel = Travel.of(setup.method, e.kind.is_task, setup.problem.d)
    return Metrics(
        Objective(setup.problem, setup.hood, setup.f_star, setup.x_star, mapping_step, evaluated),
        SharedModels(
            setup.problem, setup.hood, last_round=last_round, last_cycle=last_cycle, travel=travel, start=start
        ),
        checks.columns(e, setup.problem, setup.data),
        evaluator=evaluator,
        traffic=traffic,
        maximized=e.kind.maximized(setup.problem),
        keeps_mean=bool(e.record.best),
        prices=Prices(e.time.t_g, e.time.t_c, e.time.t_server, cohort_rounds_of(setup.method)),
        own=own_metrics.load(e.record.metrics),
        worst_every=_worst_every(e, setup),
        is_isolated=is_isolated(setup.method),
        compares_final=not e.kind.seeks_exact_optimum and not has_one_model(setup.method),  # The agents may end apart.
    )


def _worst_every(e: Experiment, setup: Setup) -> int:
    """Return `Metrics.worst_every`. In the other rows, `Stopping` evaluates as many agents as the target needs."""
    if set(WORST.values()) & {*e.record.metrics, e.record.best}:
        return 1
    if e.has_auto_rounds:
        return 0
    if setup.graph.n_agents <= FEW_AGENTS:
        return 1
    return math.ceil(setup.graph.n_agents / FEW_AGENTS) * setup.resolved.every
