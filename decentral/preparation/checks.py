"""Combinations of method, graph, compressor, problem and metrics that cannot run. Each check raises ConfigError."""

from dataclasses import replace
from math import ceil
from typing import Any

import numpy as np

from decentral import logs, problems
from decentral.algorithms.abilities import check_masses, check_proximal, check_schedule, exchanges_mean
from decentral.algorithms.base import Algorithm, compressor_of
from decentral.algorithms.checks import declared, is_edgewise, lost_abilities, tolerates_failures
from decentral.algorithms.family import is_built_in
from decentral.errors import ConfigError
from decentral.estimators import LOCAL
from decentral.estimators.site_batches import has_site_batches
from decentral.experiment import Experiment
from decentral.experiment.assembly import Data, describe
from decentral.graph import Graph, MixingMatrix
from decentral.kinds import kind_of
from decentral.metrics import own_metrics
from decentral.metrics.names import GAPS
from decentral.neighborhood import Neighborhood
from decentral.problems import Problem
from decentral.problems.pooled import weights_of
from decentral.state import Array, kinds

log = logs.Logger(__name__)
HUB = 2.5
"""An agent whose mass would be at least this is a hub, and uniform weights are suggested."""


def check_graph(e: Experiment, method: Algorithm, graph: Graph) -> None:
    """The method must allow for edges that change, and for stragglers that skip rounds."""
    is_complete = graph.changes is None and graph.n_arcs == graph.n_agents * (graph.n_agents - 1)
    if exchanges_mean(method) and not is_complete:
        raise ConfigError(
            f'exchange = "mean" averages over all agents, and the graph is {graph.name}: give the graph '
            f'"complete:{graph.n_agents}", or exchange = "neighbors"'
        )
    if graph.changes is not None and not (tolerates_failures(method) or is_edgewise(method)):
        raise ConfigError(
            f"{method.label} {_why_static(method)}, and {graph.name} changes from round to round: "
            f"{_for_failing_edges(method)}"
        )
    # A common model needs all agents in each mean, and a straggler would always miss the same matchings.
    needs_every_round = not method.changing or method.common or method.matchings
    if e.transport.patience and (graph.changes is not None or needs_every_round):
        raise ConfigError(
            f"transport.patience lets stragglers skip rounds, and {method.label} on {graph.name} does not allow it: "
            'use "d-psgd" or "atc-tracking" on a static graph, or remove transport.patience'
        )


def check_weights(e: Experiment, method: Algorithm, weights: MixingMatrix) -> None:
    """Masses need a method that takes them, and all edges in every round. Suggest them where they would help."""
    check_masses(method, weights)
    loses_edges = e.transport.patience or not e.network.delivers_all(method)
    if weights.masses is not None and loses_edges:
        raise ConfigError(
            f'graph.weights = "{weights.name}" needs all edges in every round: leave it out, or else leave out '
            "network.sleep and transport.patience, and set network.retransmit = true if messages are lost"
        )
    if e.problem_keys.name == "consensus":  # nor are they suggested
        if weights.masses is not None:
            raise ConfigError(
                f'with graph.weights = "{weights.name}", the agents of the problem "consensus" would agree on a mean that '
                'is weighted by their degrees: give "metropolis"'
            )
        return
    graph = weights.graph
    has_hub = graph.degree.max() + 1 >= HUB * (graph.degree.mean() + 1)
    could_use_masses = declared(method, "takes_masses") is True and not (loses_edges or graph.changes or e.published)
    if has_hub and could_use_masses and weights.name == "metropolis":
        log.info(
            f"{graph.name} has a hub with {graph.degree.max()} neighbors, which slows the mixing: "
            'graph.weights = "uniform" often needs fewer rounds on such graphs'
        )


def tell_lost_abilities(e: Experiment, method: Algorithm) -> None:
    """Say what a subclass with its own `round` does not inherit. That is a warning if it changes the iterates of this run."""
    lost = lost_abilities(method)
    if not lost or is_built_in(type(method)):
        return
    settings = ", ".join(f"{name} = {value!r}" for name, value in lost.items())
    note = (
        f"{method.label} has its own round, so it does not inherit {settings}. Set each that still holds in the class"
    )
    if "asynchronous" in lost and e.network.retransmit == "auto" and e.network.retransmits(method):
        log.warning(f"{note}. Without asynchronous, it sends lost messages again")
    else:
        log.info(note)


def _for_failing_edges(method: Algorithm) -> str:
    """Return how to get a method that runs where edges fail or change."""
    if "asynchronous" in lost_abilities(method):
        return "set asynchronous = True in the class, if its own round still tolerates lost messages"
    return 'set algorithm.name = "lt-admm-cc", "lead", "atc-tracking" or "d-psgd"'


def _why_static(method: Algorithm) -> str:
    state = kinds(method)
    if "known" in state:
        return "keeps variables of its neighbors, which needs a static graph"
    if "arcs" in state:
        return "keeps variables on its edges, which needs a static graph"
    return "is proved to converge only on a static graph"


def check_network(e: Experiment, method: Algorithm) -> None:
    """The keys of [network] must fit together, and the method must allow for lost messages and sleeping agents."""
    loss, burst = e.network.loss, e.network.burst
    if burst and loss > burst / (1 + burst):
        raise ConfigError(
            f"network.burst = {burst:g} is too short for network.loss = {loss:g}, because at least one message "
            f"arrives between two bursts: give at least loss / (1 - loss) = {ceil(100 * loss / (1 - loss)) / 100:g}"
        )
    if burst and not loss:
        log.warning(f"network.burst = {burst:g} has no effect without network.loss")
    if e.network.is_reliable:
        return
    given = f"network.loss = {loss:g}" if loss else f"network.sleep = {e.network.sleep:g}"
    if e.transport.patience:
        raise ConfigError(
            f"{given} cannot be combined with transport.patience, because the simulated failures are reproducible and "
            "patience depends on timing: remove one of them"
        )
    if method.common:
        why = "averages over all agents and does not use the edges"
        instead = "leave out [network]"
        if hasattr(method, "clients"):
            instead += ", and sample agents with algorithm.clients"
        raise ConfigError(f"{given} makes edges fail, and {method.label} {why}: {instead}")
    if e.network.sleep and method.matchings and getattr(method, "delay", False):
        raise ConfigError(
            f"with network.sleep = {e.network.sleep:g}, an agent of {method.label} could sleep through a delayed exchange that "
            "its partner applies: leave out algorithm.delay"
        )
    if not (tolerates_failures(method) or is_edgewise(method) or e.network.delivers_all(method)):
        why = _why_static(method)
        remedy = "set network.retransmit = true"
        if e.network.sleep:
            given = f"network.sleep = {e.network.sleep:g}"
            remedy = "leave out network.sleep"
        raise ConfigError(
            f"{given} makes edges fail, and {method.label} {why}: {remedy}, or {_for_failing_edges(method)}"
        )


def with_needed_form(e: Experiment, method: Any, graph: Graph) -> Any:
    """Return the form of a method that it declares for failing edges, if the run has any."""
    if graph.changes is not None:
        return method.for_failing_edges(f"on {graph.name}, which changes from round to round,", "", e.published)
    if e.network.changes_arrivals:
        return method.for_failing_edges(f"with {e.network.intervening_key}", "", e.published)
    if e.network.delivers_all(method):
        return method
    remedy = ", or set network.retransmit = true"
    if e.network.sleep:
        remedy = ""
    return method.for_failing_edges("on an unreliable network", remedy, e.published)


def check_faults(e: Experiment, graph: Graph, placement: Array, ranks: int) -> None:
    """Every rank must keep an agent."""
    if not e.faults:
        return
    staying = ~np.isin(graph.ids, [agent for fault in e.faults for agent in fault.agents])
    if idle := set(range(ranks)) - set(placement[staying].tolist()):
        raise ConfigError(f"[[faults]] leave rank {min(idle)} without an agent: start fewer ranks")


def check_problem(e: Experiment, method: Algorithm, problem: Problem, data: Data | None, hood: Neighborhood) -> None:
    """Raise ConfigError if the problem does not suit the compressor, the metrics or the method."""
    check_variable_length(e, method, problem.d)
    _check_metrics(e, problem, data)
    _check_nonsmooth(e, method, problem)
    if method.public:
        _check_distillation(e, method, problem)


def check_batches(e: Experiment, estimator: Any) -> None:
    """Raise ConfigError if the agents have batch sizes of their own, but no task."""
    if has_site_batches(estimator) and not e.kind.is_task:
        raise ConfigError(
            "only a task takes a batch size for each agent: give estimator.batch one integer, and leave out "
            "estimator.proportional"
        )


def check_sample_weights(e: Experiment) -> None:
    """Raise ConfigError if the data have weights that nothing would apply."""
    if not e.data_keys.has_sample_weights:
        return
    if e.problem_keys.name not in problems.LINEAR:
        raise ConfigError(
            f'data.sample_weight works with the built-in linear models and softmax, but the problem is "{e.problem_keys.name}": remove it'
        )
    if e.device != "cpu":
        raise ConfigError(f'data.sample_weight works on the CPU only, and device is "{e.device}": set device = "cpu"')


def bias_of_small_batches(method: Algorithm, estimator: Any, problem: Any) -> str:
    """Return a warning if a site with a smaller batch would count less, and otherwise ""."""
    if getattr(getattr(problem, "keys", None), "clip_norm", 0):
        cause = "problem.clip_norm"
    elif estimator.name == "adamw" or (method.optimizer_rule.is_adamw and not method.adamw_keeps_weights):
        cause = f"each site's own AdamW in {method.label}"
    else:
        return ""
    return f"{cause} shortens noisy gradients most, so a site with a smaller batch counts less, which moves the optimum"


def with_first_step(e: Experiment, method: Any) -> Any:
    """Return the method with the first step size, if `schedule.a` sets it. It must be able to follow the schedule."""
    if not e.schedule.is_constant:
        check_schedule(method)
    if not e.schedule.a:
        return method
    if method.step_size != "auto":
        raise ConfigError(
            f"schedule.a = {e.schedule.a:g} and algorithm.step_size = {method.step_size:g} both set the first step size: "
            "leave one out"
        )
    return replace(method, step_size=e.schedule.a / e.schedule.b**e.schedule.exponent)


def why_unweighted(method: Algorithm) -> str:
    """Return why the agents of a method cannot count by their samples, or ""."""
    if method.optimizer_rule.is_adamw and not method.adamw_keeps_weights:
        return (
            f"multiplies each agent's gradient by its weight, which the agent's own AdamW in {method.label} would "
            'cancel: use "lt-admm-cc-inner", "all-reduce", or "fedavg" with the estimator "adamw"'
        )
    if method.public:
        return f"needs a common loss, and {method.label} exchanges only predictions: use another method"
    return ""


def check_weighting(e: Experiment, method: Algorithm, problem: Problem, sizes: Array) -> None:
    """Raise ConfigError if agents that should count by their samples cannot, and have unequal numbers of them."""
    if weights_of(problem) is not None:
        return
    if sizes.max() - sizes.min() <= 1 and not e.data_keys.has_sample_weights:
        return
    why = why_unweighted(method)
    if not why:
        why = f"needs a problem with the field `ptr`, or a method `merged`, and {describe(e)} has neither: add one"
    raise ConfigError(
        f'the agents have {sizes.min():,} to {sizes.max():,} samples, and data.weighting = "samples" {why}. '
        'Or set data.weighting = "equal", so that all agents count alike'
    )


def _check_nonsmooth(e: Experiment, method: Algorithm, problem: Problem) -> None:
    term = problem.nonsmooth_term
    if term is None:
        return
    check_proximal(method, term)
    if (estimator := e.method()[1].name) in LOCAL:
        raise ConfigError(f'{term} needs gradients, and estimator "{estimator}" returns displacements: use "sgd"')
    if compressor_of(method).name == "auto":
        raise ConfigError(f'compressor "auto" does not support {term}: name one, such as "quantize:8"')
    if term.prox and e.device != "cpu":
        raise ConfigError(f'{term} works on the CPU only: set device = "cpu"')
    values = [name for name in e.metrics if name.startswith("loss") or (name in GAPS and name in e.target)]
    if values and not term.has_value:
        raise ConfigError(f'metric "{values[0]}" needs the value of the term of {term}: give problem.prox_value too')


def _check_metrics(e: Experiment, problem: Problem, data: Data | None) -> None:
    own_metrics.load(e.record.metrics)
    if "distance_sq" in e.metrics and not problem.convex:
        raise ConfigError(
            f'metric "distance_sq" needs the minimizer x*, which is unknown or not unique for {describe(e)}: use '
            '"grad_norm_sq" or "consensus"'
        )
    columns(e, problem, data)


def columns(e: Experiment, problem: Problem, data: Data | None) -> tuple[str, ...]:
    """Return the metrics of the trace. Raise ConfigError for one that the problem or the data do not have."""
    dataset = None
    if data is not None:
        dataset = data.dataset
    return kind_of(problem).columns(e, problem, dataset)


def _check_distillation(e: Experiment, method: Algorithm, problem: Problem) -> None:
    if type(problem).outputs is Problem.outputs or not problem.classes:
        needs = "a problem with classes: logistic, softmax or torch"
        raise ConfigError(f"{method.label} sends predictions, which needs {needs}. The problem is {describe(e)}")
    if problem.public is None:
        raise ConfigError(
            f"{method.label} sends predictions on public samples that all agents have, and there are none: "
            "data.public = 0.1 takes a tenth of the rows"
        )
    if compressor_of(method).name == "auto":
        raise ConfigError(
            f'compressor "auto" chooses a compressor for model parameters, but {method.label} sends predictions: use "quantize:8"'
        )


def check_variable_length(e: Experiment, method: Algorithm, d: int) -> None:
    """A compressor whose messages vary in length needs a federated method, the CPU, and layers that add up to `d` entries."""
    compressor = compressor_of(method)
    if not getattr(compressor, "varying", False):
        return
    if not method.common or exchanges_mean(method):
        raise ConfigError(
            f"{compressor.name} sends rows of varying length, which only federated methods support; {method.label} needs "
            "messages of a fixed length: use top-k"
        )
    if e.device != "cpu":
        raise ConfigError(f'{compressor.name} works on the CPU only: set device = "cpu", or use top-k')
    if (layers := getattr(compressor, "layers", ())) and sum(layers) != d:
        raise ConfigError(
            f"algorithm.compressor.layers add up to {sum(layers)}, and the model has {d} entries: give the number of entries of each layer"
        )
