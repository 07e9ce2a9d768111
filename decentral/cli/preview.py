"""`decentral show`: describe a configuration without running it."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import data, logs
from decentral.algorithms.cohorts import vector_price
from decentral.algorithms.run_length import ResolvedRun
from decentral.cli import default_sources, neural_preview
from decentral.cli.preview_time import Timing
from decentral.cli.printing import applying, parameters, title, value_text
from decentral.cli.rank_costs import Footprint, RankCosts, state_bytes
from decentral.data import lazy
from decentral.data.sparse import is_sparse, nbytes
from decentral.errors import ConfigError, counted
from decentral.estimators import site_batches
from decentral.estimators.training import least_batch
from decentral.experiment import Experiment, TransportTable, marks, parse
from decentral.experiment.assembly import build_graph, build_mixing, describe
from decentral.experiment.graphs import topologies
from decentral.experiment.memory import available_memory, is_in_file, private_data, takes
from decentral.experiment.spacing import Messages, record_every
from decentral.graph.summary import MIXINGS, card, compared
from decentral.graph.weights import MixingMatrix
from decentral.logs import byte_text
from decentral.loop import Setup
from decentral.neighborhood import Neighborhood, place
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import checks, objective, sites
from decentral.preparation.prepare import complete, load_problem, setup
from decentral.preparation.reading import Reading
from decentral.preparation.settings import length_of, weighting_in_words
from decentral.runner.running import recipe
from decentral.runner.running.provenance import constants, provenance
from decentral.state import Array
from decentral.storage.record_migration import upgrade
from decentral.storage.run_record import Holding, RunRecord
from decentral.timing.plan import Plan, Trial, try_rounds

LIBRARIES = 60e6
PYTORCH = 230e6
SCIPY = 15e6
ARROW = 100e6
"""The resident bytes of a rank with NumPy and MPI, and what PyTorch's CPU build, SciPy and reading Parquet add."""
STANDARD = {"name": "quadratic", "d": 20, "L": 1.0, "mu": 0.1}
"""The problem on which graphs are compared."""


def expectation(topology: str, method: str) -> str:
    """The step size and the rounds that a method needs on a graph, with each mixing matrix, for `STANDARD`."""
    lines = [f"{method} on random quadratics with L = {STANDARD['L']:g}, mu = {STANDARD['mu']:g}"]
    graph = topologies.build(topology)
    topology, params = topologies.file_params(topology) if graph.reading else (topology, {})
    for weights in MIXINGS[:1] if graph.changes else compared(graph):  # a time-varying graph may have its own weights
        table = {
            "graph": {"topology": topology, "params": params, "weights": weights},
            "problem": STANDARD,
            "algorithm": method,
        }
        run = setup(parse(table), ranks=Ranks(), optimum=False)
        needs = "no estimate of the" if run.expected is None else f"{run.expected:,.0f}"
        step = f"step_size {step:.3g}, " if (step := run.parameters.get("step_size")) else ""
        mark = marks.mark([marks.described(run.method, edges_fail=run.hood.has_failing_edges)])
        lines.append(marks.title(f"  {weights:<16}{step}{needs} rounds for ten digits of accuracy", mark))
    return "\n".join(lines)


def skew(holdings: Sequence[Holding], weights: MixingMatrix) -> tuple[Array, Array] | None:
    """Return the total variation distances of the agents' and their neighborhoods' labels from the global distribution.

    `holdings` has the entry of each agent in run.json. A neighborhood is averaged with its mixing weights. Both arrays
    have shape (N,). The result is None if the data have no classes.
    """
    names = sorted({name for one in holdings for name in one.classes})
    if not names:
        return None
    counts = np.array([[one.classes.get(name, 0) for name in names] for one in holdings], np.float64)
    own, together = counts / counts.sum(axis=1, keepdims=True), counts.sum(axis=0) / counts.sum()
    return tuple(np.abs(shares - together).sum(axis=1) / 2 for shares in (own, weights.apply(own)))  # type: ignore[return-value]


def _plan(
    experiment: Experiment, resolved: ResolvedRun, what: str, forecast: str, maximized: Sequence[str] = ()
) -> list[str]:
    """Return the lines that say what runs, when it stops, and what the step-size search predicts."""
    signs = dict.fromkeys(maximized, "≥")
    levels = " and ".join(f"{metric} {signs.get(metric, '≤')} {level:g}" for metric, level in experiment.target.items())
    stops = f"at {levels}, or after" if levels else "after"
    lines = [f"runs       {what}", f"stops      {stops} {resolved.rounds} rounds"]
    if experiment.has_auto_rounds:
        lines[1] = f"stops      at {levels}, or when it stalls"
    if experiment.max_rounds:
        lines[1] += f", and after {experiment.max_rounds} rounds at the latest"
    if experiment.newton_finish:
        lines[1] += ". Newton steps finish it if further rounds would cost far more"
    lines += [
        f"{name:<11}{text}" for name, text in recipe.described(recipe.entries(experiment.record, resolved)).items()
    ]
    if forecast:
        lines.append(f"expects    {forecast}")
    return lines


def _value_table(record: RunRecord) -> list[str]:
    """Return a table of the keys of [algorithm], with their values and where these come from."""
    estimator = record.parameters["estimator"]
    values = applying(record.parameters) | {"estimator": estimator["name"]}
    values |= {f"estimator.{key}": value for key, value in applying(estimator).items()}
    rows = []
    for key, source in record.sources.items():
        if key in values:
            rows.append((key, value_text(values[key]), ": ".join(filter(None, source))))
    if record.problem.is_preconditioned:
        rows.append(("problem.precondition", "true", "the values above need it"))
    return default_sources.aligned(rows)


def _senders(plan: Plan) -> float:
    """Return the number of arcs in a round, or of clients, to which the printed bytes refer."""
    if plan.turns.averages:
        return plan.turns.graph.n_agents
    return max(1.0, plan.turns.weights.sent)


def _message(plan: Plan) -> float:
    """Return `Footprint.message`."""
    _, all_bytes = plan.mean_round()
    return all_bytes * (1 - plan.traffic.down_share) / _senders(plan)


def _cost_lines(experiment: Experiment, prepared: Setup, trial: Trial, timing: Timing) -> list[str]:
    plan = trial.plan
    remark = "headers included, on average" if trial.is_average else "headers included"
    limit = "at most " if experiment.target else ""
    unit = "client" if plan.turns.averages else "arc"
    if experiment.has_auto_rounds:
        limit = "assuming "
    rounds = prepared.planned_rounds
    all_gradients, all_bytes = plan.mean_round()
    gradients = all_gradients / prepared.graph.n_agents
    per_round = f"{gradients:,.0f} gradients per agent, {all_bytes / _senders(plan):,.0f} bytes per {unit} ({remark})"
    seconds = timing.lines(experiment, plan, rounds, prepared.problem.d, prepared.hood.dtype)
    if not seconds:
        price = vector_price(prepared.method, experiment.time.t_c, experiment.time.t_server)
        time = gradients * experiment.time.t_g + prepared.method.vectors * price
        per_round += f", modelled time {time:,.4g} in arbitrary units"
    return [
        f"per round  {per_round}",
        f"total      {limit}{rounds} rounds, {all_bytes * rounds / 1e6:,.4g} MB",
        *seconds,
    ]


def _memory_line(experiment: Experiment, prepared: Setup, costs: RankCosts, placement: Array) -> str:
    graph = prepared.graph
    dataset = prepared.data.dataset if prepared.data is not None else None
    sparse = dataset is not None and is_sparse(dataset.X)
    read = dataset if sparse or not data.size(experiment.data, graph.n_agents)[0] else None
    parts = takes(experiment, graph.n_agents, graph.n_arcs, costs.ranks, dataset=read, changes=bool(graph.changes))
    if experiment.device == "cpu":
        parts["state"] = costs.state().max()
        other_models = costs.agents + 2  # the starting points, the mean model and its gradient
        parts["temporaries"] = (costs.temporaries() + other_models * costs.footprint.model).max()
    else:
        del parts["state"]
        parts |= costs.beside_gpu()
    parts["libraries"] = LIBRARIES + (PYTORCH if experiment.kind.has_module else 0)
    if dataset is None:
        return _memory_text(parts)
    rows_by_rank = np.bincount(placement, prepared.problem.sizes)
    parts["data"] = private_data(experiment, dataset, rows_by_rank.max() / len(dataset.y))
    if sparse:
        parts["libraries"] += SCIPY
    if experiment.data_keys.path.endswith((".parquet", ".pq")):
        parts["libraries"] += ARROW
    size = nbytes(dataset.X) or dataset.X.size * dataset.X.dtype.itemsize
    if not is_in_file(dataset) or size <= lazy.SMALL:
        return _memory_text(parts)
    shared = f"not counting about {byte_text(size)} of samples in files, which the ranks of a host share"
    return f"{_memory_text(parts)}\n           {shared}"


def _per_rank(parts: Mapping[str, float]) -> str:
    listed = ", ".join(f"{part} {byte_text(count)}" for part, count in parts.items())
    return f"about {byte_text(sum(parts.values()))} per rank ({listed})"


def _memory_text(parts: Mapping[str, float]) -> str:
    return f"memory     {_per_rank(parts)}; this machine has {byte_text(available_memory())}"


def _gpu_lines(e: Experiment, costs: RankCosts, problem: Any, **more: float) -> list[str]:
    if e.device == "cpu":
        return []
    parts = costs.on_gpu(problem) | more
    return [f"GPU memory {_per_rank(parts)}, not counting CUDA's context and libraries"]


def _data_lines(prepared: Setup, record: RunRecord) -> list[str]:
    """Describe the data and how they are split."""
    facts = record.data
    sizes = [holding.samples for holding in record.holdings]
    rows = f"{facts.rows} rows" + (f" and {facts.public} public rows" if facts.public else "")
    lines = [f"data       {facts.name}, {rows}, split {facts.split}, {min(sizes)} to {max(sizes)} per agent"]
    if prepared.data is not None and is_sparse(prepared.data.dataset.X):
        dataset = prepared.data.dataset
        entries = dataset.X.size
        lines += [
            f"           sparse: {entries:,} entries, {entries / len(dataset.y):,.3g} of {dataset.X.shape[1]:,} features per row"
        ]
    if (distances := skew(record.holdings, prepared.weights)) is not None:
        own, mixed = (distance.mean() for distance in distances)
        lines += [
            f"labels     total variation from the global distribution: agents {own:.2g}, neighborhoods {mixed:.2g}"
        ]
    return lines


def _rank_lines(prepared: Setup, placement: Array, ranks: int) -> list[str]:
    """List the agents of the first ranks, if there are several ranks."""
    graph = prepared.graph
    blocks = [Neighborhood(graph, prepared.weights, placement=placement, rank=r) for r in range(min(ranks, 16))]
    lines = []
    for r, block in enumerate(blocks if ranks > 1 else []):
        agents = ", ".join(graph.names[i] if graph.names else str(i) for i in block.agents[:12])
        more = ", …" if block.n > 12 else ""
        lines.append(f"rank {r:<6}agents {agents}{more}; neighbors on other ranks: {block.g}")
    return lines


def _neural_preview(e: Experiment, problem: Any, ranks: int, timing: Timing) -> str:
    """Describe the run of a network, from the loss of its first agent."""
    graph = build_graph(e)
    weights = build_mixing(e, graph)
    placement = place(graph.n_agents, ranks, e.transport.placement, e.seed)
    method, estimator = e.method()
    method = checks.with_needed_form(e, method, graph)
    checks.check_graph(e, method, graph)
    checks.check_network(e, method)
    if method.public:
        raise ConfigError(f"{method.label} sends predictions, which a task does not have: choose another method")
    checks.check_batches(e, estimator)
    sizes = neural_preview.agent_sizes(e, problem, estimator, graph)
    everybody = graph.n_agents + len(e.gone)
    estimator = site_batches.for_agents(estimator, graph.ids, everybody, sizes, least_batch(problem))
    largest = site_batches.with_largest_batch(estimator)
    plain = neural_preview.plain_memory(problem, largest)
    short = neural_preview.on_short_rows(method, largest, problem)
    resolved = length_of(e, str(short.hood.dtype), short.method, estimator, sizes)
    trial = try_rounds(short)
    plan = neural_preview.at_full_size(e, trial.plan, short, method, problem, weights, estimator, sizes)
    tuned = plan.turns.method
    state = state_bytes(trial.state, problem.d / short.problem.d)
    footprint = Footprint(problem.start.nbytes, state, _message(plan), dtype=problem.start.dtype)
    costs = RankCosts(tuned, footprint, graph, weights, placement)
    memory = {"PyTorch, model and data": plain.total}
    if e.device == "cpu":
        memory |= {"state": costs.state().max(), "temporaries": costs.temporaries().max()}
    else:
        memory["PyTorch, model and data"] -= plain.activations
        memory |= costs.beside_gpu()
    batch_lines = []
    if site_batches.has_site_batches(estimator):
        batch_lines.append(f"batches    {', '.join(map(str, estimator.batch))}")
    used = {key: value for key, value in e.algorithm.items() if key not in method.unused_keys()}
    weighting = objective.weighting(e, getattr(problem, "task", None))
    spacing = record_every(e, resolved.rounds, messages=Messages(tuned, problem.d, resolved.dtype, weights))
    settled = default_sources.of_length(e, resolved, spacing) | {"data.weighting": weighting}
    holder = "the first agent"
    if not e.names_data and problem.shares[0].agent != graph.ids[0]:
        holder = f"agent {problem.shares[0].agent}; the task fails on this host for the agents before it"
    lines = [
        *_plan(
            e,
            resolved,
            f"{method.label} on {graph.name}, {graph.n_agents} agents on {counted(ranks, 'rank')}",
            "",
            e.kind.maximized(problem),
        ),
        *timing.lines(e, plan, resolved.rounds, problem.d, short.hood.dtype),
        _memory_text(memory),
        *_gpu_lines(e, costs, problem, activations=plain.activations),
        *costs.lines(e, resolved.rounds, spacing.every, averages_start=False),
        "",
        card(graph, [weights]),
        "",
        f"problem    {describe(e)}, {weighting_in_words(weighting.value)}; d = {problem.d}",
        f"data       {problem.sizes[0]} samples on {holder}",
        *batch_lines,
        f"method     {', '.join(parameters(used))}",
        *default_sources.lines(e, settled, with_method=True),
        f"folder     {e.folder}",
    ]
    problem.close()
    return "\n".join(lines)


def preview(experiment: Experiment, ranks: int = 1, network: str | None = None, t_g: float | None = None) -> str:
    """Describe a run: first what it will do and cost, then its graph, data, values chosen for "auto" and placement.

    Rounds are computed until one communicates. That needs no GPU, and nothing is written. `network` and `t_g` are
    the values of the options --network and --t-g.
    """
    timing = Timing.of(experiment, network, t_g)
    with logs.listening(mute=True):
        problem = neural_preview.first_agent(experiment)
    if problem is not None:
        return _neural_preview(experiment, problem, ranks, timing)
    here = Ranks()
    alone = replace(experiment, transport=TransportTable(), device="cpu")  # the placement may be for `ranks` ranks
    with logs.listening(mute=True):
        loaded = load_problem(sites.hashed(alone, here), here, None, Reading(), with_optimum=False)
        prepared = complete(loaded)
        settings = loaded.settings(prepared)
        if experiment.device != "cpu":
            checks.check_problem(experiment, prepared.method, prepared.problem, prepared.data, prepared.hood)
    resolved = prepared.resolved
    warnings, forecast, compressor_report = prepared.warnings, prepared.forecast, prepared.compressor_report
    graph = prepared.graph
    placement = place(graph.n_agents, ranks, experiment.transport.placement, experiment.seed)
    record = upgrade(provenance(settings, prepared, here, []).content)
    trial = try_rounds(prepared)
    first_message = trial.first_bytes / _senders(trial.plan)
    model = trial.state.x[0]
    footprint = Footprint(model.nbytes, state_bytes(trial.state), _message(trial.plan), first_message, model.dtype)
    costs = RankCosts(prepared.method, footprint, graph, prepared.weights, placement)
    lines = [card(graph, [prepared.weights]), "", f"problem    {constants(record.problem)}"]
    lines += _data_lines(prepared, record)
    lines += [f"method     {title(record)}", *_value_table(record)]
    if compressor_report:
        lines += [f"compressor auto: {line}" for line in compressor_report]
        lines.append("           measured here, in one process; a run measures again on its ranks and network")
    settled = default_sources.of_length(experiment, resolved, settings.spacing) | dict(settings.objective)
    lines += default_sources.lines(experiment, settled)
    lines += _rank_lines(prepared, placement, ranks)
    summary = [
        *_plan(
            replace(experiment, target=settings.target),
            resolved,
            f"{title(record)} on {graph.name}, {graph.n_agents} agents",
            forecast,
        ),
        f"step sizes {prepared.plan}",
        *_cost_lines(experiment, prepared, trial, timing),
        _memory_line(experiment, prepared, costs, placement),
        *_gpu_lines(experiment, costs, prepared.problem),
        *costs.lines(experiment, prepared.planned_rounds, settings.spacing.every, averages_start=True),
        *(f"warning    {text}" for text in warnings),
    ]
    if record.choice:
        summary.insert(2, f"chosen     {record.choice}")
    return "\n".join([*summary, "", *lines, f"folder     {experiment.folder}"])
