"""The seconds of a step of a configuration, modelled on the measured links."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from decentral.algorithms.base import local_steps_of
from decentral.autotune.round_times import gradient_seconds
from decentral.cli.cluster.links import Link
from decentral.loop import Setup
from decentral.state import Array
from decentral.timing.advice import StepAdvice
from decentral.timing.links import Cluster
from decentral.timing.plan import Hardware, try_rounds


def lines(setup: Setup, measured: Sequence[Link], hosts: Sequence[str]) -> dict[str, str]:
    """Time the gradients, and return the advice of `show` by its labels. `hosts` has each rank's host. COLLECTIVE."""
    plan = try_rounds(setup).plan
    seconds = gradient_seconds(replace(setup, method=plan.turns.method)) / local_steps_of(plan.turns.method)
    most_gradients = plan.traffic.gradients * plan.turns.work.max() / plan.steps
    t_g = seconds / (most_gradients or 1)
    hardware = Hardware(cluster_of(measured, hosts, setup.hood.placement), t_g)
    basis = f"modelled on the slowest links, without encoding; a sample's gradient took {t_g:.3g} s"
    return {"time": basis} | StepAdvice(plan, hardware, setup.problem.d, setup.hood.dtype).lines()


def cluster_of(measured: Sequence[Link], hosts: Sequence[str], placement: Array) -> Cluster:
    """Return the hosts as a cluster with the slowest links between and within them. `placement` has each agent's rank."""
    _, host_of_rank = np.unique(hosts, return_inverse=True)
    within = [link for link in measured if hosts[link.ranks[0]] == hosts[link.ranks[1]]]
    between = [link for link in measured if hosts[link.ranks[0]] != hosts[link.ranks[1]]]
    return Cluster(host_of_rank[placement], *_slowest(between), *_slowest(within))


def _slowest(links: Sequence[Link]) -> tuple[float, float]:
    """Return the least bandwidth and the longest latency."""
    if not links:
        return np.inf, 0.0
    return min(link.bandwidth for link in links), max(link.latency for link in links)
