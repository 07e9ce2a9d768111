"""Test metrics where each site keeps its test rows: the models travel, and the losses are summed."""

from __future__ import annotations

import numpy as np

from decentral.experiment.metrics import Metrics
from decentral.state import Array


class SiteMetrics(Metrics):
    """Metrics for which `held_out` has only the test rows of this rank's agents."""

    def _tested(self, mean: Array, x: Array) -> dict[str, Array]:
        held, hood, agents = self.held_out, self.hood, self.hood.graph.n_agents
        assert held is not None
        own = np.arange(len(held.y))
        rows = hood.sum(np.array([float(len(own))]))[0] or np.nan  # the sites that had test rows may be lost
        loss, error = hood.sum(held.judge(self.problem, mean, own)).T / rows
        found = {"test_loss": loss, "test_error": error, "test_perplexity": np.exp(loss)}
        if any(name.startswith("test") and name.endswith(("agents", "worst")) for name in self.names):
            each = np.zeros((len(x), agents, 2))
            for agent in range(agents):  # the other ranks add zeros
                models = hood.sum(x[:, hood.agents == agent].sum(axis=1, dtype=np.float64))
                each[:, agent] = held.judge(self.problem, models, own)
            each = hood.sum(each) / rows
            for k, name in enumerate(("test_loss", "test_error")):
                found |= {f"{name}_agents": each[..., k].mean(axis=1), f"{name}_worst": each[..., k].max(axis=1)}
        return found
