"""Softmax reads a large share in parts."""

import numpy as np
import pytest

from decentral.problems import softmax

pytestmark = pytest.mark.core


def test_parts_give_the_metrics_and_the_hessian_of_the_whole(monkeypatch):
    rng = np.random.default_rng(0)
    problem = softmax.Softmax(rng.normal(size=(23, 4)), np.arange(23) % 3, np.array([0, 7, 23]), classes=3)
    points = rng.normal(size=(2, 12))

    def results():
        return *problem.evaluate(points), problem.error_rate(points), problem.hessian(points[0])

    whole = results()
    monkeypatch.setattr(softmax, "PART", 20)
    for found, expected in zip(results(), whole, strict=True):
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-13)
