"""From a configuration to a `Setup`: graph, weights, data, losses, F*, and a method without "auto".

Under MPI every rank runs the same code. Rank 0 computes the graph, the weights and the step sizes and broadcasts them, so that all
ranks have the same bits.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np

from decentral import host, kernels, logs
from decentral.algorithms.facts import Facts
from decentral.autotune.resolve import resolve
from decentral.autotune.restarts import Searches
from decentral.data import sparse
from decentral.errors import ConfigError
from decentral.estimators import Oracle
from decentral.experiment import Experiment, memory, starts, tasks
from decentral.experiment.assembly import Data, build_graph, without_data
from decentral.experiment.checkpoint import Checkpoint
from decentral.experiment.metrics import GAPS
from decentral.experiment.records import read_record
from decentral.experiment.site_files import SiteTable
from decentral.graph import Graph, MixingMatrix
from decentral.loop import Setup
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks, kernel_threads
from decentral.problems import Problem
from decentral.problems.reference import is_unique, optimum
from decentral.runner import checks, common_data, network, sites, task_setup
from decentral.runner.cache import MAX_DATA, Cache, cache_for
from decentral.runner.starting_points import starting_points
from decentral.runner.stored_graph import StoredGraph
from decentral.state import Array

log = logs.Logger(__name__)
OVERDETERMINED = 50
"""With at least this many samples per parameter, the optimum of a subsample is a good start for finding F*."""
MAX_CURVATURE = 1e100
STORED_GRAPH = "stored graph"
"""The key in `searches` by which the later attempts of a resumed run keep its graph."""


def setup(
    experiment: Experiment,
    *,
    ranks: Ranks | None = None,
    say: logs.Say | None = None,
    checkpoint: Checkpoint | None = None,
    optimum: bool = True,
    formulas: bool = False,
    again: int = 0,
    losses: Any = None,
) -> Setup:
    """Build what `rounds` needs: the method, the connections to the neighbors and the gradient oracle of an experiment.

    Under MPI, all ranks must call it.
    Consecutive set-ups of one process that differ only in their method share graph, data, spectrum and F*. From this call on, the
    compiled kernels use the number of threads that the configuration gives.

    Args:
        experiment: The configuration, from `load`, `parse` or `configure`.
        ranks: The processes of the run. By default, those that the launcher started.
        say: A function that receives the log messages, on rank 0.
        checkpoint: A checkpoint whose step sizes and other hyperparameters are used.
        optimum: Whether to compute the optimal value F* if the configuration records the optimality gap. This may take
            longer than the rest of the set-up.
        formulas: Whether step sizes on "auto" come from the formulas of the method instead of a search.
        again: The number of the restart, from 0 to 3, whose step sizes are used. A run restarts when its step sizes fail.
        losses: A `Problem` for the agents of this rank, in place of the tables [problem] and [data].

    Returns:
        The `Setup` to pass to `rounds`, in which every "auto" is replaced by a value.

    Raises:
        DecentralError: If the configuration or the data cannot be used. All ranks raise the same error.
    """
    ranks = ranks or Ranks.start()
    with logs.listening(logs.to_callback(say), mute=ranks.rank > 0):
        return build(
            experiment, ranks, checkpoint, with_optimum=optimum, formulas=formulas, restart=again, losses=losses
        )


@np.errstate(over="ignore", invalid="ignore")
def build(
    e: Experiment,
    ranks: Ranks,
    checkpoint: Checkpoint | None = None,
    *,
    with_optimum: bool = True,
    formulas: bool = False,
    restart: int = 0,
    losses: Problem | None = None,
    searches: dict[str, Any] | None = None,
    first_reader: bool = False,
) -> Setup:
    """Build what a run needs: its method, its connections to the neighbors and its gradient oracle. All ranks must call it.

    Args:
        e: The configuration.
        checkpoint: A checkpoint whose step sizes and other hyperparameters are used.
        with_optimum: Whether to compute the optimal value F* if the configuration records the optimality gap.
        formulas: Whether step sizes on "auto" come from the formulas of the method instead of a search.
        restart: How often the run has diverged or stalled, and was restarted. Each count selects other step sizes for "auto".
        losses: The loss functions of the graph nodes that this rank simulates, in place of the configured problem.
        searches: A dictionary that keeps the results of step-size searches between the restarts.
        first_reader: Whether to parse a data file as decentral 0.1.0 did, to continue a run that it began.
            This is implied if `checkpoint` belongs to such a run.
    """
    e = e if isinstance(e.data, SiteTable) else sites.hashed(e, ranks)
    stored = _stored_graph(e, ranks, checkpoint, restart, searches)
    if stored is not None:
        e = stored.with_order(e)
    first_reader = _uses_first_reader(e, checkpoint, first_reader)
    # A run that another version began may have other rows or another graph than new runs of the same setting.
    cache = cache_for(e, ranks) if losses is None and not first_reader and stored is None else Cache()
    kernels.use_threads(kernel_threads(e.transport.threads, ranks))
    with host.single_threaded():
        graph, weights = cache.once("network", lambda: _network(e, ranks, cache, stored))
        network.log_graph_file(e, graph)
        method, estimator = e.method()
        method = checks.with_needed_form(e, method, graph)
        method = checks.with_first_step(e, method)
        checks.check_graph(e, method, graph)
        checks.check_network(e, method)
        task = task_setup.load(e, ranks) if e.is_task and losses is None else None
        if task is not None:
            e = tasks.with_dtype(e, task)
        hood = network.neighborhood(e, ranks, graph, weights, cublas=losses is None)
        placement = hood.placement
        if losses is None and (trouble := ranks.trouble()):
            log.warning(trouble)
        if losses:
            data, problem = None, losses
        elif task is not None:
            data = None
            problem = task_setup.losses(e, task, ranks, hood, checkpoint)
        else:
            data, problem = cache.once("losses", lambda: _losses(e, ranks, hood, placement, first_reader))
        if checkpoint is not None and checkpoint.kinds and data is not None and data.dataset.name == "file":
            ranks.share(lambda: _check_same_rows(checkpoint, data))
        if problem.x0 == "model":
            host.map_large_arrays(problem.d * hood.dtype.itemsize)
        checks.check_problem(e, method, problem, data, hood)
        cache.inherit()
        constants = cache.once("constants", lambda: _constants(problem, hood, ranks))
        f_star = None
        has_value = problem.nonsmooth_term is None or problem.nonsmooth_term.has_value
        if with_optimum and set(GAPS) & set(e.metrics) and problem.convex and has_value:
            f_star = cache.once("f_star", lambda: _f_star(e, data, problem, hood, constants["mu"]))
        _drop_unfit_data(cache, e, data)
        device = hood.device
        on_device = problem if device is None else ranks.together(lambda: problem.to_device(device))
        oracle = ranks.together(lambda: Oracle(on_device, estimator, hood.agents, e.draws))
        if data is not None or task is not None:
            _note_small_agents(getattr(estimator, "batch", 0), problem, hood)
        unresolved = Setup(
            method, hood, oracle, rounds=e.rounds, problem=problem, data=data, placement=placement, f_star=f_star
        )
        if starts.is_file(e.x0) and checkpoint is None and not restart:  # A run that has begun keeps its start.
            ranks.share(lambda: starts.check_text(e.x0))
        unresolved.start = starting_points(e, unresolved, ranks)
        unresolved.schedule = None if e.schedule.is_constant else e.schedule
        facts = Facts(**ranks.share(lambda: constants | _facts(unresolved)))
        results = cache.setdefault("searches", {} if searches is None else searches)
        if not e.network.delivers_all(method):  # the cache is shared by runs on other networks
            results = results.setdefault(repr(e.network), {})
        restart = restart or (checkpoint.restart if checkpoint else 0)
        resolved = resolve(Searches(e, unresolved, facts, ranks, results), checkpoint, formulas, restart)
        if with_optimum and "distance_sq" in e.metrics:
            _add_minimizer(resolved, cache, facts)
    _check_device_and_warn(resolved, ranks)
    return resolved


def _uses_first_reader(e: Experiment, checkpoint: Checkpoint | None, requested: bool) -> bool:
    """Whether the run reads its data file as version 0.1.0 did. If so, the user is told."""
    wanted = requested or (checkpoint is not None and checkpoint.first_reader)
    if wanted and e.data.get("name") == "file":
        log.info("the run reads its data file and assigns the rows as version 0.1.0 did, with which it began")
        return True
    return False


def _drop_unfit_data(cache: Cache, e: Experiment, data: Data | None) -> None:
    """Keep the next set-up from reusing a fallback data set, or one that is too large to stay in memory."""
    if data is None:
        return
    if data.dataset.name != e.data["name"]:
        cache.clear()  # the real data set may be available next time
    elif sparse.nbytes(data.dataset.X) > MAX_DATA:
        del cache["losses"]


def _check_device_and_warn(resolved: Setup, ranks: Ranks) -> None:
    """Run the self-check of a GPU, and log the warnings of the set-up. COLLECTIVE."""
    if resolved.hood.device is not None:
        from decentral.self_check import gpu_kernels  # only runs on a GPU need it

        resolved.warnings = resolved.warnings + gpu_kernels.check_before_rounds(resolved, ranks)
    for warning in resolved.warnings:
        log.warning(warning)


def _stored_graph(
    e: Experiment, ranks: Ranks, checkpoint: Checkpoint | None, restart: int, searches: dict[str, Any] | None
) -> StoredGraph | None:
    """Return what the run has recorded about its graph file, or None if it has no such file or is new. COLLECTIVE."""
    if not e.graph.topology.startswith("file:"):
        return None
    remembered: dict[str, StoredGraph] = {} if searches is None else searches
    if checkpoint is not None and checkpoint.path.name:
        remembered[STORED_GRAPH] = StoredGraph.read(e, ranks, checkpoint)
    elif restart > 0 and searches == {}:  # a loss of agents clears `searches`
        remembered[STORED_GRAPH] = StoredGraph.read(e, ranks, None)
    return remembered.get(STORED_GRAPH)


def _check_same_rows(checkpoint: Checkpoint, data: Data) -> dict[str, Any]:
    """Refuse the checkpoint of a run that gave the rows of the same file to other agents. It suits `Ranks.share`."""
    stored = ((read_record(checkpoint.path.parents[1]) if checkpoint.path.name else None) or {}).get("data") or {}
    split = stored.get("split", data.split)
    if split != data.split:
        raise checkpoint.unusable(
            f'was computed with the split "{split}", and the rows are now assigned "{data.split}"'
        )
    return {}


def _network(e: Experiment, ranks: Ranks, cache: Cache, stored: StoredGraph | None) -> tuple[Graph, MixingMatrix]:
    """Return the graph and its weights, once rank 0 has checked that its machine has the memory for the run. COLLECTIVE.

    If the previous setting had the same graph, that object is returned, because its spectrum is known.
    """
    hosts = ranks.hosts()

    def check_memory(agents: int, arcs: float) -> None:
        memory.check(e, agents, arcs, ranks.size, hosts.count(hosts[0]))

    graph, weights = network.graph_and_weights(e, ranks, check_memory, stored.build if stored else build_graph)
    old, old_weights = cache.reuse_network(graph, weights)
    same = (old.names, old.reading, old.note) == (graph.names, graph.reading, graph.note)
    same &= repr((old.edge_attributes, old.node_attributes)) == repr((graph.edge_attributes, graph.node_attributes))
    return (old, old_weights) if same else (graph, weights)


def _losses(
    e: Experiment, ranks: Ranks, hood: Neighborhood, placement: Array, first_reader: bool
) -> tuple[Data | None, Problem]:
    """The data set and the losses on it. COLLECTIVE."""
    agents, own = hood.graph.n_agents + len(e.gone), hood.graph.ids[hood.agents]
    if not e.data:
        return None, ranks.together(lambda: without_data(e, own, agents))
    if isinstance(e.data, SiteTable):
        hosts = ranks.hosts()
        mine = sites.load(e, ranks, hood.graph, placement)
        size = hood.graph.n_agents, hood.graph.n_arcs, ranks.size, hosts.count(hosts[ranks.rank])
        ranks.together(lambda: memory.check(e, *size, mine.dataset))
        return mine, ranks.together(lambda: mine.problem(e, own))
    data = common_data.load(e, ranks, hood.graph, first_reader)
    return data, ranks.together(lambda: data.problem(e, own))


def _note_small_agents(batch: int, problem: Problem, hood: Neighborhood) -> None:
    """Log how many agents have fewer samples than one batch. COLLECTIVE."""
    if batch > 1 and (count := int(hood.sum(np.array([(problem.sizes < batch).sum()], np.float64))[0])):
        if count > 1:
            who = f"{count} of {hood.graph.n_agents} agents have fewer samples, and take"
        else:
            who = "1 agent has fewer samples, and takes"
        log.info(f"estimator.batch = {batch}: {who} all of them in each step")


def _constants(problem: Problem, hood: Neighborhood, ranks: Ranks) -> dict[str, float]:
    """L, μ and L_max over all agents, and their mean number of samples. COLLECTIVE."""

    def own() -> tuple[Array, Array, Array]:
        with suppress(np.linalg.LinAlgError):
            constants = problem.constants()
            if not constants[0].max(initial=0.0) > MAX_CURVATURE:
                return constants
        raise ConfigError("the curvature of the losses overflows: a feature or a key of [problem] is too large")

    smooth, convex, single = ranks.together(own)
    L, minus_mu, L_max = hood.max(np.array([smooth.max(), -convex.min(), single.max()], np.float64)).tolist()
    samples = hood.sum(np.array([float(problem.sizes.sum())]))
    return {"L": L, "mu": -minus_mu, "L_max": L_max, "samples": float(samples[0]) / hood.graph.n_agents}


def _f_star(e: Experiment, data: Data | None, problem: Problem, hood: Neighborhood, mu: float) -> float:
    """Compute the optimal value F*. The gradient tolerance aims at an error of 1e-17, by F(x) − F* ≤ ‖∇F(x)‖²/2μ. COLLECTIVE."""
    start = None
    if data is not None and data.rows >= OVERDETERMINED * problem.d:  # this halves the time
        start, _ = optimum(data.problem(e, hood.graph.ids[hood.agents], 8), hood, 1e-2)
    return float(optimum(problem, hood, max(1e-13, (2e-17 * max(mu, 0.0)) ** 0.5), start)[1])


def _add_minimizer(setup: Setup, cache: Cache, facts: Facts) -> None:
    """Set `x_star`, and add a warning if there may be others. COLLECTIVE."""
    setup.x_star = cache.once("x_star", lambda: optimum(setup.problem, setup.hood)[0])
    if not is_unique(setup.problem, setup.hood, setup.x_star, facts.mu, facts.L):
        setup.warnings.append(
            "the minimizer x* may not be unique, or may not exist. distance_sq is the distance to the point that the "
            'reference solver found, and need not fall to zero: give problem.l2 above 0, or use "gap"'
        )


def _facts(setup: Setup) -> dict[str, Any]:
    """Return the fields of `Facts` that describe the model's size, the graph and the estimator."""
    estimator = setup.oracle.estimator
    batch = int(getattr(estimator, "batch", 1))
    return {"d": setup.problem.d, "estimator": estimator.name, "batch": batch} | network.graph_facts(setup.hood)
