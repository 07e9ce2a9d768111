"""From a configuration to a `Setup`: graph, weights, data, losses, F*, and a method without "auto".

Under MPI every rank runs the same code. Rank 0 computes the graph, the weights and the step sizes and broadcasts them, so that all
ranks have the same bits.
"""

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from decentral import host, kernels, logs
from decentral.algorithms.base import open_choices
from decentral.algorithms.facts import Facts, graph_facts
from decentral.algorithms.run_length import ResolvedRun
from decentral.autotune.draft import COMPONENTS
from decentral.autotune.resolve import kept_parameters, resolve
from decentral.autotune.searches import Searches
from decentral.data import sparse
from decentral.errors import ConfigError, DecentralError, Notice, Topic
from decentral.estimators import Oracle, site_batches
from decentral.estimators.sampling import by_smoothness, tickets_of
from decentral.estimators.scaled import gradient_factors
from decentral.estimators.training import least_batch
from decentral.experiment import Experiment, defaults, epochs, memory, own_data, starts
from decentral.experiment.assembly import Data, build_graph
from decentral.experiment.defaults import Default
from decentral.experiment.from_python import as_experiment
from decentral.experiment.named_run import NamedRun
from decentral.experiment.schema import Top
from decentral.experiment.spacing import record_every
from decentral.graph import Graph, MixingMatrix
from decentral.loop import Setup
from decentral.metrics.names import GAPS, VANISHING
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Comm, Ranks, binding_warning, kernel_threads
from decentral.preparation import (
    checks,
    communication,
    extrapolation,
    inputs,
    interventions,
    objective,
    preconditioning,
    same_code,
    sites,
)
from decentral.preparation.cache import MAX_DATA, Cache, cache_for
from decentral.preparation.graph_migration import StoredGraph
from decentral.preparation.losses import Losses, is_large, of_rank
from decentral.preparation.reading import Reading
from decentral.preparation.settings import Settings, length_of, settle, with_rows, work_of
from decentral.preparation.starting_points import starting_points, unify_start
from decentral.problems import Problem
from decentral.problems.on_device import evaluated
from decentral.problems.pooled import with_mean_size
from decentral.problems.reference import is_unique, optimum
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.run_record import AttemptEntry

log = logs.Logger(__name__)
OVERDETERMINED = 50
"""With at least this many samples per parameter, the optimum of a subsample is a good start for finding F*."""
MAX_CURVATURE = 1e100


def setup(
    experiment: Experiment | str | Path | dict[str, Any],
    *,
    ranks: Ranks | Comm | None = None,
    say: logs.Say | None = None,
    checkpoint: Checkpoint | None = None,
    optimum: bool = True,
    formulas: bool = False,
    again: int = 0,
    losses: Any = None,
) -> Setup:
    """Build what `rounds` needs: the method, the connections to the neighbors and the gradient oracle of an experiment.

    Under MPI, all of `ranks` must call it.
    Consecutive set-ups of one process that differ only in their method share graph, data, spectrum and F*. From this call on, the
    compiled kernels use the number of threads that the configuration gives.

    Args:
        experiment: An `Experiment`, the path of a configuration file, or a dictionary, as in `run`.
        ranks: An mpi4py communicator whose ranks make the run, such as ``MPI.COMM_SELF`` or the result of ``Split``.
            Only they call this function. The run's messages use a duplicate, so they never meet the script's own.
            By default, all ranks that the launcher started.
        say: A function that receives the log messages, on rank 0.
        checkpoint: A checkpoint whose step sizes and other hyperparameters are used.
        optimum: Whether to compute the optimal value F* if the configuration records the optimality gap. This may take
            longer than the rest of the set-up.
        formulas: Whether step sizes on "auto" come from the formulas of the method instead of a search.
        again: The number of the restart, from 0 on, whose step sizes are used. A run restarts when its step sizes fail.
        losses: A `Problem` for the agents of this rank, in place of the tables [problem] and [data].

    Returns:
        The `Setup` to pass to `rounds`, in which every "auto" is replaced by a value.

    Raises:
        DecentralError: If the configuration or the data cannot be used. All ranks raise the same error.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> setup = decentral.setup(experiment)
        >>> setup.graph.n_agents, setup.method.step_size > 0
        (4, True)
    """
    ranks = Ranks.of(ranks)
    experiment = as_experiment(experiment)
    ranks.meet()
    with logs.listening(logs.to_callback(say), mute=ranks.rank > 0):
        built = build(
            experiment, ranks, checkpoint, with_optimum=optimum, formulas=formulas, restart=again, losses=losses
        )
    if defaults.has_default_target(experiment):  # No target ends the user's own loop.
        return built.amended(rounds=Top().rounds)
    return built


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
    keep_graph: bool = False,
) -> Setup:
    """Make both stages of the set-up, `load_problem` and `complete`. The last two arguments are a `Reading`. COLLECTIVE."""
    run = sites.hashed(e, ranks)
    reading = Reading(first_reader, graph_folder=run.folder if keep_graph else None)
    if checkpoint is not None:
        reading = Reading.of(e, checkpoint)
    loaded = load_problem(run, ranks, checkpoint, reading, with_optimum=with_optimum, losses=losses)
    with closed_on_error(loaded.setup):
        return complete(loaded, checkpoint, formulas=formulas, restart=restart, searches=searches)


@contextmanager
def closed_on_error(resource: Neighborhood | Setup) -> Iterator[None]:
    """Free a communicator after an error that all ranks raise, because a script may catch it and go on."""
    try:
        yield
    except DecentralError:
        resource.close()
        raise


@dataclass(frozen=True)
class Loaded:
    """The first stage of a set-up. It has what the choice of a checkpoint needs, and no search has run.

    Attributes:
        experiment: The configuration of the agents that remain of `run`, as the release that began it reads their data.
            With `newton_finish`, its target is in the unit of the labels.
        weighting: The value of data.weighting that the losses should have.
        setup: Its method still has "auto", and it lacks the starting points and the length.
        sizes: The number of samples of every agent, shape (N,).
        warnings: What this stage has logged, and the run must record.
    """

    run: NamedRun
    experiment: Experiment
    weighting: Default
    ranks: Ranks
    setup: Setup
    facts: Facts
    sizes: Array
    cache: Cache
    with_optimum: bool
    warnings: list[str]

    def resolved(self, parameters: dict[str, Any]) -> ResolvedRun:
        """Resolve the run, given these values for "auto". Local steps that they leave open have their defaults."""
        method: Any = self.setup.method
        numbers = {name: value for name, value in parameters.items() if name not in COMPONENTS}
        method = dataclasses.replace(method, **open_choices(method) | numbers)
        if self.experiment.epochs and epochs.has_open_steps(method):
            method = method.tuned(self.facts if self.facts.L > 0 else self.facts.with_smoothness(1.0))
        dtype = str(self.setup.hood.dtype)
        return length_of(self.experiment, dtype, method, self.setup.oracle.estimator, self.sizes.tolist())

    def settings(
        self, setup: Setup, checkpoint: Checkpoint | None = None, is_fit: bool = False, other_bytes: float = 0.0
    ) -> Settings:
        """Return the settings of the `setup` that `complete` has made of this, with the same checkpoint."""
        work = work_of(self.experiment, setup, self.facts, checkpoint, is_fit)
        settings = settle(self.run, self.experiment, setup, self.weighting, work, other_bytes)
        if settings.spacing.every > setup.resolved.every:
            log.info(settings.spacing.notice)
        return settings


@np.errstate(over="ignore", invalid="ignore")
def load_problem(
    run: NamedRun,
    ranks: Ranks,
    checkpoint: Checkpoint | None,
    reading: Reading,
    *,
    remaining: Experiment | None = None,
    with_optimum: bool = True,
    losses: Problem | None = None,
) -> Loaded:
    """Build the graph, the connections to the neighbors, the losses and the gradient oracle. COLLECTIVE.

    Args:
        checkpoint: The checkpoint that the run may continue from.
        remaining: The configuration of the remaining agents, if the run has lost some.
        with_optimum: Whether to compute the optimal value F* if the configuration records the optimality gap.
        losses: The loss functions of the graph nodes that this rank simulates, in place of the configured problem.
    """
    e = reading.applied(remaining or run.experiment)
    stored = None
    if reading.graph_folder is not None:
        stored = StoredGraph.read(e, reading.graph_folder, ranks, checkpoint)
        e = stored.with_order(e)
    # A run that another version began may have other rows or another graph than new runs of the same setting.
    cache = Cache()
    keeps_coordinates = reading.coordinates is not None or reading.is_continued
    if losses is None and not reading.first_reader and stored is None and not keeps_coordinates:
        cache = cache_for(e, run, ranks, _variant_of_losses(e))
    kernels.use_threads(kernel_threads(e.transport.threads, ranks))
    workers = 0
    if e.kind.is_task:
        workers = e.problem_keys.workers
    if warning := binding_warning(kernels.threads, ranks, workers):
        log.warning(Notice.of(Topic.SPEED, warning))

    with host.single_threaded(), logs.collecting_warnings() as logged, ExitStack() as cleanup:
        # The graph, and the method on it.
        graph, weights = cache.once("graph", lambda: _graph_and_weights(e, ranks, cache, stored))
        communication.log_graph_file(e, graph)
        method, estimator = _checked_method(e, graph)
        checks.check_weights(e, method, weights)

        # The connections to the neighbors, and the local losses. The user's code must find the rank's GPU selected.
        device = communication.choose_device(e, ranks, for_problem=losses is None)
        if losses is None:
            source = e.kind.load(e, ranks)
            run = same_code.require(run, ranks)  # Loading may have extended the import path.
            e = objective.by_format(e, run.sites, graph, ranks)
            weighting = objective.weighting(e, source)
            hood = communication.neighborhood(e, ranks, graph, weights, device, e.kind.dtype(e, source), run)
            cleanup.enter_context(closed_on_error(hood))
            if trouble := ranks.trouble():
                log.warning(Notice.of(Topic.SPEED, trouble))
            by_samples = weighting.value == "samples" and not checks.why_unweighted(method)
            local = cache.once("losses", lambda: of_rank(e, run.sites, source, ranks, hood, reading, by_samples))
        else:
            run = same_code.require(run, ranks)
            hood = communication.neighborhood(e, ranks, graph, weights, device, e.dtype, run)
            cleanup.enter_context(closed_on_error(hood))
            local = Losses(None, losses)
            weighting = defaults.value_of(e, "data.weighting")
        problem = local.problem
        preconditioning.announce(e, local.data)
        unify_start(e, problem, ranks)
        checks.check_problem(e, method, problem, local.data, hood)

        on_device = _on_device(problem, hood, ranks)

        # What is known about the optimum.
        solved = evaluated(problem, on_device) if is_large(local.data) else problem
        cache.inherit()
        curvatures = cache.once("constants", lambda: _curvatures(solved, ranks))
        if by_smoothness(estimator):
            curvatures = *curvatures[:2], tickets_of(problem).smoothness
        constants: dict[str, Any] = _constants(curvatures, method, problem, hood)
        warnings = local.warnings
        for warning in warnings:  # F* and the search may take long on such features.
            log.warning(warning)
        f_star = None
        needs_f_star = with_optimum and _needs_f_star(e, problem)
        if needs_f_star and not e.network.attackers:
            f_star = cache.once("f_star", lambda: _f_star(e, local.data, solved, hood, constants["mu"]))
        _drop_unfit_data(cache, e, local.data)

        sizes = np.zeros(graph.n_agents, np.int64)
        sizes[hood.agents] = problem.sizes
        sizes = hood.sum(sizes)
        e = msgspec.structs.replace(e, target=_absolute_target(run.experiment, problem, sizes, hood))
        if losses is None:
            if weighting.value == "samples":
                checks.check_weighting(e, method, problem, sizes)
            if checkpoint is None:
                own_data.require_intercept(e)
        everybody = graph.n_agents + len(e.gone)
        estimator = site_batches.for_agents(estimator, graph.ids, everybody, sizes.tolist(), least_batch(problem))
        has_unequal_batches = site_batches.has_site_batches(estimator) and np.ptp(estimator.batch) > 0
        if has_unequal_batches and (bias := checks.bias_of_small_batches(method, estimator, problem)):
            log.warning(bias)
        if checkpoint is None and getattr(site_batches.with_largest_batch(estimator), "batch", 0) == 1:
            ranks.together(problem.refuse_single_samples)
        oracle = _oracle(e, on_device, estimator, hood, ranks)
        schedule = None if e.schedule.is_constant else e.schedule
        setup = Setup(
            method,
            hood,
            oracle,
            problem=problem,
            data=local.data,
            placement=hood.placement,
            f_star=f_star,
            schedule=schedule,
            interventions=e.network.delays(),
        )
        extrapolation.check(e, setup)
        setup = _with_honest_part(e, run, setup, ranks, constants["mu"] if needs_f_star else None)
        facts = Facts(**ranks.share(lambda: constants | _facts(setup)))
        warnings = list(dict.fromkeys(warnings + logged))
        return Loaded(run, e, weighting, ranks, setup, facts, sizes, cache, with_optimum, warnings)


@np.errstate(over="ignore", invalid="ignore")
def complete(
    loaded: Loaded,
    checkpoint: Checkpoint | None = None,
    *,
    formulas: bool = False,
    restart: int = 0,
    searches: dict[str, Any] | None = None,
    history: Sequence[AttemptEntry] = (),
    saves_time: bool = False,
) -> Setup:
    """Add the starting points, and values in place of "auto". COLLECTIVE.

    Args:
        checkpoint: A checkpoint whose step sizes and other hyperparameters are used.
        formulas: Whether step sizes on "auto" come from the formulas of the method instead of a search.
        restart: How often the run has diverged or stalled, and was restarted. Each count selects other step sizes for "auto".
        searches: A dictionary that keeps the results of step-size searches between the restarts.
        history: The earlier attempts of the run.
        saves_time: Whether a run that extrapolates may take more rounds to save processor time.
    """
    e, ranks, setup = loaded.experiment, loaded.ranks, loaded.setup
    if checkpoint is not None:
        restart = restart or checkpoint.restart
        history = history or checkpoint.attempts
    with host.single_threaded():
        if starts.is_file(e.x0) and checkpoint is None and not restart:  # A run that has begun keeps its start.
            ranks.share(lambda: starts.check_text(e.x0))
        setup = setup.amended(start=starting_points(e, setup, ranks))

        resolved = loaded.resolved(kept_parameters(e, setup.method, checkpoint))
        first = checkpoint.first if checkpoint is not None else 0
        setup = _with_length(setup, resolved, e, first)
        results = _search_results(e, setup.method, loaded.cache, searches)
        unresolved = Searches(e, loaded.run, setup, loaded.facts, ranks, results)
        setup = resolve(unresolved, checkpoint, formulas, restart, history)
        if saves_time and (values := extrapolation.shorter_round(e, setup, loaded.sizes, restart)):
            setup = resolve(_with_given(unresolved, values), checkpoint, formulas, restart, history)
        setup = setup.amended(interventions=e.network.interventions(), attackers=tuple(e.network.attackers))
        interventions.try_hooks(setup.amended(schedule=None))
        setup = setup.amended(extrapolate_every=extrapolation.block(e, setup, loaded.sizes, restart))
        if e.epochs and epochs.has_open_steps(loaded.setup.method):  # "auto" has chosen the length of an epoch.
            resolved = loaded.resolved(setup.parameters)
        spacing = record_every(e, resolved.rounds, work_of(e, setup, loaded.facts, checkpoint, is_fit=saves_time))
        if spacing.notice:
            log.info(spacing.notice)
        setup = _with_length(setup, with_rows(resolved, spacing), e, first)
        warnings = list(setup.warnings)
        if e.epochs:
            warnings += epochs.coverage_warnings(e, setup, loaded.sizes.tolist())
        if loaded.with_optimum and "distance_sq" in e.metrics:
            x_star, doubts = _minimizer(setup.measured, Cache() if setup.attackers else loaded.cache, loaded.facts)
            setup = setup.amended(x_star=x_star)
            warnings += doubts
    if setup.hood.device is not None:
        from decentral.self_check import gpu_kernels  # only runs on a GPU need it

        warnings += gpu_kernels.check_before_rounds(setup, ranks)
    for warning in warnings:
        log.warning(warning)
    return setup.amended(warnings=loaded.warnings + warnings)


def _with_honest_part(e: Experiment, run: NamedRun, setup: Setup, ranks: Ranks, mu: float | None) -> Setup:
    """Add the honest agents of a run with attackers, and their F* if the strong convexity `mu` is given. COLLECTIVE."""
    honest = interventions.honest_part(e, run, setup, ranks)
    if honest is None:
        return setup
    f_star = None if mu is None else _f_star(e, None, honest.problem, honest.hood, mu)
    return setup.amended(honest=honest, f_star=f_star)


def _absolute_target(e: Experiment, problem: Any, sizes: Array, hood: Neighborhood) -> dict[str, float]:
    """With `newton_finish`, the errors of a regression are relative to the mean square of its labels. COLLECTIVE."""
    target = e.target
    if not e.newton_finish or problem.targets != "numbers":
        return target
    squares = hood.sum(np.square(problem.y, dtype=np.float64).sum(keepdims=True))
    factor = float(squares[0] / sizes.sum()) or 1.0
    # Further digits would depend on the order of the sum, and so on the ranks.
    return target | {name: float(f"{level * factor:.2g}") for name, level in target.items() if name in VANISHING}


def _with_given(searches: Searches, values: dict[str, Any]) -> Searches:
    """Return the searches as if the table [algorithm] had these values."""
    e = searches.experiment
    given = msgspec.structs.replace(e, algorithm=e.algorithm | values)
    of_method = {key: value for key, value in values.items() if key != "estimator"}
    return dataclasses.replace(searches.with_values(of_method), experiment=given)


def _with_length(setup: Setup, resolved: ResolvedRun, e: Experiment, first: int) -> Setup:
    """After a loss of agents at round `first`, the run ends that much later, and shares are those of this length."""
    resolved = dataclasses.replace(resolved, schedule=e.schedule.in_rounds(first + resolved.rounds))
    schedule = None if setup.schedule is None else resolved.schedule
    return setup.amended(
        resolved=resolved, rounds=resolved.rounds, rounds_per_epoch=resolved.rounds_per_epoch, schedule=schedule
    )


def _variant_of_losses(e: Experiment) -> tuple[object, ...]:
    """Return what decides the weights and the coordinates of the losses, besides the samples and [problem]."""
    can_weight = own_data.weights_by_samples(e) and not checks.why_unweighted(e.method()[0])
    return can_weight, defaults.keeps_coordinates(e), e.published, e.data_keys.fewest_rows


def _checked_method(e: Experiment, graph: Graph) -> tuple[Any, Any]:
    """Return the method and its estimator. Raise ConfigError unless they can run on this graph and network."""
    method, estimator = e.method()
    method = checks.with_needed_form(e, method, graph)
    method = checks.with_first_step(e, method)
    checks.check_graph(e, method, graph)
    checks.check_network(e, method)
    checks.tell_lost_abilities(e, method)
    interventions.check(e, method, estimator)
    epochs.check_order(method, estimator)
    checks.check_batches(e, estimator)
    checks.check_sample_weights(e)
    return method, estimator


def _needs_f_star(e: Experiment, problem: Problem) -> bool:
    has_value = problem.nonsmooth_term is None or problem.nonsmooth_term.has_value
    return problem.convex and has_value and any(gap in e.metrics for gap in GAPS)


def _on_device(problem: Problem, hood: Neighborhood, ranks: Ranks) -> Problem:
    """Return the problem on this rank's device. COLLECTIVE."""
    device = hood.device
    if device is None:
        return problem
    moved: Problem = ranks.together(lambda: problem.to_device(device))
    return moved


def _oracle(e: Experiment, problem: Problem, estimator: Any, hood: Neighborhood, ranks: Ranks) -> Oracle:
    """Return the source of this rank's gradients, given the problem on its device. COLLECTIVE."""
    oracle = ranks.together(lambda: Oracle(problem, estimator, hood.agents, e.draws))
    if not problem.makes_data and not site_batches.has_site_batches(estimator):
        _note_small_agents(getattr(estimator, "batch", 0), problem, hood)
    return oracle


def _search_results(e: Experiment, method: Any, cache: Cache, searches: dict[str, Any] | None) -> dict[str, Any]:
    """Return the dictionary that keeps the results of this run's step-size searches."""
    if searches is None:
        searches = {}
    results = searches
    has_own_code = any(key.startswith("algorithm") for key in inputs.references(e))
    if not has_own_code:  # It may have changed since the last run.
        results = cache.setdefault("searches", searches)
    if not e.network.delivers_all(method) or e.network.delays():  # The cache is shared by runs on other networks.
        results = results.setdefault(repr(e.network), {})
    return results


def _drop_unfit_data(cache: Cache, e: Experiment, data: Data | None) -> None:
    """Keep the next set-up from reusing a fallback data set, or one that is too large to stay in memory."""
    if data is None:
        return
    if data.dataset.name != e.data_keys.name:
        cache.clear()  # the real data set may be available next time
    elif sparse.nbytes(data.dataset.X) > MAX_DATA:
        del cache["losses"]


def _graph_and_weights(
    e: Experiment, ranks: Ranks, cache: Cache, stored: StoredGraph | None
) -> tuple[Graph, MixingMatrix]:
    """Return the graph and its weights, once rank 0 has checked that its machine has the memory for the run. COLLECTIVE.

    If the previous setting had the same graph, that object is returned, because its spectrum is known.
    """
    hosts = ranks.hosts()

    def check_memory(agents: int, arcs: float, changes: bool) -> None:
        memory.check(e, agents, arcs, ranks.size, hosts.count(hosts[0]), changes=changes)

    if built := cache.graph_of_other_seed(e):
        check_memory(built[0].n_agents, built[0].n_arcs, False)
        return built
    graph, weights = communication.graph_and_weights(e, ranks, check_memory, stored.build if stored else build_graph)
    old, old_weights = cache.reuse_graph(graph, weights)
    same = (old.names, old.reading, old.note) == (graph.names, graph.reading, graph.note)
    same &= repr((old.edge_attributes, old.node_attributes)) == repr((graph.edge_attributes, graph.node_attributes))
    return (old, old_weights) if same else (graph, weights)


def _note_small_agents(batch: int, problem: Problem, hood: Neighborhood) -> None:
    """Log how many agents have fewer samples than one batch. COLLECTIVE."""
    if batch > 1 and (count := int(hood.sum(np.array([(problem.sizes < batch).sum()], np.float64))[0])):
        if count > 1:
            who = f"{count} of {hood.graph.n_agents} agents have fewer samples, and take"
        else:
            who = "1 agent has fewer samples, and takes"
        log.info(f"estimator.batch = {batch}: {who} all of them in each step")


def _curvatures(problem: Problem, ranks: Ranks) -> tuple[Array, Array, Array]:
    """Return `Problem.constants`, or raise ConfigError on all ranks if they overflow. COLLECTIVE."""

    def own() -> tuple[Array, Array, Array]:
        with suppress(np.linalg.LinAlgError):
            constants = problem.constants()
            if not constants[0].max(initial=0.0) > MAX_CURVATURE:
                return constants
        raise ConfigError("the curvature of the losses overflows: a feature or a key of [problem] is too large")

    return ranks.together(own)


def _constants(curvatures: Iterable[Array], method: Any, problem: Problem, hood: Neighborhood) -> dict[str, float]:
    """L, μ and L_max over all agents, for the gradients that the method gets, and the mean number of samples. COLLECTIVE."""
    factors = gradient_factors(method, problem, hood)
    smooth, convex, single = (factors * values for values in curvatures)
    L, minus_mu, L_max = hood.max(np.array([smooth.max(), -convex.min(), single.max()], np.float64)).tolist()
    samples = hood.sum(np.array([float(problem.sizes.sum())]))
    return {"L": L, "mu": -minus_mu, "L_max": L_max, "samples": float(samples[0]) / hood.graph.n_agents}


def _f_star(e: Experiment, data: Data | None, problem: Problem, hood: Neighborhood, mu: float) -> float:
    """Compute the optimal value F*. The gradient tolerance aims at an error of 1e-17, by F(x) − F* ≤ ‖∇F(x)‖²/2μ. COLLECTIVE."""
    start = None
    # On the CPU, a start from a subsample halves the time. That of a site might be a single row.
    is_on_cpu = getattr(problem, "device", None) is None
    if is_on_cpu and data is not None and not _is_private(data) and data.rows >= OVERDETERMINED * problem.d:
        subsample = data.problem(e, hood.graph.ids[hood.agents], 8)
        start, _ = optimum(with_mean_size(subsample, problem, 8), hood, 1e-2)
    tolerance = max(1e-13, (2e-17 * max(mu, 0.0)) ** 0.5)
    return float(optimum(problem, hood, tolerance, start, _is_private(data))[1])


def _is_private(data: Data | None) -> bool:
    return data is not None and data.shares is not None


def _minimizer(setup: Setup, cache: Cache, facts: Facts) -> tuple[Array, list[str]]:
    """Return the minimizer, and a warning if there may be others. COLLECTIVE."""
    is_private = _is_private(setup.data)
    problem = setup.evaluated_problem if is_large(setup.data) else setup.problem
    x_star = cache.once("x_star", lambda: optimum(problem, setup.hood, is_private=is_private)[0])
    if is_unique(problem, setup.hood, x_star, facts.mu, facts.L, is_private):
        return x_star, []
    return x_star, [
        "the minimizer x* may not be unique, or may not exist. distance_sq is the distance to the point that the "
        'reference solver found, and need not fall to zero: use "gap", or a problem with a unique minimizer'
    ]


def _facts(setup: Setup) -> dict[str, Any]:
    """Return the fields of `Facts` that describe the model, the graph and the estimator."""
    estimator = setup.oracle.estimator
    batch = int(getattr(site_batches.with_largest_batch(estimator), "batch", 1))
    facts = {"d": setup.problem.d, "convex": bool(setup.problem.convex), "estimator": estimator.name, "batch": batch}
    return facts | graph_facts(setup.hood)
