"""The passes of `algorithms/inner_dual.py` over whole rows: one for a step of the optimizer, and one for the pull.

The numbers of the equations are those of `algorithms/primal_dual.py`, except that (8) and (9) are in
`algorithms/lt_admm_cc_adamw.py`. The NumPy code defines the results. The C and the CUDA
kernels give the same bits, except that on x86-64 the C kernels treat subnormal numbers as zero. All arrays are contiguous and
have one type. Unless stated, their shape is (n, d).

Parameter groups are given as `runs`, a float64 array of shape (S, 3). Each of its rows has the end of a run of consecutive
entries, and two numbers that apply to these. So the launches on a GPU do not depend on the number of tensors.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from decentral import kernels
from decentral.kernels import entry_gains
from decentral.kernels.columns import blocks_of, column_ranges
from decentral.kernels.primal_dual import BLOCK

Array = Any  # of NumPy or CuPy


class StepNumbers(NamedTuple):
    """The constants of one step.

    Attributes:
        unbias1, unbias2: The factors 1/(1 − βⁿ) that correct the bias of the moments.
        shrink: 1/√N for N agents.
    """

    eta: float
    beta1: float
    beta2: float
    unbias1: float
    unbias2: float
    epsilon: float
    shrink: float


def step(
    g: Array,
    dual: Array,
    penalty: Array | None,
    x: Array,
    m: Array,
    v: Array | None,
    raw: Array | None,
    roots: Array | None,
    runs: Array,
    numbers: StepNumbers,
) -> None:
    """Apply (1) to (3) in place, and compute the two terms of (4).

    Args:
        penalty: What (2) and (3) add to the dual variable, if anything.
        v: The second moment. It is None for SGD, and so are `raw` and `roots`.
        raw: The running mean of g² in each block, shape (n, blocks).
        roots: If it is not None, it gets the mean of √v̂ in each block.
        runs: Over the n · d entries, on the CPU: the end, the factor on eta, and the weight decay.
    """
    fused = kernels.training_of(x)
    function = fused.inner_step if fused else plain_step
    function(g, dual, penalty, x, m, v, raw, roots, _beside(runs, x), *numbers)


def plain_step(
    g: Array,
    dual: Array,
    penalty: Array,
    x: Array,
    m: Array,
    v: Array,
    raw: Array,
    roots: Array,
    runs: Array,
    *rest: float,
) -> None:
    """Implement `step` with array operations of NumPy or CuPy."""
    numbers = StepNumbers(*rest)
    rows = [None if array is None else array.reshape(1, -1) for array in (g, dual, penalty, x, m, v)]
    for run, scale, decay in _each_run(runs):
        for columns in column_ranges(x.reshape(1, -1)[:, run]):
            part = slice(run.start + columns.start, run.start + columns.stop)
            arrays = [None if row is None else row[:, part] for row in rows]
            _step_on_range(arrays, numbers.eta * scale, decay, numbers)
    if v is None:
        return
    for columns in column_ranges(x):
        blocks = blocks_of(columns)
        raw[:, blocks] += (1 - numbers.beta2) * (_block_means(g[:, columns] * g[:, columns]) - raw[:, blocks])
        if roots is not None:
            roots[:, blocks] = _block_means(np.sqrt(v[:, columns] * numbers.unbias2))


def _step_on_range(arrays: list[Array], rate: float, decay: float, numbers: StepNumbers) -> None:
    g, correction, penalty, x, m, v = arrays
    if penalty is not None:
        correction = correction + penalty
    if v is None:
        m += (1 - numbers.beta1) * (g + decay * x - m)  # (1)
        x -= rate / (1 - numbers.beta1) * (m + correction)  # (3)
        return
    m += (1 - numbers.beta1) * (g - m)  # (1)
    unbiased = m * numbers.unbias1
    H = unbiased + (g - unbiased) * numbers.shrink + correction
    v += (1 - numbers.beta2) * (H * H - v)  # (2)
    x *= 1 - rate * decay
    x -= rate * (unbiased + correction) / (np.sqrt(v * numbers.unbias2) + numbers.epsilon)  # (3)


def _block_means(a: Array) -> Array:
    """Return the mean of each block of a row, (n, blocks). A block is summed by halves, and the last may be shorter."""
    n, d = a.shape
    blocks = -(-d // BLOCK)
    sums = np.zeros_like(a, shape=(n, blocks * BLOCK))
    sums[:, :d] = a
    sums = sums.reshape(n, blocks, BLOCK)
    while (half := sums.shape[2] // 2) > 0:
        sums = sums[:, :, :half] + sums[:, :, half:]
    means = sums[:, :, 0] / BLOCK
    means[:, -1] = sums[:, -1, 0] / (d - (blocks - 1) * BLOCK)
    return means


class Replicas(NamedTuple):
    """What is known of the n local and the g halo agents.

    Attributes:
        models: The replicas x̂, shape (n + g, d).
        gains: The gain of each block, shape (n + g, blocks).
        exponents: The words of `entry_gains` for the same rows, or None if an edge takes the smaller gain of its ends.
    """

    models: Array
    gains: Array
    exponents: Array | None


class Arcs(NamedTuple):
    """The arcs of the local agents, as `Neighborhood` has them. `masses` (n, 1) is the factor on each agent's penalty, or None."""

    ptr: Array
    head: Array
    weights: Array
    masses: Array | None


def pull(known: Replicas, arcs: Arcs, dual: Array, b: Array, x: Array, mu: float, admm: bool, columns: slice) -> None:
    """Apply (6) and (7), or with `admm` (8) and (9). This updates `dual`, `b` and `x` in place.

    Args:
        mu: The mixing momentum of (7), or the mixing step of (9). If that step is 0, only edges whose gain is 0 mix.
        columns: The columns to read and write. They begin with a block.
    """
    begin, end, _ = columns.indices(x.shape[1])
    arguments = known.models, known.gains, *arcs, dual, b, x, mu, admm, known.exponents, begin, end
    if fused := kernels.training_of(x):
        fused.inner_pull(*arguments)
    else:
        plain_pull(*arguments)


def plain_pull(*arguments: Any) -> None:
    """Implement `pull` with array operations of NumPy or CuPy. It takes the flat arguments of the C and the CUDA kernel."""
    models, gains, ptr, head, weights, masses, dual, b, x, mu, admm, exponents, begin, end = arguments
    known = Replicas(models, gains, exponents)
    arcs = Arcs(ptr, head, weights, masses)
    for within in column_ranges(x[:, begin:end]):
        columns = slice(begin + within.start, begin + within.stop)
        dual_change = np.zeros_like(x[:, columns])
        move = np.zeros_like(dual_change)
        for agents, gain, difference in _each_arc(known, arcs, columns):
            dual_change[agents] += gain * difference
            if admm and mu:
                difference *= mu
            elif admm:  # Without a gain, the dual variable cannot pull the two agents together, so they mix.
                difference *= gain == 0
            move[agents] += difference
        if masses is not None:  # m_i w_ij is symmetric, which keeps Σ λ_i = 0.
            dual_change *= masses
        dual[:, columns] += dual_change  # (6), (8)
        if admm:
            b[:, columns] = dual_change
        else:
            move += mu * b[:, columns]
            b[:, columns] = move
        x[:, columns] -= move  # (7), (9)


def _each_arc(known: Replicas, arcs: Arcs, columns: slice) -> Iterator[tuple[Array, Array, Array]]:
    """Yield the agents that have a first arc, with its gain and w_ij (x̂_i − x̂_j) in these columns; then the second, and so on."""
    xp = kernels.namespace(known.models)
    models = known.models[:, columns]
    block_of_entry = xp.arange(columns.start, columns.stop) // BLOCK
    codes = None
    if known.exponents is not None:
        codes = entry_gains.unpack(known.exponents, columns)
    degrees = arcs.ptr[1:] - arcs.ptr[:-1]
    for position in range(int(degrees.max())):
        agents = np.flatnonzero(degrees > position)
        neighbors = arcs.head[arcs.ptr[agents] + position]
        weights = arcs.weights[arcs.ptr[agents] + position][:, None]
        own, other = known.gains[agents], known.gains[neighbors]
        by_block = np.minimum(own, other)
        if codes is not None:  # An edge also gets a share of its larger gain, unless an agent has withdrawn.
            share = entry_gains.RELAY * weights
            if arcs.masses is not None:
                share *= arcs.masses[agents]
            by_block = np.maximum(by_block, share * np.maximum(np.abs(own), np.abs(other)))
            by_block *= (own != entry_gains.WITHDRAWN) & (other != entry_gains.WITHDRAWN)
        gain = np.take(by_block, block_of_entry, axis=1)
        if codes is not None:
            gain *= entry_gains.edge_factors(codes[agents], codes[neighbors], models.dtype)
        yield agents, gain, (models[agents] - models[neighbors]) * weights


def blend(y: Array, z: Array, runs: Array) -> None:
    """Set y ← a y + b z. `runs` is over the d columns, on the CPU, and has the end, a and b. There is no C kernel."""
    device = kernels.device_of(y)
    function = device.blend_runs if device else plain_blend
    function(y, z, _beside(runs, y))


def plain_blend(y: Array, z: Array, runs: Array) -> None:
    """Implement `blend` with array operations of NumPy or CuPy."""
    for run, a, b in _each_run(runs):
        if a != 1:
            y[:, run] *= a
        if b != 0:
            y[:, run] += b * z[:, run]


def _beside(runs: Array, x: Array) -> Array:
    """Return the runs on the device of x."""
    device = kernels.device_of(x)
    return device.give_table(runs) if device else runs


def _each_run(runs: Array) -> Iterator[tuple[slice, float, float]]:
    begin = 0
    for end, first, second in runs.tolist():
        yield slice(begin, int(end)), first, second
        begin = int(end)
