"""The rows of training.csv: the loss and the gradient norm of a task's steps, over all agents."""

from collections.abc import Callable
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import several
from decentral.loop import Setup
from decentral.metrics.running_statistics import own_samples
from decentral.neighborhood.ranks import Ranks
from decentral.networks.task_steps import ABSENT, Steps
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import Row

log = logs.Logger(__name__)
IDLE_STEPS = 8
"""After this many steps without a gradient, a warning names the agent before the run ends."""


class TrainingLog:
    """Measures on each rank, and makes rows once the ranks have exchanged their values. Without a task it does nothing."""

    def __init__(self, setup: Setup, ranks: Ranks, every: int):
        self.setup, self.ranks, self.every = setup, ranks, every
        self.warnings: list[str] = []
        self._agents: list[Steps] = []
        self._rows: list[Row] = []
        self._unsent: dict[int, Array] = {}  # by round
        self._in_flight: tuple[list[int], Callable[[], Array]] | None = None
        self._idle: set[int] = set()

    def begin(self, k: int, start: Checkpoint | None) -> None:
        """Measure the steps from round k on."""
        if hasattr(self.setup.problem, "measure_steps"):
            self._agents = self.setup.problem.measure_steps()
        for index, steps in zip(self.setup.hood.agents, self._agents, strict=False):
            steps.measures_norm = (k + 1) % self.every == 0
            if start and start.training:
                steps.begin_row(*start.training["losses"][index])

    def after_round(self, k: int) -> None:
        """Take this rank's values for a row, if one is due. COLLECTIVE."""
        if self._agents and k % self.every == 0:
            self._unsent[k] = self._table()
            for steps in self._agents:
                steps.begin_row()
        for steps in self._agents:
            steps.measures_norm = (k + 1) % self.every == 0

    def _table(self) -> Array:
        """Return `Steps.read` and the weight of each agent, which are `ABSENT` for those of other ranks."""
        table = np.full((self.setup.graph.n_agents, 5), ABSENT)
        weighted = zip(self._agents, own_samples(self.setup.problem), strict=False)
        table[self.setup.hood.agents] = [(*steps.read(), weight) for steps, weight in weighted]
        return table

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def exchange(self, at_once: bool) -> None:
        """Receive what the last call has sent, and send the new values. Only `at_once` waits for these. COLLECTIVE."""
        rounds, tables = self._next_message()
        if not rounds:
            return
        if at_once:
            self._receive(rounds, self.setup.hood.max(tables))
        else:
            self._in_flight = rounds, self.ranks.comm.start_max(tables)

    def exchange_with(self, values: Array) -> Array:
        """Exchange at once, and return the maximum of `values` over the ranks from the same all-reduce. COLLECTIVE."""
        rounds, tables = self._next_message()
        largest = self.setup.hood.max(np.append(values, tables))
        self._receive(rounds, largest[len(values) :].reshape(tables.shape))
        return largest[: len(values)]

    def _next_message(self) -> tuple[list[int], Array]:
        """Receive what is in flight. Then remove and return the unsent rounds and their tables."""
        if self._in_flight:
            rounds, wait = self._in_flight
            self._in_flight = None
            self._receive(rounds, wait())
        rounds = list(self._unsent)
        return rounds, np.array([self._unsent.pop(k) for k in rounds])

    def _receive(self, rounds: list[int], tables: Array) -> None:
        for k, table in zip(rounds, tables, strict=True):
            sums, counts, norms, idle_steps, weights = table.T
            losses = sums[counts > 0] / counts[counts > 0]
            row: Row = {"round": k}
            if len(losses):
                row["train_loss"] = float(np.average(losses, weights=weights[counts > 0]))
                row["train_loss_worst"] = float(losses.max())
            norms = norms[norms != ABSENT]
            if len(norms):
                row["train_grad_norm"] = float(norms.mean())
                row["train_grad_norm_worst"] = float(norms.max())
            self._rows.append(row)
            self._warn_of_idle(idle_steps >= IDLE_STEPS)

    def take_rows(self, last: int) -> list[Row]:
        """Remove and return the received rows up to round `last`."""
        taken = [row for row in self._rows if row["round"] <= last]
        del self._rows[: len(taken)]
        return taken

    def unwritten(self) -> dict[str, Any]:
        """Return the value for `Checkpoint.training`. COLLECTIVE."""
        if not self._agents:
            return {}
        return {"losses": self.setup.hood.max(self._table())[:, :2].tolist(), "rows": list(self._rows)}

    def end(self) -> None:
        """Warn of the agents that have learned nothing, however few their steps were. COLLECTIVE."""
        if self._agents:
            *_, idle_steps, _ = self.setup.hood.max(self._table()).T
            self._warn_of_idle(idle_steps > 0)

    def _warn_of_idle(self, is_idle: Array) -> None:
        if agents := sorted(set(self.setup.graph.ids[is_idle].tolist()) - self._idle):
            self._idle.update(agents)
            self.warnings.append(
                f"{several('agent', agents, 'has', 'have')} had no gradient so far, because every batch had the weight 0, "
                "or a loss of 0 or NaN: check that the labels are not all -100, as after truncation"
            )
            log.warning(self.warnings[-1])
