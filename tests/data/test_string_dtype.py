"""Arrays of NumPy's StringDType are text, wherever labels or the names of nodes are given."""

import numpy as np
import pytest

import decentral
from decentral.errors import DataError
from decentral.linear_model import LogisticRegression

pytestmark = pytest.mark.core

X = np.random.default_rng(0).normal(size=(40, 2))
LABELS = np.where(X[:, 0] > 0, "yes", "no")
SITES = np.array(["0", "1"] * 20)
JOB = {"graph": "path:2", "algorithm": "nids", "step_size": 0.1, "rounds": 2}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("given", [lambda arrays: arrays, lambda arrays: lambda: arrays], ids=["arrays", "function"])
def test_a_run_is_that_of_fixed_width_text(given):
    fixed = decentral.run(JOB | {"data": given((X, LABELS, SITES)), "name": "fixed"})
    variable = decentral.run(JOB | {"data": given((X, LABELS.astype("T"), SITES.astype("T")))})
    assert variable.record["data"]["classes"] == ["no", "yes"]
    np.testing.assert_array_equal(variable.x, fixed.x)


def test_an_estimator_has_text_classes():
    model = LogisticRegression(algorithm="newton").fit(X, LABELS.astype("T"))
    assert model.classes_.tolist() == ["no", "yes"] and (model.predict(X) == LABELS).mean() > 0.9


@pytest.mark.parametrize("missing", [None, np.nan])
def test_a_missing_label_is_no_class(missing):
    labels = np.array([missing, *LABELS[1:]], np.dtypes.StringDType(na_object=missing))
    with pytest.raises(DataError, match=r"1 masked or missing entry, at \[0\]"):
        decentral.configure(**JOB, data=(X, labels))
    with pytest.raises(ValueError, match="missing values"):
        LogisticRegression(algorithm="newton").fit(X, labels)
