"""`l1`, `box` and `prox`, against scikit-learn, SciPy and the published recursions."""

import numpy as np
import pytest
from scipy.optimize import lsq_linear, minimize
from sklearn.linear_model import ElasticNet, Lasso

import decentral
from decentral import algorithms
from decentral.errors import ConfigError
from tests.experiment import own_functions
from tests.experiment.regression import AGENT, FUNCTIONS, X, Y, configured, iterates, run

PRECISE = {"fit_intercept": False, "tol": 1e-14}
TERMS = {
    "lasso": ({"l1": 0.2}, Lasso(alpha=0.2, **PRECISE).fit(X, Y).coef_),
    "elastic net": ({"l1": 0.2, "l2": 0.2}, ElasticNet(alpha=0.4, **PRECISE).fit(X, Y).coef_),
    "positive": ({"l1": 0.1, "box": [0, np.inf]}, Lasso(alpha=0.1, positive=True, **PRECISE).fit(X, Y).coef_),
    "box": ({"box": [0.1, 1]}, lsq_linear(X, Y, (0.1, 1), method="bvls").x),
}
METHODS = [
    "extra",
    "nids",
    {"name": "lead", "compressor": "quantize:4", "warm_start": True},
    {"name": "lead", "local_steps": 3},
    {"name": "lt-admm-cc", "compressor": "quantize:4", "estimator": {"name": "saga", "batch": 10}},
    {"name": "lt-admm-cc", "compressor": "quantize:8", "form": "A"},
]


@pytest.mark.parametrize("method", METHODS, ids=str)
@pytest.mark.parametrize("term", TERMS)
def test_every_agent_finds_the_solution_on_auto(tmp_path, method, term):
    keys, solution = TERMS[term]
    metrics = ["loss", "gap", "gap_worst", "grad_norm_sq", "grad_norm_sq_worst"]
    outcome = run(tmp_path, method, target={"distance_sq": 1e-20}, metrics=metrics, **keys)
    assert outcome.status == "target" and not outcome.record["warnings"]
    assert np.abs(outcome.x - solution).max() < 1e-9
    penalty = keys.get("l1", 0) * np.abs(solution).sum() + keys.get("l2", 0) / 2 * solution @ solution
    assert outcome.trace["loss"][-1] == pytest.approx(np.mean((X @ solution - Y) ** 2) / 2 + penalty)
    for name in metrics[1:]:
        assert -1e-12 < outcome.trace[name].min() <= outcome.trace[name][-1] < 1e-9 < outcome.trace[name][0]
    assert ("proximal steps" in outcome.record["variant"]) == (outcome.record["algorithm"] == "lt-admm-cc")


def test_auto_finds_steps_far_above_the_formulas(tmp_path):
    """The formulas leave a distance of 1e-2 here."""
    keys = {"graph": "star:12", "data": "breast-cancer", "problem": "logistic", "l1": 0.02, "l2": 1e-3}
    assert run(tmp_path, "lt-admm-cc", rounds=5000, every=50, target={"distance_sq": 1e-6}, **keys).status == "target"


def test_proximal_d_psgd_converges_with_a_schedule(tmp_path):
    outcome = run(tmp_path, "d-psgd", l1=0.2, schedule={"b": 20}, rounds=3000, every=1000)
    assert np.abs(outcome.x - TERMS["lasso"][1]).max() < 0.01
    assert outcome.record["label"] == "Proximal D-PSGD"


@pytest.mark.parametrize("name", ["extra", "nids"])
def test_the_published_recursion_holds(tmp_path, name):
    x = iterates(tmp_path, name, l1=0.5, step_size=0.1, rounds=12)
    W = decentral.setup(configured(tmp_path, name, l1=0.5)).weights.dense()
    lazy = (np.eye(6) + W) / 2

    def step(rows):
        residuals = (X * rows[AGENT]).sum(axis=1) - Y
        return 0.1 * (X * residuals[:, None]).reshape(6, 30, 8).mean(axis=1)

    z = W @ x[0] - step(x[0]) if name == "extra" else lazy @ (x[0] - step(x[0]))
    for k in range(1, 13):
        np.testing.assert_allclose(x[k], np.sign(z) * np.maximum(np.abs(z) - 0.05, 0), atol=1e-12)
        change = step(x[k]) - step(x[k - 1])
        z += lazy @ (2 * x[k] - x[k - 1]) - x[k] - (change if name == "extra" else lazy @ change)


def test_a_users_operator(tmp_path):
    best = minimize(lambda x: np.mean((X @ x - Y) ** 2) / 2 + own_functions.length(x), np.ones(8), tol=1e-10)
    outcome = run(tmp_path, prox=own_functions.shrink, prox_value=own_functions.length, target={"gap_worst": 1e-13})
    assert np.abs(outcome.x - best.x).max() < 1e-5
    assert outcome.record["problem"]["f_star"] == pytest.approx(best.fun)
    assert run(tmp_path, prox=own_functions.shrink, rounds=1).record["problem"]["f_star"] is None


def test_all_other_methods_refuse_and_name_these(tmp_path):
    for name in set(algorithms.NAMES) - {"extra", "nids", "lead", "d-psgd", "lt-admm-cc"}:
        with pytest.raises(ConfigError, match=r"problem.l1 = 0.1 needs.*LT-ADMM-CC.*Prox-LEAD.*D-PSGD.*PG-EXTRA.*NIDS"):
            decentral.setup(configured(tmp_path, name, l1=0.1))


@pytest.mark.core
@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"l1": -1}, "at least 0"),
        ({"box": [1, 0]}, "larger upper bound"),
        ({"l1": 1, "estimator": "momentum"}, "returns displacements"),
        ({"prox": f"{FUNCTIONS}:forgetful"}, r"returned None: return an array of shape \(8,\)"),
        ({"prox": f"{FUNCTIONS}:length"}, "raised TypeError"),
        ({"prox": f"{FUNCTIONS}:shrink", "target": {"gap": 1e-3}}, "give problem.prox_value"),
    ],
)
def test_wrong_terms_are_refused(tmp_path, keys, message):
    with pytest.raises(ConfigError, match=message):
        run(tmp_path, **keys)
