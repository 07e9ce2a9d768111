"""Random numbers as a function of where they are used: counter-based Philox4x32-10.

A draw depends on (seed, purpose, round, step, agent or arc id, coordinate) and on nothing else, so it is the same on one
process and on many. The 64-bit key of the generator is the seed (low word, high word), its counter is

    (index of the block of 128 bits, id, round, purpose << 24 | step)

Salmon, Moraes, Dror, Shaw. Parallel random numbers: as easy as 1, 2, 3. SC 2011.
"""

from enum import IntEnum
from typing import Any

import numpy as np
from msgspec import Struct

from decentral import kernels
from decentral.errors import ProblemError
from decentral.kernels.primal_dual import BLOCK
from decentral.state import Array

LANES = 32
HUGE = 1 << 26
"""From this many samples on, 32 random bits are too few to draw one uniformly."""
FEISTEL_ROUNDS = 10
"""With six rounds, the permutations of a few samples are measurably not uniform."""
MULTIPLIERS = (0xD2511F53, 0xCD9E8D57)
WEYL = (0x9E3779B9, 0xBB67AE85)


class Purpose(IntEnum):
    """What a random draw is used for. A message of stream s, from 0 to 15, uses its purpose plus 16 s."""

    INTERVENTION = 0
    AGENT_MESSAGE = 1
    ARC_MESSAGE = 2
    BATCH = 3
    COIN = 4
    SPLIT = 5
    SYNTHETIC = 6
    GRAPH = 7
    CLIENTS = 8
    UNITS = 9
    NOISE = 10
    NETWORK = 11
    EPOCH = 12
    SNAPSHOT = 13
    TRAINING = 14
    TEST = 15


def philox4x32(c0: Any, c1: Any, c2: Any, c3: Any, k0: int, k1: int) -> tuple[Array, Array, Array, Array]:
    """The four output words, uint32, of ten rounds on counter words c0..c3 (broadcast together) under the key (k0, k1)."""
    m0, m1, low, half = (np.uint64(w) for w in (*MULTIPLIERS, 0xFFFFFFFF, 32))
    c0, c1, c2, c3 = (
        c.astype(np.uint64) if hasattr(c, "astype") else np.asarray(c, np.uint64) for c in (c0, c1, c2, c3)
    )
    for _ in range(10):
        p0, p1 = c0 * m0, c2 * m1  # 32 x 32 bits: never overflows
        c0, c1 = (p1 >> half) ^ c1 ^ np.uint64(k0), p1 & low
        c2, c3 = (p0 >> half) ^ c3 ^ np.uint64(k1), p0 & low
        k0, k1 = (k0 + WEYL[0]) & 0xFFFFFFFF, (k1 + WEYL[1]) & 0xFFFFFFFF
    a, b, c, d = np.broadcast_arrays(*(w.astype(np.uint32) for w in (c0, c1, c2, c3)))
    return a, b, c, d


class Key(Struct, eq=False):
    """The values that determine the random draws for some rows.

    Attributes:
        seed: The seed, of which 64 bits are used.
        purpose: A `Purpose`. For messages, 16 times the stream is added.
        ids: The global ids of the rows' agents or arcs, as int64 below 2^32. The draws are on the same device.
        step: A number below 2^24 that distinguishes draws within a round.
        steps_per_round: If it is not 0, minibatches follow each other through permutations; see `reshuffled_batches`.
    """

    seed: int
    purpose: int
    round: int
    ids: Array
    step: int = 0
    steps_per_round: int = 0

    @property
    def constants(self) -> tuple[int, int, int]:
        """(seed as 64 unsigned bits, round, purpose << 24 | step): the counter words that all rows share."""
        if not (0 <= self.purpose < 256 and 0 <= self.step < 1 << 24 and 0 <= self.round < 1 << 32):
            raise ValueError(f"purpose {self.purpose}, round {self.round} or step {self.step} exceeds 8, 32 or 24 bits")
        return self.seed & 0xFFFFFFFFFFFFFFFF, self.round, self.purpose << 24 | self.step

    def words(self, count: int) -> Array:
        """Return random uint32 of shape (rows, count). Word e of a row is word e % 4 of its Philox block e // 4."""
        on, empty = kernels.of(self.ids)
        if on is not None:
            out: Array = empty((len(self.ids), count), np.uint32)
            on.words(*self.constants, self.ids, out)
            return out
        return self.plain_words(count)

    def plain_words(self, count: int) -> Array:
        """`words` by array operations of NumPy or CuPy."""
        blocks = self._blocks(-(-count // 4))
        return blocks.reshape(len(self.ids), blocks.shape[1] * 4)[:, :count].copy()

    def halves(self, count: int) -> Array:
        """(rows, count) uint16 in tile order: element 256 g + 32 r + l (r < 8, l < 32) is half-word r of block 32 g + l.

        A block's eight half-words are its words in order, low half first; so a lane l makes the halves of its own column.
        """
        on, empty = kernels.of(self.ids)
        if on is not None:
            out: Array = empty((len(self.ids), count), np.uint16)
            on.halves(*self.constants, self.ids, out)
            return out
        return self.plain_halves(count)

    def plain_halves(self, count: int) -> Array:
        """`halves` by array operations of NumPy or CuPy."""
        blocks = self._blocks(-(-count // 256) * LANES)
        halves = np.stack((blocks & np.uint32(0xFFFF), blocks >> np.uint32(16)), axis=-1).astype(np.uint16)
        columns = halves.reshape(len(self.ids), -(-count // 256), LANES, 8).transpose(0, 1, 3, 2)
        return columns.reshape(len(self.ids), -(-count // 256) * 256)[:, :count].copy()

    def uniform(self, count: int) -> Array:
        """(rows, count) float64 in [0, 1): words times 2^-32."""
        return self.words(count) * 2.0**-32

    def normal(self, count: int, out: Array | None = None) -> Array:
        """(rows, count) float64, standard normal, by Box and Muller's transform."""
        words = self.words(2 * count)
        normal: Array = kernels.namespace(words).empty((len(words), count)) if out is None else out
        width = 1 << 16  # The temporaries take five times the memory of their result.
        for first in range(0, count, width):
            u = words[:, 2 * first : 2 * (first + width)] * 2.0**-32
            radius = np.sqrt(-2.0 * np.log1p(-u[:, 0::2]))
            normal[:, first : first + width] = radius * np.cos(2.0 * np.pi * u[:, 1::2])
        return normal

    def _blocks(self, count: int) -> Array:
        """(rows, count, 4) uint32: the output words of the first blocks of every row."""
        seed, k, tag = self.constants
        index, ids = kernels.namespace(self.ids).arange(count, dtype=np.uint64), self.ids.astype(np.uint64)[:, None]
        words = philox4x32(index, ids, np.uint64(k), np.uint64(tag), seed & 0xFFFFFFFF, seed >> 32)
        return np.stack(words, axis=-1)


def sample_batches(key: Key, sizes: Array, batch: int) -> Array:
    """Draw `batch` of the indices 0 … size−1 for each row, uniformly, without replacement and in no particular order.

    This is Floyd's algorithm, whose cost depends only on the batch: for j from size−batch to size−1, draw t uniformly
    from 0 … j, and take j instead if t is already taken.

    Args:
        sizes: The number of samples of each row, as int64 of shape (n,).

    Returns:
        An int64 array of shape (n, batch).

    Raises:
        ProblemError: If an agent has fewer than `batch` samples.
    """
    if np.count_nonzero(sizes < batch):  # faster than `any`, which matters for small gradients
        row = int(np.argmin(sizes))
        raise ProblemError(
            f"the batch size {batch} exceeds the {sizes[row]} samples of agent {key.ids[row]}: give at most {sizes[row]}"
        )
    if key.steps_per_round:
        return reshuffled_batches(key, sizes, batch)
    picks = np.empty((len(sizes), batch), np.int64)
    if kernels.c is not None:
        kernels.c.sample_batches(*key.constants, key.ids, sizes, picks)
        return picks
    words = key.words(batch).astype(np.uint64)
    rows, taken = np.arange(len(sizes)), np.zeros((len(sizes), int(sizes.max(initial=0))), bool)
    for e in range(batch):
        last = sizes - batch + e
        # multiply-shift onto 0..last
        t = (words[:, e] * (last + 1).astype(np.uint64) >> np.uint64(32)).astype(np.int64)
        picks[:, e] = np.where(taken[rows, t], last, t)
        taken[rows, picks[:, e]] = True
    return picks


def reshuffled_batches(key: Key, sizes: Array, batch: int) -> Array:
    """Return the next `batch` indices of each row, shape (n, batch), from a new permutation in each of its epochs.

    The round and the step of the key give the position. A batch may span two epochs.
    """
    if key.step >= key.steps_per_round:
        raise ProblemError(
            "estimator.replacement = false needs a method that takes at most local_steps minibatches in a round"
        )
    first = (key.round * key.steps_per_round + key.step) * batch
    epochs, positions = np.divmod(first + np.arange(batch), sizes[:, None])
    secrets = Key(key.seed, Purpose.EPOCH, 0, key.ids).words(2).view(np.uint64)
    return _permuted(positions, sizes[:, None], mixed(secrets + epochs.astype(np.uint64)))


def _permuted(positions: Array, sizes: Array, secrets: Array) -> Array:
    """Apply the permutation of 0 … size−1 that each secret selects, without storing it.

    A Feistel network permutes the cells of a square with at least `size` cells. A result beyond the size is permuted
    again (Black, Rogaway. Ciphers with arbitrary finite domains. CT-RSA 2002).
    """
    side = (np.sqrt(sizes) + 1).astype(np.uint64)
    indices = positions.astype(np.uint64)
    is_open = np.ones(indices.shape, bool)
    while is_open.any():
        left, right = np.divmod(indices, side)
        for number in range(FEISTEL_ROUNDS):
            left, right = right, (left + mixed(secrets + (right << np.uint64(8)) + np.uint64(number)) % side) % side
        indices = np.where(is_open, left * side + right, indices)
        is_open = indices >= sizes.astype(np.uint64)
    return indices.astype(np.int64)


def mixed(words: Array) -> Array:
    """Hash 64-bit words with the output function of SplitMix64."""
    words = (words ^ (words >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ (words >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return words ^ (words >> np.uint64(31))


def minibatches(key: Key, sizes: Array, batch: int | tuple[int, ...]) -> tuple[list[Array], Key]:
    """Return each agent's minibatch for a network, and the key of its augmentation and random layers.

    A tuple has the batch size of each agent of the graph. An agent with fewer samples uses them all.
    """
    noise = Key(key.seed, Purpose.TRAINING, key.round, key.ids, key.step, key.steps_per_round)
    if not isinstance(batch, tuple):
        return _equal_minibatches(key, sizes, batch), noise
    batches = []
    for row, agent in enumerate(key.ids.tolist()):
        own_key = Key(key.seed, key.purpose, key.round, key.ids[row : row + 1], key.step, key.steps_per_round)
        batches += _equal_minibatches(own_key, sizes[row : row + 1], batch[agent])
    return batches, noise


def _equal_minibatches(key: Key, sizes: Array, batch: int) -> list[Array]:
    if key.steps_per_round:
        batches = list(reshuffled_batches(key, np.maximum(sizes, batch), batch))
    else:
        batches = list(sample_batches(key, np.clip(sizes, batch, HUGE), batch))
    for i, size in enumerate(sizes):
        if size < batch:
            batches[i] = np.arange(size)
        elif size > HUGE and not key.steps_per_round:
            batches[i] = shuffled_sample(key, i, size, batch)
    return batches


def shuffled_sample(key: Key, row: int, size: int, count: int) -> Array:
    """Draw `count` different indices below `size` for one row of the key, in random order."""
    return np.random.default_rng(key.words(4)[row]).choice(size, count, replace=False)


def some_of(agents: int, clients: float, seed: int, k: int) -> Array:
    """Return a mask of the agents that take part in round k. All ranks draw the same mask without communication.

    If `clients` is at least 1, it is their number. Otherwise it is the probability of each agent, and at least one
    takes part.
    """
    draws = Key(seed, Purpose.CLIENTS, k, np.arange(agents)).uniform(1)[:, 0]
    count = int(clients) if clients >= 1 else max(1, np.count_nonzero(draws < clients))
    mask = np.zeros(agents, bool)
    mask[np.argsort(draws, kind="stable")[:count]] = True
    return mask


def long_words(seed: int, count: int, stream: int) -> Array:
    """(count,) uint64 random words; streams are independent of each other."""
    halves = Key(seed, Purpose.SPLIT, 0, np.zeros(1, np.int64), stream).words(2 * count)[0].astype(np.uint64)
    return halves[0::2] | halves[1::2] << np.uint64(32)


def permutation(seed: int, count: int, stream: int = 0) -> Array:
    """(count,) random permutation of 0..count-1: the order of 64-bit random words."""
    return np.argsort(long_words(seed, count, stream), kind="stable")


def dither(seed: int, exchange: int) -> Array:
    """Return the dither of `kernels.pairs` for an exchange, on the CPU: one float32 in [0, 1) for each entry of a block."""
    words = Key(seed, Purpose.ARC_MESSAGE, exchange, np.zeros(1, np.int64)).words(BLOCK)[0]
    return (words >> 8).astype(np.float32) * np.float32(2.0**-24)
