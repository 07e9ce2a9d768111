"""The rotated quantizer: its definition, its kernels, its variance and bias, and extreme input."""

import hashlib

import numpy as np
import pytest
from scipy.linalg import hadamard
from scipy.stats import norm

from decentral import kernels
from decentral.compressors import Eden, Quantize, build, rotated
from decentral.compressors.eden import OMEGA
from decentral.errors import ConfigError, NonFiniteError, TransportError
from decentral.testing.components import draws, key_of

pytestmark = pytest.mark.core

every_width = pytest.mark.parametrize("bits", [1, 2, 3, 4])
compiled = pytest.mark.skipif(kernels.eden is None, reason=kernels.why)


def round_trip(compressor, v):
    return compressor.decode(compressor.encode(v, key_of(len(v))), v.shape[1], v.dtype)


def bias_and_variance(compressor, v):
    """‖E C(v) − v‖/‖v‖ without the noise of the sample mean, and E‖C(v) − v‖²/‖v‖²."""
    errors = (draws(compressor, v) - v) / np.linalg.norm(v)
    variance = np.vdot(errors, errors) / len(errors)
    squared_bias = (errors.mean(axis=0) ** 2).sum() - variance / len(errors)
    return np.sqrt(max(0, squared_bias)), variance


@every_width
def test_each_level_is_the_mean_of_its_cell(bits):
    levels = np.array(rotated.LEVELS[bits])
    edges = np.r_[0, (levels[1:] + levels[:-1]) / 2, np.inf]
    np.testing.assert_allclose(-np.diff(norm.pdf(edges)) / np.diff(norm.cdf(edges)), levels, atol=1e-4)


@every_width
def test_a_block_follows_the_equations(bits):
    v = np.random.default_rng(0).standard_normal(256)
    first, second = rotated._signs(key_of(1).words(1)[0], 1, 256)[0, 0]
    rotation = (hadamard(256) * second) @ (hadamard(256) * first) / 256
    y = rotation @ v
    levels = np.outer([1, -1], rotated.LEVELS[bits]).ravel()
    sigma = np.sqrt(np.pi / 2) * np.abs(y).mean()
    c = levels[np.abs(y[:, None] / sigma - levels).argmin(axis=1)]
    np.testing.assert_allclose(round_trip(Eden(bits), v[None])[0], rotation.T @ c * (v @ v) / (c @ y), atol=1e-5)


def test_bytes_and_decoded_bits_are_the_same_everywhere(backend):
    digest = hashlib.sha256()
    for bits, d in (1, 123), (2, 650), (3, 255), (4, 257):
        v = key_of(2).uniform(d) - 0.25
        digest.update(Eden(bits).encode(v, key_of(2)).tobytes())
        digest.update(round_trip(Eden(bits), v).tobytes())
    assert digest.hexdigest()[:16] == "4ac2c0630bc9bb3b"


@compiled
@every_width
def test_kernels_give_the_bits_of_numpy(bits, vectors, monkeypatch):
    def results():
        for d in 64, 65, 123, 128, 255, 257, 511, 776:
            v = vectors(d)
            v[2] *= 2.0**-125
            v[4] *= 2.0**125
            u = np.roll(v, 1, axis=1) / 4 * (np.abs(v) < 1)
            payload = Eden(bits).encode_difference(v, u, key_of(len(v)))
            yield payload.tobytes(), Eden(bits).advance(payload, u, 0.3).tobytes(), u.tobytes()

    found = list(results())
    monkeypatch.setattr(kernels, "eden", None)
    assert found == list(results())


@compiled
@pytest.mark.parametrize("shape", [(1, 9 * 2**15 + 5), (900, 300)])
def test_threads_change_no_bit(shape):
    v = np.random.default_rng(0).standard_normal(shape, np.float32)
    key = key_of(len(v))
    payload = Eden(3).encode(v, key)  # kept, so that the next payload does not reuse its memory
    expected = Eden(3).decode(payload, shape[1], v.dtype)
    kernels.eden.use_threads(2)
    try:
        assert np.array_equal(Eden(3).encode(v, key), payload)
        assert np.array_equal(Eden(3).decode(payload, shape[1], v.dtype), expected)
    finally:
        kernels.eden.use_threads(kernels.threads)


@compiled
@pytest.mark.parametrize("d, bits, size", [(63, 2, 24), (64, 5, 48), (64, 0, 8), (64, 2, 23)])
def test_kernels_refuse_a_wrong_layout(d, bits, size):
    payload = np.zeros((1, size), np.uint8)
    with pytest.raises(ValueError, match="1 to 4 bits"):
        kernels.eden.eden_encode(np.zeros(1, np.uint32), np.ones((1, d)), None, payload, bits)
    with pytest.raises(ValueError, match="1 to 4 bits"):
        kernels.eden.eden_decode(payload, None, np.ones((1, d)), bits, 0.0)


def test_no_entry_is_padded():
    assert [Eden(2).nbytes(d, np.float32) for d in (1, 3, 64, 123, 256, 257)] == [5, 6, 24, 43, 72, 77]


@every_width
def test_short_rows_have_no_more_variance(bits):
    assert Eden(bits).omega(rotated.SHORTEST - 1) <= OMEGA[bits]


@compiled
@every_width
@pytest.mark.parametrize("d, worst", [(123, (0.11, 0.05, 0.05, 0.03)), (259, (0.06, 0.025, 0.015, 0.008))])
def test_bias_and_variance(bits, d, worst):
    heavy_tailed = np.random.default_rng(0).standard_cauchy(d)
    for entries in [1], [1, 1], [1, 0.001], [1, 0.03], [1, 1, 1, 1], heavy_tailed:
        v = np.r_[entries, np.zeros(d - len(entries))]
        for row in v, v[::-1]:  # in the first block, and in the tail
            bias, variance = bias_and_variance(Eden(bits), row)
            assert variance <= Eden(bits).omega(d)
            assert bias <= (0.01 if entries is heavy_tailed else worst[bits - 1])


@pytest.mark.parametrize("compressor", [Eden(1), Eden(4), Quantize(4)], ids=str)
def test_range_is_that_of_quantize(backend, dtype, compressor):
    v = np.ones((3, 300), dtype)
    v[1, :-1] = 0
    v[2, ::2] = -1
    for size in 2.0**-110, 2.0**126:
        decoded = round_trip(compressor, v * dtype(size)) / dtype(size)
        np.testing.assert_allclose((decoded * v).sum(axis=1), (v * v).sum(axis=1), rtol=0.01)
    for size in 2.0**-120, 2.0**-135, np.finfo(dtype).smallest_subnormal:
        assert np.abs(round_trip(compressor, v * dtype(size))).max() <= 2.0**-110
    v[1, -1] = 1.01 * 2.0**126
    with pytest.raises(NonFiniteError) as error:
        compressor.encode(v, key_of(3))
    assert list(error.value.rows) == [1]


def test_scales_are_refused_or_decode_to_finite_numbers(backend):
    payload = np.full((1, Eden(4).nbytes(511, np.float32)), 255, np.uint8)
    scales = payload[0, 4:12].view(np.float32)
    scales[:] = rotated.SCALE_LIMIT
    assert np.abs(Eden(4).decode(payload, 511, np.float32)).max() == np.finfo(np.float32).max
    for wrong in (1, -1), (np.nan, 1), (1, 2 * rotated.SCALE_LIMIT):
        scales[:] = wrong
        with pytest.raises(TransportError, match="scale"):
            Eden(4).decode(payload, 511, np.float32)


def test_more_than_four_bits_are_refused():
    with pytest.raises(ConfigError, match="from 1 to 4, or use quantize"):
        build({"name": "eden", "bits": 8})
