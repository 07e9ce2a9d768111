"""Scale the weights of ``data.sample_weight`` to the mean 1, so that the penalty keeps its strength."""

import numpy as np
from msgspec.structs import replace

from decentral.errors import DataError
from decentral.experiment import Experiment, own_data
from decentral.experiment.assembly import Data
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array


def normalized(e: Experiment, data: Data, own: Array, ranks: Ranks) -> Data:
    """Return the data with their `weight_factors`. They have the same bits on any number of ranks. COLLECTIVE.

    If agents count by their samples, the mean is that of all rows. If they count equally, each agent has its own.
    """
    if data.dataset.weights is None:
        return data
    totals = np.bincount(data.owner, data.dataset.weights)
    counts = np.bincount(data.owner)
    of_agents = ranks.gather(
        lambda: {agent: (agent, totals[agent].item(), counts[agent].item()) for agent in own.tolist()}
    )
    agents, weights, rows = map(np.array, zip(*of_agents, strict=True))
    if not 0 < weights.sum() < np.inf:
        raise DataError(f"the weights of data.sample_weight add up to {weights.sum():g}: give a positive, finite sum")
    factors = np.zeros(agents.max() + 1)
    if own_data.weights_by_samples(e):
        factors[agents] = rows.sum() / weights.sum()
    elif weights.all():
        factors[agents] = rows / weights
    else:
        raise DataError(
            f"data.sample_weight is 0 in all rows of agent {agents[weights.argmin()]}, and agents count equally: "
            'give it a positive weight, or set data.weighting = "samples"'
        )
    return replace(data, weight_factors=factors)
