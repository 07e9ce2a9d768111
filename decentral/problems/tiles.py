"""Products of each agent's dense samples with its own matrix, in a few batched operations of a device."""

import numpy as np

from decentral import kernels
from decentral.problems import sides
from decentral.problems.base import eigenvalues
from decentral.state import Array

TILES_PER_AGENT = 4
"""An agent of average size gets so many tiles, which limits the padding to a quarter of the samples."""
TALLEST = 1024
SQUARINGS = 40
"""They leave a relative error of at most log(d) / 2^40 in the largest eigenvalue."""


class Tiles:
    """The samples X (S, p) on a device, in equally tall tiles that each belong to one agent.

    If the agents have equally many samples, these are their tiles. Otherwise each pass gathers a block of tiles at a time.
    """

    def __init__(self, X: Array, sizes: Array):
        self.X = X
        self.agents = len(sizes)
        self.stacked = X.reshape(self.agents, -1, X.shape[1]) if (sizes == sizes[0]).all() else None
        if self.stacked is not None:
            return
        height = int(np.clip(sizes.mean() // TILES_PER_AGENT, 1, TALLEST))
        counts = -(-sizes // height)
        ptr = np.append(0, np.cumsum(counts))
        padding = ptr[:-1] * height - (np.cumsum(sizes) - sizes)  # before each agent
        places = np.arange(len(X)) + np.repeat(padding, sizes)
        rows = np.zeros(ptr[-1] * height, np.int64)
        rows[places] = np.arange(len(X))
        rows = np.maximum.accumulate(rows)  # The padding repeats an agent's last sample.
        self.rows = sides.on_side_of(rows.reshape(-1, height), X)
        self.places = sides.on_side_of(places, X)
        self.owners = sides.on_side_of(np.repeat(np.arange(self.agents), counts), X)
        self.ptr = sides.on_side_of(ptr, X)

    def _blocks(self, outputs: int) -> list[slice]:
        count, height = self.rows.shape
        return sides.blocks(count, sides.DEVICE_BLOCK // (max(height, outputs) * self.X.shape[1]))

    def products(self, W: Array) -> Array:
        """Return W_i a_h for each sample h of each agent i, shape (S, C), given W (n, C, p)."""
        outputs = W.shape[1]
        if self.stacked is not None:
            return np.matmul(self.stacked, W.transpose(0, 2, 1)).reshape(-1, outputs)
        parts = [
            np.matmul(self.X[self.rows[block]], W[self.owners[block]].transpose(0, 2, 1))
            for block in self._blocks(outputs)
        ]
        return np.concatenate(parts).reshape(-1, outputs)[self.places]

    def combined(self, coefficients: Array) -> Array:
        """Return Σ_h c_h a_hᵀ over the samples of each agent, shape (n, C p), given the coefficients (S, C)."""
        outputs = coefficients.shape[1]
        tiled = self._tiled(coefficients).transpose(0, 2, 1)
        if self.stacked is not None:
            return np.matmul(tiled, self.stacked).reshape(self.agents, -1)
        parts = [np.matmul(tiled[block], self.X[self.rows[block]]) for block in self._blocks(outputs)]
        return self._by_agent(np.concatenate(parts).reshape(len(tiled), -1))

    def sums(self, values: Array) -> Array:
        """Return the sum of the values (S,) of each agent's samples, shape (n,)."""
        of_tiles = self._tiled(values[:, None]).sum(axis=1)
        if self.stacked is not None:
            return of_tiles[:, 0]  # type: ignore[no-any-return]
        return self._by_agent(of_tiles)[:, 0]

    def _tiled(self, values: Array) -> Array:
        """Return the values (S, C) by tile, with zeros in the padding."""
        width = values.shape[1]
        if self.stacked is not None:
            return values.reshape(self.agents, -1, width)
        padded: Array = kernels.namespace(values).zeros((self.rows.size, width), values.dtype)
        padded[self.places] = values
        return padded.reshape(*self.rows.shape, width)

    def _by_agent(self, of_tiles: Array) -> Array:
        device, empty = kernels.of(of_tiles)
        sums: Array = empty((self.agents, of_tiles.shape[1]), of_tiles.dtype)
        device.total(of_tiles, self.ptr, sums)
        return sums


def largest_eigenvalues(X: Array, slices: list[slice]) -> Array:
    """Return on the host the largest eigenvalue of AᵀA / m for the m rows A of each slice of X.

    Repeated squaring needs only matrix products. CuPy's own solver would need a further library.
    """
    side = min(X.shape[1], max(own.stop - own.start for own in slices))
    found = []
    for group in sides.blocks(len(slices), sides.DEVICE_BLOCK // side**2):
        grams = kernels.namespace(X).zeros((group.stop - group.start, side, side), np.float64)
        for gram, own in zip(grams, slices[group], strict=True):
            A = X[own]
            product = A.T @ A if side == X.shape[1] else A @ A.T
            gram[: len(product), : len(product)] = product / len(A)
        power = _with_unit_trace(grams)
        for _ in range(SQUARINGS):
            power = _with_unit_trace(power @ power)
        found.append(sides.on_host((grams * power).sum(axis=2).sum(axis=1)))
    return eigenvalues(np.concatenate(found)[:, None, None])[:, 0]  # It refuses an overflow.


def _with_unit_trace(matrices: Array) -> Array:
    diagonals = matrices.reshape(len(matrices), -1)[:, :: matrices.shape[1] + 1]
    traces = np.maximum(diagonals.sum(axis=1), np.finfo(np.float64).tiny)
    return matrices / traces[:, None, None]  # type: ignore[no-any-return]
