"""A softmax holds the logits of only a block of rows at a time."""

import tracemalloc

import numpy as np
import pytest
from scipy.sparse import csr_array

from decentral.problems import Softmax, softmax
from decentral.problems.sparse_models import SparseSoftmax

ROWS, CLASSES = 2000, 50


@pytest.mark.parametrize("kind, form", [(Softmax, np.asarray), (SparseSoftmax, csr_array)])
@pytest.mark.parametrize("method", ["evaluate", "error_rate", "judge"])
def test_blocks_give_the_same_values_with_less_memory(monkeypatch, kind, form, method):
    rng = np.random.default_rng(0)
    X, y = form(rng.normal(size=(ROWS, 2))), rng.integers(CLASSES, size=ROWS)
    problem = kind(X, y, np.array([0, 700, ROWS]), CLASSES)
    arguments = [rng.normal(size=(2, problem.d))]
    if method == "judge":
        arguments += [X, y]
    expected = getattr(problem, method)(*arguments)

    monkeypatch.setattr(softmax, "LOGITS", 110 * CLASSES)
    tracemalloc.start()
    found = getattr(problem, method)(*arguments)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 8 * ROWS * CLASSES / 2
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-11, atol=1e-15)


def test_blocks_give_the_same_hessian(monkeypatch):
    rng = np.random.default_rng(0)
    problem = Softmax(rng.normal(size=(40, 2)), rng.integers(3, size=40), np.array([0, 15, 40]), 3)
    point = rng.normal(size=problem.d)
    expected = problem.hessian(point)
    monkeypatch.setattr(softmax, "LOGITS", 20)
    np.testing.assert_allclose(problem.hessian(point), expected, rtol=1e-12)
