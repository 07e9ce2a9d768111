"""The base classes, warnings and errors of scikit-learn, or small replacements if it is not installed."""

from __future__ import annotations

import inspect
from typing import Any

from decentral.errors import EstimatorError, unknown_key

__all__ = [
    "WARN", "BaseEstimator", "ClassifierMixin", "ConvergenceWarning", "DataConversionWarning", "NotFittedError",
    "RegressorMixin",
]  # fmt: skip

try:
    from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
    from sklearn.exceptions import ConvergenceWarning, DataConversionWarning, NotFittedError
    from sklearn.utils.metadata_routing import WARN
except ImportError:
    WARN = None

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
        """Marks a classifier."""

    class RegressorMixin:  # type: ignore[no-redef]
        """Marks a regressor."""

    class ConvergenceWarning(UserWarning):  # type: ignore[no-redef]
        """A fit has ended before it reached `tol`."""

    class DataConversionWarning(UserWarning):  # type: ignore[no-redef]
        """An argument was converted to another shape."""

    class NotFittedError(ValueError, AttributeError):  # type: ignore[no-redef]
        """An estimator is used before `fit`."""
