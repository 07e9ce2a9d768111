"""This module builds the graph, the neighborhood and the method for the ranks that train a model.

The script computes the losses, so the tables [problem], [data] and [record] of a configuration are ignored.
"""

import math
from dataclasses import dataclass
from typing import Any

from decentral import host, kernels, logs
from decentral.algorithms.abilities import warn_unused_weights
from decentral.algorithms.facts import Facts, graph_facts
from decentral.autotune.resolve import by_formulas
from decentral.errors import ConfigError
from decentral.experiment import Experiment, memory
from decentral.graph import Graph
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks, binding_warning, kernel_threads
from decentral.preparation import checks, communication

log = logs.Logger(__name__)


@dataclass(frozen=True)
class Connection:
    """The method and the neighborhood that are needed to exchange a model with the neighboring ranks.

    Attributes:
        method: The method, with a value in place of every setting that was "auto".
        hood: The object through which this rank, which is one node of the graph, communicates with its neighbors.
        facts: What the formulas for "auto" were given.
    """

    method: Any
    hood: Neighborhood
    facts: Facts


def connect(experiment: Experiment, ranks: Ranks, d: int, has_begun: bool = False) -> Connection:
    """Build the graph, the neighborhood and the method for a model with `d` entries. All ranks must call it.

    Any warnings about the method are logged. `has_begun` says that a saved state has fixed some of its keys.

    Raises:
        DecentralError: If the method, the graph and the compressor do not fit together. All ranks raise the same error.
    """
    kernels.use_threads(kernel_threads(experiment.transport.threads, ranks))
    if warning := binding_warning(kernels.threads, ranks):
        log.warning(warning)
    with host.single_threaded():
        graph, weights = communication.graph_and_weights(
            experiment, ranks, lambda agents, arcs, _: memory.check_graph(agents, arcs)
        )
        communication.log_graph_file(experiment, graph)
        method = _checked_method(experiment, graph, d)
        if weights.masses is not None:
            raise ConfigError(f'join does not support graph.weights = "{weights.name}": leave it out, or use a task')
        device = communication.choose_device(experiment, ranks, for_problem=False)
        hood = communication.neighborhood(experiment, ranks, graph, weights, device, experiment.dtype)
        of_graph = ranks.share(lambda: graph_facts(hood))
        # Nothing is known of the script's loss, and the script draws the samples.
        facts = Facts(
            L=math.nan, mu=math.nan, L_max=math.nan, d=d, samples=1.0, published=experiment.published, **of_graph
        )
        method, warnings = by_formulas(method, facts, ranks, experiment.dtype, has_begun)
        warnings += warn_unused_weights(method, hood.mixing.name)
        warnings += method.check_mixing(hood.mixing)
    for warning in warnings:
        log.warning(warning)
    return Connection(method, hood, facts)


def _checked_method(experiment: Experiment, graph: Graph, d: int) -> Any:
    """Return the method of a configuration, or raise ConfigError if a training script cannot run it on this graph."""
    method, estimator = experiment.method()
    method = checks.with_needed_form(experiment, method, graph)
    checks.check_graph(experiment, method, graph)
    checks.tell_lost_abilities(experiment, method)
    checks.check_variable_length(experiment, method, d)
    if graph.changes is not None and not method.changing:
        raise ConfigError(
            f"{method.label} runs on {graph.name}, which changes from round to round, only in "
            'decentral.run: give a static graph, or algorithm="pairs"'
        )
    if method.public:
        raise ConfigError(
            f"{method.label} sends predictions on public samples, and join exchanges only parameters: "
            "use decentral.run, or another algorithm"
        )
    if getattr(method, "weights", None) == "samples":
        raise ConfigError(
            'algorithm.weights = "samples" needs the number of samples on each rank, which join does not know: leave it out'
        )
    if estimator.name != "full":
        log.warning(f'estimator "{estimator.name}" has no effect, because the script computes the gradients')
    return method
