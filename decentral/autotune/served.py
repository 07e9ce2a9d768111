"""Remote evaluation of the losses, for a search on rank 0 when each rank has only the samples of its own agents.

Rank 0 sends each agent a row with a request and a point. The agent's rank answers with a full gradient or a loss, and
never with that of a minibatch, which would reveal its samples. A single process runs the same code, so it finds the same values.
"""

from collections.abc import Callable
from contextlib import suppress
from copy import copy
from enum import IntEnum
from typing import Any

import numpy as np

from decentral.autotune.surrogate import Losses
from decentral.errors import DecentralError, ProblemError
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems import Problem
from decentral.state import Agents, Array
from decentral.transport import collectives

HEADER = 2
"""The entries of a row before its point: the request, and the subsampling stride."""


class Request(IntEnum):
    STOP, LOAD, GRADIENT, LOSS = range(4)


class Service:
    """One rank's end of the exchange of requests and answers.

    Args:
        setup: The setup of this rank.
        ranks: All ranks of the run.
        losses: Builds the losses of this rank's agents.
    """

    def __init__(self, setup: Setup, ranks: Ranks, losses: Losses):
        assert setup.placement is not None
        self.setup, self.ranks, self.own_losses = setup, ranks, losses
        self.own, self.agents, self.d = setup.hood.agents, setup.graph.n_agents, setup.problem.d
        self.order = np.argsort(setup.placement, kind="stable")
        self.counts = np.bincount(setup.placement, minlength=ranks.size)
        self.problems: dict[int, Problem] = {}
        self.singles: dict[int, list[Problem]] = {}  # sums over the agents of a rank would depend on the layout

    def run(self, search: Callable[[Losses], Any]) -> Any:
        """Call `search` on rank 0 while the other ranks serve it, and return its result on every rank. COLLECTIVE."""

        def lead() -> Any:
            try:
                found = search(self.losses)
            except DecentralError:
                self.ask(Request.STOP)
                raise
            self.ask(Request.STOP)
            return found

        while self.ranks.rank and (rows := self._scatter(None))[0, 0] != Request.STOP:
            with suppress(DecentralError):  # rank 0 raises the same error
                self._serve(rows)
        return self.ranks.share(lead)

    def losses(self, agents: Array, every: int) -> Any:
        """Return a proxy for the losses of all agents, keeping one sample in `every`. Call it on rank 0 only."""
        return Served(self, every, self.ask(Request.LOAD, every=every))

    def ask(self, request: Request, x: Any = 0.0, every: int = 1) -> Any:
        """Send a request to all agents and return their answers. Call it on rank 0 only."""
        rows = np.empty((self.agents, HEADER + self.d))
        rows[:, :HEADER] = request, every
        rows[:, HEADER:] = x
        own = self._scatter(rows)
        return None if request is Request.STOP else self._serve(own)

    def _scatter(self, rows: Array | None) -> Array:
        if self.ranks.comm is None:
            assert rows is not None
            return rows
        ordered = None if rows is None else rows[self.order]
        return collectives.scatter(self.ranks.comm, ordered, self.counts, (HEADER + self.d,), np.float64)

    def _serve(self, rows: Array) -> Any:
        """Answer for this rank's agents. Rank 0 gets the (N, d) gradients, and the (N,) losses."""
        request, every = map(int, rows[0, :HEADER])
        if request == Request.LOAD:
            return self.ranks.gather(lambda: self._load(every))
        answer = np.zeros((len(rows), self.d + 2))  # the gradient, a scalar, and an error flag
        try:
            x = np.ascontiguousarray(rows[:, HEADER:])
            if request == Request.GRADIENT:
                answer[:, :-2] = self.problems[every].estimate(x)
            else:
                answer[:, -2] = [single.loss_sums(x[:1])[0] for single in self.singles[every]]
        except DecentralError, ArithmeticError, ValueError:  # a diverging trial may raise these
            answer[:, -1] = 1.0
        if self.ranks.comm is not None:
            if (whole := collectives.gather(self.ranks.comm, answer, self.counts)) is None:
                return None
            answer = np.empty_like(whole)
            answer[self.order] = whole
        if answer[:, -1].any():
            raise ProblemError(
                f"the loss of agent {answer[:, -1].argmax()} raised an error during the step-size search"
            )
        return np.ascontiguousarray(answer[:, :-2]), answer[:, -2]

    def _load(self, every: int) -> dict[int, dict[str, Any]]:
        if every not in self.problems:
            problem = self.problems[every] = self.own_losses(self.own, every)
            self.singles[every] = (
                [problem] if problem.n == 1 else [self.own_losses(i, every) for i in self.own[:, None]]
            )
        return {
            int(agent): {"size": int(single.sizes[0]), "constants": [float(values[0]) for values in single.constants()]}
            for agent, single in zip(self.own, self.singles[every], strict=True)
        }


class Served:
    """A proxy on rank 0 for the losses of all agents. It has the part of `Problem` from which the surrogate is fitted."""

    device = None

    def __init__(self, service: Service, every: int, agents: list[dict[str, Any]]):
        self.service, self.every, self.n, self.d = service, every, len(agents), service.d
        self.sizes = np.array([agent["size"] for agent in agents])
        self._constants = tuple(np.array([agent["constants"] for agent in agents]).T)
        own = service.problems[every]
        self.mean_size = getattr(own, "mean_size", None)
        self._shares = np.ones(self.n)  # of the agents in `loss_sums`

    def constants(self) -> tuple[Array, ...]:
        return self._constants

    def estimate(self, x: Agents) -> Agents:
        """The full gradients."""
        return self.service.ask(Request.GRADIENT, x, self.every)[0]

    def loss_sums(self, points: Array) -> Array:
        losses = [self.service.ask(Request.LOSS, point, self.every)[1] for point in points]
        return np.array([(self._shares * of_agents).sum() for of_agents in losses])

    def merged(self) -> list[Served]:
        """See `Problem.merged`. The result has only `loss_sums`."""
        whole = copy(self)
        whole._pool()
        return [whole]

    def _pool(self) -> None:
        total = self.sizes.sum(keepdims=True)
        self._shares = self.sizes / total
        self.sizes = total
