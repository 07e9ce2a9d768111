"""A method either uses the mixing weights that the user chose, or says that it does not."""

import numpy as np
import pytest

import decentral
from decentral import algorithms

RANDOM = np.random.default_rng(0)
A, B = RANDOM.normal(size=(4, 6, 3)), RANDOM.normal(size=(4, 6))
DATA = {
    "data": (A.reshape(24, 3), B.ravel(), np.repeat(np.arange(4), 6)),
    "problem": {"name": "least-squares", "l2": 0},
}
W = np.array([[0.5, 0.4, 0.0, 0.1], [0.4, 0.4, 0.2, 0.0], [0.0, 0.2, 0.5, 0.3], [0.1, 0.0, 0.3, 0.6]])
TABLES = [{"name": name} for name in algorithms.NAMES if name not in ("kta", "fedp3")]  # these need classes
TABLES += [
    {"name": "scaffnew", "gossip": True},
    {"name": "scafflix", "gossip": True},
    {"name": "dpdc", "weighted": True},
]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def iterate(rounds, **keys):
    """Return the last iterate, and the warnings about ignored weights."""
    setup = decentral.setup(decentral.configure(objective="benchmark", **DATA, **keys), formulas=True, optimum=False)
    *_, (_, state) = decentral.rounds(setup, rounds)
    return state.x, [text for text in setup.warnings if "ignores the mixing weights" in text]


@pytest.mark.parametrize("table", TABLES, ids=str)
def test_exactly_the_methods_that_ignore_weights_warn(table):
    default, silent = iterate(12, graph="path:4", algorithm=table)
    chosen, warnings = iterate(12, graph="path:4", weights="best-constant", algorithm=table)
    assert not silent
    assert len(warnings) == np.array_equal(default, chosen)


@pytest.mark.parametrize(
    ("graph", "count"),
    [(W, 1), ([[(0, 1, 0.3), (2, 3, 0.2)], [(1, 2, 0.4)]], 1), ([[(0, 1), (2, 3)], [(1, 2)]], 0), ("base-4:4", 0)],
    ids=["matrix", "weighted rounds", "plain rounds", "family"],
)
def test_only_weights_of_the_user_are_mentioned(graph, count):
    assert len(iterate(1, graph=graph, algorithm="lt-admm")[1]) == count


@pytest.mark.parametrize("name", ["dpdc", "dpdc2", "dpdc3"])
def test_dpdc_with_the_weighted_laplacian(name):
    x, v, laplacian = np.zeros((4, 3)), np.zeros((4, 3)), np.eye(4) - W
    for _ in range(30):
        gradient = np.einsum("nsd,ns->nd", A, np.einsum("nsd,nd->ns", A, x) - B) / 6
        x, v = x - 0.05 * (2 * laplacian @ x + 1.5 * v + gradient), v + 0.05 * 1.5 * laplacian @ x
    table = {
        "name": name,
        "step_size": 0.05,
        "penalty": 2,
        "dual_step": 1.5,
        "weighted": True,
        "compressor": "identity",
    }
    np.testing.assert_allclose(iterate(30, graph=W, algorithm=table)[0], x, atol=1e-14)


@pytest.mark.parametrize("name", ["dpdc", "dpdc3"])
def test_dpdc_scales_its_penalty_to_the_weighted_laplacian(name):
    table = {"name": name, "step_size": 0.05, "weighted": True, "compressor": "identity"}
    setup = decentral.setup(
        decentral.configure(objective="benchmark", **DATA, graph=W, algorithm=table), formulas=True, optimum=False
    )
    assert 0.05 * setup.method.penalty * np.linalg.eigvalsh(np.eye(4) - W)[-1] == pytest.approx(0.9)
    assert not [text for text in setup.warnings if "may diverge" in text]
