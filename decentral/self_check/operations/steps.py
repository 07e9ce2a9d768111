"""The local steps of a linear model."""

from itertools import product
from typing import Any

import numpy as np
from numpy.random import Generator

from decentral import kernels
from decentral.estimators.sampling import Tickets, padded_batches
from decentral.kernels.gpu import Array, steps
from decentral.problems.linear_samples import Loss
from decentral.self_check.operations.minibatch import CLASSES, plain_estimate
from decentral.self_check.operations.operation import REALS, Calls, Operation, key_of
from decentral.self_check.operations.samples import key_arguments

SIZES = np.array([3, 8, 40])
"""The samples of each agent. The first takes all of them in each step."""
BATCH = 5


def _local_steps(values: Array, columns: None, starts: None, targets: Array, ptr: Array, *rest: Any) -> None:
    """Loop over minibatch estimates. The CPU draws the batches."""
    features, loss, l2, free_intercept, l2_by_feature, _, seed, round, tag, ids, batch, count, *rest_of_state = rest
    x, step_sizes, correction, weight, table, mean, renews, *sampling = rest_of_state
    xp = kernels.namespace(x)
    to_host = np.asarray if xp is np else xp.asnumpy
    ptr, ids = to_host(ptr), to_host(ids)
    sizes = np.diff(ptr)
    tickets = None
    if sampling:
        samples, ticket_ptr, weights = map(to_host, sampling)
        tickets = Tickets(samples, ticket_ptr, weights, smoothness=np.empty(0))
    if table is not None:
        table = table.reshape(len(targets), -1)
    ridge = np.full(features, l2) if l2_by_feature is None else to_host(l2_by_feature).copy()
    if free_intercept:
        ridge[-1] = 0
    ridge = xp.asarray(np.resize(ridge, x.shape[1]))
    model = values.reshape(-1, features), targets, xp.asarray(sizes[:, None].astype(x.dtype)), loss, 0.0
    g = np.empty_like(x)
    for t in range(count):
        drawn, factors = padded_batches(key_of(seed, round, tag + t, ids), sizes, batch, tickets)
        draws = xp.asarray(ptr[:-1, None] + drawn), xp.asarray(factors.astype(x.dtype))
        plain_estimate(*model, *draws, x, table, mean, renews, g)
        x -= step_sizes[:, None] * (g + ridge * x)
        if correction is not None:
            x -= weight * correction


def _local_steps_calls(rng: Generator, real: str, loss: Loss) -> Calls:
    """Yield SGD, SVRG and SAGA. The models and the means stay far from zero, so that no result suffers from cancellation."""
    n, total = len(SIZES), SIZES.sum()
    ptr = np.append(0, np.cumsum(SIZES))
    outputs = 1
    targets = np.full(total, -1) if loss == Loss.SQUARES else np.resize([-1, 1], total)
    if loss == Loss.SOFTMAX:
        outputs = CLASSES
        targets = np.arange(total) % CLASSES
    tickets = [np.repeat(np.arange(size), rng.integers(1, 5, size)) for size in SIZES]
    sampling = np.concatenate(tickets), np.cumsum([0, *map(len, tickets)]), rng.uniform(0.5, 2, total).astype(real)
    for features, has_table, renews in (37, False, False), (steps.NEARBY // 2, True, False), (37, True, True):
        values = (rng.random(total * features) / features).astype(real)
        x, correction, mean = rng.uniform(1, 2, (3, n, outputs * features)).astype(real)
        table = rng.uniform(-3, -2, total * outputs).astype(real)
        samples = values, None, None, targets.astype(real), ptr.copy(), features, loss
        start = *key_arguments(), BATCH, 4, x, np.array([0.02, 0.01, 0.03])
        if not has_table:
            yield *samples, 0.3, True, None, None, *start, None, 1.0, None, None, False
        else:
            memory = table, mean, renews
            yield *samples, 1.0, False, rng.random(features), None, *start, correction, 0.01, *memory, *sampling


OPERATIONS = (
    Operation(
        numpy=_local_steps,
        c="steps",
        cuda=steps.local_steps,
        sample=_local_steps_calls,
        parameters=lambda values, columns, starts, targets, ptr, features, loss, *_: (values.dtype.char, loss),
        cases=lambda widths: product(REALS, Loss),
        is_exact=False,
    ),
)
