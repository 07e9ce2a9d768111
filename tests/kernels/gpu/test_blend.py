"""A linear combination on a GPU is one launch with the bits of NumPy."""

import numpy as np
import pytest

from decentral.kernels import gpu
from decentral.state import blend
from tests.support.operations import launchers


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("target", range(3))
def test_in_place_on_a_range_of_columns(device, dtype, target):
    rng = np.random.default_rng(0)
    arrays = [rng.standard_normal((3, d)).astype(dtype) for d in (110, 120, 130)]
    on_device = [device.give(a) for a in arrays]
    y, w, x = (a[:, 5:105] for a in on_device)
    launchers.blend(0.3, y, -1.7, w, 0.1, x, None, (y, w, x)[target])
    y, w, x = (a[:, 5:105] for a in arrays)
    arrays[target][:, 5:105] = (0.3 * y - 1.7 * w) + 0.1 * x
    assert [device.take(a).tobytes() for a in on_device] == [a.tobytes() for a in arrays]


@pytest.mark.parametrize("step, launches", [(1, 1), (2, 0)])
def test_only_contiguous_rows_take_the_kernel(cuda, step, launches):
    arrays = np.random.default_rng(0).standard_normal((3, 3, 8))
    factors, at = np.array([[2.0], [0.3], [-1.0]]), np.array([2, 2, 0])
    y, w, x = cuda.give(arrays)[:, :, ::step]
    with gpu.recording() as launched:
        found = blend(0.3, y, 0.7, w, cuda.give(factors), x, cuda.give(at))
    y, w, x = arrays[:, :, ::step]
    np.testing.assert_array_equal(found.get(), (0.3 * y + 0.7 * w) + factors * x[at])
    assert len(launched) == launches
