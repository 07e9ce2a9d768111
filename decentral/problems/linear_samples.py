"""The samples of a built-in linear model, as the compiled local steps read them."""

from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import ProblemError
from decentral.kernels.csr import is_sparse
from decentral.state import Array


class Loss(IntEnum):
    SQUARES = 0
    LOGISTIC = 1
    SOFTMAX = 2


class LinearSamples(NamedTuple):
    """The first arguments of `local_steps` in kernels/steps.c.

    Attributes:
        values: The entries of all rows, in one vector.
        columns: Their columns, or None if the rows are dense.
        starts: Where each row of a sparse matrix starts. Without it, the rows are equally long.
        ptr: The rows of local agent i are `ptr[i]:ptr[i + 1]`.
    """

    values: Array
    columns: Array | None
    starts: Array | None
    targets: Array
    ptr: Array
    features: int
    loss: Loss

    @classmethod
    def of(cls, X: Any, targets: Array, ptr: Array, loss: Loss) -> LinearSamples:
        """Return a view of a dense or a CSR matrix."""
        features = X.shape[1]
        ptr = np.ascontiguousarray(ptr, np.int64)
        if not is_sparse(X):
            return cls(X.reshape(-1), None, None, targets, ptr, features, loss)
        columns = np.ascontiguousarray(X.indices, np.int32).view(np.uint32)
        starts = X.indptr.astype(np.int64)
        has_ordered_rows = (np.diff(starts, prepend=0, append=len(columns)) >= 0).all()
        if not has_ordered_rows or columns.max(initial=0) >= features:
            raise ProblemError("the sparse matrix has indices outside its shape: X.check_format() says which")
        return cls(np.ascontiguousarray(X.data), columns, starts, targets, ptr, features, loss)


def is_built_in(problem: Any) -> bool:
    """Whether the class is one of ours. A subclass may have changed the loss in any of its methods."""
    return type(problem).__module__.startswith("decentral.problems.")
