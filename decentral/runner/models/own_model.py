"""Return to each rank of a run with data.per_rank the final model of its agent."""

import numpy as np

from decentral.experiment.site_files import Sites
from decentral.neighborhood.ranks import Ranks
from decentral.runner.outcome import Outcome
from decentral.state import Array
from decentral.transport.tags import Tag


def own_model(outcome: Outcome, sites: Sites, ranks: Ranks) -> Array | None:
    """Return the value for `Outcome.own_x`. It comes from rank 0, so that a stored result has it too. COLLECTIVE."""
    agents = ranks.all_gather(sites.own_agents[0])
    models = _models_by_agent(outcome, sites.agents.tolist())
    layouts = ranks.share(lambda: {str(agent): (len(x), x.dtype.str) for agent, x in models.items()})
    if ranks.rank == 0:
        for rank, agent in enumerate(agents):
            if rank > 0 and agent in models:
                ranks.comm.Ssend(np.ascontiguousarray(models[agent]), rank, Tag.LARGE_COLLECTIVE)
    agent = agents[ranks.rank]
    if str(agent) not in layouts:
        return None
    if ranks.rank == 0:
        return models[agent].copy()
    model: Array = np.empty(*layouts[str(agent)])
    ranks.comm.Recv(model, 0, Tag.LARGE_COLLECTIVE)
    return model


def _models_by_agent(outcome: Outcome, agents: list[int]) -> dict[int, Array]:
    if outcome.x is None:
        return {}
    record = outcome.run_record
    if record.final == "mean":
        return dict.fromkeys(agents, outcome.x[0])
    lost = {agent for loss in record.lost for agent in loss.agents}
    remaining = [agent for agent in agents if agent not in lost]
    return dict(zip(remaining, outcome.x, strict=True))
