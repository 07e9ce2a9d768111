"""Refuse a fit whose columns or labels mean something else on each rank.

A `Pipeline` fits its scaler to this rank's rows, and `OneVsRestClassifier` numbers this rank's classes. The estimator gets
only the results. So it finds these objects on the call stack, and the ranks compare digests of what they have fitted.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from hashlib import sha256
from numbers import Number
from types import FrameType
from typing import Any, NamedTuple

import numpy as np

from decentral.data import sparse
from decentral.errors import EstimatorError
from decentral.linear_model.pooling import on_each
from decentral.linear_model.scikit_learn import BaseEstimator
from decentral.neighborhood.ranks import Ranks

STEP_REMEDY = (
    "Leave it out: standardize=True scales by the rows of all ranks, and fit encodes the text and categories of a frame "
    "by itself. Or give all ranks the same fitted step in a FrozenEstimator"
)
SEED_REMEDY = "Give it the same random_state on all ranks"
REMEDIES = {
    "classes_": "Fit LogisticRegression without it, which takes the classes of all ranks",
    "transformer_": "Give it func and inverse_func instead. Ridge needs no scaling of y",
    "code_book_": SEED_REMEDY,
    "order_": SEED_REMEDY,
}
"""The attributes by which a wrapper encodes the targets."""
CHOSEN_COLUMNS = ("features", "current_mask")
"""The local variables in which bagging and feature selection keep the columns that they pass on."""
BOOKKEEPING = ("n_samples_seen_", "n_samples_", "n_iter_", "_stop_words_id", "random_state", "n_jobs", "verbose")
"""These attributes of a fitted step do not affect its output."""


class Choice(NamedTuple):
    """Something that a caller has derived from this rank's rows, and what to do if the ranks differ in it."""

    value: Any
    remedy: str


def require_same_choices(ranks: Ranks) -> None:
    """Raise EstimatorError on all ranks if the callers of `fit` have prepared its arguments differently. COLLECTIVE."""
    if ranks.size == 1:
        return
    choices = on_each(ranks, _choices)
    own = on_each(ranks, lambda: {name: (_digest(one.value), one.remedy) for name, one in choices.items()})
    of_ranks = ranks.all_gather(own)
    for rank, other in enumerate(of_ranks):
        for name, (digest, remedy) in of_ranks[0].items():
            if name in other and other[name][0] != digest:
                raise EstimatorError(
                    f"ranks 0 and {rank} differ in {name}, so the model would mean something else on each. {remedy}"
                )


def _choices() -> dict[str, Choice]:
    """Return the choices of all enclosing scikit-learn objects, by their descriptions."""
    choices: dict[str, Choice] = {}
    callers: list[Any] = []

    def note(name: str, value: Any, remedy: str) -> None:
        earlier = choices.get(name, Choice(None, remedy))  # Nested callers may use the same names.
        choices[name] = Choice([earlier.value, value], remedy)

    for frame in _frames():
        if frame.f_globals.get("__name__", "").startswith("sklearn."):
            for variable in CHOSEN_COLUMNS:
                if variable in frame.f_locals:
                    remedy = "Select the columns before the fit, or give a random choice the same random_state"
                    note(f"the columns that {frame.f_globals['__name__']} has chosen", frame.f_locals[variable], remedy)
        if frame.f_code.co_varnames[:1] != ("self",):
            continue
        caller = frame.f_locals.get("self")
        if not isinstance(caller, BaseEstimator) or any(caller is known for known in callers):
            continue
        kind = type(caller).__name__
        for name, step in _finished_steps(caller, callers):
            note(f'what the step "{name}" of the {kind} has fitted to their own rows', step, STEP_REMEDY)
        for attribute, remedy in REMEDIES.items():
            if attribute in vars(caller):
                note(f"the {attribute} of the {kind}", vars(caller)[attribute], remedy)
        callers.append(caller)
    return choices


def _frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def _finished_steps(caller: Any, inner_callers: list[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the transformers of a pipeline that come before the step that is being fitted."""
    if not hasattr(caller, "named_steps"):
        return
    for name, step in caller.steps[:-1]:
        if any(step is inner for inner in inner_callers):
            return
        if hasattr(step, "transform"):
            yield name, step


def _digest(value: Any) -> str:
    hashed = sha256()
    for piece in _pieces(value, enclosing=()):
        hashed.update(piece + b"\0")
    return hashed.hexdigest()


def _pieces(value: Any, enclosing: tuple[int, ...]) -> Iterator[bytes]:
    """Yield the data in a value. Other objects, such as functions, yield nothing."""
    if id(value) in enclosing:
        return
    if isinstance(value, Number | np.bool_):
        yield repr(complex(value)).encode()  # type: ignore[arg-type]
    elif isinstance(value, str | bytes):
        yield str(value).encode(errors="backslashreplace")
    elif isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        yield value.astype(np.float64).tobytes()
    else:
        for part in _parts(value):
            yield from _pieces(part, (*enclosing, id(value)))


def _parts(value: Any) -> list[Any]:
    if isinstance(value, BaseEstimator):
        return _state(value)
    if isinstance(value, Mapping):
        return sorted(value.items(), key=lambda item: str(item[0]))
    if isinstance(value, set | frozenset):
        return sorted(value, key=str)
    if isinstance(value, list | tuple):
        return list(value)
    if sparse.is_sparse(value):
        return [*value.nonzero(), value.tocoo().data]
    if hasattr(value, "__array__") and not isinstance(value, type):
        return [np.asarray(value).astype(str).tolist()]
    return []


def _state(step: Any) -> list[Any]:
    """Return what determines the output of a fitted step."""
    if hasattr(step, "get_support") and hasattr(step, "n_features_in_"):  # Other scores may select the same columns.
        return [step.get_support(), getattr(step, "feature_names_in_", None)]
    if hasattr(step, "transformers_"):  # A ColumnTransformer may find its columns at other positions.
        return [(part, columns) for _, part, columns in step.transformers_ if part != "drop"]
    return [type(step).__name__, {name: one for name, one in vars(step).items() if name not in BOOKKEEPING}]
