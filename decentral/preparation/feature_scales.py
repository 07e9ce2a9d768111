"""Warn of features whose scales slow down the training of a linear or softmax model.

The verdict follows from sums over each column. ARCHITECTURE.md#what-a-site-sends lists them.
"""

import json
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.data import Dataset, lazy, sparse
from decentral.errors import Advisory
from decentral.experiment.assembly import Data
from decentral.logs import short_number
from decentral.neighborhood.ranks import Ranks
from decentral.problems import Problem, can_free_intercept
from decentral.problems.linear_models import LinearModel
from decentral.problems.softmax import Softmax
from decentral.state import Array

LARGE = 50.0
"""A column is large if its root mean square exceeds this."""
TINY = 0.02
"""All features are tiny if a typical row has a smaller norm, without its constant columns."""
UNEQUAL = 100.0
"""A column is small if its nonzero entries are this many times smaller than the largest root mean square."""
UNEQUAL_IF_RARE = 300.0
"""The same for a column that is mostly zero. It exceeds the range of 8 bits, so the corners of images are not small."""
OFF_CENTER = 15.0
"""A column has an offset if its mean is this many standard deviations from zero, and its entries have one sign."""
CONSTANT = 1e-10
"""A variance below this share of the mean square is a rounding error."""
FEWEST = 10
"""Fewer entries say little about a column. The sums of fewer rows would nearly reveal them, and stay at their site."""
NAMED = 3
"""The columns that a warning names for each finding."""


@dataclass(frozen=True)
class Columns:
    """Statistics of each feature over the training rows of all ranks.

    Attributes:
        signs: The number of positive entries minus that of negative ones.
    """

    rows: float
    mean: Array
    mean_square: Array
    nonzeros: Array
    signs: Array

    @property
    def variance(self) -> Array:
        return self.mean_square - self.mean**2

    @property
    def varies(self) -> Array:
        return self.variance > CONSTANT * self.mean_square


def warnings(data: Data, problem: Problem, ranks: Ranks, can_precondition: bool) -> list[str]:
    """Return a warning that names the badly scaled columns and a remedy, or []. COLLECTIVE."""
    if not isinstance(problem, LinearModel | Softmax):
        return []
    dataset = data.dataset
    scale = dataset.parameters.get("scale")
    if scale == "standard":
        return []
    columns = _columns(problem.X, ranks, is_private=data.shares is not None)
    if columns.rows < FEWEST:
        return []
    findings = []
    if scale != "maxabs":
        findings = _magnitudes(columns, dataset)
    offsets = _offsets(columns, dataset)
    if not findings and not offsets:
        return []
    evidence = "; ".join(findings + offsets)
    settings = _settings(dataset, problem, has_offsets=bool(offsets))
    remedy = _remedy(settings, must_center=bool(offsets) and sparse.is_sparse(dataset.X))
    text = f"the features are badly scaled, so training may be slow or end with a poor model: {evidence}. {remedy}"
    if can_precondition:
        text += ". Or set problem.precondition = true, which leaves the objective as it is"
    return [Advisory.of(text, settings)]


def _columns(X: Any, ranks: Ranks, is_private: bool) -> Columns:
    """Combine the rows X of this rank with those of the others. COLLECTIVE."""
    if is_private and ranks.size > 1 and X.shape[0] < FEWEST:
        X = X[:0]
    rows = float(ranks.sum(np.array([float(X.shape[0])]))[0])
    sums, squares, nonzeros, signs = ranks.sum(_sums(X))
    return Columns(rows, sums / max(rows, 1), squares / max(rows, 1), nonzeros, signs)


def _sums(X: Any) -> Array:
    """Return the sums of `_terms` over each column, shape (4, features), without a copy of X."""
    sums = np.zeros((4, X.shape[1]))
    if sparse.is_sparse(X):
        for first in range(0, X.nnz, lazy.BLOCK):
            entries = slice(first, first + lazy.BLOCK)
            for total, term in zip(sums, _terms(X.data[entries]), strict=True):
                np.add.at(total, X.indices[entries], term)
        return sums
    height = max(1, lazy.BLOCK // X.shape[1])
    for first in range(0, len(X), height):
        for total, term in zip(sums, _terms(X[first : first + height]), strict=True):
            total += term.sum(axis=0)
    return sums


def _terms(entries: Array) -> tuple[Array, ...]:
    entries = entries.astype(np.float64, copy=False)
    signs = np.sign(entries)
    return entries, np.square(entries), np.abs(signs), signs


def _magnitudes(columns: Columns, dataset: Dataset) -> list[str]:
    """Describe the columns that are too large or too small."""
    size = np.sqrt(columns.mean_square)
    size_of_nonzeros = size * np.sqrt(columns.rows / np.maximum(columns.nonzeros, 1))
    varying = np.flatnonzero(columns.varies)

    def described(chosen: Array) -> str:
        names = [
            f"{_name(dataset, column)} (about {short_number(size_of_nonzeros[column])})" for column in chosen[:NAMED]
        ]
        return _enumerated(names, len(chosen))

    if 0 < np.linalg.norm(size[varying]) < TINY:
        tiny = varying[np.argsort(-size[varying], kind="stable")]
        return [f"all values are tiny, in {described(tiny)}"]
    largest = size[varying].max(initial=0.0)
    factor = np.where(columns.nonzeros > columns.rows / 2, UNEQUAL, UNEQUAL_IF_RARE)
    small = np.flatnonzero(columns.varies & (columns.nonzeros >= FEWEST) & (factor * size_of_nonzeros < largest))
    large = np.flatnonzero(size > LARGE)
    if len(small) and not len(large):
        large = np.flatnonzero(size == largest)
    findings = []
    if len(large):
        findings.append(f"values are large in {described(large[np.argsort(-size[large], kind='stable')])}")
    if len(small):
        small = small[np.argsort(size_of_nonzeros[small], kind="stable")]
        findings.append(f"values are far smaller in {described(small)}")
    return findings


def _offsets(columns: Columns, dataset: Dataset) -> list[str]:
    """Describe the columns that are far from zero. A binary column with a rare value is not."""
    variance = columns.variance
    has_one_sign = np.abs(columns.signs) == columns.rows
    chosen = np.flatnonzero(columns.varies & has_one_sign & (columns.mean**2 > OFF_CENTER**2 * variance))
    if not len(chosen):
        return []
    names = [f"{_name(dataset, int(c))} ({columns.mean[c]:.4g} ± {np.sqrt(variance[c]):.2g})" for c in chosen[:NAMED]]
    return [f"values are far from zero for their spread in {_enumerated(names, len(chosen))}"]


def _name(dataset: Dataset, column: int) -> str:
    if column < len(dataset.columns):
        return json.dumps(dataset.columns[column], ensure_ascii=False)
    return f"X[:, {column}]"


def _enumerated(names: list[str], count: int) -> str:
    if count > len(names):
        return f"{', '.join(names)} and {count - len(names):,} more"
    return ", ".join(names)


def _settings(dataset: Dataset, problem: Problem, has_offsets: bool) -> dict[str, object]:
    """Centering would make sparse samples dense, and it takes away the offset that a model without an intercept needs."""
    is_sparse = sparse.is_sparse(dataset.X)
    settings: dict[str, object] = {}
    if not is_sparse:
        settings["data.scale"] = "standard"
    elif dataset.parameters.get("scale") != "maxabs":
        settings["data.scale"] = "maxabs"
    if (has_offsets or not is_sparse) and not dataset.parameters.get("intercept"):
        settings["data.intercept"] = True
        if can_free_intercept(type(problem)):
            settings["data.intercept"] = "free"
    return settings


def _remedy(settings: dict[str, object], must_center: bool) -> str:
    listed = " and ".join(f"{key} = {json.dumps(value)}" for key, value in settings.items())
    if not must_center:
        return f"Set {listed}"
    centering = "Subtract the mean from each column that is far from zero"
    if not settings:
        return centering
    return f"{centering}, and set {listed}"
