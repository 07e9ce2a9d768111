"""Faults in a user's task that would otherwise look like faults of the method."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from decentral.algorithms.parts import parts_of
from decentral.errors import listing
from decentral.estimators import LOCAL, Oracle
from decentral.estimators.oracle import adapt
from decentral.loop import Setup
from decentral.metrics.rows import Metrics
from decentral.metrics.running_statistics import own_samples, pooled
from decentral.networks.tensors import tensor_of
from decentral.runner.outcome import Ending, Reason
from decentral.state import Agents, Array, aligned_copy

NO_STEP = 1e-30
"""With this step size, a local optimizer stays at its start."""
APART = 0.1
"""A buffer is examined if the agents' distance from its mean is above this share of their norm."""
WORSE = 0.2
"""Its mean is meaningless if it raises the training loss by more than this share."""


def with_true_cause(ending: Ending, setup: Setup) -> Ending:
    """Return another ending if a NaN came from a batch, and not from the method. COLLECTIVE.

    A batch is to blame if its gradient is not finite at the starting point either.
    """
    if ending.reason is not Reason.NON_FINITE:
        return ending
    hood = setup.hood
    first_round = np.full(hood.graph.n_agents, np.inf)
    last = ending.round - setup.first
    # A part of the model that the batch has spoiled may be sent some rounds later.
    first_round[hood.agents] = _first_bad_rounds(setup, range(max(last - parts_of(setup.method), 0), last + 1))
    first_round = -hood.max(-first_round)
    if np.isinf(first_round).all():
        return ending
    k = setup.first + int(first_round.min())
    why = (
        f"round {k}: the loss or its gradient is NaN or infinite for a batch of agent {hood.graph.ids[first_round.argmin()]}, "
        "also at the initial model. So the cause is a sample or the loss function. If a batch may have nothing to average "
        "over, return the number of its items from Task(weight=...): a batch of weight 0 is skipped"
    )
    return Ending(Reason.BAD_BATCH, ending.round, why)


def _first_bad_rounds(setup: Setup, rounds: range) -> Array:
    """Return for each local agent the first of these rounds with such a batch, or infinity."""
    hood = setup.hood
    estimator: Any = setup.oracle.estimator
    if estimator.name in LOCAL:
        estimator = replace(estimator, step_size=NO_STEP)
    oracle = Oracle(setup.oracle.problem, estimator, hood.agents, setup.oracle.seed)
    adapt(oracle, setup.method)
    x = hood.give(aligned_copy(setup.start))
    memory = oracle.init(x)
    found = np.full(hood.n, np.inf)
    for k in rounds:
        oracle.begin(memory, x, k)
        for t in range(int(oracle.steps_per_round)):
            is_finite = tensor_of(oracle(memory, x, k, t)).isfinite().all(dim=1).tolist()
            found[np.logical_not(is_finite)] = k
            if not all(is_finite):
                return found
    return found


def buffer_warnings(
    setup: Setup, metrics: Metrics, statistics: Array | None, mean_of: Callable[[], Array]
) -> list[str]:
    """Warn of buffers whose mean harms the mean model, such as a codebook that each agent has filled. COLLECTIVE.

    `statistics` has the buffers of the local agents, and `mean_of` returns the mean (1, d) of all parameters.
    """
    problem: Any = setup.problem
    hood, buffers = setup.hood, problem.training_mode
    places = buffers.beside_batch_norm()
    if statistics is None or not places:
        return []
    has_changed = any((statistics[:, place] != buffers.start[place]).any() for place in places.values())
    if not hood.max(np.array([float(has_changed)]))[0]:
        return []
    averaged = pooled(buffers, statistics, hood.sum, own_samples(problem))
    names = _far_apart(statistics, averaged, places, hood.sum)
    if not names:
        return []
    parameters = mean_of()[0]
    with_mean = metrics.objective.training_loss(np.append(parameters, averaged.astype(parameters.dtype))[None])
    own_losses = 0.0
    for own, row in zip(problem.merged(), statistics, strict=True):
        mixed = averaged.astype(parameters.dtype)
        for name in names:
            mixed[places[name]] = row[places[name]]
        own_losses += own.loss_sums(np.append(parameters, mixed)[None])[0]
    with_own = float(hood.sum(np.array([own_losses]))[0]) / hood.graph.n_agents
    if not with_mean > with_own + WORSE * abs(with_own):
        return []
    return [
        f"the agents' buffers {listing(names, 4)} differ, and their mean fits no agent: the mean model has the training loss "
        f"{with_mean:.3g}, and {with_own:.3g} with each agent's own buffers. Make such a buffer an nn.Parameter that the "
        'loss trains, or take one agent\'s model: decentral export --agent 0, with record.final = "agents"'
    ]


def _far_apart(
    statistics: Agents, averaged: Array, places: dict[str, slice], total: Callable[[Array], Array]
) -> list[str]:
    """Return the buffers in which the agents differ much, the largest first. COLLECTIVE."""
    own = np.zeros((len(places), 2))
    for row, place in zip(own, places.values(), strict=True):
        values = statistics[:, place].astype(np.float64)
        row[:] = np.square(values - averaged[place]).sum(), np.square(values).sum()
    distances, norms = total(own).T
    names = [name for name, is_apart in zip(places, distances > APART**2 * norms, strict=True) if is_apart]
    return sorted(names, key=lambda name: places[name].start - places[name].stop)
