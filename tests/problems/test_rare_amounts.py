"""Sites hide their rare rows from the preconditioner, and the run still ends at the right coefficients."""

import numpy as np
import pytest
from sklearn.linear_model import Ridge

import decentral
from decentral.preparation.preconditioning import Rows, _products

ROWS = 240


def table(kind, rng):
    """Return columns that are nearly collinear because of a few rows."""
    x, base, claim = rng.normal(size=ROWS), rng.normal(4e4, 1e4, ROWS).round(), np.zeros(ROWS)
    rows = [3, 90, 91, 200]
    claim[rows] = rng.lognormal(11.5, 0.4, 4).round()
    paid = (claim / 4).round()
    if kind == "three payments":
        paid[[4, 5, 92, 201, 202]] = 3.0
    columns = {
        "proportional": [x, claim, paid],
        "three payments": [x, claim, paid],
        "with an indicator": [x, claim, paid, claim > 0, x > 0],
        "with a total": [x, base, claim, base + claim],
        "with a small base": [x, base / 1000, claim, base / 1000 + claim],
    }
    return np.column_stack(columns[kind]), x + claim / 1e4 + rng.normal(size=ROWS)


@pytest.mark.parametrize(
    "kind", ["proportional", "three payments", "with an indicator", "with a total", "with a small base"]
)
@pytest.mark.usefixtures("no_search")
def test_rare_amounts_at_sites_give_the_pooled_coefficients(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    X, y = table(kind, np.random.default_rng(0))
    for agent, rows in enumerate(np.split(np.arange(ROWS), 3)):
        np.savez(f"site{agent}.npz", X=X[rows], y=y[rows])
    keys = {"graph": "ring:3", "algorithm": "nids", "problem": "least-squares", "rounds": 400}
    keys |= {"data": {"path": "site{agent}.npz"}, "target": {"grad_norm_sq_worst": 1e-14}}
    outcome = decentral.run(keys, try_remedies=False)
    right = Ridge(solver="svd").fit(X, y).coef_
    assert outcome.status == "target"
    assert np.linalg.norm(decentral.coefficients(outcome).coef - right) < 1e-4 * np.linalg.norm(right)


@pytest.mark.parametrize("weights", [None, np.linspace(0.5, 2, 40)])
@pytest.mark.parametrize("coding", ["amounts", "standardized levels"])
def test_the_rest_of_a_row_with_a_rare_amount_stays_hidden(weights, coding):
    numbers = np.random.default_rng(0).normal(size=(40, 5))
    level = np.where(np.arange(40) == 7, 2, np.arange(40) % 2)
    rare = np.outer(level == 2, [9e4, 2e4])
    if coding == "standardized levels":
        rare = (np.eye(3)[level] - [0.5, 0.48, 0.02]) / [0.5, 0.5, 0.15]
    X = np.column_stack((numbers, rare, np.ones(40)))
    width = X.shape[1]
    sent, exact = (_products(Rows(X, weights, fewest), np.zeros(width), np.ones(width), 2) for fewest in (3, 1))

    def distance_of_row(products):
        known = products[5:, :5]
        return np.linalg.norm(numbers[7] - known.T @ np.linalg.lstsq(known.T, numbers[7], rcond=1e-10)[0])

    assert distance_of_row(exact) < 1e-6 and distance_of_row(sent) > 0.1


def test_fewest_rows_names_the_folder_unless_it_has_its_default(tmp_path):
    for agent in range(2):
        np.savez(tmp_path / f"site{agent}.npz", X=np.eye(4), y=np.arange(4) % 2)

    def digest(**keys):
        data = {"path": str(tmp_path / "site{agent}.npz")} | keys
        return decentral.configure(graph="path:2", algorithm="nids", data=data).digest

    assert digest() == digest(fewest_rows=3) != digest(fewest_rows=1)
