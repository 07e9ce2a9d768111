"""A weight counts like so many copies of its row, wherever the weights come from. NumPy and scikit-learn are the oracles."""

import numpy as np
import pytest
from scipy import sparse

import decentral
from decentral.errors import DecentralError
from tests.all_cases import covering

pd = pytest.importorskip("pandas", reason="pandas is not installed")
peer = pytest.importorskip("sklearn.linear_model", reason="scikit-learn is not installed")

RNG = np.random.default_rng(0)
X = RNG.normal(size=(90, 4)) * (RNG.random((90, 4)) < 0.7)
SCORES = X @ [1.0, -1.0, 0.5, 0.0] + RNG.logistic(size=90)
WEIGHTS = RNG.integers(0, 5, 90).astype(float)
AGENTS = np.repeat([0, 1, 2], [15, 30, 45])
LABELS = {"least-squares": SCORES, "logistic": (SCORES > 0).astype(int), "softmax": np.digitize(SCORES, [-1, 1])}
L2 = 0.05


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def solved(data, problem="least-squares", estimator="saga", precondition=False, **keys):
    keys = {"rounds": "auto", "target": {"grad_norm_sq_worst": 1e-18}, "graph": "ring:3"} | keys
    table = {"name": problem, "l2": L2, "precondition": precondition}
    algorithm = {"name": "lt-admm-cc", "estimator": estimator}
    outcome = decentral.run(decentral.configure(data=data, problem=table, algorithm=algorithm, **keys))
    return decentral.coefficients(outcome)


def optimum(problem, weights):
    penalty = L2 * weights.sum()
    if problem == "least-squares":
        return peer.Ridge(penalty).fit(X, SCORES, weights).coef_
    return peer.LogisticRegression(alpha=penalty, solver="newton-cg", tol=1e-12).fit(X, LABELS[problem], weights).coef_


@pytest.mark.parametrize(
    ("problem", "stored", "estimator", "precondition"),
    covering(list(LABELS), [np.asarray, sparse.csr_array], ["saga", "svrg", "full"], [False, True]),
)
def test_the_optimum_is_that_of_scikit_learn(problem, stored, estimator, precondition):
    data = {"X": stored(X), "y": LABELS[problem], "agent": AGENTS, "sample_weight": 1e3 * WEIGHTS}
    model = solved(data | {"weighting": "samples", "intercept": "free"}, problem, estimator, precondition)
    np.testing.assert_allclose(model.coef, optimum(problem, WEIGHTS), atol=1e-6)


def test_agents_that_count_equally_have_their_own_mean_weight():
    model = solved({"X": X, "y": SCORES, "agent": AGENTS, "sample_weight": WEIGHTS, "weighting": "equal"})
    shares = WEIGHTS / np.bincount(AGENTS, WEIGHTS)[AGENTS]
    np.testing.assert_allclose(model.coef, optimum("least-squares", shares), atol=1e-6)


def sources():
    features = pd.DataFrame(X, columns=list("abcd"))
    frame = features.assign(label=SCORES)
    frame.insert(1, "count", WEIGHTS)
    frame.to_csv("all.csv", index=False)
    for agent in range(3):
        frame[agent == AGENTS].to_csv(f"site{agent}.csv", index=False)
    np.savez("all.npz", X=X, y=SCORES, sample_weight=WEIGHTS)
    with_text = features.assign(e="same")
    return {
        "file": {"path": "all.csv", "sample_weight": "count"},
        "sites": {"path": "site{agent}.csv", "sample_weight": "count"},
        "npz": {"path": "all.npz", "sample_weight": "sample_weight"},
        "column": {"X": frame, "label": "label", "sample_weight": "count"},
        "column beside y": {"X": frame.drop(columns="label"), "y": SCORES, "sample_weight": "count"},
        "array beside text": {"X": with_text, "y": SCORES, "sample_weight": WEIGHTS},
        "rank": {"X": frame, "label": "label", "sample_weight": "count", "per_rank": True},
        "rank with text": {"X": with_text, "y": SCORES, "sample_weight": pd.Series(WEIGHTS), "per_rank": True},
    }


def test_every_source_of_weights():
    for name, data in sources().items():
        graph = {False: "ring:3", True: "complete:1"}["per_rank" in data]
        model = solved(data | {"weighting": "samples", "intercept": "free"}, graph=graph)
        assert model.names[:4] == list("abcd") or name == "npz"
        np.testing.assert_allclose(model.coef[:4], optimum("least-squares", WEIGHTS), atol=1e-6, err_msg=name)


def test_the_weights_of_a_file_need_the_key():
    model = solved({"path": sources()["npz"]["path"], "weighting": "samples", "intercept": "free"})
    np.testing.assert_allclose(model.coef, optimum("least-squares", np.ones(90)), atol=1e-6)


@pytest.mark.parametrize(
    ("weights", "keys", "message"),
    [
        (WEIGHTS[1:], {}, "one weight for each row"),
        (-WEIGHTS, {}, "at least 0"),
        (WEIGHTS * np.nan, {}, "finite"),
        (0 * WEIGHTS, {}, "add up to 0"),
        (WEIGHTS * (AGENTS > 0), {"weighting": "equal"}, "0 in all rows of agent 0"),
        ("cout", {}, "names no column"),
        (2.0, {}, "give the name of a column"),
        (WEIGHTS, {"device": "cuda"}, "on the CPU only"),
        (WEIGHTS, {"problem": {"name": "torch", "model": "mlp"}}, "built-in linear models"),
    ],
    ids=lambda value: str(value)[:14],
)
def test_weights_that_cannot_be_used_are_refused(weights, keys, message):
    data = {"X": X, "y": LABELS["logistic"], "agent": AGENTS, "sample_weight": weights}
    with pytest.raises(DecentralError, match=message):
        decentral.setup(decentral.configure(data=data, graph="ring:3", algorithm="nids", **keys))
