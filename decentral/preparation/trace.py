"""The metrics that a configuration asks for, as a `Metrics`."""

from __future__ import annotations

import math

from decentral.algorithms.abilities import exchanges_mean, has_one_model, is_isolated
from decentral.algorithms.base import PLAIN, compressor_of
from decentral.algorithms.cohorts import cohort_rounds_of
from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.metrics import own_metrics
from decentral.metrics.mean_model import Travel
from decentral.metrics.names import WORST
from decentral.metrics.rows import Metrics, Prices, Thinning
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import checks

FEW_AGENTS = 128
"""For a target on the worst agent, F is evaluated at about this many models per row, on average."""


def metrics_of(e: Experiment, setup: Setup, ranks: Ranks) -> Metrics:
    """Return the metrics of an attempt."""
    last_round = setup.first + setup.resolved.rounds
    if setup.data:
        evaluator = setup.data.evaluator(e, setup.problem, setup.hood)
    else:
        evaluator = e.kind.evaluator(setup.problem, setup.hood, ranks)
    mapping_step = 1.0
    if setup.facts is not None and setup.facts.L > 0:
        mapping_step = 1 / setup.facts.L
    thinning = None
    rows_per_evaluation = math.ceil(setup.graph.n_agents / FEW_AGENTS)
    if rows_per_evaluation > 1 and set(WORST.values()).isdisjoint(e.record.metrics):
        thinning = Thinning(e.target, rows_per_evaluation * setup.resolved.every, last_round)
    start = None
    if setup.first == 0:
        start = setup.start
    last_cycle = None
    if exchanges_mean(setup.method):
        last_cycle = compressor_of(setup.method) if setup.graph.n_arcs else PLAIN
    return Metrics(
        setup.problem,
        setup.hood,
        checks.columns(e, setup.problem, setup.data),
        setup.f_star,
        evaluator=evaluator,
        maximized=e.kind.maximized(setup.problem),
        keeps_mean=bool(e.record.best),
        prices=Prices(e.time.t_g, e.time.t_c, e.time.t_server, cohort_rounds_of(setup.method)),
        x_star=setup.x_star,
        own=own_metrics.load(e.record.metrics),
        mapping_step=mapping_step,
        thinning=thinning,
        is_isolated=is_isolated(setup.method),
        last_round=last_round,
        last_cycle=last_cycle,
        compares_final=not e.kind.seeks_exact_optimum and not has_one_model(setup.method),  # The agents may end apart.
        travel=Travel.of(setup.method, e.kind.has_own_test_metrics, setup.problem.d),
        start=start,
    )
