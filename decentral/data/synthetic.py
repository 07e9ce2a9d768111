"""Heterogeneous data for logistic regression."""

import numpy as np

from decentral.data import scratch
from decentral.data.dataset import Raw
from decentral.errors import DataError
from decentral.random import Key, Purpose

AT_ONCE = 1 << 17
"""Numbers that are drawn at once: the temporaries take six times their memory."""


def synthetic(agents: int, seed: int, features: int = 5, samples: int = 100, shift: float = 1.0) -> Raw:
    """Generate Gaussian features with a different mean for each agent, and labels from one logistic model w.

        s_i ~ N(0, shift² I),  a_ih ~ N(s_i, I),  w ~ N(0, I),  P(b_ih = 1) = 1 / (1 + exp(-a_ih · w))

    Here s_i is the mean of agent i, and a_ih and b_ih = ±1 are the features and the label of its sample h.
    An agent's samples do not depend on the number of agents.
    """
    for name, value in {"agents": agents, "features": features, "samples": samples}.items():
        if isinstance(value, bool) or not isinstance(value, int) or value < 1:
            raise DataError(f"data.{name} = {value!r}: give an integer of at least 1")
    if isinstance(shift, bool) or not isinstance(shift, (int, float)) or not 0 <= shift < np.inf:
        raise DataError(f"data.shift = {shift!r}: give a number of at least 0")
    ids = np.arange(agents, dtype=np.int64)
    w = Key(seed, Purpose.SYNTHETIC, 0, ids[:1], 2).normal(features)[0]
    X = scratch.zeros((agents, samples, features), np.float64)
    chunk = max(1, AT_ONCE // (samples * features))
    for a in range(0, agents, chunk):
        means = shift * Key(seed, Purpose.SYNTHETIC, 0, ids[a : a + chunk], 0).normal(features)
        rows = X[a : a + chunk]
        Key(seed, Purpose.SYNTHETIC, 0, ids[a : a + chunk], 1).normal(samples * features, rows.reshape(len(rows), -1))
        rows += means[:, None, :]
    chance = Key(seed, Purpose.SYNTHETIC, 0, ids, 3).uniform(samples).ravel()
    margin = np.einsum("rf,f->r", X.reshape(-1, features), w)
    return Raw(
        X.reshape(-1, features), np.where(chance * (1.0 + np.exp(-margin)) < 1.0, 1, -1), owner=np.repeat(ids, samples)
    )
