"""Contract checks for user-defined methods.

A method must give bitwise identical results for every placement of agents on ranks. `Block` and `on_blocks` emulate
ranks with threads, so that this can be tested without MPI.
"""

import dataclasses
import threading
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from decentral import algorithms, compressors
from decentral.algorithms.base import compressor_of, require_algorithm
from decentral.algorithms.checks import declared, is_edgewise, tolerates_failures
from decentral.algorithms.facts import Facts
from decentral.algorithms.schedule import Schedule
from decentral.compressors.base import Blocks
from decentral.errors import DivergedError
from decentral.estimators import Full, Oracle
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix, mixing
from decentral.loop import Setup, rounds
from decentral.metrics.names import HELD_BY_STATE
from decentral.neighborhood import InProcess, Neighborhood
from decentral.neighborhood.exchange import Exchange, Messages
from decentral.neighborhood.unreliable import Unreliable
from decentral.problems import Logistic, Problem
from decentral.problems.quadratic import QuadraticLoss, random_quadratic
from decentral.random import Key, Purpose
from decentral.state import Array, rows
from decentral.storage.checkpoint import Checkpoint
from decentral.testing.components import ContractError, broken

__all__ = ["Case", "ContractError", "check_algorithm", "on_blocks"]

KINDS = ("agents", "known", "arcs", "samples")
EXACT = 1e-20
"""The fraction of the initial ‖∇F(x̄)‖² that counts as zero."""
LOSS = 0.1
"""The share of lost messages with which a method is checked if it allows them."""


# --- several blocks in one process ------------------------------------------------------------------------------------


class Board:
    """Shared memory through which the threads of emulated ranks exchange data."""

    def __init__(self, blocks: int):
        self.barrier = threading.Barrier(blocks, timeout=60)
        self.posts: list[Any] = [None] * blocks

    def exchange(self, rank: int, post: Any) -> list[Any]:
        """Return the posts of all ranks, ordered by rank. All ranks must call it."""
        self.posts[rank] = post
        self.barrier.wait()
        found = list(self.posts)
        self.barrier.wait()
        return found


class ByBoard(Exchange):
    """Messages between blocks go through their `Board`."""

    def start(self, messages: Messages) -> None:
        self.payloads = [m.payload for m in messages]

    def finish(self, messages: Messages) -> list[Blocks]:
        hood = self.hood
        received: list[Blocks] = []
        posts = hood.board.exchange(hood.rank, (hood.agents, hood.arcs, self.payloads))
        for index, message in enumerate(messages):
            agents = message.kind == "agents"
            whole = np.zeros((hood.graph.n_agents if agents else hood.now.graph.n_arcs, message.row_bytes), np.uint8)
            for own, arcs, payloads in posts:
                whole[own if agents else arcs] = payloads[index]
            first = len(message.payload)
            received.append(((first, whole[(hood.known if agents else hood.heard)[first:]]),))
        return received


class Block(Neighborhood):
    """The neighborhood of one emulated rank, whose messages go through a `Board`."""

    exchange_type = ByBoard

    def __init__(
        self, graph: Graph, weights: MixingMatrix, placement: Array, rank: int, board: Board, seed: int, dtype: Any
    ):
        super().__init__(graph, weights, seed, dtype, placement, rank)
        self.board = board

    def everybody(self, rows: Array) -> Array:
        posts = self.board.exchange(self.rank, (self.awake_rows(self.agents), self.awake_rows(rows)))
        order = np.argsort(np.concatenate([post[0] for post in posts]))
        return np.concatenate([post[1] for post in posts])[order]

    def _swap_with_other_ranks(
        self, partners: Array, messages: dict[int, Array], k: int
    ) -> Callable[[], dict[int, Array]]:
        posts = self.board.exchange(self.rank, dict(messages))
        return lambda: {agent: message for post in posts for agent, message in post.items()}

    def sum(self, values: Array) -> Array:
        return np.sum(self.board.exchange(self.rank, values), axis=0)

    def max(self, values: Array) -> Array:
        return np.max(self.board.exchange(self.rank, values), axis=0)

    def collect(self, kind: str, rows: Array, sizes: Array | None = None) -> Array | None:
        ids = self.arcs if kind == "arcs" else self.agents
        if kind == "samples":
            ids = np.repeat(self.agents, np.asarray(sizes))
        posts = self.board.exchange(self.rank, (ids, self.own_rows(kind, rows)))
        if self.rank:
            return None
        order = np.argsort(np.concatenate([post[0] for post in posts]), kind="stable")
        return np.concatenate([post[1] for post in posts])[order]


def on_blocks[T](
    work: Callable[[Neighborhood], T],
    graph: Graph,
    placement: Sequence[int] | Array,
    *,
    seed: int = 0,
    dtype: Any = np.float64,
    weights: MixingMatrix | None = None,
) -> list[T]:
    """Run a function on several emulated ranks, each in its own thread, without MPI.

    A block is the set of agents that one rank owns. If `work` raises an exception on any rank, the first such
    exception is raised again after all threads have ended.

    Args:
        work: The function to run. It is called once per rank, with that rank's `Neighborhood`.
        graph: The communication graph of all agents.
        placement: The rank of each agent. Ranks are numbered from 0.
        seed: The random seed of the neighborhoods.
        dtype: The floating-point type of the exchanged vectors.
        weights: The mixing matrix. The default is ``mixing(graph)``.

    Returns:
        The return values of `work`, ordered by rank.
    """
    where = np.asarray(placement)
    blocks = int(where.max()) + 1
    weights = weights or mixing(graph)
    board = Board(blocks)
    hoods = [Block(graph, weights, where, rank, board, seed, dtype) for rank in range(blocks)]
    results: list[Any] = [None] * blocks
    failures: list[BaseException] = []

    def run_rank(rank: int) -> None:
        try:
            results[rank] = work(hoods[rank])
        except BaseException as error:
            if not isinstance(error, threading.BrokenBarrierError):
                failures.append(error)
            board.barrier.abort()

    threads = [threading.Thread(target=run_rank, args=(rank,)) for rank in range(blocks)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]
    return results


# --- a small job --------------------------------------------------------------------------------------------------------


class Case:
    """A small test problem: six agents on an irregular graph, each with a random quadratic loss.

    Args:
        method: The method to test, or its class. If it declares ``trees = True``, the graph is a path. If it declares
            ``public = True``, the problem is logistic regression with public samples.
        dtype: The floating-point type, "float64" or "float32".
        d: The number of model parameters.
        seed: The random seed of the losses, the starting points and the run.
        order: A permutation that renumbers the agents. Agent i has the loss, starting point and neighbors that agent
            ``order[i]`` has by default.
    """

    def __init__(
        self, method: Any = None, dtype: str = "float64", d: int = 4, seed: int = 3, order: Sequence[int] = range(6)
    ):
        tree, self.public = getattr(method, "trees", False), getattr(method, "public", False)
        edges = np.array([(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (0, 5), (0, 2), (2, 5)][: 5 if tree else None])
        place = np.argsort(order)  # agent i of the unpermuted case is agent place[i]
        u, v = place[edges].T
        self.graph = Graph(6, np.concatenate((u, v)), np.concatenate((v, u)), "six")
        self.weights = mixing(self.graph)
        self.seed, self.dtype, self.order = seed, dtype, np.asarray(order)
        self.table = QuadraticLoss(d=d, L=1.0, mu=0.25)
        self.x0 = np.asarray(Key(seed, Purpose.TEST, 0, self.order).uniform(d), dtype)

    def problem(self, own: Array) -> Problem:
        """Build the losses of some agents.

        Args:
            own: The indices of the agents.

        Returns:
            A problem with one loss for each of these agents.
        """
        if not self.public:
            return random_quadratic(self.table, self.seed, self.order[own], self.dtype)
        d = self.table.d
        key = Key(self.seed, Purpose.TEST, 1, np.append(self.order[own], 6))  # the last row draws the public samples
        draws = key.uniform(12 * d).reshape(-1, 12, d) - 0.5
        X, y = draws.astype(self.dtype), np.where(draws.sum(axis=2) > 0, 1.0, -1.0)
        logistic = Logistic(X[:-1].reshape(-1, d), y[:-1].ravel(), 12 * np.arange(len(own) + 1))
        logistic.public = X[-1], (y[-1] > 0).astype(np.int64)
        return logistic

    def facts(self) -> Facts:
        """Return the constants of the problem and the graph, from which a method's `tuned` computes its step sizes."""
        smooth, convex, single = self.problem(np.arange(6)).constants()
        l_l, l_u = self.graph.laplacian_extremes
        return Facts(
            L=float(smooth.max()), mu=float(convex.min()), L_max=float(single.max()), d=self.table.d, samples=1.0, agents=6,
            edges=self.graph.n_arcs // 2, degree_max=int(self.graph.degree.max()), l_l=l_l, l_u=l_u,
            lambda_2=self.weights.lambda_2, lambda_min=self.weights.lambda_min,
        )  # fmt: skip

    def setup(self, algorithm: Any, hood: Neighborhood) -> Setup:
        """Prepare a run with full gradients.

        The agents start at `x0`, or at its mean if the method keeps one model for all agents.

        Args:
            algorithm: The method, with all step sizes set.
            hood: The neighborhood of this rank, from `alone` or `on_blocks`.

        Returns:
            The `Setup` to pass to `decentral.loop.rounds`.
        """
        common = algorithm.common
        start = np.repeat(self.x0.mean(axis=0, keepdims=True), 6, axis=0) if common else self.x0
        return Setup(
            algorithm, hood, Oracle(self.problem(hood.agents), Full(), hood.agents, self.seed), start[hood.agents]
        )

    def run(self, algorithm: Any, hood: Neighborhood, count: int) -> Any:
        """Run a method on this problem.

        Args:
            algorithm: The method, with all step sizes set.
            hood: The neighborhood of this rank, from `alone` or `on_blocks`.
            count: The number of rounds.

        Returns:
            The state of the method after the last round.

        Raises:
            DivergedError: If a message to be sent contains NaN or infinity.
        """
        *_, (_, state) = rounds(self.setup(algorithm, hood), count)
        return state

    def alone(self) -> InProcess:
        """Return a new neighborhood that holds all six agents in one process."""
        return InProcess(self.graph, self.weights, self.seed, self.dtype)

    def grad_norm_sq(self, x: Array) -> float:
        """Measure how far the average model is from a stationary point.

        Args:
            x: The models of the agents, of shape (6, d).

        Returns:
            The squared norm ‖∇F(x̄)‖², where F is the average loss and x̄ is the average model.
        """
        total = self.problem(np.arange(6)).evaluate(x.mean(axis=0, keepdims=True).astype(np.float64))[1] / 6
        return float((total**2).sum())


def check_algorithm(algorithm: Any, *, rounds: int = 12, converges_in: int = 400, **parameters: Any) -> None:
    """Check that a method satisfies the contract of `Algorithm`.

    Runs it on a small problem with six agents, and tests the declared state, determinism, independence of the
    placement and numbering of agents, work that is deferred to the next round, resuming from a checkpoint, single
    precision and convergence. A method that allows failing edges is also run with lost messages.

    Args:
        algorithm: A class, an instance, a registered name, "package.module:Class" or "file.py:Class".
        rounds: Length of the runs that are compared bitwise.
        converges_in: Number of rounds within which ‖∇F(x̄)‖² must fall to a tenth of its initial value.
        **parameters: Fields of the method, such as ``step_size=0.1``. A compressor may be given as a dict.

    Raises:
        ContractError: Lists every violated rule.

    Examples:
        >>> decentral.check_algorithm("lead", compressor={"name": "quantize"})  # or "my_method.py:Mine"
    """
    method = method_from(algorithm, parameters)
    if not dataclasses.is_dataclass(type(method)):
        advice = "the class is not a dataclass: add @dataclass and declare its configuration keys as fields"
        raise ContractError(str(method.name), [advice])
    case = Case(method)
    tuned = method.tuned(case.facts())
    require_algorithm(tuned)
    checks = _state, _deterministic, _layouts, _overlap, _resumes, _renumbering, _single_precision
    found = broken(checks, tuned, case, rounds)
    found += broken((_progress,), tuned, case, converges_in)
    if not found and not tuned.common and (tolerates_failures(tuned) or is_edgewise(tuned)):
        case.weights = Unreliable(case.weights, loss=LOSS)
        found = broken((_layouts,), tuned, case, rounds) or broken((_progress,), tuned, case, converges_in)
        found = [f"it declares that edges may fail, but with lost messages: {text}" for text in found]
    if found:
        raise ContractError(str(method.name), found)


def method_from(algorithm: Any, parameters: dict[str, Any]) -> Any:
    """Build a method from the arguments of `check_algorithm`."""
    if isinstance(algorithm, str):
        return algorithms.build({"name": algorithm, **parameters})
    require_algorithm(algorithm)
    if isinstance(parameters.get("compressor"), dict):
        parameters["compressor"] = compressors.build(parameters["compressor"])
    if isinstance(algorithm, type):
        return algorithm(**parameters)
    return dataclasses.replace(algorithm, **parameters) if parameters else algorithm


def _arrays(state: Any) -> dict[str, Array]:
    return {name: array for name, _, array in rows(state)}


def _differing(a: Any, b: Any) -> list[str]:
    one, other = _arrays(a), _arrays(b)
    changed = {name for name in one.keys() & other.keys() if not np.array_equal(one[name], other[name])}
    return sorted(changed | (one.keys() ^ other.keys()))


def _state(method: Any, case: Case, count: int) -> list[str]:
    """The state must be a dataclass whose arrays are annotated with their kind of rows."""
    hood = case.alone()
    setup = case.setup(method, hood)
    under_way = rounds(setup, count)
    _, state = next(under_way)
    if not dataclasses.is_dataclass(state):
        return ["the state is not a dataclass"]
    if not hasattr(state, "x") or state.x.shape != case.x0.shape:
        return ["state.x must hold the agents' models, as an array of shape (agents, parameters)"]
    hood.count_from()  # `init` may exchange the starting points
    *_, (_, state) = under_way
    found = []
    sizes = {"agents": hood.n, "known": hood.n + hood.g, "arcs": hood.m, "samples": hood.n}
    for name, kind, array in rows(state):
        if kind not in KINDS:
            found.append(f'state.{name} has rows of kind "{kind}"; the allowed kinds are {", ".join(KINDS)}')
        elif len(array) != sizes[kind]:
            found.append(f"state.{name} is declared {kind}, which needs {sizes[kind]} rows here, but has {len(array)}")
        if not np.isfinite(array).all():
            found.append(f"state.{name} holds NaN or infinity after {count} rounds")
    if hood.wire_bytes <= 0:
        found.append("no bytes were sent: all communication must go through the neighborhood")
    elif float(method.vectors).is_integer() and hood.vectors != count * method.vectors:  # else an average
        found.append(
            f"it exchanges {hood.vectors / count:g} vectors per round, but declares vectors = {method.vectors}: "
            f"write `vectors = {hood.vectors / count:g}` in the class, without a type"
        )
    if not setup.oracle.evaluations.all():
        found.append("an agent computed no gradient through the oracle: all gradients must come from the oracle")
    other = Case(method, seed=case.seed)
    other.x0 = case.x0 + 1
    moved = other.run(method, other.alone(), 1)
    if np.array_equal(moved.x, case.run(method, case.alone(), 1).x):
        found.append("the starting point has no effect: init must start at its argument x")
    return found


def _deterministic(method: Any, case: Case, count: int) -> list[str]:
    """Two runs must be bitwise identical."""
    differing = _differing(case.run(method, case.alone(), count), case.run(method, case.alone(), count))
    if not differing:
        return []
    return [
        f"state.{', '.join(differing)} differs between two runs with the same seed: draw random numbers only from a decentral.random.Key"
    ]


def _layouts(method: Any, case: Case, count: int) -> list[str]:
    """Every placement of agents on ranks must give bitwise identical results."""
    whole = case.run(method, case.alone(), count)
    found = []
    for placement in ([0, 0, 0, 1, 1, 1], [2, 0, 1, 1, 0, 2], [3, 1, 4, 0, 5, 2]):

        def work(hood: Neighborhood) -> dict[str, tuple[Array, Array]]:
            state = case.run(method, hood, count)
            ids = {"agents": hood.agents, "known": hood.known, "arcs": hood.heard, "samples": hood.agents}
            return {name: (ids[kind][: len(array)], array) for name, kind, array in rows(state)}

        for block in on_blocks(work, case.graph, placement, seed=case.seed, dtype=case.dtype, weights=case.weights):
            for name, (ids, array) in block.items():
                if not np.array_equal(_arrays(whole)[name][ids], array):
                    text = f"state.{name} differs between 1 and {max(placement) + 1} ranks"
                    found.append(f"{text}: an agent may read the data of other agents only through the neighborhood")
    return list(dict.fromkeys(found))


def _overlap(method: Any, case: Case, count: int) -> list[str]:
    """Work that is passed to hood.later must give the same results if it is deferred until hood.settle()."""
    if declared(method, "overlaps") is not True:
        return []

    def history(hood: Neighborhood, complete: bool) -> list[dict[str, Array]]:
        setup = case.setup(method, hood).amended(rounds=count)
        if hasattr(method, "step_size") and declared(method, "step_units") is not None:
            setup = setup.amended(schedule=Schedule(cosine=count))  # Its rescaling of the state is deferred too.
        seen = []
        for k, state in rounds(setup, complete=complete):
            # A run records these without waiting for the exchange.
            arrays = {name: a for name, a in _arrays(state).items() if k == count or name in ("x", *HELD_BY_STATE)}
            if not hood.will_send:
                arrays["bytes"] = np.array(hood.wire_bytes)
            arrays["gradients"] = setup.oracle.evaluations
            seen.append({name: array.copy() for name, array in arrays.items()})
        return seen

    def work(hood: Neighborhood) -> list[str]:
        for k, (expected, found) in enumerate(zip(history(hood, True), history(hood, False), strict=True)):
            if differing := [name for name in found if not np.array_equal(expected[name], found[name])]:
                return [
                    f"the results of round {k} ({', '.join(differing)}) change if the work of hood.later is deferred: call "
                    "hood.settle() before you use what that work writes, and do not let it write x, compute a gradient, "
                    "or send without sends=True"
                ]
        return []

    blocks = on_blocks(work, case.graph, [0, 0, 0, 1, 1, 1], seed=case.seed, dtype=case.dtype, weights=case.weights)
    return blocks[0] or blocks[1]


def _resumes(method: Any, case: Case, count: int) -> list[str]:
    """A run resumed from a checkpoint must be bitwise identical to an uninterrupted one."""
    hood = case.alone()
    straight = case.run(method, hood, 2 * count)
    half = case.run(method, case.alone(), count)
    kinds = {name: kind for name, kind, _ in rows(half)}
    arrays = {name: array.copy() for name, array in _arrays(half).items()}
    saved = Checkpoint(count, 0.0, 0, 0.0, 0, {}, kinds, arrays, np.zeros(6, np.int64), np.ones(6, np.int64))
    *_, (_, resumed) = rounds(case.setup(method, case.alone()), 2 * count, saved)
    differing = _differing(straight, resumed)
    if not differing:
        return []
    return [f"state.{', '.join(differing)} differs after resuming: something is kept outside the state"]


def _renumbering(method: Any, case: Case, count: int) -> list[str]:
    """Renumbering the agents must not change the result (tested without compression, and unless the method uses `matchings`)."""
    if compressor_of(method).name != "identity" or getattr(method, "matchings", False):
        return []
    order = [3, 0, 5, 1, 4, 2]
    other = Case(method, seed=case.seed, order=order)
    a = case.run(method, case.alone(), count).x[order]
    b = other.run(method, other.alone(), count).x
    if np.allclose(a, b, rtol=1e-9, atol=1e-9 * max(1.0, float(np.abs(a).max()))):
        return []
    return ["the result depends on how the agents are numbered"]


def _single_precision(method: Any, case: Case, count: int) -> list[str]:
    """A float32 run must keep its state in float32."""
    single = Case(method, "float32", seed=case.seed)
    state = single.run(method, single.alone(), 1)
    return [f"state.{name} is {array.dtype} in a float32 run" for name, array in _arrays(state).items()
            if array.dtype.kind == "f" and array.dtype != np.float32]  # fmt: skip


def _progress(method: Any, case: Case, count: int) -> list[str]:
    """The gradient of F at the average iterate must decrease, and tend to zero if `floor` is None."""
    before = case.grad_norm_sq(case.x0)

    def after(method: Any, count: int = count) -> float:
        try:
            return case.grad_norm_sq(case.run(method, case.alone(), count).x)
        except DivergedError:
            return float("inf")

    if (left := after(method)) <= 0.1 * before:
        if method.floor is None and left > EXACT * before and (later := after(method, 4 * count)) > left / 2:
            stalled = f"‖∇F(x̄)‖² is {left:.1e} after {count} rounds and {later:.1e} after {4 * count}"
            return [
                f"{stalled}, but floor = None declares an exact method: "
                "if the method has an error floor, set `floor` to a description of its cause"
            ]
        return []
    message = f"‖∇F(x̄)‖² went from {before:.2e} to {left:.2e} in {count} rounds on a well-conditioned problem"
    if isinstance(step := getattr(method, "step_size", None), float):
        for shorter in (step / 10, step / 100):
            if after(dataclasses.replace(method, step_size=shorter)) <= 0.1 * before:
                snippet = (
                    f"def tuned(self, facts): return super().tuned(replace(facts, L={step / shorter:.0f} * facts.L))"
                )
                remedy = (
                    f'use that value or, for "auto", import replace from dataclasses and add to the class: {snippet}'
                )
                return [f"{message}. With step_size={shorter:.2g} instead of {step:.2g} it decreases: {remedy}"]
    return [message]
