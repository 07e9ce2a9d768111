"""Refuse a fit whose columns or labels mean something else on each rank.

A `Pipeline` fits its scaler to this rank's rows, and `OneVsRestClassifier` numbers this rank's classes. The estimator gets
only the results. So it finds these objects on the call stack, and the ranks compare hashes of what they have fitted.
What cannot be hashed is refused, and so is a function, which may use the statistics of the rows that it is given.
"""

import inspect
from collections.abc import Iterator
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import EstimatorError
from decentral.linear_model.pooling import on_each
from decentral.linear_model.scikit_learn import BaseEstimator
from decentral.neighborhood.ranks import Ranks

OWN_PREPROCESSING = "own_preprocessing"
STEP_REMEDY = (
    "Leave it out: standardize=True scales by the rows of all ranks, and fit encodes the text and categories of a frame "
    "by itself. Or fit the step once, and apply it on all ranks before the Pipeline. If all ranks read the same table, "
    "give a random_state to its split and to each random step"
)
SEED_REMEDY = "Give it the same random_state on all ranks"
REMEDIES = {
    "classes_": "Fit LogisticRegression without it, which takes the classes of all ranks",
    "transformer_": "Transform y before the fit, or give it NumPy functions such as func=np.log1p. Ridge needs no scaling of y",
    "code_book_": SEED_REMEDY,
    "order_": SEED_REMEDY,
    "n_features_to_select": "Give all ranks the same number of columns to select",
}
"""The attributes by which a wrapper encodes the targets, or chooses the columns."""
BOOKKEEPING = (
    "n_samples_seen_",
    "n_samples_",
    "n_iter_",
    "_stop_words_id",
    "random_state",
    "n_jobs",
    "verbose",
    "ranks",
)
"""These attributes of a fitted step do not affect its output."""


class OpaqueError(Exception):
    """A step runs code whose effect the ranks cannot compare. The message names that code."""


class Choice(NamedTuple):
    """Something that a caller has derived from this rank's rows, and what to do if the ranks differ in it."""

    name: str
    value: Any
    remedy: str


def require_same_choices(table: tuple[Any, Any], ranks: Ranks) -> None:
    """Raise EstimatorError on all ranks if the callers of `fit` have prepared its X and y differently. COLLECTIVE."""
    if ranks.size == 1:
        return

    def hashed_choices() -> list[tuple[str, str, str]]:
        return [(choice.name, _hash_of_choice(choice), choice.remedy) for choice in _choices(table, ranks.rank)]

    of_ranks = ranks.all_gather(on_each(ranks, hashed_choices))
    for rank, other in enumerate(of_ranks):
        unshared = [one for one in of_ranks[0] if one not in other] or [one for one in other if one not in of_ranks[0]]
        if unshared:
            name, _, remedy = unshared[0]
            raise EstimatorError(
                f"ranks 0 and {rank} differ in {name}, so the model would mean something else on each. {remedy}. "
                f'If the difference is meant, pass allow="{OWN_PREPROCESSING}"'
            )


def _choices(table: tuple[Any, Any], rank: int) -> Iterator[Choice]:
    """Yield the choices of all enclosing estimators."""
    callers = _enclosing_estimators()
    for depth, caller in enumerate(callers):
        kind = type(caller).__name__
        attributes = vars(caller)
        for name, step in _finished_steps(caller, callers[:depth]):
            yield Choice(f'what the step "{name}" of the {kind} has fitted to their own rows', step, STEP_REMEDY)
        for attribute, remedy in REMEDIES.items():
            if attribute in attributes:
                yield Choice(f"the {attribute} of the {kind}", attributes[attribute], remedy)
        if "final_estimator_" in attributes and "estimators_" in attributes:
            yield Choice(f"the estimators_ of the {kind}", caller.estimators_, "Stack only estimators of decentral")
        if "bootstrap_features" in attributes and _draws_columns(caller):
            seed = caller.random_state if isinstance(caller.random_state, Integral) else f"unknown on rank {rank}"
            yield Choice(f"the columns that the {kind} draws", seed, SEED_REMEDY)
        if "direction" in attributes and "n_features_to_select" in attributes:
            remedy = "Select the columns before the fit, or use RFE, which selects by the common model"
            yield Choice(f"the columns or the rows by which the {kind} selects", table, remedy)


def _enclosing_estimators() -> list[Any]:
    """Return the estimators whose methods are running, from the inside out."""
    callers: list[Any] = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_varnames[:1] == ("self",):
            caller = frame.f_locals.get("self")
            if isinstance(caller, BaseEstimator) and not any(caller is known for known in callers):
                callers.append(caller)
        frame = frame.f_back
    return callers


def _finished_steps(caller: Any, inner_callers: list[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the transformers of a pipeline that come before the step that is being fitted."""
    if not hasattr(caller, "named_steps"):
        return
    for name, step in caller.steps[:-1]:
        if any(step is inner for inner in inner_callers):
            return
        if hasattr(step, "transform"):
            yield name, step


def _draws_columns(bagging: Any) -> bool:
    everything = bagging.n_features_in_ if isinstance(bagging.max_features, Integral) else 1.0
    return bool(bagging.bootstrap_features or bagging.max_features != everything)


def _hash_of_choice(choice: Choice) -> str:
    try:
        return _hash(choice.value)
    except OpaqueError as error:
        raise EstimatorError(
            f"the ranks cannot compare {choice.name}, because {error} may use statistics of these rows, such as their "
            f'maximum. If it treats each row alone, pass allow="{OWN_PREPROCESSING}". Otherwise: {choice.remedy}'
        ) from None
    except Exception as error:
        cause = type(error).__name__
        raise EstimatorError(
            f"the ranks cannot compare {choice.name}, because it cannot be pickled ({cause}). {choice.remedy}. "
            f'If it is the same on all ranks, pass allow="{OWN_PREPROCESSING}"'
        ) from error


def _hash(value: Any) -> str:
    """Raises OpaqueError or an error of pickle if the value cannot be compared. Whoever has a caller has joblib."""
    import joblib

    return str(joblib.hash(_state(value)))


def _state(value: Any) -> Any:
    """Return what determines the output of a fitted step, with hashes in place of the steps within it."""
    if type(value) in (list, tuple):
        return [_part(one) for one in value]
    if hasattr(value, "transform") and _is_only_code(value):
        raise OpaqueError(f"{type(value).__name__}.transform")
    if not isinstance(value, BaseEstimator):
        return value
    if hasattr(value, "get_support") and hasattr(value, "n_features_in_"):  # Other scores may select the same columns.
        return value.get_support(), getattr(value, "feature_names_in_", None)
    if hasattr(value, "transformers_"):  # A ColumnTransformer may find its columns at other positions.
        return [(_hash(part), columns) for _, part, columns in value.transformers_ if part != "drop"]
    for given in value.get_params(deep=False).values():
        if callable(given) and not isinstance(
            given, type | np.ufunc | BaseEstimator
        ):  # A ufunc treats each entry alone.
            raise OpaqueError(f"its function {getattr(given, '__name__', type(given).__name__)}")
    kept = {name: one for name, one in vars(value).items() if name not in BOOKKEEPING}
    return type(value).__name__, {name: _part(one) for name, one in kept.items()}


def _is_only_code(step: Any) -> bool:
    """Whether this is a transformer from outside scikit-learn that has fitted nothing."""
    if isinstance(step, type) or not hasattr(step, "fit") or type(step).__module__.startswith("sklearn."):
        return False
    fitted = {name for name in getattr(step, "__dict__", ()) if name.endswith("_")}
    return fitted <= {"n_features_in_", "feature_names_in_"}


def _part(value: Any) -> Any:
    if isinstance(value, BaseEstimator):
        return _hash(value)
    return _state(value)
