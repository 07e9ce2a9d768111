"""The passes of an exchange between two partners. The numbers of the equations are those of `algorithms/pairs.py`.

    propose     each partner's grid spacing Δ for each block; both use the larger
    encode      the four lowest bits of each entry's integer a, and a checksum of each block               (5)
    verify      the blocks in which four bits do not determine the difference                              (6)
    integers    a of such blocks, whose next eight bits are sent
    widen       their differences from twelve bits, and the blocks for which all bits must be sent         (7)
    apply       the updates of the reach, the parameters and the dual variable                             (8) to (10)

Both partners compute the integer differences from the same bytes, so these are exactly opposite on any processor.

x, dual and moment are contiguous, and have the shape (n,) and one type, float32 or float64. A block is `BLOCK` consecutive
entries. The last one may be shorter, and is then filled up with a = 0. The other arrays are:

    unit (blocks,) uint16          Δ as the bits of a bfloat16, or `INVALID` for a block that is left out
    reach (blocks,) float32        r, or 0 before the first exchange
    dither (BLOCK,) float32        u in [0, 1), the same at both ends
    codes (blocks, BLOCK/2) uint8  byte k has the bits of entry k below those of entry k + BLOCK/2
    sums (blocks,) uint32          Σ_k MULTIPLIERS[k] a_k modulo 2^32
    chosen (m,) int64              the numbers of some blocks

The functions `plain_*` define the results. The others select the C kernel, the CUDA kernel or that code from their arguments. All
give the same bits, except that plain CuPy operations treat float32 subnormal numbers as zero. On a GPU all arrays must be on the
device, the kernels do not synchronize, and the numbers in `chosen` and `rows` are not checked.
"""

from typing import Any

import numpy as np

from decentral import kernels
from decentral.kernels.primal_dual import BLOCK

Array = Any  # of NumPy or CuPy

MARGIN = 1.5 / 7
"""The ratio Δ/r. Seven grid steps cover 1.5 times the previous largest difference."""
FORGET = 0.8
"""In one exchange, r shrinks at most by this factor."""
FIRST_GUESS = 2.0**-12
"""The ratio of Δ to the block's largest magnitude before the first exchange."""
FINEST = {"float32": 2.0**-22, "float64": 2.0**-29}
"""The smallest ratio of Δ to the block's largest magnitude, so that the integers a fit in 32 bits."""
SMALLEST, LARGEST = 2.0**-100, 2.0**120
"""The smallest Δ and r, and the magnitude at which a block is skipped. They keep all products normal and finite."""
INVALID = 0x7F80
"""The unit of a block with an entry that is NaN or too large. It is larger than any other."""
MOST = 2**30 - 64
"""The largest |a|, which float32 can hold."""
MULTIPLIERS = np.array([pow(0x9E3779B1, k + 1, 2**32) for k in range(BLOCK)], np.uint32)


def begin(reaches: Array, slot: int) -> Array:
    """Return a view of row `slot` of `reaches`, shape (matchings, blocks), whose values r set the grid spacing of each block.

    Entries that are still 0, before the first exchange of that matching, are set to twice the largest r of their block.
    """
    reach = reaches[slot]
    guess = 2 * np.minimum(reaches.max(axis=0), np.float32(LARGEST))
    reach += (reach == 0) * guess
    return reach


def narrow(gain: Array) -> Array:
    """Return float32 gains as the bits of bfloat16, rounded toward zero. A gain that is not finite becomes 0."""
    bits = (gain.view(np.uint32) >> 16).astype(np.uint16)
    return bits * (bits < INVALID)


def to_float(bits: Array) -> Array:
    """Return the float32 values of bfloat16 bits."""
    return (bits.astype(np.uint32) << 16).view(np.float32)


def rounding_errors(x: Array, unit: Array, dither: Array) -> Array:
    """Return x − Δ a in float64, for arrays on the host. A block that is left out counts as sent with a = 0."""
    spacing = np.where(unit < INVALID, to_float(unit), 0).astype(np.float64)
    rounded = _integers(x, slice(None), unit, dither) * spacing[:, None]
    return x - rounded.reshape(-1)[: len(x)]


def plain_propose(x: Array, reach: Array, unit: Array) -> None:
    """Write this partner's Δ to `unit`."""
    largest = np.abs(_blocks(x)).max(axis=1)
    valid = largest < LARGEST
    largest = np.where(valid, largest, 0).astype(np.float32)
    wanted = np.where(reach > 0, reach * np.float32(MARGIN), largest * np.float32(FIRST_GUESS))
    spacing = np.maximum(np.maximum(wanted, largest * np.float32(FINEST[x.dtype.name])), np.float32(SMALLEST))
    spacing = np.minimum(spacing, np.float32(LARGEST / 16))
    rounded_up = (spacing.view(np.uint32) + 0xFFFF) >> 16
    # The last bit is set. Otherwise round entries, such as 1 and 0, could differ by 2^29 steps, which the checksum misses.
    unit[...] = np.where(valid, rounded_up | 1, INVALID)


def plain_encode(x: Array, unit: Array, dither: Array, codes: Array, sums: Array) -> None:
    """Write `codes` and `sums`. Both are zero for a block that is left out."""
    a = _integers(x, slice(None), unit, dither)
    low = (a & 15).astype(np.uint8)
    codes[...] = low[:, : BLOCK // 2] | low[:, BLOCK // 2 :] << 4
    sums[...] = _checksums(a)


def plain_verify(codes: Array, sums: Array, other_codes: Array, other_sums: Array, failed: Array) -> None:
    """Write 1 to `failed` (blocks,) uint8 for each block that needs a repair, and 0 for the others."""
    steps = _wrapped(_nibbles(codes) - _nibbles(other_codes), 8)
    failed[...] = _contradicted(steps, 8, sums - other_sums)


def plain_integers(x: Array, chosen: Array, unit: Array, dither: Array, out: Array) -> None:
    """Write a of the chosen blocks to `out` (m, BLOCK) int32. A repair sends `(a >> 4) & 255`, and if that fails, a."""
    out[...] = _integers(x, chosen, unit, dither)


def plain_widen(
    chosen: Array,
    high: Array,
    codes: Array,
    sums: Array,
    other_high: Array,
    other_codes: Array,
    other_sums: Array,
    steps: Array,
    failed: Array,
) -> None:
    """Compute the differences of the chosen blocks from twelve bits.

    Args:
        high, other_high: (m, BLOCK) uint8, the bits 4 to 11 of a.
        steps: (m, BLOCK) int32, which gets the differences e.
        failed: (m,) uint8, which gets 1 where the checksums contradict them.
    """
    own = high.astype(np.int32) << 4 | _nibbles(codes[chosen])
    other = other_high.astype(np.int32) << 4 | _nibbles(other_codes[chosen])
    steps[...] = _wrapped(own - other, 2048)
    failed[...] = _contradicted(steps, 2048, sums[chosen] - other_sums[chosen])


def plain_apply(
    codes: Array,
    other_codes: Array,
    rows: Array,
    repaired: Array,
    unit: Array,
    gain: Array,
    x: Array | None,
    reach: Array | None,
    dual: Array | None,
    moment: Array | None,
    weight: float,
    carry: float,
) -> None:
    """Update x, reach, dual and moment, as far as they are given. x and reach are given together, and so is dual with moment.

    Args:
        rows: (blocks,) int32, the row of `repaired` that has a block's differences, or −1 if the codes have them.
        repaired: (m, BLOCK) int32, where m may be 0.
        gain: (blocks,) float32, the smaller of the partners' gains.
        moment: The optimizer's momentum, which moves by `carry` times the change of the dual variable.
    """
    like: Array = dual if x is None else x
    valid = unit < INVALID
    steps = _wrapped(_nibbles(codes) - _nibbles(other_codes), 8)
    if len(repaired):
        steps = np.where((rows >= 0)[:, None], repaired[np.maximum(rows, 0)], steps)
    d = steps.astype(like.dtype) * to_float(unit * valid).astype(like.dtype)[:, None]
    if x is not None and reach is not None:
        largest = np.abs(d).max(axis=1).astype(np.float32)
        kept = np.maximum(reach * np.float32(FORGET), np.float32(SMALLEST))
        reach[...] = np.where(valid, np.maximum(largest, kept), reach)
        x -= x.dtype.type(weight) * d.reshape(-1)[: len(x)]
    if dual is not None:
        change = (d * gain.astype(like.dtype)[:, None]).reshape(-1)[: len(dual)]
        dual += change
        if moment is not None:
            moment += moment.dtype.type(carry) * change


propose = kernels.fused(kernels.exchange_of, "pairs_propose", plain_propose)
encode = kernels.fused(kernels.exchange_of, "pairs_encode", plain_encode)
verify = kernels.fused(kernels.exchange_of, "pairs_verify", plain_verify)
integers = kernels.fused(kernels.exchange_of, "pairs_integers", plain_integers)
widen = kernels.fused(kernels.exchange_of, "pairs_widen", plain_widen)
apply = kernels.fused(kernels.exchange_of, "pairs_apply", plain_apply)


def _blocks(x: Array) -> Array:
    """Return the entries as (blocks, BLOCK), filled up with zeros."""
    if len(x) % BLOCK == 0:
        return x.reshape(-1, BLOCK)
    padded = kernels.namespace(x).zeros(len(x) + -len(x) % BLOCK, x.dtype)
    padded[: len(x)] = x
    return padded.reshape(-1, BLOCK)


def _integers(x: Array, chosen: Array, unit: Array, dither: Array) -> Array:
    """Return a of some blocks.

    The entries may have changed since `propose`. So a is limited, and an entry that is NaN or too large gives 0.
    """
    entries = _blocks(x)[chosen]
    valid = unit[chosen] < INVALID
    inverse = 1 / np.where(valid, to_float(unit[chosen]), 1).astype(x.dtype)
    with np.errstate(over="ignore", invalid="ignore"):
        a = np.floor(entries * inverse[:, None] + dither.astype(x.dtype))
    usable = valid[:, None] & (np.abs(entries) < LARGEST)
    a = np.where(usable, np.clip(a, -MOST, MOST), 0)
    return a.astype(np.int32)


def _nibbles(codes: Array) -> Array:
    return np.concatenate((codes & 15, codes >> 4), axis=1).astype(np.int32)


def _wrapped(difference: Array, half: int) -> Array:
    """Return the residue modulo 2·half that lies in [−half, half)."""
    return ((difference + half) & (2 * half - 1)) - half


def _checksums(a: Array) -> Array:
    multipliers = kernels.namespace(a).asarray(MULTIPLIERS)
    return (a.astype(np.uint32) * multipliers).sum(axis=1).astype(np.uint32)


def _contradicted(steps: Array, half: int, expected: Array) -> Array:
    """Return for each block whether its differences are wrong. −half would be −half at both ends, so it counts as wrong."""
    return (_checksums(steps) != expected) | (np.abs(steps).max(axis=1) == half)
