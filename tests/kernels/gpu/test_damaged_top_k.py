"""The decoder of top-k accepts and refuses what the NumPy code does. test_bytes.py has the encoder's bytes."""

import numpy as np
import pytest

from decentral.compressors.places import places_of
from decentral.errors import TransportError
from tests.support.operations import launchers


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("d, k", [(2, 1), (30, 10), (1000, 3), (8192, 300), (2100, 1500), (9000, 400)])
def test_reading_agrees_with_numpy(device, repeated_indices, dtype, d, k):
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
    out, bad = device.give(np.zeros((rows, d), dtype)), device.give(np.zeros(rows, np.int32))
    payload = device.give(np.hstack((values.view(np.uint8), stream)))
    launchers.sparse_decode(payload, values[0].nbytes, k, code.low, None, None, out, 0.0, bad)
    np.testing.assert_array_equal(device.take(bad) == 0, valid)
    expected = np.zeros((rows, d), dtype)
    np.put_along_axis(expected, places, values, axis=1)
    assert device.take(out)[valid].tobytes() == expected[valid].tobytes()
