"""Remote evaluation of the losses, for a search on rank 0 when each rank has only the samples of its own agents.

Rank 0 sends each agent a row with a request and a point. The agent's rank answers with a gradient or a loss. Samples
and the state of the estimators stay on their ranks. A single process runs the same code, so it finds the same values.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from enum import IntEnum
from typing import Any

import numpy as np

from decentral.autotune.surrogate import Losses
from decentral.errors import DecentralError, ProblemError
from decentral.estimators import Oracle
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.problems import Problem
from decentral.state import Agents, Array
from decentral.transport import collectives

Counter = Callable[[Problem], dict[str, float]]
HEADER = 7
"""The entries of a row before its point.

They are the request, the subsampling stride, the oracle's handle, the round, the local step, the seed, and whether the
agent takes part.
"""


class Request(IntEnum):
    STOP, LOAD, GRADIENT, LOSS, INIT, BEGIN, ESTIMATE = range(7)


class Service:
    """One rank's end of the exchange of requests and answers.

    Args:
        setup: The setup of this rank.
        ranks: All ranks of the run.
        losses: Builds the losses of this rank's agents.
        count: Counts the work of a full gradient, see `trial.gradient_counts`.
    """

    def __init__(self, setup: Setup, ranks: Ranks, losses: Losses, count: Counter):
        assert setup.placement is not None
        self.setup, self.ranks, self.own_losses, self.count = setup, ranks, losses, count
        self.own, self.agents, self.d = setup.hood.agents, setup.graph.n_agents, setup.problem.d
        self.order = np.argsort(setup.placement, kind="stable")
        self.counts = np.bincount(setup.placement, minlength=ranks.size)
        self.problems: dict[int, Problem] = {}
        self.singles: dict[int, list[Problem]] = {}  # sums over the agents of a rank would depend on the layout
        self.oracles: dict[int, tuple[Oracle, Any]] = {}
        self.handles = itertools.count(1)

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

    def ask(
        self, request: Request, x: Any = 0.0, every: int = 1, call: tuple[int, ...] = (0, 0, 0, 0), who: Any = True
    ) -> Any:
        """Send a request to all agents and return their answers. Call it on rank 0 only.

        `call` is the oracle's handle, the round, the local step and the seed. `who` selects the agents that take part.
        """
        rows = np.empty((self.agents, HEADER + self.d))
        rows[:, : HEADER - 1] = (request, every, *call)
        rows[:, HEADER - 1] = who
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
        """Answer for this rank's agents. Rank 0 gets the (N, d) gradients, and the (N,) losses or evaluation counts."""
        request, every, *call = map(int, rows[0, : HEADER - 1])
        if request == Request.LOAD:
            return self.ranks.gather(lambda: self._load(every))
        answer = np.zeros((len(rows), self.d + 2))  # the gradient, a scalar, and an error flag
        try:
            x, who = np.ascontiguousarray(rows[:, HEADER:]), rows[:, HEADER - 1] > 0
            self._compute(request, every, call, x, who, answer[:, :-2], answer[:, -2])
        except (DecentralError, ArithmeticError, ValueError):  # a diverging trial may raise these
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
            int(agent): {
                "size": int(single.sizes[0]),
                "constants": [float(values[0]) for values in single.constants()],
                "work": {name: float(count) for name, count in self.count(single).items()},
            }
            for agent, single in zip(self.own, self.singles[every], strict=True)
        }

    def _compute(
        self, request: int, every: int, call: list[int], x: Agents, who: Array, g: Array, value: Array
    ) -> None:
        """Write the gradients of this rank's agents to `g`, and their losses or evaluation counts to `value`."""
        handle, k, t, seed = call
        if request == Request.GRADIENT:
            g[...] = self.problems[every].estimate(x)
        elif request == Request.LOSS:
            value[...] = [single.loss_sums(x[:1])[0] for single in self.singles[every]]
        else:
            if request == Request.INIT:
                oracle = Oracle(self.problems[every], self.setup.oracle.estimator, self.own, seed)
                self.oracles[handle] = oracle, oracle.init(x)
            oracle, memory = self.oracles[handle]
            if request == Request.BEGIN:
                oracle.begin(memory, x[who], k, who)
            elif request == Request.ESTIMATE:
                g[who] = oracle(memory, x[who], k, t)
            value[...] = oracle.evaluations


class Served:
    """A proxy on rank 0 for the losses of all agents. It has the part of `Problem` that searches and methods use."""

    device, public = None, None

    def __init__(self, service: Service, every: int, agents: list[dict[str, Any]]):
        self.service, self.every, self.n, self.d = service, every, len(agents), service.d
        self.sizes = np.array([agent["size"] for agent in agents])
        self.work = {name: sum(agent["work"].get(name, 0.0) for agent in agents) for a in agents for name in a["work"]}
        self._constants = tuple(np.array([agent["constants"] for agent in agents]).T)
        own = service.problems[every]
        self.start = own.start
        self.mean_size = getattr(own, "mean_size", None)
        self._shares = np.ones(self.n)  # of the agents in `loss_sums`
        if hasattr(own, "layers"):
            self.layers = own.layers

    def constants(self) -> tuple[Array, ...]:
        return self._constants

    def counts(self, x: Array) -> Array:
        return self.sizes[:, None].astype(x.dtype)

    def refuse_table(self) -> None:
        """Do nothing: each rank checks the gradient table of its own agents."""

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


class ServedOracle(Oracle):
    """The oracle of `Served` losses, which counts its calls. Each rank keeps the memory of its agents' estimator."""

    calls = 0

    def __init__(self, problem: Any, estimator: Any, agents: Array, seed: int = 0):
        super().__init__(problem, estimator, agents, seed)
        self.served: Served = problem
        self.handle = next(self.served.service.handles)
        self.remembers = estimator.name != "full"

    def begin_trial(self, seed: int) -> None:
        self.seed, self.calls = seed, 0

    def _ask(self, request: Request, x: Agents, k: int = 0, t: int = 0) -> Agents:
        who = np.ones(self.served.n, bool) if self.who is None else self.who
        rows = np.zeros((len(who), x.shape[1]))
        rows[who] = x
        call = self.handle, k, t, self.seed
        g, self.evaluations[...] = self.served.service.ask(request, rows, self.served.every, call, who)
        return g[who]

    def init(self, x: Agents) -> None:
        self.who = None
        self._ask(Request.INIT, x)

    def begin(self, memory: Any, x: Agents, k: int, who: Array | None = None) -> None:
        self.who = None if who is None or who.all() else who
        if self.remembers or who is not None:
            self._ask(Request.BEGIN, x, k)

    def __call__(self, memory: Any, x: Agents, k: int, t: int = 0) -> Agents:
        self.calls += 1
        return self._ask(Request.ESTIMATE, x, k, t)
