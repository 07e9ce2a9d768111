"""Block top-k against its definition."""

import numpy as np
import pytest

from decentral.compressors import build
from decentral.errors import ConfigError, NonFiniteError

pytestmark = pytest.mark.core


def test_definition(backend, key_of):
    v = np.random.default_rng(0).normal(size=(3, 40)) * np.repeat([1, 100, 1], [16, 16, 8])
    compressor = build({"name": "block-top-k", "k": 4, "block": 16})
    for row, found in zip(v, compressor.decode(compressor.encode(v, key_of(3)), 40, v.dtype), strict=True):
        blocks = [(0, 16, 4), (16, 32, 4), (32, 40, 2)]
        places = np.concatenate([a + np.argsort(-np.abs(row[a:b]))[:k] for a, b, k in blocks])
        kept, expected = np.abs(row[places]), np.zeros(40)
        m, s = kept.mean(), np.abs(kept - kept.mean()).mean()
        expected[places] = np.sign(row[places]) * np.where(kept > m, m + s, m - s)
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-4)


def test_indices_and_scales_are_counted():
    """Of 4 blocks: 512 values of 2 bits, 2 scales, and 128 places in 112 bytes a block."""
    compressor = build("block-top-k")
    assert compressor.nbytes(4 * 4096, np.float32) == 128 + 8 + 4 * 112
    assert compressor.ideal_bits(4 * 4096, np.float32) == 512 * (2 + 12) + 64


def test_an_error_names_the_row(key_of):
    v = np.ones((3, 64))
    v[1, 50] = np.nan
    with pytest.raises(NonFiniteError) as error:
        build({"name": "block-top-k", "k": 2, "block": 16}).encode(v, key_of(3))
    assert list(error.value.rows) == [1]


@pytest.mark.parametrize(
    ("keys", "message"), [({"k": 5000}, "k = 5000.* 1 to 4096"), ({"block": 0}, "block = 0"), ({"bits": 5}, "1 to 4")]
)
def test_bad_keys_are_refused(keys, message):
    with pytest.raises(ConfigError, match=message):
        build({"name": "block-top-k", **keys})
