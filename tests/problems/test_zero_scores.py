"""A score of exactly 0 predicts the first class, in the error rates as in `predict`."""

from pathlib import Path

import numpy as np
import pytest

import decentral


@pytest.mark.parametrize("form", ["npz", "svm"])
@pytest.mark.parametrize("problem", ["logistic", "nonconvex-logistic", "softmax"])
def test_error_rates_are_those_of_predict_on_rows_without_features(problem, form, tmp_path, no_search):
    random = np.random.default_rng(0)
    X = (random.random((60, 4)) < 0.6).astype(float)
    X[::3] = 0
    y = (X @ [1, -1, 2, -1] > 0).astype(int)
    y[0] = 1  # An empty row of the second class is an error.
    path = str(tmp_path / f"rows.{form}")
    if form == "npz":
        np.savez(path, X=X, y=y)
    else:
        rows = (
            " ".join([str(label), *(f"{i + 1}:1" for i in np.flatnonzero(row))])
            for row, label in zip(X, y, strict=True)
        )
        Path(path).write_text("\n".join(rows))
    data = {"path": path, "test": path, "intercept": False}
    metrics = ["error_rate", "test_error"]
    e = decentral.configure(
        graph="ring:3", algorithm="nids", problem=problem, data=data, rounds=20, metrics=metrics, out=str(tmp_path)
    )
    outcome = decentral.run(e, try_remedies=False)
    wrong = np.mean(decentral.predict(outcome, X) != y)
    assert 0 < wrong < 0.3
    for metric in metrics:
        assert outcome.row[metric] == pytest.approx(wrong)
        assert outcome.trace[metric][0] == pytest.approx(np.mean(y == 1))  # All scores begin at 0.
