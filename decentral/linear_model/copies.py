"""Notice that ranks pass the same rows, as they do in a script that was written for one process."""

from hashlib import sha256
from typing import Any

import numpy as np

from decentral import logs
from decentral.data import sparse
from decentral.errors import EstimatorError, counted, listed
from decentral.linear_model.rows import Rows
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

log = logs.Logger(__name__)


def part_of_common_table(rows: Rows, ranks: Ranks) -> Rows | None:
    """If all ranks have the same rows, in any order, return this rank's part of them. Warn if only some have. COLLECTIVE."""
    if ranks.size == 1:
        return None
    first_columns = ranks.all_gather(_digest(_keys(rows, rows.X[:, :1])))
    if len(set(first_columns)) == ranks.size:  # The usual case needs no pass over X.
        return None
    keys = _keys(rows, rows.X)
    digests = ranks.all_gather(_digest(keys))
    if len(set(digests)) > 1:
        _warn_of_copies(digests, ranks.all_gather(rows.count))
        return None
    if len(keys) < ranks.size:
        raise EstimatorError(f"all ranks pass the same {counted(len(keys), 'row')}: start at most so many ranks")
    return rows.taken(np.sort(np.argsort(keys)[ranks.rank :: ranks.size]))


def _warn_of_copies(digests: list[str], counts: list[int]) -> None:
    for digest in dict.fromkeys(digests):
        holders = [str(rank) for rank, other in enumerate(digests) if other == digest and counts[rank]]
        if len(holders) > 1:
            log.warning(
                f"ranks {listed(holders)} have the same data, which count once for each: pass each rank only its own rows"
            )


def _keys(rows: Rows, X: Any) -> Array:
    """Return a hash of each row of X, together with its target and its weight."""
    others = rows.y[:, None] if rows.weights is None else np.column_stack([rows.y, rows.weights])
    keys: Array = hashes_of(X) + hashes_of(others, seed=1)
    return keys


def hashes_of(X: Any, seed: int = 0) -> Array:
    """Return a 64-bit hash of each row of an array or a sparse matrix."""
    factors = np.random.default_rng(seed).integers(2**64, size=X.shape[1], dtype=np.uint64) | np.uint64(1)
    if sparse.is_sparse(X):
        X = type(X)((_bits(X.data), X.indices, X.indptr), shape=X.shape)
    else:
        X = _bits(X)
    hashes: Array = X @ factors
    return hashes


def _bits(values: Array) -> Array:
    """A product spreads bits only upward, and the low bits of a round number are zero. So add the reversed bytes."""
    bits = values.astype(np.float64, copy=False).view(np.uint64)
    return bits + bits.byteswap()


def _digest(keys: Array) -> str:
    return sha256(np.sort(keys).tobytes()).hexdigest()
