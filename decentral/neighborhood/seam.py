"""Where the neighborhood and the oracle call the hooks of interventions."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import numpy as np

from decentral.errors import ConfigError
from decentral.interventions.base import HOOKS, Context, Intervention, hooks_of
from decentral.random import Key, Purpose
from decentral.state import Agents, Array

PURPOSE = int(Purpose.INTERVENTION)  # Arithmetic on an enumeration is slow.
NEEDS = {
    "gradient": "takes its gradients from the oracle",
    "outgoing": "sends by hood.to_neighbors or hood.along_arcs",
    "incoming": "reads its neighbors only by hood.disagreement, hood.laplacian, hood.heads or messages along arcs",
    "combine": "mixes only by hood.disagreement or hood.laplacian",
}
"""What a method must do to honor each hook."""


@dataclass
class States:
    """The part of a run's state that belongs to the interventions that have one."""

    of: list[Any]


class Seam:
    """Applies interventions in their order, on one rank.

    Attributes:
        variables: The most vectors that the method exchanges in a round.
        calls: How often the current round has reached each hook.
    """

    def __init__(self, interventions: Sequence[Intervention], attackers: Sequence[int], method: Any, hood: Any):
        self.interventions = interventions
        self.hood = hood
        self.label = method.label
        self.variables = math.ceil(method.vectors)
        self.round = 0
        self.calls = dict.fromkeys(HOOKS, 0)
        self._is_attacker = np.isin(hood.graph.ids, attackers)[:, None]
        self._states: list[Any] = []
        self._hooked = {
            hook: [index for index, one in enumerate(interventions) if hook in hooks_of(one)] for hook in HOOKS
        }
        self._hooks = {hook for hook in HOOKS if self._hooked[hook]}
        self._agents = self._rows(hood.agents, hood.agents, np.arange(hood.n), hood.agents)
        self._last_arcs: tuple[Any, Rows] = None, self._agents  # with their layout

    def has(self, *hooks: str) -> bool:
        return not self._hooks.isdisjoint(hooks)

    def init(self, x: Agents) -> States | None:
        """Create the states of the interventions, and return those that checkpoints must save."""
        self.hood.seam = self
        self._states = [one.init(x.copy(), self.hood) for one in self.interventions]
        self.hood.seam = None
        states = [state for state in self._states if state is not None]
        return States(states) if states else None

    @contextmanager
    def applied(self, k: int) -> Iterator[None]:
        """Let the neighborhood call the hooks in round k. Raise ConfigError if the first round goes around one."""
        hood = self.hood
        self.round = k
        begun = hood.begun
        self.calls = dict.fromkeys(HOOKS, 0)
        hood.seam = self
        if self.has("incoming", "combine"):
            del hood.head  # See `HiddenHeads`.
        try:
            yield
        finally:
            hood.seam = None
            hood.head = hood.layout.head
        for hook in HOOKS if k == 0 else ():
            if self.has(hook) and not self.calls[hook] and (hook == "gradient" or hood.begun > begun):
                self.refuse(hook)

    def refuse(self, *hooks: str) -> NoReturn:
        """Raise ConfigError for the first of these hooks that an intervention has."""
        hook = next(hook for hook in hooks if self._hooked[hook])
        intervention = self.interventions[self._hooked[hook][0]]
        what = intervention.name
        if what == Intervention.name:
            what = f"{type(intervention).__name__}.{hook}"
        raise ConfigError(
            f'{self.label} cannot honor {what}, which needs a method that {NEEDS[hook]}: set algorithm.name = "lead"'
        )

    def gradient(self, g: Array, k: int, t: int, who: Array | None) -> Array:
        """Apply `Intervention.gradient` to the rows of the local agents of the mask `who`."""
        self.calls["gradient"] += 1
        return self._apply("gradient", (g,), self._agents if who is None else self._agents.some(who), k, t)

    def outgoing(self, v: Array, kind: str) -> Array:
        """Apply `Intervention.outgoing` to the rows of the local "agents" or "arcs"."""
        step = self._next_step("outgoing")
        if not self.has("outgoing"):
            return v
        where = self._agents
        if kind == "arcs":
            arcs = self._arcs()
            where = arcs._replace(senders=arcs.receivers, receivers=arcs.senders)
            where = where._replace(from_attacker=self._agents.from_attacker[self.hood.tail])
        return self._apply("outgoing", (v.copy(),), where, self.round, step)

    def incoming(self, v: Array) -> Array:
        """Apply `Intervention.incoming` to a new array with a row for each local arc, except where the message is lost."""
        step = self._next_step("incoming")
        arcs = self._arcs()
        if self.hood.failed is None:
            return self._apply("incoming", (v,), arcs, self.round, step)
        kept = np.delete(np.arange(len(v)), self.hood.failed[1])
        v[kept] = self._apply("incoming", (v[kept],), arcs.some(kept), self.round, step)
        return v

    def combine(self, differences: Array, weights: Array | None) -> Agents:
        """Apply `Intervention.combine`."""
        step = self._next_step("combine")
        if not len(differences):
            return np.zeros((self.hood.n, differences.shape[1]), differences.dtype)
        column = np.ones((len(differences), 1), differences.dtype) if weights is None else weights[:, None].copy()
        return self._apply("combine", (differences, column), self._arcs(), self.round, step)

    def _next_step(self, hook: str) -> int:
        self.calls[hook] += 1
        return self.calls[hook] - 1

    def _arcs(self) -> Rows:
        """Return the local arcs of the round, as the rows that their tails receive."""
        hood = self.hood
        if self._last_arcs[0] is not hood.layout:
            graph = hood.now.graph
            rows = np.arange(hood.m) if hood.slots is None else hood.slots
            self._last_arcs = (
                hood.layout,
                self._rows(graph.head[hood.arcs], graph.tail[hood.arcs], rows, hood._ids["arcs"]),
            )
        return self._last_arcs[1]

    def _rows(self, senders: Array, receivers: Array, rows: Array, ids: Array) -> Rows:
        numbers = self.hood.graph.ids
        return Rows(numbers[senders], numbers[receivers], self._is_attacker[senders], rows, ids)

    def _apply(self, hook: str, arguments: tuple[Array, ...], where: Rows, k: int, step: int) -> Array:
        values, *others = arguments
        if not len(values):
            return values
        shape = (self.hood.n, values.shape[1]) if hook == "combine" else values.shape
        for index in self._hooked[hook]:
            stream = len(HOOKS) * index + HOOKS.index(hook)
            key = Key(self.hood.seed, PURPOSE + 16 * stream, k, where.ids, step)
            intervention = self.interventions[index]
            result = getattr(intervention, hook)(
                values, *others, Context(k, step, *where[:4], key, self._states[index], self.hood)
            )
            if np.shape(result) != shape:
                found = "None" if result is None else f"the shape {np.shape(result)}"
                raise ConfigError(
                    f"{type(intervention).__name__}.{hook} returned {found}: return an array of shape {shape}"
                )
            values = np.ascontiguousarray(result, values.dtype)
        return values


class Rows(NamedTuple):
    """What some rows belong to. The first fields are those of `Context`, and `ids` select their random streams."""

    senders: Array
    receivers: Array
    from_attacker: Array
    rows: Array
    ids: Array

    def some(self, which: Array) -> Rows:
        return Rows(*(field[which] for field in self))


class HiddenHeads:
    """Stands for `Layout.head` while hooks decide what arrives, because a method could read around them with it."""

    def __get__(self, hood: Any, owner: type | None = None) -> Any:
        if hood is None:
            return self
        if hood.seam is None:  # A measurement within the round has set the hooks aside.
            return hood.layout.head
        hood.seam.refuse("incoming", "combine")


class HookedOracle:
    """An oracle whose gradients pass the seam. All else is that of the original."""

    def __init__(self, original: Any, seam: Seam):
        self.original = original
        self.seam = seam

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    def __call__(self, memory: Any, x: Agents, k: int, t: int = 0) -> Agents:
        return self.seam.gradient(self.original(memory, x, k, t), k, t, self.original.who)
