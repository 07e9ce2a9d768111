"""The keys of [network] that change gradients and messages, and the honest agents that a run with attackers measures."""

from typing import Any

import numpy as np

from decentral import logs
from decentral.algorithms.abilities import exchanges_mean
from decentral.autotune.failures import deferring_errors
from decentral.errors import ConfigError
from decentral.estimators import LOCAL, Full, Oracle
from decentral.experiment import Experiment
from decentral.experiment.error_floor import floor_reason
from decentral.experiment.named_run import NamedRun
from decentral.graph import Graph, MixingMatrix
from decentral.interventions.base import hooks_of
from decentral.loop import Setup, rounds
from decentral.neighborhood.ranks import Ranks
from decentral.problems.pooled import weights_of

log = logs.Logger(__name__)


def check(e: Experiment, method: Any, estimator: Any) -> None:
    """Raise ConfigError if the run cannot have the interventions or the attackers of its configuration."""
    key = e.network.intervening_key
    if not key:
        return
    hooks = {hook for intervention in e.network.interventions() for hook in hooks_of(intervention)}
    if e.device != "cpu":
        raise ConfigError(f'{key} works on the CPU only: set device = "cpu"')
    if e.transport.patience:
        raise ConfigError(
            f"{key} cannot be combined with transport.patience, which depends on timing: remove one of them"
        )
    if (method.common or exchanges_mean(method)) and hooks - {"gradient"}:
        raise ConfigError(
            f"{key} changes the messages between neighbors, and {method.label} averages over all agents: set "
            'algorithm.name = "lead"'
        )
    if "gradient" in hooks and estimator.name in LOCAL:
        raise ConfigError(f'{key} changes gradients, and estimator "{estimator.name}" returns displacements: use "sgd"')
    if e.network.attackers and (e.faults or e.transport.on_loss == "continue"):
        raise ConfigError(
            "network.attackers cannot be combined with lost agents: leave out faults and transport.on_loss"
        )


def try_hooks(setup: Setup) -> None:
    """Make one round, so that a method that cannot honor a hook is refused before the run. Name any floor. COLLECTIVE."""
    if not setup.interventions:
        return
    with deferring_errors(setup.hood):
        list(rounds(setup, setup.first + 1))
    if reason := floor_reason(setup):
        log.info(f"the run has an error floor: {reason}")


def honest_part(e: Experiment, run: NamedRun, setup: Setup, ranks: Ranks) -> Setup | None:
    """Return the agents that are no attackers, with their losses and without edges, or None if all are honest. COLLECTIVE."""
    attackers = e.network.attackers
    if not attackers:
        return None
    graph, hood = setup.graph, setup.hood
    _check_attackers(e, setup)
    is_honest = ~np.isin(graph.ids, attackers)
    if idle := set(range(ranks.size)) - set(hood.placement[is_honest].tolist()):
        remedy = "start fewer ranks, or name other attackers" if is_honest.any() else "name fewer"
        raise ConfigError(f"network.attackers = {attackers} leaves rank {min(idle)} without an honest agent: {remedy}")

    no_arcs = np.zeros(0, np.int64)
    honest = Graph(int(is_honest.sum()), no_arcs, no_arcs, graph.name, connected=False)
    honest.ids = graph.ids[is_honest]
    weights = MixingMatrix(honest, np.zeros(0), setup.weights.name)
    problem = ranks.together(lambda: setup.problem.some(is_honest[hood.agents]))
    honest_hood = ranks.neighborhood(honest, weights, hood.placement[is_honest], e, str(hood.dtype), run)
    problem.nonsmooth_term = setup.problem.nonsmooth_term
    if weights_of(setup.problem) is not None:
        problem.mean_size = float(honest_hood.sum(problem.sizes.sum(keepdims=True))[0]) / honest.n_agents
    return Setup(setup.method, honest_hood, Oracle(problem, Full(), honest_hood.agents))


def _check_attackers(e: Experiment, setup: Setup) -> None:
    agents = setup.graph.n_agents
    if unknown := [agent for agent in e.network.attackers if not 0 <= agent < agents]:
        raise ConfigError(f"network.attackers has agent {unknown[0]}: give numbers from 0 to {agents - 1}")
    has_private_data = setup.data is not None and setup.data.shares is not None
    if e.kind.is_task or has_private_data or setup.oracle.statistics is not None or setup.method.common:
        raise ConfigError(
            "network.attackers needs a gossip method on one data set, without a task or BatchNorm: leave it out, and let "
            "the intervention choose its agents by at.senders"
        )
