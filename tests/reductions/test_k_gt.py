"""K-GT against gradient tracking and Scaffold."""

import networkx as nx
import numpy as np
import pytest

from decentral.algorithms.k_gt import KGT
from decentral.algorithms.scaffold import Scaffold
from decentral.problems import gradient
from tests.cases import hood_of, p100, run

pytestmark = pytest.mark.core


def test_one_local_step_is_gradient_tracking():
    problem, W = p100(), np.eye(10) - nx.laplacian_matrix(nx.cycle_graph(10)).toarray() / 3
    x = np.zeros((10, 5))
    y = gradient(problem, x)
    for _ in range(30):
        new = W @ (x - 0.1 * y)
        x, y = new, W @ y + gradient(problem, new) - gradient(problem, x)
    np.testing.assert_allclose(run(KGT(local_steps=1, step_size=0.1), 30).state.x, x, atol=1e-12)


def test_on_the_complete_graph_it_is_scaffold():
    methods = KGT(4, 0.05, outer_step=1.5), Scaffold(local_steps=4, step_size=0.05, common_step=1.5)
    k_gt, scaffold = (run(m, 30, hood=hood_of(nx.complete_graph(10)), keep=True).x for m in methods)
    np.testing.assert_allclose(k_gt, scaffold, atol=1e-12)


def test_the_corrections_sum_to_zero_and_leave_no_drift():
    trace = run(KGT(), 1500, stop=1e-18)
    assert trace.rounds_to(1e-18)
    assert np.abs(trace.state.c.sum(axis=0)).max() < 1e-12 < np.abs(trace.state.c).max()
