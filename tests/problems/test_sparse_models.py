"""Sparse problems give what the dense ones give, and an agent's bits do not depend on the others."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import scipy.sparse as sp

import decentral
from decentral import problems
from decentral.data import limits, sparse
from decentral.errors import ConfigError, DataError
from decentral.experiment import memory
from decentral.neighborhood.ranks import Ranks

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(500, 140)) * (RANDOM.random((500, 140)) < 0.05)
X[[0, 7, 499]] = 0
Y = np.where(X @ RANDOM.normal(size=140) > 0, 1.0, -1.0)
PTR = np.array([0, 10, 145, 500])  # a Gram matrix, and Lanczos on either side
INDEX = np.array([[0, 7, 3], [5, 1, 9], [354, 2, 8]])


def losses(name: str, samples: Any, dtype: str = "float64") -> Any:
    y, classes = (np.arange(500) % 3, 3) if name == "softmax" else (Y, 2)
    own = problems.OwnData(np.arange(3), 0, dtype, samples.astype(dtype), y, PTR, classes)
    return problems.build({"name": name, "l2": 0.01}, own)


def results(p: Any, dtype: str) -> list[Any]:
    x, z = np.random.default_rng(1).normal(size=(2, 3, p.d)).astype(dtype)
    table = p.coefficients(z)
    mean = p.combine(table) / p.counts(x)
    found = [p.estimate(x), p.estimate(x, INDEX), p.combine(p.coefficients(x, INDEX), INDEX)]
    found += [
        p.estimate(x, INDEX, table, mean, True),
        table.copy(),
        mean.copy(),
        p.estimate(z, None, table, mean, True),
        mean,
    ]
    assert all(one.dtype == dtype for one in found)
    point = x.astype(np.float64)
    return [
        *found,
        *p.evaluate(point),
        *p.constants(),
        p.hessian(point[0]),
        p.outputs(x, p.X),
        p.judge(point, p.X, p.y),
    ]


@pytest.mark.core
@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("name", ["logistic", "nonconvex-logistic", "least-squares", "softmax"])
def test_like_the_dense_problem(name: str, dtype: str) -> None:
    ours, tolerance = losses(name, sparse.canonical(X), dtype), 1e-7 if dtype == "float64" else 1e-3
    for found, expected in zip(results(ours, dtype), results(losses(name, X, dtype), dtype), strict=True):
        np.testing.assert_allclose(found, expected, rtol=tolerance, atol=tolerance / 10)
    assert all(np.shares_memory(part.data, ours.X.data) for _, *parts in ours.rows.blocks for part in parts)
    x = np.random.default_rng(2).normal(size=(3, ours.d)).astype(dtype)
    for who in np.eye(3, dtype=bool):
        alone = ours.some(who)
        assert np.array_equal(alone.estimate(x[who]), ours.estimate(x)[who])
        assert np.array_equal(alone.estimate(x[who], INDEX[who]), ours.estimate(x, INDEX)[who])
        assert np.array_equal(alone.constants(), np.array(ours.constants())[:, who])


@pytest.mark.core
@pytest.mark.parametrize("name", ["logistic", "least-squares", "softmax"])
def test_f_star_is_that_of_the_dense_problem(name: str, tmp_path: Path) -> None:
    keys = {
        "graph": "ring:4",
        "algorithm": "nids",
        "problem": name,
        "l2": 1e-3,
        "target": {"gap": 1e-9},
        "out": str(tmp_path),
    }
    found = [
        decentral.setup(decentral.configure(data=(A, Y), **keys), formulas=True).f_star for A in (X, sp.coo_array(X))
    ]
    assert found[1] == pytest.approx(found[0], abs=1e-14)


def test_a_wide_run_finds_scikit_learns_answer(tmp_path: Path) -> None:
    from sklearn.linear_model import LogisticRegression

    wide = sp.csr_matrix(sp.hstack([sp.csr_matrix((500, 10_000)), sp.csr_matrix(X)]))
    data = {"X": wide, "y": Y, "scale": "unit", "intercept": "penalized"}
    keys = {
        "graph": "ring:4",
        "algorithm": "lt-admm-cc",
        "l2": 0.01,
        "target": {"gap_worst": 1e-14},
        "rounds": 300,
        "out": str(tmp_path),
    }
    outcome = decentral.run(decentral.configure(data=data, **keys))
    rows = sparse.with_ones(sparse.scaled(sparse.canonical(wide), "unit", 0)[0])
    theirs = LogisticRegression(alpha=0.01 * 500, fit_intercept=False, tol=1e-10).fit(rows, Y)
    with np.load(Path(outcome.folder) / "final.npz") as final:
        np.testing.assert_allclose(final["x"] - theirs.coef_, 0, atol=1e-5)
    assert np.array_equal(decentral.predict(outcome, wide), theirs.predict(rows))
    assert np.array_equal(decentral.predict(outcome, wide[:9].toarray()), theirs.predict(rows[:9]))


def test_a_class_for_dense_samples_gets_them_if_they_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "dense_loss.py").write_text("from decentral.problems import Logistic\nclass Mine(Logistic): pass\n")
    keys = {"graph": "ring:4", "algorithm": "nids", "problem": f"{tmp_path}/dense_loss.py:Mine", "out": str(tmp_path)}
    experiment = decentral.configure(data=(sp.csr_array(X), Y), **keys)
    made: Any = decentral.setup(experiment, formulas=True)
    assert isinstance(made.problem.X, np.ndarray) and "needs dense samples" in made.data.dataset.notes[0]
    monkeypatch.setattr(limits, "LARGEST", 10**5)
    with pytest.raises(DataError, match="needs dense samples: a dense 500 x 140 array does not fit"):
        decentral.setup(experiment)


@pytest.mark.core
def test_the_state_is_estimated_once_the_width_is_known(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "rows.svm").write_text("1 1:1\n-1 1000000:1\n" * 50)
    monkeypatch.setattr(memory, "available_memory", lambda: 10**9)
    data = {"name": "file", "path": str(tmp_path / "rows.svm")}
    with pytest.raises(ConfigError, match="100 rows of 1,000,001 features, most of it for the state"):
        decentral.setup(decentral.configure(graph="ring:50", algorithm="lt-admm-cc", data=data))


@pytest.mark.mpi
def test_the_bits_on_ranks(tmp_path: Path) -> None:
    from mpi4py import MPI

    algorithm = {"name": "lt-admm-cc", "estimator": {"name": "saga", "batch": 4}, "compressor": "quantize:8"}
    data = {"X": sp.csr_array(X), "y": Y, "test": 20}
    experiment = decentral.configure(
        graph="ring:8", algorithm=algorithm, data=data, out=MPI.COMM_WORLD.bcast(str(tmp_path))
    )
    setups = [decentral.setup(experiment, ranks=ranks, formulas=True) for ranks in (None, Ranks())]
    together, alone = ([*decentral.rounds(made, 5)][-1][1].x for made in setups)
    assert np.array_equal(together, alone[setups[0].hood.agents])
