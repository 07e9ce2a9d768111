"""This module drives a method from an external training loop that pushes gradients.

    running = Rounds(setup)
    while ...:
        running.give(gradient_at(running.at))

A method asks its oracle for gradients. So its rounds run in a coroutine, which is suspended whenever the method asks,
until `give` supplies the gradient.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from greenlet import getcurrent, greenlet

from decentral.errors import ConfigError, TransportError
from decentral.loop import Setup, rounds
from decentral.state import Agents, Array, drop_later_fields
from decentral.state import rows as arrays_of
from decentral.storage.checkpoint import Checkpoint


class Rounds:
    """A driver that runs an optimization method in a coroutine, and suspends it until the caller supplies each gradient.

    The method sees this object as its gradient oracle. A coroutine cannot be saved, but a round can be replayed from the
    state at its start and the gradients given since. Most methods change no array before their last gradient of a round.
    The first two rounds show which arrays a method does change, and from then on only those are copied when a round starts.

    Attributes:
        at: The points at which the method needs the next gradient, with one row per agent of this rank, shape (n, d).
        k: The current round, or −1 before the first.
        kept: Copies of arrays of the method's state as they were at the start of the round.
        given: The gradients that were supplied since the start of the round.
        again: The saved gradients that have yet to be replayed.
        early: The names of the arrays that the method changes before its last gradient of a round.
        learning: Whether this is one of the first two rounds, in which `early` is determined.
    """

    def __init__(self, setup: Setup, saved: dict[str, Any] | None = None):
        """Run the method until it needs a gradient. Neighboring ranks must call this together.

        Args:
            setup: The method and its neighborhood. Its oracle is not used.
            saved: A result of `save` from which to continue, or None to start at the beginning.
        """
        self.problem, self.evaluations, self.hood = setup.problem, np.zeros(setup.hood.n, np.int64), setup.hood
        self.hood.in_user_loop = True
        self.at, self.k, self.state = setup.start, -1, None  # type: Agents, int, Any
        self.kept: dict[str, Array] = {"x": setup.start.copy()}
        self.given: list[Agents] = []
        self.again: list[Agents] = []
        self.early: set[str] = set()
        self.learning = True
        self.coroutine = greenlet(self._run)
        self.coroutine.switch(setup, saved)

    def give(self, g: Agents) -> None:
        """Supply the gradient `g` at the points `self.at`, and run the method until it needs the next one.

        Neighboring ranks must call this together.
        """
        if self.coroutine.dead:
            raise TransportError("training cannot continue, because an earlier step raised an error")
        self.coroutine.parent = getcurrent()
        self.coroutine.switch(g)

    def save(self) -> dict[str, Any]:
        """Return the state at the start of this round and the gradients given since, as arrays on the CPU."""
        arrays = self._arrays()
        take = self.hood.take
        return {
            "round": self.k,
            "arrays": {name: take(a) for name, a in (arrays | self.kept).items()},
            "given": [*map(take, self.given)],
        }

    def close(self) -> None:
        """End the coroutine, and free the method's state and the buffers of its messages."""
        if not self.coroutine.dead:
            with suppress(greenlet.error):  # The coroutine may belong to another thread.
                self.coroutine.parent = getcurrent()
                self.coroutine.throw()
                self.hood.forget()
        self.state, self.kept, self.given = None, {}, []

    def _run(self, setup: Setup, saved: dict[str, Any] | None) -> None:
        oracle: Any = self
        setup, checkpoint = replace(setup, oracle=oracle, rounds=None), None
        if saved is not None and saved["round"] < 0:
            setup = setup.amended(start=saved["arrays"]["x"])
            self.again = [*map(self.hood.give, saved["given"])]
        elif saved is not None:
            none = np.zeros(setup.graph.n_agents, np.int64)
            checkpoint = Checkpoint(saved["round"], 0.0, 0, 0.0, 0, {}, {}, evaluations=none, sizes=none)
            # The saved arrays replace the result of the method's `init`, so it gets zeros as its start and its gradients.
            setup = setup.amended(start=np.zeros_like(setup.start))
            self.again = [self.hood.give(np.zeros_like(self.at))] * 2
        with np.errstate(over="ignore", invalid="ignore"):
            for done, (self.k, self.state) in enumerate(rounds(setup, checkpoint=checkpoint)):
                if not done and checkpoint is not None:
                    drop_later_fields(self.state, saved["arrays"])  # type: ignore[index]
                    for name, _, array in arrays_of(self.state):
                        array[...] = self.hood.give(saved["arrays"][name])  # type: ignore[index]
                    self.again = [*map(self.hood.give, saved["given"])]  # type: ignore[index]
                self.learning, self.given = done < 2, []
                arrays = self._arrays()
                self.kept = {name: arrays[name].copy() for name in (arrays if self.learning else self.early)}

    def _arrays(self) -> dict[str, Array]:
        return {} if self.state is None else {name: array for name, _, array in arrays_of(self.state)}

    def _same(self, one: Array, other: Array) -> bool:
        return bool(self.hood.take((one == other).reshape(1, -1).all(axis=1)))

    # --- what a method asks of its oracle ---

    def init(self, x: Agents) -> None:
        """Return None, because this oracle keeps no state between gradients, unlike a variance-reduced estimator."""

    def begin(self, memory: None, x: Agents, k: int, who: Array | None = None) -> None:
        """Check that all agents take part in round `k`. `who` is a mask of the participants, or None for all.

        Raises:
            ConfigError: If `who` leaves out an agent, because the training loop computes a gradient on every rank.
        """
        if who is not None and not who.all():
            raise ConfigError("algorithm.clients: join does not support client sampling, because all ranks take part")

    def __call__(self, memory: None, x: Agents, k: int, t: int = 0) -> Agents:
        if self.learning and self.state is not None:
            arrays = self._arrays()
            self.early |= {name for name, array in self.kept.items() if not self._same(array, arrays[name])}
        if self.again:
            g = self.again.pop(0)
        else:
            self.hood.wait()  # The user's loop may save, join a collective call or end, so nothing stays in flight.
            self.at = x
            g = self.coroutine.parent.switch()
        self.given.append(g)
        return g
