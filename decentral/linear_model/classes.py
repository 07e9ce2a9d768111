"""The classes of a fit, and their weights, on the rows of all ranks."""

from collections.abc import Mapping
from numbers import Real
from typing import Any

import numpy as np

from decentral import logs
from decentral.data import agreement
from decentral.errors import EstimatorError, listed
from decentral.linear_model.rows import Rows
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

log = logs.Logger(__name__)
MANY_CLASSES = 100
"""More classes than these must have two rows each on average."""


def weighted_classes(rows: Rows, class_weight: Any, ranks: Ranks) -> tuple[Array, Array, Rows]:
    """Return the sorted labels, their total weights, and the rows with numbered classes and final weights. COLLECTIVE."""
    classes = _labels_of_all_ranks(rows.y, ranks)
    if len(classes) < 2:
        raise EstimatorError(f"y has only one class, {classes.tolist()[0]!r}: a classification needs at least two")
    count = sum(ranks.all_gather(len(rows.y)))
    if len(classes) > max(MANY_CLASSES, count / 2):
        raise EstimatorError(
            f"y has {len(classes):,} classes in {count:,} rows, as identifiers and prices do: give labels that many rows "
            "share, or for a regression use Ridge"
        )
    numbers = np.searchsorted(classes, rows.y)
    weights = rows.weights
    totals = np.sum(ranks.all_gather(np.bincount(numbers, weights, len(classes))), axis=0)
    if class_weight is not None:
        factors = _factors(class_weight, classes, totals)
        totals = totals * factors
        weights = factors[numbers]
        if rows.weights is not None:
            weights *= rows.weights
    if not totals.any():
        raise EstimatorError("class_weight is zero for all rows that count: give some class a positive weight")
    return classes, totals, Rows(rows.X, numbers, weights)


def _factors(class_weight: Any, classes: Array, totals: Array) -> Array:
    """Return the weight of each class, given the sums of its rows' weights."""
    if isinstance(class_weight, str) and class_weight == "balanced":
        equal_share = totals.sum() / np.count_nonzero(totals)
        return np.divide(equal_share, totals, out=np.zeros(len(totals)), where=totals > 0)
    if not isinstance(class_weight, Mapping):
        raise EstimatorError(f'class_weight = {class_weight!r}: give "balanced", a dictionary of labels, or None')
    labels = classes.tolist()
    unweighted = [label for label in labels if label not in class_weight]
    unused = [label for label in class_weight if label not in labels]
    if unweighted and unused:  # As in scikit-learn, either alone is allowed.
        raise EstimatorError(
            f"class_weight has {listed([*map(repr, unused)])}, which y lacks, and no weight for "
            f"{listed([*map(repr, unweighted)])}: give the labels of y as its keys"
        )
    for label, weight in class_weight.items():
        if not isinstance(weight, Real) or not 0 <= float(weight) < np.inf:
            raise EstimatorError(f"class_weight[{label!r}] = {weight!r}: give a finite number, at least 0")
    return np.array([class_weight.get(label, 1.0) for label in labels], np.float64)


def _labels_of_all_ranks(labels: Array, ranks: Ranks) -> Array:
    """Return the sorted labels that occur on any rank. COLLECTIVE."""
    classes = np.unique(labels)
    if ranks.size > 1:
        own = {"path": f"rank {ranks.rank}", "labels": classes.tolist(), "dtype": classes.dtype.str}
        of_ranks = ranks.all_gather(own)
        if len({isinstance(other["labels"][0], str) for other in of_ranks}) > 1:
            raise EstimatorError("y has text on some ranks and numbers on others: give labels of one type")
        texts = [[label for label in other["labels"] if isinstance(label, str)] for other in of_ranks]
        if doubt := agreement.other_spelling("y", texts, of_ranks):
            log.warning(doubt)
        classes = np.unique(np.concatenate([np.array(other["labels"], other["dtype"]) for other in of_ranks]))
    return classes
