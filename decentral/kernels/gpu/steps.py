"""All local steps of a dense linear model in one launch."""

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import LANES, REALS, Array
from decentral.kernels.gpu.arguments import INTEGERS, ceil_div, check_array, key_arguments, require, rows_of

LARGEST_BATCH = 512
"""The samples of a batch are in shared memory."""
LARGEST_STEP = 1 << 20
"""The most entries of a model times samples of a batch. One multiprocessor makes an agent's steps, and would be too slow for more."""
NEARBY = 2304
"""The numbers of an agent that fit into shared memory. A larger model works in global memory."""
MOST_WARPS = 16


def fits(batch: int, d: int) -> bool:
    """Whether `local_steps` takes this batch size for a model of d entries."""
    return batch <= LARGEST_BATCH and batch * d <= LARGEST_STEP


def local_steps(
    values: Array,
    columns: None,
    starts: None,
    targets: Array,
    ptr: Array,
    features: int,
    loss: int,
    l2: float,
    free_intercept: bool,
    l2_by_feature: Array | None,
    sample_weights: None,
    seed: int,
    round: int,
    tag: int,
    ids: Array,
    batch: int,
    steps: int,
    x: Array,
    step_sizes: Array,
    correction: Array | None,
    weight: float,
    table: Array | None,
    mean: Array | None,
    renews: bool,
    tickets: Array | None = None,
    ticket_ptr: Array | None = None,
    weights: Array | None = None,
) -> None:
    """Make the steps of kernels/steps.c on dense rows without sample weights. The batches are those of the CPU."""
    n, d = rows_of(x, correction, mean)
    char = x.dtype.char
    samples = len(targets)
    outputs = d // features
    require(columns is None and starts is None and sample_weights is None, "the rows must be dense and unweighted")
    require(batch > 0 and fits(batch, d) and d == outputs * features, "the batch or the model is out of range")
    require(not renews or (table is not None and mean is not None), "renews needs a table and a mean")
    check_array("values", values, char, samples * features)
    check_array("targets", targets, char, samples)
    check_array("ptr", ptr, INTEGERS, n + 1)
    check_array("ids", ids, INTEGERS, n)
    check_array("step_sizes", step_sizes, "d", n)
    if l2_by_feature is not None:
        check_array("l2_by_feature", l2_by_feature, "d", features)
    if table is not None:
        check_array("table", table, char, samples * outputs)
    if tickets is not None:
        check_array("tickets", tickets, INTEGERS, len(tickets))
        check_array("ticket_ptr", ticket_ptr, INTEGERS, n + 1)
        check_array("weights", weights, char, samples)

    numbers = 2 * d + 3 * batch * outputs
    spilled = None
    if numbers > NEARBY:
        spilled = gpu.cupy().empty((n, numbers), np.float64)
    model = values, targets, ptr, np.int32(features), np.int32(outputs), np.int32(loss)
    penalty = np.float64(l2), np.int32(free_intercept), l2_by_feature
    draws = *key_arguments(seed, round, tag), ids, np.int32(batch), np.int32(steps)
    state = x, step_sizes, correction, np.float64(weight), table, mean, np.int32(renews)
    arguments = *model, *penalty, *draws, *state, tickets, ticket_ptr, weights, spilled
    warps = min(max(batch * outputs, ceil_div(d, LANES)), MOST_WARPS)
    gpu.launch(f"local_steps<{REALS[char]}>", n, *arguments, threads=LANES * warps)
