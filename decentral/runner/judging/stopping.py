"""Decide when a run has reached its target. All ranks reach the same verdict.

A row of the trace may lack the metrics of the worst agent, which take N passes over the data. One model above the target
shows that the run goes on, so all agents are evaluated only to confirm the target.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

import numpy as np

from decentral.algorithms.run_length import LATE_SPACING
from decentral.metrics.names import WORST
from decentral.metrics.objective import Objective
from decentral.state import Agents
from decentral.storage.records import Row, reached

OVERRUN = 8
"""A short run computes fewer than this many rounds past its target, and a long one less than the share `LATE_SPACING`."""


@dataclass
class Stopping:
    """The stopping criterion of one attempt.

    Attributes:
        maximized: The metrics for which higher is better.
        suspect: The agent that was last found above the target. It decides the cost of a verdict, but never the verdict.
        suspected: Its metrics at that time, for the forecast.
    """

    target: dict[str, float]
    maximized: Collection[str]
    objective: Objective
    suspect: int = 0
    suspected: Row = field(default_factory=dict)

    def is_due(self, first_pending: int, next_row: int) -> bool:
        """Whether the rows from round `first_pending` on must be examined before the run goes on to its next row."""
        return bool(self.target) and next_row - first_pending >= max(OVERRUN, int(LATE_SPACING * first_pending))

    def lacking(self, row: Row) -> list[str]:
        """Return the target's metrics of the worst agent that the row does not have."""
        return [name for name in WORST.values() if name in self.target and name not in row]

    def is_reached(self, row: Row) -> bool:
        return reached(row, self.target, self.maximized)

    def confirm(self, row: Row, x: Agents) -> Row:
        """Return the `lacking` metrics for the models x, or nothing once it is clear that they miss the target. COLLECTIVE."""
        worst = dict.fromkeys(self.lacking(row), -np.inf)
        of_mean = {name: row[mean] for mean, name in WORST.items() if name in worst and mean in row}
        if row.get("consensus") == 0 and of_mean.keys() == worst.keys():
            return of_mean
        # On a convex problem, some agent's gap is at least the mean model's. Near the optimum, so is some gradient norm.
        if not self.objective.problem.convex:
            of_mean = {}
        if not self.is_reached(row | worst | of_mean):
            self.suspected = {}
            return {}
        agents = self.objective.hood.graph.n_agents
        order = np.roll(np.arange(agents), -self.suspect)
        for group in self.objective.in_groups(x, order):
            values = self.objective.of_agents(x[None], group)
            for name in worst:
                if not values[name].max() <= self.target[name]:
                    self.suspect = int(group[values[name].argmax()])
                    self.suspected = {name: float(values[name].max())}
                    return {}
                worst[name] = max(worst[name], float(values[name].max()))
        return worst

    def worst(self, row: Row, x: Agents) -> Row:
        """Return the `lacking` metrics for the models x, whether or not they reach the target. COLLECTIVE."""
        if not self.lacking(row):
            return {}
        values = self.objective.worst(x[None])
        return {name: float(values[name][0]) for name in self.lacking(row)}
