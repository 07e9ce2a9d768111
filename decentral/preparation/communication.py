"""The graph, the mixing matrix and the neighborhood of a configuration. Runs and `decentral.torch.join` both build them here.

Rank 0 computes the graph and the weights and broadcasts them, so that all ranks have the same bits.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.experiment.assembly import build_graph, build_mixing
from decentral.experiment.graphs import is_saved_object, topologies
from decentral.experiment.named_run import NamedRun
from decentral.graph import Graph, MixingMatrix
from decentral.neighborhood import Neighborhood, place
from decentral.neighborhood.meter import Meter
from decentral.neighborhood.ranks import Ranks
from decentral.neighborhood.unreliable import Unreliable
from decentral.networks.tensors import import_torch, share_with_torch
from decentral.preparation import checks
from decentral.timing.rates import Rates

if TYPE_CHECKING:
    from decentral.kernels.devices import Device

log = logs.Logger(__name__)


def graph_and_weights(
    e: Experiment,
    ranks: Ranks,
    check_memory: Callable[[int, float, bool], None],
    make_graph: Callable[[Experiment], Graph] = build_graph,
) -> tuple[Graph, MixingMatrix]:
    """Build the graph and its mixing matrix. COLLECTIVE.

    Rank 0 calls `check_memory` with the numbers of agents and arcs, and whether the graph changes. If the numbers are known
    in advance, it also calls it before it builds the graph.
    """
    built: tuple[Graph, MixingMatrix] | None = None

    def build() -> dict[str, Any]:
        nonlocal built
        size = topologies.size(e.graph.topology, e.graph.agents, e.graph.params)
        if size:
            check_memory(*size, False)
        graph = make_graph(e)
        if not size or graph.changes:
            check_memory(graph.n_agents, graph.n_arcs, bool(graph.changes))
        # Refuse a wrong placement before the weights, which may take long.
        place(graph.n_agents, ranks.size, e.transport.placement, e.seed)
        weights = build_mixing(e, graph)
        built = graph, weights
        return {
            "agents": graph.n_agents, "tail": graph.tail, "head": graph.head, "name": graph.name, "ids": graph.ids,
            "weights": weights.weights, "mixing": weights.name, "changes": graph.changes is not None,
            "masses": weights.masses,
            "names": graph.names, "reading": graph.reading, "order": graph.order, "left out": graph.left_out,
        }  # fmt: skip

    shared = ranks.share(build)
    if built is not None:
        return built
    if shared["changes"]:  # each rank computes the edges of a round by itself
        graph = make_graph(e)
        return graph, build_mixing(e, graph)
    graph = Graph(shared["agents"], shared["tail"], shared["head"], shared["name"])
    graph.ids, graph.reading, graph.order = shared["ids"], shared["reading"], shared["order"]
    graph.names = shared["names"]
    graph.left_out = shared["left out"]
    return graph, MixingMatrix(graph, shared["weights"], shared["mixing"], shared["masses"])


def log_graph_file(e: Experiment, graph: Graph) -> None:
    """Tell the user how a graph file was read, and warn where that may not be what was meant."""
    if is_saved_object(e.graph.topology):
        return
    if graph.reading:
        log.info(f"{graph.name} read as: {graph.reading}")
    has_chosen_weights = e.graph.weights != "metropolis"
    if graph.note and not (graph.ignores_weights and has_chosen_weights):
        log.warning(graph.note)
    if graph.own_weights and not has_chosen_weights:
        log.warning(f'{graph.name} is a mixing matrix. To use its weights, leave out graph.weights = "metropolis"')


def neighborhood(
    e: Experiment,
    ranks: Ranks,
    graph: Graph,
    weights: MixingMatrix,
    device: Device | None,
    dtype: str,
    run: NamedRun | None = None,
) -> Neighborhood:
    """Place the agents on the ranks, and return the neighborhood of this rank on its device. COLLECTIVE."""
    network = e.network
    meter = None
    if e.time.is_per_agent:
        _check_time(e)
        Rates.read(e.time, e.gone, graph, ranks)  # Refuse invalid attributes before the search for step sizes.
        meter = Meter(graph.n_arcs)
    if network.loss and network.retransmits(e.method()[0]):
        log.info("lost messages are sent again (network.retransmit), and bytes and modelled time count every attempt")
        meter = Meter(graph.n_arcs, network.loss, network.burst)
        if network.sleep:
            weights = Unreliable(weights, sleep=network.sleep)
    elif not network.is_reliable:
        weights = Unreliable(weights, network.loss, network.burst, network.sleep)
    placement = place(graph.n_agents, ranks.size, e.transport.placement, e.seed)
    checks.check_faults(e, graph, placement, ranks.size)
    hood = ranks.neighborhood(graph, weights, placement, e, dtype, run)
    hood.meter = meter
    if device is not None:
        hood.to_device(device)
    return hood


def choose_device(e: Experiment, ranks: Ranks, for_problem: bool) -> Device | None:
    """Select this rank's GPU, or return None for a run on the CPU. COLLECTIVE.

    `for_problem` says whether the configured problem computes there. It needs cuBLAS, and PyTorch if it has a module.
    """
    if e.device == "cpu":
        return None
    if e.kind.has_module:  # CuPy would load the system's CUDA libraries first, and PyTorch needs its own.
        ranks.together(import_torch)
    local_rank = ranks.local_rank()
    device = ranks.together(lambda: _choose_gpu(e.device, local_rank, ranks.rank, cublas=for_problem))
    if for_problem and e.kind.has_module:
        ranks.together(lambda: share_with_torch(device))
    return device


def _check_time(e: Experiment) -> None:
    """Raise ConfigError if the run cannot be timed with time.bandwidth, time.latency and time.speed."""
    if e.transport.patience:
        raise ConfigError(
            "time.bandwidth, time.latency and time.speed make all ranks meet in every round: remove transport.patience"
        )
    named = [key for key in ("bandwidth", "latency", "speed") if isinstance(getattr(e.time, key), str)]
    if named and (e.faults or e.transport.on_loss == "continue"):
        raise ConfigError(
            f"time.{named[0]} names an attribute, and the graph that is repaired after a loss of agents has none: "
            'give numbers, or remove [[faults]] and transport.on_loss = "continue"'
        )


def _choose_gpu(name: str, local_rank: int, rank: int, cublas: bool) -> Device:
    """Select this rank's GPU. If it is unusable, raise a ConfigError that names the key `device` and the CPU alternative."""
    from decentral.self_check import gpu_kernels  # only runs on a GPU need it

    try:
        device = gpu_kernels.choose(name, local_rank, rank, cublas)
    except ConfigError as error:
        raise ConfigError(f'device = "{name}": {error}. To run without a GPU, use device = "cpu"') from None
    assert device is not None  # only "cpu" gives None
    return device
