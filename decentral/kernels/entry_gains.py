"""The gains of LT-ADMM-CC with AdamW: equations (5) and (6) of `algorithms/lt_admm_cc_adamw.py`.

A block has one gain, and each of its entries has an exponent from −11 to 4. An exponent is stored as a code of four bits,
from 0 to 15. A uint32 word holds the codes of eight consecutive entries, the first in its lowest bits.

The NumPy code defines the results. The C and the CUDA kernel give the same bits.
"""

from typing import Any

import numpy as np

from decentral import kernels
from decentral.kernels.primal_dual import BLOCK

Array = Any  # of NumPy or CuPy
PER_WORD = 8
WORDS = BLOCK // PER_WORD
"""The words of a block."""
NEUTRAL = 11
"""The code of the exponent 0."""
LARGEST_CODE = 15
LOWEST_LIMIT = 2**-10.5
"""Above this ratio of an entry to its block, the code is at least 1. Each further code needs twice as much."""
RELAY = 0.9
"""An agent's gain is at least this times a neighbor's gain and the weight of their edge."""
WITHDRAWN = -(2.0**-120)
"""An agent whose optimizer does not step a block sends this gain. It relays none, and its edges have the gain 0.

Its dual variable could not act, and would integrate the agent's lag.
"""
WHOLE_BLOCK = -1
"""In place of the number of a word, this asks for the mean code of the block, eight times."""
FACTORS_OF_BYTE = 2.0 ** (np.array([(byte & LARGEST_CODE, byte >> 4) for byte in range(256)]) - NEUTRAL)
"""The factors on the gain for the two codes in a byte."""


def prepare(
    known_gains: Array,
    ptr: Array,
    head: Array,
    weights: Array,
    v: Array,
    roots: Array,
    gains: Array,
    first: int,
    word: int,
    unbias: float,
) -> Array:
    """Replace each of `gains` by minus the relayed gain if that is larger, and return a word of exponents for each block.

    Args:
        known_gains: The gains that the local and the halo agents last sent, shape (n + g, blocks).
        ptr, head, weights: The arcs of the local agents, as `Neighborhood` has them.
        v: The second moment, shape (n, d). `unbias` times v is v̂.
        roots: The mean of √v̂ in each block, shape (n, blocks).
        gains: The local agents' own gains for consecutive blocks, of which `first` is the first.
        word: Which word of each block to return, or `WHOLE_BLOCK`.
    """
    words = kernels.namespace(v).empty(gains.shape, np.uint32)
    function = plain_prepare
    if fused := kernels.training_of(v):
        function = fused.inner_gains
    function(known_gains, ptr, head, weights, v, roots, gains, words, first, word, unbias)
    return words


def plain_prepare(
    known_gains: Array,
    ptr: Array,
    head: Array,
    weights: Array,
    v: Array,
    roots: Array,
    gains: Array,
    words: Array,
    *numbers: Any,
) -> None:
    """Implement `prepare` with array operations of NumPy or CuPy."""
    first, word, unbias = numbers
    blocks = slice(first, first + gains.shape[1])
    degrees = ptr[1:] - ptr[:-1]
    for j in range(int(degrees.max())):
        agents = np.flatnonzero(degrees > j)
        arcs = ptr[agents] + j
        relayed = RELAY * weights[arcs][:, None] * np.abs(known_gains[:, blocks][head[arcs]])
        own = gains[agents]
        gains[agents] = np.where((np.abs(own) < relayed) & (own != WITHDRAWN), -relayed, own)

    xp = kernels.namespace(v)
    starts = BLOCK * xp.arange(blocks.start, blocks.stop)

    def codes_of_word(number: int) -> Array:
        entries = (starts[:, None] + PER_WORD * number + xp.arange(PER_WORD)).reshape(-1)
        return _codes(v, entries, roots[:, blocks], unbias)

    if word == WHOLE_BLOCK:
        sizes = np.minimum(BLOCK, v.shape[1] - starts)
        total = sum(codes_of_word(number).sum(axis=2) for number in range(WORDS)) - NEUTRAL * (BLOCK - sizes)
        codes = ((total + sizes // 2) // sizes)[:, :, None]
    else:
        codes = codes_of_word(word)
    words[...] = (codes << 4 * xp.arange(PER_WORD)).sum(axis=2).astype(np.uint32)


def _codes(v: Array, entries: Array, means: Array, unbias: float) -> Array:
    """Return the codes of eight entries of each block, (n, blocks, 8). One that is 0, or beyond the row, is neutral."""
    d = v.shape[1]
    moments = np.where(entries < d, np.take(v, np.minimum(entries, d - 1), axis=1), v.dtype.type(0))
    roots = np.sqrt(moments * unbias).reshape(*means.shape, PER_WORD)
    codes = kernels.namespace(v).zeros(roots.shape, np.int64)
    limit = means[:, :, None] * LOWEST_LIMIT
    for _ in range(LARGEST_CODE):
        codes += roots > limit
        limit = limit + limit
    return np.where(roots == 0, NEUTRAL, codes)


def unpack(exponents: Array, columns: slice) -> Array:
    """Return the codes of these columns, from words of shape (rows, blocks · WORDS)."""
    entries = kernels.namespace(exponents).arange(columns.start, columns.stop)
    words = np.take(exponents, entries // PER_WORD, axis=1).astype(np.int64)
    return (words >> 4 * (entries & (PER_WORD - 1))) & LARGEST_CODE


def edge_factors(own: Array, other: Array, dtype: Any) -> Array:
    """Return 2 to the power of the mean of two agents' exponents, rounded up, given their codes."""
    return (1 << ((own + other + 1) >> 1)).astype(dtype) * 2.0**-NEUTRAL


def word_of(exchange: int) -> int:
    """Return which word of exponents each block sends in exchange 0, 1, 2, … of its part."""
    if exchange == 0:
        return WHOLE_BLOCK
    return (exchange - 1) % WORDS


def store_words(exponents: Array, blocks: slice, word: int, received: Array) -> None:
    by_block = exponents.reshape(len(exponents), -1, WORDS)
    if word == WHOLE_BLOCK:
        by_block[:, blocks] = received[:, :, None]
    else:
        by_block[:, blocks, word] = received


def words_of(v: Array, roots: Array, blocks: slice, word: int, unbias: float) -> Array:
    """Return the words of `prepare` for agents that relay no gains."""
    xp = kernels.namespace(v)
    no_arcs = xp.zeros((len(v) + 1,), np.int64), xp.zeros((0,), np.int64), xp.zeros((0,), v.dtype)
    return prepare(roots, *no_arcs, v, roots, roots[:, blocks].copy(), blocks.start, word, unbias)


def mean_words(words: Array) -> Array:
    """Return the words of the mean codes over the first axis, rounded up."""
    shifts = kernels.namespace(words).asarray(4 * np.arange(PER_WORD, dtype=np.uint32))
    totals = ((words[..., None] >> shifts) & LARGEST_CODE).sum(axis=0)
    means = (totals + len(words) - 1) // len(words)
    return (means << shifts).sum(axis=-1).astype(np.uint32)


def by_entry(gains: Array, exponents: Array | None) -> Array:
    """Return the gain of each entry, given those of the blocks (rows, blocks) and the words of their exponents."""
    if exponents is None:
        return np.broadcast_to(gains[:, :, None], (*gains.shape, BLOCK)).copy().reshape(len(gains), -1)
    factors = FACTORS_OF_BYTE.astype(gains.dtype)
    if device := kernels.device_of(gains):
        factors = device.give(factors)
    entries = np.take(factors, exponents.copy().view(np.uint8), axis=0).reshape(*gains.shape, BLOCK)
    entries *= gains[:, :, None]
    return entries.reshape(len(gains), -1)
