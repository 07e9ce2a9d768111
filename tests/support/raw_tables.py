"""Tables in their own units, and the models that scikit-learn fits to them."""

import warnings

import numpy as np
import pandas as pd
from sklearn import linear_model as peer

from decentral.linear_model import LogisticRegression, Ridge


def patients(rows, seed=0):
    """Return a frame with numbers, text and a category of numbers, and labels."""
    random = np.random.default_rng(seed)
    frame = pd.DataFrame({"age": random.uniform(20, 80, rows), "income": random.lognormal(8, 0.5, rows)})
    frame["year"] = random.integers(2005, 2025, rows)
    frame["ward"] = random.choice(["east", "south", "west"], rows)
    frame["stage"] = pd.Categorical(random.integers(1, 4, rows))
    score = (frame.age - 50) / 15 + (frame.ward == "east") - (frame.stage == 2)
    return frame, np.where(score > random.logistic(size=rows), "yes", "no")


def encoded(frame):
    return pd.get_dummies(frame, prefix_sep="=").astype(float)


def drawn_case(seed):
    """Return an estimator of ours, that of scikit-learn after its fit, and the data."""
    random = np.random.default_rng(seed)
    frame, labels = patients(random.choice([200, 1500]), seed)
    frame.insert(0, "noise", 10 ** random.uniform(-3, 3) * random.normal(size=len(frame)))
    strength = random.choice([0.1, 1.0, 10.0])
    keys = {"fit_intercept": seed % 4 < 3}
    if seed % 3 == 0:
        y = 1e4 + 10 ** random.uniform(-2, 4) * (frame.age / 15 + (labels == "yes")).to_numpy()
        ours, theirs = Ridge(strength, **keys), peer.Ridge(strength, solver="svd", **keys)
    else:
        y = labels
        if seed % 3 == 2:
            y = np.where(random.random(len(y)) < 0.2, "unknown", labels)
        ours = LogisticRegression(alpha=1 / strength, **keys)
        theirs = peer.LogisticRegression(alpha=1 / strength, solver="newton-cholesky", tol=1e-13, max_iter=200, **keys)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        theirs.fit(encoded(frame), y)
    return ours, theirs, frame, y


def assert_same_model(ours, theirs, frame):
    X = encoded(frame)
    sizes = X.std().to_numpy()
    assert ours.coef_.shape == theirs.coef_.shape
    assert np.shape(ours.intercept_) == np.shape(theirs.intercept_)
    assert np.linalg.norm((ours.coef_ - theirs.coef_) * sizes) < 1e-4 * np.linalg.norm(theirs.coef_ * sizes)
    if isinstance(ours, Ridge):
        right = theirs.predict(X)
        np.testing.assert_allclose(ours.predict(frame), right, rtol=0, atol=1e-4 * right.std())
    else:
        assert np.array_equal(ours.classes_, theirs.classes_)
        np.testing.assert_allclose(ours.predict_proba(frame), theirs.predict_proba(X), atol=1e-4)
