"""The base classes, warnings and errors of scikit-learn, or small replacements if it is not installed."""

import inspect
from typing import Any

import numpy as np

from decentral.errors import EstimatorError, unknown_key

__all__ = [
    "BaseEstimator", "ClassifierMixin", "ConvergenceWarning", "DataConversionWarning", "NotFittedError", "RegressorMixin",
]  # fmt: skip

try:
    from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
    from sklearn.exceptions import ConvergenceWarning, DataConversionWarning, NotFittedError
except ImportError:

    class BaseEstimator:  # type: ignore[no-redef]
        """An object whose parameters are the arguments of its constructor."""

        def get_params(self, deep: bool = True) -> dict[str, Any]:
            return {name: getattr(self, name) for name in inspect.signature(type(self)).parameters}

        def set_params(self, **params: Any) -> Any:
            known = self.get_params()
            for name, value in params.items():
                if name not in known:
                    raise EstimatorError(unknown_key("parameter", name, known))
                setattr(self, name, value)
            return self

        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state)

    class ClassifierMixin:  # type: ignore[no-redef]
        """Gives a classifier its score."""

        def score(self: Any, X: Any, y: Any, sample_weight: Any = None) -> float:
            """Return the accuracy on these rows."""
            predicted = self.predict(X)
            labels = np.reshape(np.asarray(y), predicted.shape)
            if isinstance(labels[0], str) != isinstance(predicted[0], str):
                raise EstimatorError("only one of y and classes_ has text: give labels of the same type as in fit")
            return float(np.average(predicted == labels, weights=sample_weight))

    class RegressorMixin:  # type: ignore[no-redef]
        """Gives a regressor its score."""

        def score(self: Any, X: Any, y: Any, sample_weight: Any = None) -> float:
            """Return the coefficient of determination R² on these rows. It is NaN for a single row."""
            predicted = self.predict(X)
            targets = np.reshape(np.asarray(y, np.float64), predicted.shape)
            if len(targets) < 2:
                return np.nan
            mean = np.average(targets, weights=sample_weight)
            unexplained = np.average(np.square(targets - predicted), weights=sample_weight)
            variance = np.average(np.square(targets - mean), weights=sample_weight)
            if not variance:
                return float(not unexplained)
            return float(1 - unexplained / variance)

    class ConvergenceWarning(UserWarning):  # type: ignore[no-redef]
        """A fit has ended before it reached `tol`."""

    class DataConversionWarning(UserWarning):  # type: ignore[no-redef]
        """An argument was converted to another shape."""

    class NotFittedError(ValueError, AttributeError):  # type: ignore[no-redef]
        """An estimator is used before `fit`."""
