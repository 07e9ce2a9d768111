"""The objects of a run (`Setup`) and the loop over its rounds (`rounds`).

    setup = decentral.setup(experiment)               # or Setup(method, hood, oracle)
    for k, state in decentral.rounds(setup):          # the state after k rounds, starting at k = 0
        print(k, state.x.mean(axis=0))

    other = dataclasses.replace(setup, method=NIDS())  # the same problem, another method

`rounds` is the only caller of a method's `round`: runs, previews, benchmarks, tuning and contract checks all use it.
"""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from operator import attrgetter
from typing import Any, Protocol

import numpy as np

from decentral.algorithms import extrapolation
from decentral.algorithms.abilities import (
    check_masses,
    check_proximal,
    check_schedule,
    declared,
    follow_step,
    nonsmooth_of,
)
from decentral.algorithms.base import Algorithm, compressor_of, open_choices, require_algorithm, with_formulas
from decentral.algorithms.checks import is_asynchronous, is_edgewise
from decentral.algorithms.choice import Choice
from decentral.algorithms.facts import Facts
from decentral.algorithms.family import built_in_recursion
from decentral.algorithms.run_length import UNLIMITED, ResolvedRun
from decentral.algorithms.schedule import Schedule
from decentral.errors import ConfigError
from decentral.estimators import Oracle
from decentral.estimators.oracle import adapt
from decentral.estimators.scaled import for_method
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix
from decentral.interventions.base import Intervention
from decentral.kernels import cupy_settings
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.references import ArcReferences
from decentral.neighborhood.seam import HookedOracle, Seam
from decentral.neighborhood.unreliable import Unreliable
from decentral.problems import Problem
from decentral.problems.neural import NeuralProblem, masked_entries, restore_masked
from decentral.problems.on_device import evaluated
from decentral.problems.sparse_coordinates import AnyCoordinates
from decentral.state import Agents, Array, aligned_copy, rows, with_field

PLAINLY = nullcontext()


@dataclass(eq=False, frozen=True)
class Setup:
    """Everything that one rank needs to run a method. Only the first three fields are required.

    Its fields cannot be assigned. `dataclasses.replace` makes a copy with other values.

    Attributes:
        method: The method. If `facts` is given, it is replaced by a copy whose "auto" parameters are numbers.
        hood: The local agents and their neighbors, with the graph, the mixing matrix and the byte counters.
        oracle: The source of local gradients, which also counts their evaluations.
        start: Starting points of the local agents, shape (n, d), on the CPU. Defaults to zeros.
        rounds: Number of rounds to run, or None for no limit.
        facts: Constants of the problem and the graph, equal on all ranks.
        problem: The local losses, on the CPU even if the run uses a GPU. Defaults to the oracle's problem.
        data: The dataset and its partition, or None if the problem generates its own data. `rounds` does not read it.
        placement: The rank of each agent, shape (N,).
        f_star: The optimal value F*, or None if it is unknown.
        parameters: The hyperparameters that `decentral.setup` chose, as recorded in run.json.
        expected: The rounds of the best trial of the step-size search, scaled to an error reduction by a factor of 1e10, or None.
        first: Rounds completed before agents crashed or were removed. The method then restarts, and counts rounds from here.
        schedule: The factor on the method's step size in each round, or None for a constant one.
        x_star: The minimizer, shape (d,), if the run records `distance_sq`.
        resolved: The type and the length of a configured run.
        extrapolate_every: The rounds between two extrapolations of the state, or 0 for none.
        interventions: What changes the gradients and the messages of the method, in this order.
        attackers: The agents that the interventions are told of, and that a run leaves out of its measurements.
        honest: If there are any, the neighborhood and the losses of the other agents. See `measured`.
        rounds_per_epoch: For a network, or if the configuration has `epochs`, the rounds that an epoch takes.
        warnings: Settings that the convergence theory of the method does not cover.
        choice: The record of how `decentral.setup` chose the parameters, with the source of each.
    """

    method: Algorithm
    hood: Neighborhood
    oracle: Oracle
    start: Agents = None  # type: ignore[assignment]
    rounds: int | None = None
    facts: Facts | None = None
    problem: Problem = None  # type: ignore[assignment]
    data: Any = None
    placement: Array | None = None
    f_star: float | None = None
    parameters: dict[str, Any] = field(default_factory=dict)
    expected: float | None = None
    first: int = 0
    schedule: Schedule | None = None
    x_star: Array | None = None
    resolved: ResolvedRun = None  # type: ignore[assignment]
    extrapolate_every: int = 0
    interventions: tuple[Intervention, ...] = ()
    attackers: tuple[int, ...] = ()
    honest: Setup | None = None
    rounds_per_epoch: float = field(init=False, default=0.0)
    warnings: list[str] = field(init=False, default_factory=list)
    choice: Choice = field(init=False, default_factory=Choice)

    def __post_init__(self) -> None:
        require_algorithm(self.method)
        if self.problem is None:
            object.__setattr__(self, "problem", self.oracle.problem)
        if self.start is None:
            object.__setattr__(self, "start", np.zeros((self.hood.n, self.problem.d), self.hood.dtype))
        if self.facts is not None:
            method: Any = self.method
            tuned = with_formulas(replace(method, **open_choices(method)), self.facts)
            object.__setattr__(self, "method", tuned)
            object.__setattr__(self, "warnings", list(self.method.check(self.facts)))

    def amended(self, **fields: Any) -> Setup:
        """Return a copy with these fields. Unlike `dataclasses.replace`, it keeps the method's values and their `choice`."""
        other = copy(self)
        for name, value in fields.items():
            object.__setattr__(other, name, value)
        return other

    def close(self) -> None:
        """Release the communication resources, and a task's workers. Collective: all ranks must call it."""
        self.hood.close()
        if self.honest is not None:
            self.honest.hood.close()
        if isinstance(self.problem, NeuralProblem):
            self.problem.close()
            cupy_settings.restore()

    @property
    def measured(self) -> Setup:
        """The set-up of the agents that a run measures and exports, which are all but the attackers. It cannot make rounds."""
        if self.honest is None:
            return self
        part = {"hood": self.honest.hood, "problem": self.honest.problem, "start": self.of_honest(self.start)}
        oracle = copy(self.oracle)
        oracle.problem = self.honest.problem
        return self.amended(**part, oracle=oracle, honest=None)

    def of_honest(self, rows: Agents) -> Agents:
        """Return the rows of the local agents that are `measured`."""
        if self.honest is None:
            return rows
        return rows[np.searchsorted(self.graph.ids[self.hood.agents], self.honest.graph.ids[self.honest.hood.agents])]

    @property
    def coordinates(self) -> AnyCoordinates | None:
        """With problem.precondition, the coordinates of the states. Their `to_original` gives the weights of the features."""
        if self.data is None:
            return None
        coordinates: AnyCoordinates | None = self.data.coordinates
        return coordinates

    @property
    def evaluated_problem(self) -> Any:
        """The local losses as the metrics evaluate them. On a GPU, those of a built-in problem read the samples there."""
        return evaluated(self.problem, self.oracle.problem)

    @property
    def plan(self) -> str:
        """How the step sizes were chosen, and why, in a line."""
        return self.choice.plan

    @property
    def is_rough(self) -> bool:
        """Whether no trial was long enough to support `expected`."""
        return self.choice.is_rough

    @property
    def may_restart(self) -> bool:
        """Whether a run that fails with these step sizes restarts with smaller ones."""
        return self.choice.may_restart

    @property
    def restarts_if_untrained(self) -> bool:
        """Whether it also restarts if its training loss has not fallen at the end."""
        return self.choice.restarts_if_untrained

    @property
    def search_failed(self) -> bool:
        """Whether the step-size search found nothing that converges, so that formulas are used."""
        return self.choice.search_failed

    @property
    def forecast(self) -> str:
        """The result of the best trial in words, such as "120 rounds for gap = 1e-08", or ""."""
        return self.choice.forecast

    @property
    def compressor_report(self) -> list[str]:
        """If the compressor was "auto", a line for each candidate with its measured cost."""
        return self.choice.compressor_report

    @property
    def planned_rounds(self) -> int:
        """The rounds for which a configured run's costs are estimated: its limit, or without one the expected rounds."""
        if self.resolved.rounds < UNLIMITED:
            return self.resolved.rounds
        return max(1, round(self.expected or 1000))

    @property
    def graph(self) -> Graph:
        return self.hood.graph

    @property
    def weights(self) -> MixingMatrix:
        return self.hood.mixing


class SavedState(Protocol):
    """What `rounds` needs of a checkpoint. `storage.checkpoint.Checkpoint` explains the attributes."""

    round: int
    arrays: dict[str, Any]
    evaluations: Array
    step_size: float

    def restore(self, state: Any, hood: Neighborhood) -> None:
        """Copy this rank's rows into the state, and restore the traffic counters."""


def rounds(
    setup: Setup, count: int | None = None, checkpoint: SavedState | None = None, *, complete: bool = True
) -> Iterator[tuple[int, Any]]:
    """Iterate over the rounds of a method. Collective under MPI: all ranks must iterate together.

    Each round overwrites the arrays of the state, so copy what you keep. Starting the iteration resets the byte and
    gradient counters of `setup.hood` and `setup.oracle`; do not interleave two loops that share them. The iterates
    equal those of `decentral.run` up to rounding, and bitwise with single-threaded BLAS (OMP_NUM_THREADS=1).

    Args:
        setup: The method, neighborhood and oracle.
        count: The last k. Defaults to ``setup.first + setup.rounds``.
        checkpoint: Where to resume. If it has no arrays, only the counters are restored and the method restarts.
        complete: Whether every yielded state is complete. With False, an exchange may still be in flight, and run beside
            the next gradient as in `decentral.run`. Call ``setup.hood.settle()`` before you use more than ``state.x``,
            or leave the loop early. The last state is always complete.

    Yields:
        k and the state after k rounds, beginning with the initial state at `setup.first` or the checkpoint's round.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> setup = decentral.setup(experiment)
        >>> means = [state.x.mean(axis=0) for k, state in decentral.rounds(setup, 10)]
        >>> len(means), setup.hood.wire_bytes > 0
        (11, True)

        To run another method in the same setting, replace it. Its "auto" step sizes then come from formulas.

        >>> from dataclasses import replace
        >>> other = replace(setup, method=decentral.algorithms.build({"name": "extra"}))
        >>> *_, (k, state) = decentral.rounds(other, 10)
    """
    method, hood, oracle = setup.method, setup.hood, setup.oracle
    _check(setup)
    block = setup.extrapolate_every
    schedule = (setup.schedule or Schedule()).in_rounds(setup.rounds)
    if setup.schedule is not None:
        check_schedule(method)
        method = _scheduled(setup.method, schedule, setup.first)
    seam = Seam(setup.interventions, setup.attackers, method, hood) if setup.interventions else None
    _prepare_neighborhood(setup, method, seam, 0 if checkpoint is None else checkpoint.round)
    oracle.evaluations[...] = 0
    adapt(oracle, method)
    gradients = for_method(HookedOracle(oracle, seam) if seam and seam.has("gradient") else oracle, method, hood)
    added: dict[str, Any] = {"interventions": seam and seam.init(setup.start)}
    state, k = method.init(hood.give(aligned_copy(setup.start)), hood, gradients), setup.first
    _refuse_replicas(method, state, hood)
    added["extrapolation"] = extrapolation.empty_history(state) if block else None
    added = {name: value for name, value in added.items() if value}
    state = _with_fields(state, added)
    if checkpoint is not None:
        begun = 0 if checkpoint.arrays else oracle.evaluations
        checkpoint.restore(state, hood)
        k, oracle.evaluations[...] = checkpoint.round, checkpoint.evaluations[hood.agents] + begun
        if checkpoint.step_size:  # The schedule has changed.
            last_step = _scheduled(setup.method, schedule, max(k - 1, setup.first))
            follow_step(last_step, state, last_step.step_size / checkpoint.step_size, hood)
    last = setup.first + setup.rounds if count is None and setup.rounds is not None else count
    overlaps = not complete and hood.ranks > 1 and declared(method, "overlaps") is True
    hooks_messages = seam is not None and seam.has("outgoing", "incoming", "combine")
    overlaps = overlaps and not hooks_messages  # The hooks belong to the round that sends.
    is_network = isinstance(setup.problem, NeuralProblem)
    while True:
        is_last = last is not None and k >= last
        if is_last:
            hood.settle()
        yield k, state
        if is_last:
            return
        if setup.schedule is not None:
            method = _scheduled(setup.method, schedule, k)
            ratio = schedule.at(k) / schedule.at(max(k - 1, setup.first))
            if ratio != 1:
                hood.later(partial(follow_step, method, state, ratio, hood))
        hood.keeps_replicas = hood.every is not None and _has_replicas(state)
        if hood.turn(k):
            undo = None if hood.asleep is None else _undo_for_sleepers(state, hood.asleep, hood, oracle)
            hood.defers = overlaps and undo is None
            masked = masked_entries(setup.problem, state.x) if is_network else []
            with seam.applied(k - setup.first) if seam else PLAINLY:
                state = method.round(state, k - setup.first, hood, gradients)
            if added:  # A round may return a new state.
                state = _with_fields(state, added)
            restore_masked(state.x, masked)
            hood.defers = False
            if undo is not None:
                undo(state)
        if hood.by_edge:
            hood.end_turn()
        k += 1
        if block:
            extrapolation.after_round(state, k - setup.first, block, hood)


def _check(setup: Setup) -> None:
    """Raise ConfigError if the method cannot run in this setting."""
    method = setup.method
    if getattr(compressor_of(method), "name", None) == "auto":
        raise ConfigError(
            'compressor "auto" is measured by decentral.setup(experiment): set it in the experiment, or name a compressor'
        )
    check_proximal(method, nonsmooth_of(setup.oracle))
    check_masses(method, setup.hood.mixing)
    if setup.extrapolate_every and (reason := extrapolation.why_not(method)):
        raise extrapolation.refusal(reason)


def _prepare_neighborhood(setup: Setup, method: Any, seam: Seam | None, k: int) -> None:
    """Forget what an earlier loop has set, which may have been left early, and select the layout for `init`."""
    hood = setup.hood
    hood.settle()
    hood.take_part(None)
    hood.rest(None)
    hood.keep_arcs(is_asynchronous(method))
    hood.follow_edges(_works_by_edge(method, hood) or (seam is not None and not hood.asynchronous))
    hood.first = setup.first
    hood.turn(k)
    hood.end_turn()
    hood.count_from()


def _with_fields(state: Any, added: dict[str, Any]) -> Any:
    for name, value in added.items():
        state = with_field(state, name, value)
    return state


def _scheduled(method: Any, schedule: Schedule, k: int) -> Any:
    """Return the method with its step size of round k."""
    return replace(method, step_size=method.step_size * schedule.at(k))


def _works_by_edge(method: Any, hood: Neighborhood) -> bool:
    """Whether a round on failing edges touches only the rows of the arcs that it uses."""
    if not is_asynchronous(method):
        return is_edgewise(method)
    # A sleeping agent's edge variables change, so their sum cannot be restored with the rest of its state.
    has_sleepers = isinstance(hood.mixing, Unreliable) and hood.mixing.sleep > 0
    return hood.graph.changes is not None and not has_sleepers and built_in_recursion(method) is not None


def _refuse_replicas(method: Any, state: Any, hood: Neighborhood) -> None:
    """Raise ConfigError if a state has rows of neighbors or arcs that failing edges would put out of step."""
    if hood.asynchronous or not hood.has_failing_edges:
        return
    for name, kind, _ in rows(state):
        *path, _ = name.split(".")
        if kind in ("known", "arcs") and not (path and isinstance(attrgetter(".".join(path))(state), ArcReferences)):
            raise ConfigError(
                f"state.{name} of {method.label} has rows of its neighbors or arcs, so where edges fail or change, agents "
                "would read what was not sent to them. If these are references from hood.starting_points, set "
                "edgewise = True in the class, and not changing = True"
            )


def _has_replicas(state: Any) -> bool:
    return any(kind in ("known", "arcs") for _, kind, _ in rows(state))


def _undo_for_sleepers(state: Any, asleep: Array, hood: Neighborhood, oracle: Oracle) -> Callable[[Any], None]:
    """Return a function that restores the state and the gradient counts of sleeping agents, which a round updates too."""
    hood.settle()
    masks = {"agents": asleep} | hood.idle
    if any(kind == "samples" for _, kind, _ in rows(state)):
        masks["samples"] = np.repeat(asleep, oracle.problem.sizes)
    sleeping = {kind: hood.give(np.flatnonzero(mask)) for kind, mask in masks.items()}
    before = {name: array[sleeping[kind]] for name, kind, array in rows(state) if kind in sleeping}
    evaluations = oracle.evaluations[asleep]

    def undo(after: Any) -> None:
        for name, kind, array in rows(after):
            if name in before:
                array[sleeping[kind]] = before[name]
        oracle.evaluations[asleep] = evaluations

    return undo
