"""Linear models with the interface of scikit-learn, fitted to the rows of all ranks without moving a row.

Example:
    # mpirun -n 8 python fit.py
    from decentral.linear_model import LogisticRegression

    model = LogisticRegression(alpha=1.0).fit(X, y)  # this rank's rows
    model.coef_, model.predict_proba(X_new)      # the pooled model, on every rank
"""

from decentral.linear_model.logistic import LogisticRegression
from decentral.linear_model.ridge import Ridge
from decentral.linear_model.scikit_learn import ConvergenceWarning, NotFittedError

__all__ = ["ConvergenceWarning", "LogisticRegression", "NotFittedError", "Ridge"]
