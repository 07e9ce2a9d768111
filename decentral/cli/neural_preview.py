"""`decentral show` for a neural network whose agents need not fit into one process.

One agent computes one gradient, which shows what PyTorch needs. Two agents run the method on short rows of noise,
which shows its state and its messages.
"""

import resource
import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from decentral import algorithms, compressors, logs
from decentral.algorithms.base import compressor_of, local_steps_of
from decentral.algorithms.delay import exchanges_in_flight
from decentral.algorithms.facts import Facts, graph_facts
from decentral.algorithms.parts import check_compressed_parts, mean_part_bytes, parts_of
from decentral.data.sites import is_per_agent
from decentral.errors import ConfigError, ProblemError
from decentral.estimators import Oracle
from decentral.estimators.sgd import SGD
from decentral.estimators.site_batches import each_agent, has_site_batches
from decentral.experiment import Experiment, memory
from decentral.experiment.assembly import build_graph, without_data
from decentral.experiment.network_tables import NetworkTable
from decentral.graph import Graph, MixingMatrix, mixing
from decentral.loop import Setup
from decentral.neighborhood import InProcess
from decentral.neighborhood.ranks import Ranks
from decentral.networks.task_shares import shares_of
from decentral.preparation import losses
from decentral.problems import Problem
from decentral.state import Agents, Array
from decentral.timing.plan import Plan
from decentral.timing.turns import Turns, work_of

log = logs.Logger(__name__)
SHORT_PARTS = 8
"""The most parts that a shortened model has."""
SHORT = 1 << 16
"""The entries of a short row."""
SMALL = 1 << 21
"""Up to this many parameters of all agents together, `show` sets a `problem.model` up in full."""


def first_agent(e: Experiment) -> Any:
    """Return the loss of one agent of a task or of a large network, and otherwise None."""
    if not e.kind.has_module or is_per_agent(e.data):
        return None
    method, estimator = e.method()
    if e.names_data and method.public:
        return None
    graph = build_graph(e)
    if not e.names_data:
        return _first_readable(e, graph.ids)
    first = losses.of_first_agent(e)
    problem: Any = first.problem
    assert first.data is not None
    if memory.is_in_file(first.data.dataset):
        del first
        _forget_peak()  # It includes the mapped samples of all agents.
    if problem.d * (graph.n_agents + len(e.gone)) > SMALL and estimator.name != "saga":
        return problem
    return None


def _first_readable(e: Experiment, agents: Array) -> Any:
    """Return the loss of the first agent of a task whose data this host can read, or raise the first agent's error."""
    task = e.kind.load(e, Ranks())
    failures = []
    for agent in agents:
        try:
            problem: Any = without_data(e, np.array([agent]), len(agents) + len(e.gone), task)
            e.kind.prepare(problem, e, Ranks(), device=None)
        except ProblemError as error:
            if not task.has_sites and not task.has_site_tests:
                raise
            failures.append(error)
            continue
        if not problem.lacks_test_samples:
            e.kind.columns(e, problem, None)
        return problem
    raise failures[0]


def _forget_peak() -> None:
    """Lower the recorded peak of this process's resident size to the present size."""
    with suppress(OSError):  # not Linux
        Path("/proc/self/clear_refs").write_text("5")


def _peak() -> float:
    peak = float(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
    if sys.platform == "darwin":  # It counts bytes, and Linux kilobytes.
        return peak
    return 1024 * peak


@dataclass(frozen=True)
class PlainMemory:
    """The peak bytes of a step on the CPU, without the gradient.

    Attributes:
        total: Those of this process.
        activations: What the step has added.
    """

    total: float
    activations: float


def plain_memory(problem: Any, estimator: Any) -> PlainMemory:
    """Measure one step."""
    Oracle(problem, estimator, np.arange(1))  # It refuses what the run would refuse.
    oracle = Oracle(problem, SGD(getattr(estimator, "batch", int(problem.sizes[0]))), np.arange(1))
    x = problem.start[None]
    earlier_peak = _peak()
    _forget_peak()
    before = _peak()
    oracle(oracle.init(x), x, 0)
    return PlainMemory(max(earlier_peak, _peak()) - x.nbytes, max(0.0, _peak() - before - x.nbytes))


@dataclass
class Noise(Problem):
    """Random gradients for two agents."""

    d: int
    sizes: Array
    n: int = 2
    name: ClassVar[str] = "noise"
    small_coefficients: ClassVar[bool] = False

    def estimate(self, x: Agents, *_: Any, **__: Any) -> Agents:
        return np.random.default_rng(0).standard_normal(x.shape, x.dtype)

    def constants(self) -> tuple[Array, Array, Array]:
        return np.ones(2), np.ones(2), np.ones(2)


def on_short_rows(method: Any, estimator: Any, problem: Any) -> Setup:
    """Set the method up for two agents, with rows or parts of `SHORT` entries if its messages can be scaled from these."""
    if compressor_of(method).name == "auto":
        method = replace(method, compressor=compressors.build({"name": "identity"}))  # the worst case
    if getattr(method, "clients", 0):
        method = replace(method, clients=2)
    dtype = problem.start.dtype
    check_compressed_parts(method, problem.d)
    parts = min(parts_of(method), max(SHORT_PARTS, exchanges_in_flight(method)))
    d = problem.d if isinstance(method, algorithms.PowerGossip | algorithms.FedP3) else min(problem.d, parts * SHORT)
    try:
        compressor_of(method).nbytes(d // parts, dtype)
    except ConfigError:  # such as top-k with a larger k
        d = problem.d
    noise: Any = Noise(d, np.full(2, min(problem.sizes[0], SHORT)))  # type: ignore[abstract]
    if d == problem.d:
        noise.layers = problem.layers
    elif parts > 1:
        method = replace(method, parts=parts)
    pair = Graph(2, np.array([0, 1]), np.array([1, 0]), "path:2")
    hood = InProcess(pair, mixing(pair, "lazy"), dtype=dtype)
    constants: dict[str, Any] = {"L": 1.0, "mu": 0.01, "L_max": 1.0, "samples": float(problem.sizes[0])}
    facts = Facts(d=d, estimator=estimator.name, **constants | graph_facts(hood))
    return Setup(method, hood, Oracle(noise, estimator, hood.agents), facts=facts)


def agent_sizes(e: Experiment, problem: Any, estimator: Any, graph: Graph) -> list[int]:
    """Return the samples of each agent. They are assumed to be equal, unless the batches depend on them."""
    if has_site_batches(estimator):
        split = dict(e.data_keys.split)
        try:
            shares = shares_of(problem.task, graph.ids.tolist(), graph.n_agents + len(e.gone), e.seed, split)
            return [share.size for share in shares]
        except ProblemError:
            log.info("this host cannot read the data of all agents, so their sizes are assumed to be equal")
    return [int(problem.sizes[0])] * graph.n_agents


def at_full_size(
    e: Experiment,
    plan: Plan,
    short: Setup,
    method: Any,
    problem: Any,
    weights: MixingMatrix,
    estimator: Any,
    sizes: list[int],
) -> Plan:
    """Scale the plan of the set-up from `on_short_rows` to the real method, model, graph and batches."""
    tuned = plan.turns.method
    if parts_of(method) > 1:
        tuned = replace(tuned, parts=method.parts)
    if getattr(method, "clients", 0):
        tuned = replace(tuned, clients=method.clients)
    dtype = short.hood.dtype
    scale = mean_part_bytes(tuned, problem.d, dtype) / mean_part_bytes(short.method, short.problem.d, dtype)
    agents = weights.graph.n_agents
    up_bytes = scale * plan.traffic.nbytes * (1 - plan.traffic.down_share)
    down_bytes = scale * plan.traffic.nbytes * plan.traffic.down_share
    if isinstance(method, algorithms.SparseLoCo):  # An agent receives the messages of all others.
        down_bytes *= agents - 1
    nbytes = up_bytes + down_bytes

    work = work_of(each_agent(estimator, agents), np.array(sizes), local_steps_of(tuned))
    turns = Turns(weights, tuned, plan.turns.averages, work, e.seed, NetworkTable(sleep=e.network.sleep))
    if e.network.retransmits(method):
        turns = replace(turns, failures=e.network)
    return Plan(turns, replace(plan.traffic, nbytes=nbytes, down_share=down_bytes / (nbytes or 1)), plan.steps)
