"""The mean of a task's models with the real CuPy, which a task itself cannot use on the simulator."""

import networkx as nx
import numpy as np
import pytest

from decentral.metrics.mean_model import Averaging
from decentral.self_check import gpu_kernels
from tests.cases import hood_of


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_means_on_the_device_are_those_of_the_host(dtype):
    device = gpu_kernels.choose("cuda")
    start = np.ones((3, 5000), dtype)
    x = start + np.random.default_rng(0).normal(size=start.shape).astype(dtype)
    averaging = Averaging(hood_of(nx.path_graph(3), dtype=dtype), start)
    expected = np.empty((1, 5000), dtype)
    found = device.empty(expected.shape, dtype)

    averaging.exact(device.give(x), found, may_agree=True)
    np.testing.assert_array_equal(found.get()[0], x.mean(axis=0, dtype=np.float64).astype(dtype))

    consensus = averaging.estimated(x, 1, expected)
    assert averaging.estimated(device.give(x), 1, found) == pytest.approx(consensus, rel=1e-12)
    np.testing.assert_array_equal(found.get(), expected)
