"""The top-k kernels for short rows accept and refuse what the NumPy code does. test_bytes.py has the encoder's bytes."""

import numpy as np
import pytest

from decentral.compressors.places import places_of
from decentral.errors import TransportError
from decentral.kernels import gpu
from tests.support.operations import launchers


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("d, k", [(2, 1), (30, 10), (1000, 3), (8192, 300), (2100, 1500)])
def test_reading_agrees_with_numpy(device, dtype, d, k):
    rng = np.random.default_rng(0)
    code, rows = places_of(d, k), 16
    places = np.sort([rng.choice(d, k, replace=False) for _ in range(rows)], axis=1)
    places[0, -1] = d - 1  # Its bit is not sent.
    values = rng.standard_normal((rows, k)).astype(dtype)
    values[2, -1] = np.inf
    stream = code.plain_pack(places)
    valid = np.isfinite(values).all(axis=1)
    for row in range(3, rows):
        stream[row, rng.integers(code.nbytes)] = rng.integers(256)
        try:
            places[row] = code.plain_unpack(stream[row : row + 1])
        except TransportError:
            valid[row] = False
    outputs = [device.give(a) for a in (np.zeros_like(places), np.zeros_like(values), np.zeros(rows, np.int32))]
    launchers.top_k_read(device.give(np.hstack((values.view(np.uint8), stream))), d, code.low, *outputs)
    found_places, found_values, bad = map(device.take, outputs)
    np.testing.assert_array_equal(bad == 0, valid)
    np.testing.assert_array_equal(found_places[valid], places[valid])
    assert found_values.tobytes() == values.tobytes()


def test_selection_is_one_launch_that_flags_rows(device):
    v, code = np.ones((3, 1100)), places_of(1100, 2)
    v[0, -1], v[2, 0] = np.nan, -np.inf
    payload = device.give(np.zeros((3, 16 + code.nbytes), np.uint8))
    with gpu.recording() as launched:
        assert launchers.top_k(device.give(v), None, payload, 16, 2, code.low, None) == [0, 2]
    assert launched == ["top_k_short<double>", "pack_places"]
