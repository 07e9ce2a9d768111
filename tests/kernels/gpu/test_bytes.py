"""The GPU's messages, to the byte: kernels.gpu against the NumPy code of the same functions, on a device and emulated."""

import copy
import itertools
import mmap
import sys
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from decentral import kernels
from decentral.compressors import QSGD, Absolute, Eden, LowBit, NormSign, Quantize, RandK, ScaledSign, TopK
from decentral.compressors.base import LARGEST_SCALE, SMALLEST_SCALE, pack
from decentral.compressors.grid import grid_of, pack_tiles
from decentral.compressors.places import places_of
from decentral.errors import NonFiniteError, TransportError
from decentral.kernels import gpu
from decentral.kernels.gpu import quantizers
from decentral.random import Key, Purpose, philox4x32, sample_batches
from tests.support.operations import launchers

WIDTHS = [1, 5, 31, 32, 33, 100, 1023, 1024, 1025, 2100]
IDS = np.array([5, 0, 70000, 3, 2**32 - 1])
KEY = Key(seed=0xDEADBEEF12345678, purpose=Purpose.ARC_MESSAGE, round=70000, ids=IDS, step=9)


@pytest.fixture(autouse=True)
def oracle(monkeypatch):
    """What everything is compared with: the NumPy code."""
    monkeypatch.setattr(kernels, "c", None)
    monkeypatch.setattr(kernels, "eden", None)
    monkeypatch.setattr(kernels, "sparse", None)


@pytest.fixture(params=[np.float32, np.float64], ids=["float32", "float64"])
def dtype(request):
    return request.param


def rows_of(d, dtype, seed=0):
    """Five rows: with blocks of zeros, around the smallest scale, huge, subnormal with negative zeros, halves of levels."""
    v = np.random.default_rng((d, seed)).standard_normal((5, d))
    v[0, : d // 2] = 0
    v[1] *= 2.0**-112
    v[2] *= 2.0**120
    v[3] = np.where(np.arange(d) % 3, np.round(v[3] * 5) * (1e-42 if dtype is np.float32 else 1e-170), -0.0)
    v[4] = np.round(v[4] * 2) / 2
    return v.astype(dtype)


def parameters(grid):
    return grid.top, grid.width, grid.block


def encoding(grid):
    return *parameters(grid), grid.two_norm, grid.dithered, grid.reach


def same_bits(a, b):
    return a.dtype == b.dtype and a.shape == b.shape and a.tobytes() == b.tobytes()


def guarded(device, shape, dtype):
    """An array on the device with 64 bytes on both sides, and a function that tells whether these were kept."""
    count = int(np.prod(shape)) * np.dtype(dtype).itemsize
    whole = device.give(np.full(count + 128, 0xA5, np.uint8))
    kept = lambda: (device.take(whole)[[*range(64), *range(-64, 0)]] == 0xA5).all()  # noqa: E731
    return whole[64:-64].view(dtype).reshape(shape), kept


# --- draws ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 3, 4, 255, 256, 257, 1000, 5000])
def test_draws(device, count):
    words, kept_words = guarded(device, (5, count), np.uint32)
    halves, kept_halves = guarded(device, (5, count), np.uint16)
    launchers.words(*KEY.constants, device.give(KEY.ids), words)
    launchers.halves(*KEY.constants, device.give(KEY.ids), halves)
    assert same_bits(device.take(words), KEY.words(count)) and kept_words()
    assert same_bits(device.take(halves), KEY.halves(count)) and kept_halves()


# --- the quantizer -------------------------------------------------------------------------------------------------------


def settings(bits, norm):
    """Widths of rows with each sort of block: whole rows, inside tiles, across tiles, longer than tiles; in turn also
    packed and paper, dithered and nearest."""
    turns = itertools.cycle(itertools.product(("packed", "paper"), ("dithered", "nearest", "dithered")))
    inside, across = (
        [(1, None), (33, 32), (100, 0), (1024, None), (1025, 32), (2100, 512)],
        [(2100, 0), (2100, 96), (3100, 1536)],
    )
    for d, block in inside + across:
        symbols, rounding = next(turns)
        yield d, Quantize(bits, norm, block, symbols, rounding)


@pytest.mark.parametrize(
    "bits, norm", [(1, "inf"), (2, "2"), (3, "inf"), (4, "2"), (8, "inf"), (8, "2"), (11, "2"), (16, "inf")]
)
def test_quantizer(device, dtype, bits, norm):
    for d, q in settings(bits, norm):
        grid, v = q.grid(d), rows_of(d, dtype)
        expected = q.encode(v, KEY)
        payload, kept = guarded(device, expected.shape, np.uint8)
        bad = launchers.quantize_encode(
            *KEY.constants, device.give(KEY.ids), device.give(v), None, payload, *encoding(grid)
        )
        np.testing.assert_array_equal(device.take(payload), expected, err_msg=str((d, q)))
        assert bad is None and kept()
        out, kept = guarded(device, v.shape, dtype)
        assert launchers.quantize_decode(payload, out, *parameters(grid), 0.5)
        assert same_bits(device.take(out), q.decode(expected, d, dtype) / 2) and kept()


@pytest.mark.parametrize("bits", range(1, 5))
def test_low_bits(device, dtype, bits):
    for d in (1, 33, 100, 512, 1024, 1025, 2100):
        q, v = LowBit(bits), rows_of(d, dtype)
        expected, u = q.encode(v, KEY), v[::-1].copy()
        payload, kept = guarded(device, expected.shape, np.uint8)
        for minus in (None, u)[: 1 + (bits == 2)]:
            there = None if minus is None else device.give(minus)
            call = *KEY.constants, device.give(KEY.ids), device.give(v), there, payload, *encoding(q.grid(d))
            assert launchers.quantize_encode(*call) is None and kept()
            np.testing.assert_array_equal(
                device.take(payload), q.encode(v if minus is None else v - u, KEY), err_msg=str((d, q))
            )


@pytest.mark.parametrize("d", WIDTHS)
def test_every_tail(device, dtype, d):
    for bits, rows in ((1, 5), (3, 2), (7, 1), (16, 5)):
        q, key = Quantize(bits, symbols="paper"), Key(1, 2, 3, np.arange(rows))
        v, grid = rows_of(d, dtype)[-rows:], q.grid(d)
        expected = q.encode(v, key)
        payload, kept = guarded(device, expected.shape, np.uint8)
        launchers.quantize_encode(*key.constants, device.give(key.ids), device.give(v), None, payload, *encoding(grid))
        np.testing.assert_array_equal(device.take(payload), expected)
        assert kept()


def test_an_entry_at_the_scale_stays_at_the_top(device, dtype):
    """With 16 bits and float32, L + u may round up to L + 1."""
    v, key = np.tile(np.array([[1, -1, 0.75]], dtype), (1, 5000)), Key(1, 2, 3, np.arange(1))
    for symbols in ("packed", "paper"):
        q = Quantize(16, symbols=symbols, block=0)
        grid, expected = q.grid(15000), q.encode(v, key)
        u = (key.halves(15000).astype(dtype) + dtype(0.5)) * dtype(2.0**-16)
        assert dtype is np.float64 or (np.floor(v * dtype(grid.top / 2) + u) > grid.top / 2).any()
        payload = device.give(np.empty_like(expected))
        launchers.quantize_encode(*key.constants, device.give(key.ids), device.give(v), None, payload, *encoding(grid))
        np.testing.assert_array_equal(device.take(payload), expected)


@pytest.mark.parametrize("norm", ["inf", "2"])
@pytest.mark.parametrize("d, block", [(9000, 0), (20000, 0), (30000, 12800), (280000, 0)])
def test_scales_of_several_parts(device, dtype, d, block, norm):
    q, key = Quantize(8, norm, block), Key(1, 2, 3, np.arange(1))
    v = np.random.default_rng(d).standard_cauchy((1, d)).astype(dtype)
    v[0, -1] = 2 * np.abs(v).max()  # in the last of 35 parts, which another warp reads
    expected = q.encode(v, key)
    payload = device.give(np.empty_like(expected))
    launchers.quantize_encode(*key.constants, device.give(key.ids), device.give(v), None, payload, *encoding(q.grid(d)))
    np.testing.assert_array_equal(device.take(payload), expected)


def fragile_rows(d, large, small, dtype):
    """Zeros, one large entry and two small ones: a small one alone is lost in a sum with the large one, two together are
    not, and the scale, which is rounded up, shows it. So the order of the sum decides."""
    rng, rows = np.random.default_rng(d), 12
    v = np.zeros((rows, d), dtype)
    for row in v:
        row[rng.choice(d, 3, replace=False)] = large, small, small
        row[0 if rng.random() < 0.5 else -1] *= -1
    return v


@pytest.mark.parametrize(
    "d, block", [(64, 0), (1024, 0), (1000, 512), (4096, 0), (20000, 0), (3000, 1536), (17000, 16384)]
)
def test_squares_are_summed_in_the_order_of_the_cpu(device, dtype, d, block):
    v, q, key = fragile_rows(d, 3, 2.0**-25, dtype), Quantize(2, "2", block), Key(1, 2, 3, np.arange(12))
    expected = q.encode(v, key)
    scales = expected[:, :4].copy().view(np.float32)
    assert block or (3 in scales and np.nextafter(np.float32(3), np.float32(4)) in scales)
    payload = device.give(np.empty_like(expected))
    launchers.quantize_encode(*key.constants, device.give(key.ids), device.give(v), None, payload, *encoding(q.grid(d)))
    np.testing.assert_array_equal(device.take(payload), expected)


@pytest.mark.parametrize("d", [64, 1024, 4096, 32768])
def test_magnitudes_are_summed_in_the_order_of_the_cpu(device, dtype, d):
    v = fragile_rows(d, 1, 2.0**-53, dtype)
    expected = ScaledSign().encode(v, KEY)
    assert len(np.unique(expected[:, :4].copy().view(np.float32))) == 2
    payload = device.give(np.empty_like(expected))
    assert launchers.sign_encode(device.give(v), None, payload, True) is None
    np.testing.assert_array_equal(device.take(payload), expected)


@pytest.mark.parametrize("d, block", [(1, 0), (100, 0), (1024, 64), (2100, 96), (2100, None), (3000, 0)])
@pytest.mark.parametrize("norm", ["inf", "2"])
def test_error_feedback(device, dtype, d, block, norm):
    x, u = rows_of(d, dtype, 1), rows_of(d, dtype, 2)
    x[2], u[2] = x[2] / 2, u[2] / 2  # their difference is in range
    for bits, eta in ((2, 1.0), (7, -0.3)):
        q = Quantize(bits, norm, block)
        grid, ids = q.grid(d), device.give(KEY.ids)
        expected = q.encode(x - u, KEY)
        c = q.decode(expected, d, dtype)
        estimate, moved = u + c, u + dtype(eta) * c

        payload = device.give(np.zeros_like(expected))
        assert (
            launchers.quantize_encode(*KEY.constants, ids, device.give(x), device.give(u), payload, *encoding(grid))
            is None
        )
        assert same_bits(device.take(payload), expected)

        reference, out = device.give(u), device.give(np.zeros_like(u))
        assert launchers.quantize_advance(payload, reference, out, *parameters(grid), 1.0, eta)
        assert same_bits(device.take(reference), moved) and same_bits(device.take(out), estimate)


@pytest.mark.parametrize("reference, eta", [(False, 1.0), (True, 1.0), (True, -0.3)])
@pytest.mark.parametrize("weighted", [True, False])
@pytest.mark.parametrize("d, block", [(1, 0), (100, 0), (1024, 0), (2100, 96), (2100, None)])
def test_received_messages_are_mixed_in_one_pass(device, dtype, d, block, weighted, reference, eta):
    for q in (Quantize(7, block=block), QSGD(5, contracted=True)):
        grid, gain, rng = q.grid(d), q.gain(d), np.random.default_rng(d)
        payload, start = q.encode(rows_of(d, dtype), KEY), rng.standard_normal((5, d)).astype(dtype)
        c = q.decode(payload, d, dtype)
        estimate, moved = (start + c, start + dtype(eta) * c) if reference else (c, start)
        ptr, head = np.array([0, 3, 3, 7]), np.array([4, 0, 1, 2, 2, 0, 3])
        weights = rng.random(7).astype(dtype) if weighted else None
        expected = np.zeros((3, d), dtype)
        for i in range(3):
            for a in range(ptr[i], ptr[i + 1]):
                term = estimate[i] - estimate[head[a]]
                expected[i] += weights[a] * term if weighted else term
        (out, kept), u = guarded(device, expected.shape, dtype), device.give(start)
        sums = device.give(ptr), device.give(head), device.give(weights) if weighted else None
        assert launchers.quantize_mix(
            device.give(payload), u if reference else None, *sums, out, *parameters(grid), gain, eta
        )
        assert kept() and same_bits(device.take(out), expected) and same_bits(device.take(u), moved)


@pytest.mark.parametrize("rows", [1, 9, 60, 128, 129, 256, 257])
def test_as_many_rows_are_mixed_as_fit(device, dtype, rows):
    """They share less of a tile the more they are; beyond that it is refused."""
    q, d = Quantize(7), 1100
    rng, key = np.random.default_rng(rows), Key(1, Purpose.TEST, 0, np.arange(rows))
    v = rng.standard_normal((rows, d)).astype(dtype)
    payload = q.encode(v, key)
    c, out = q.decode(payload, d, dtype), device.give(np.zeros((rows, d), dtype))
    sums = device.give(np.arange(rows + 1)), device.give(np.arange(rows) - 1 + rows * (np.arange(rows) == 0)), None
    call = device.give(payload), None, *sums, out, *parameters(q.grid(d)), 1.0, 1.0
    if rows > quantizers.most_mixed(dtype):
        with pytest.raises(ValueError, match="rows"):
            launchers.quantize_mix(*call)
    else:
        assert launchers.quantize_mix(*call) and same_bits(device.take(out), c - np.roll(c, 1, axis=0))


@pytest.mark.parametrize("block", [0, 32])
@pytest.mark.parametrize("norm", ["inf", "2"])
@pytest.mark.parametrize("d", [3, 1025, 9000])
def test_rows_without_a_scale_are_refused(device, dtype, d, norm, block):
    limit = float(LARGEST_SCALE)
    v = np.ones((5, d), dtype)
    v[0, -1], v[2, d // 2], v[3, 0] = np.nan, limit * 1.01, -np.inf
    v[4, :2] = limit  # alone it fits; the 2-norm of two does not
    q = Quantize(8, norm, block)
    with pytest.raises(NonFiniteError) as error:
        q.encode(v, KEY)
    payload = device.give(np.zeros((5, q.nbytes(d, dtype)), np.uint8))
    call = *KEY.constants, device.give(KEY.ids), device.give(v), None, payload, *encoding(q.grid(d))
    refused = launchers.quantize_encode(*call)
    assert refused == list(error.value.rows) == ([0, 2, 3, 4] if norm == "2" else [0, 2, 3])
    bad = device.give(np.zeros(5, np.int32))
    assert launchers.quantize_encode(*call, bad=bad) is None
    assert np.flatnonzero(device.take(bad)).tolist() == refused


@pytest.mark.parametrize("scale", [np.nan, np.inf, -1.0, float(LARGEST_SCALE) * 2, float(SMALLEST_SCALE) / 2])
def test_a_damaged_scale_is_seen(device, dtype, scale):
    q = Quantize(4, block=32)
    payload = q.encode(rows_of(2100, dtype), KEY)
    payload[3, 4 * 65 :][:4] = np.frombuffer(np.float32(scale).tobytes(), np.uint8)
    payload, out = device.give(payload), device.give(np.zeros((5, 2100), dtype))
    grid, bad = parameters(q.grid(2100)), device.give(np.zeros(5, np.int32))
    assert launchers.quantize_decode(payload, out, *grid, 1.0) is False
    assert launchers.quantize_decode(payload, out, *grid, 1.0, bad=bad) is None
    assert device.take(bad).tolist() == [0, 0, 0, 1, 0]
    assert launchers.quantize_advance(payload, out, None, *grid, 1.0, 1.0) is False
    sums = device.give(np.zeros(6, np.int64)), device.give(np.zeros(0, np.int64)), None
    for u in (out, None):
        assert (
            launchers.quantize_mix(payload, u, *sums, device.give(np.zeros((5, 2100), dtype)), *grid, 1.0, 1.0) is False
        )


def test_any_bytes_decode_as_on_the_cpu(device, dtype):
    """Codes above the top are the top."""
    for d, bits in ((77, 3), (1024, 4), (1500, 8), (1500, 1)):
        q = Quantize(bits, block=0)
        grid = q.grid(d)
        payload = np.random.default_rng(d).integers(0, 256, (5, grid.nbytes), dtype=np.uint8)
        payload[:, :4] = np.frombuffer(np.float32(1.5).tobytes(), np.uint8)
        out = device.give(np.zeros((5, d), dtype))
        assert launchers.quantize_decode(device.give(payload), out, *parameters(grid), 1.0)
        assert same_bits(device.take(out), q.decode(payload, d, dtype))


# --- the absolute quantizer ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bits", [1, 2, 3, 4, 8, 11, 16])
def test_absolute_quantizer(device, dtype, bits):
    """Steps for which entries lie on the halves of a step, in the range and beyond it, and those for which all or none are 0."""
    for d, rounding in zip(WIDTHS, itertools.cycle(("dithered", "nearest", "dithered")), strict=False):
        for step in (0.5, 3 * 2.0**-bits, 1e-30, 1e30):
            c, v = Absolute(bits, step, rounding), rows_of(d, dtype)
            expected = c.encode(v, KEY)
            payload, kept = guarded(device, expected.shape, np.uint8)
            grid = c.top, bits, step, rounding == "dithered"
            assert (
                launchers.absolute_encode(*KEY.constants, device.give(KEY.ids), device.give(v), payload, *grid) is None
            )
            np.testing.assert_array_equal(device.take(payload), expected, err_msg=str((d, c)))
            out, kept_out = guarded(device, v.shape, dtype)
            assert launchers.absolute_decode(payload, out, *grid[:3])
            assert same_bits(device.take(out), c.decode(expected, d, dtype))
            assert kept() and kept_out()


@pytest.mark.parametrize("d", [40, 1500])
def test_absolute_refuses_what_the_cpu_refuses(device, dtype, d):
    c, v = Absolute(5), np.ones((5, d), dtype)
    v[1, d - 1], v[3, 0] = np.nan, -np.inf
    payload, grid = device.give(np.zeros((5, c.nbytes(d, dtype)), np.uint8)), (c.top, 5, 1.0)
    assert launchers.absolute_encode(*KEY.constants, device.give(KEY.ids), device.give(v), payload, *grid, False) == [
        1,
        3,
    ]
    damaged = c.encode(np.ones((5, d), dtype), KEY)
    damaged[2, -5:] = 0xFF  # five codes of 31, the last level is 30
    out, bad = device.give(np.zeros((5, d), dtype)), device.give(np.zeros(5, np.int32))
    assert launchers.absolute_decode(device.give(damaged), out, *grid) is False
    assert launchers.absolute_decode(device.give(damaged), out, *grid, bad=bad) is None
    assert device.take(bad).tolist() == [0, 0, 1, 0, 0]


# --- the rotated quantizer --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bits, d", [(1, 64), (2, 123), (3, 255), (4, 257), (1, 511), (2, 512), (3, 803)])
def test_eden(device, dtype, bits, d):
    v = rows_of(d, dtype)
    u = rows_of(d, dtype, 1) / 2
    seeds = device.give(KEY.words(1)[:, 0])
    expected = Eden(bits).encode_difference(v, u, KEY)
    payload, kept = guarded(device, expected.shape, np.uint8)
    assert launchers.eden_encode(seeds, device.give(v), device.give(u), payload, bits) is None
    np.testing.assert_array_equal(device.take(payload), expected)
    out, kept_out = guarded(device, v.shape, dtype)
    assert launchers.eden_decode(payload, None, out, bits, 0.0)
    assert same_bits(device.take(out), Eden(bits).decode(expected, d, dtype))
    moved = device.give(u)
    assert launchers.eden_decode(payload, moved, out, bits, 0.3)
    assert same_bits(device.take(out), Eden(bits).advance(expected, u, 0.3))
    assert same_bits(device.take(moved), u)
    assert kept() and kept_out()
    payload[2, 7] = 255  # a negative scale
    assert not launchers.eden_decode(payload, None, out, bits, 0.0)
    v[1, -1] = np.nan
    v[3, 0] = 2.0**127
    assert launchers.eden_encode(seeds, device.give(v), None, payload, bits) == [1, 3]


# --- signs ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("compressor", [NormSign(), ScaledSign()], ids=["norm-sign", "scaled-sign"])
@pytest.mark.parametrize("d", [*WIDTHS, 9000])
def test_signs(device, dtype, compressor, d):
    v = rows_of(d, dtype)
    expected = compressor.encode(v, KEY)
    payload, kept = guarded(device, expected.shape, np.uint8)
    assert launchers.sign_encode(device.give(v), None, payload, isinstance(compressor, ScaledSign)) is None
    np.testing.assert_array_equal(device.take(payload), expected)
    out, kept_out = guarded(device, v.shape, dtype)
    assert launchers.sign_decode(payload, out)
    assert same_bits(device.take(out), compressor.decode(expected, d, dtype))
    assert kept() and kept_out()
    u = rows_of(d, dtype, 1) / 2
    assert launchers.sign_encode(device.give(v), device.give(u), payload, isinstance(compressor, ScaledSign)) is None
    np.testing.assert_array_equal(device.take(payload), compressor.encode(v - u, KEY))
    v[1, d - 1], v[3, 0] = np.nan, np.inf
    assert launchers.sign_encode(device.give(v), None, payload, isinstance(compressor, ScaledSign)) == [1, 3]


# --- top-k ---------------------------------------------------------------------------------------------------------------


def largest(v, k):
    """Places of the k largest magnitudes, by a stable sort."""
    return np.sort(np.argsort(-np.abs(v), axis=1, kind="stable")[:, :k], axis=1)


def check_top_k(device, v, k):
    """The payload, the values apart, and back."""
    d, size = v.shape[1], k * v.dtype.itemsize
    code, at = places_of(d, k), largest(v, k)
    expected = fill(at, np.take_along_axis(v, at, axis=1), d)
    payload, kept = guarded(device, (len(v), size + code.nbytes), np.uint8)
    assert launchers.top_k(device.give(v), None, payload, size, k, code.low, None) is None
    found = device.take(payload).copy()
    np.testing.assert_array_equal(found[:, size:], code.pack(at))
    values = np.ascontiguousarray(found[:, :size]).view(v.dtype)
    assert same_bits(values, np.take_along_axis(v, at, axis=1)) and kept()

    (out, kept), bad = guarded(device, v.shape, v.dtype), device.give(np.zeros(len(v), np.int32))
    out[...] = 0
    launchers.sparse_decode(payload, size, k, code.low, None, None, out, 0.0, bad)
    assert same_bits(device.take(out), expected) and kept() and not device.take(bad).any()


def check_top_k_of_a_difference(device, v, k):
    """The payload holds the places alone."""
    d = v.shape[1]
    u, code = rows_of(d, v.dtype.type, 4)[: len(v)], places_of(d, k)
    at = largest(v - u, k)
    payload, values = (
        device.give(np.zeros((len(v), code.nbytes), np.uint8)),
        device.give(np.zeros((len(v), k), v.dtype)),
    )
    assert launchers.top_k(device.give(v), device.give(u), payload, 0, k, code.low, values) is None
    np.testing.assert_array_equal(device.take(payload), code.pack(at))
    assert same_bits(device.take(values), np.take_along_axis(v - u, at, axis=1))


def fill(places, values, d):
    out = np.zeros((len(values), d), values.dtype)
    np.put_along_axis(out, places, values, axis=1)
    return out


@pytest.mark.parametrize("d", [1, 5, 32, 33, 129, 1023, 1024, 1025, 2100, 8192, 8193])
def test_top_k_of_short_rows(device, dtype, d):
    for k in {1, d}:
        check_top_k(device, rows_of(d, dtype)[2:4], k)
    check_top_k(device, rows_of(d, dtype), (d + 1) // 2)
    check_top_k_of_a_difference(device, rows_of(d, dtype)[2:4], (d + 1) // 2)
    check_top_k(device, np.sign(rows_of(d, dtype))[[0, 3]], (d + 1) // 2)  # ties and zeros


LONG = 20000


def long_rows(dtype):
    rng = np.random.default_rng(1)
    normal = rng.standard_normal(LONG)
    clustered = normal.copy()
    clustered[5000:6500] += 10  # more than the slots of its tiles
    return {
        "normal": normal,
        "clustered": clustered,
        "constant": np.full(LONG, -0.7),
        "nearly constant": 1 + np.finfo(dtype).eps * rng.integers(0, 300, LONG),  # Only the last digit differs.
        "zeros": np.zeros(LONG),
        "mostly zeros": normal * (rng.random(LONG) < 0.005),
        "ties": np.round(normal),
        "lognormal": np.exp(4 * normal),
        "subnormal": np.round(normal * 9) * 1e-44,
        "one spike": np.where(np.arange(LONG) == LONG - 1, -3.0, 0.0),
    }


@pytest.mark.parametrize("name", long_rows(np.float64))
def test_top_k_of_long_rows(device, dtype, name):
    v = long_rows(dtype)[name].astype(dtype)[None]
    for k in (1, 200, LONG) if name == "ties" else (200, 2000):
        check_top_k(device, v, k)
    if name == "normal":  # The slots hold the candidates of the first, and not those of the second.
        check_top_k_of_a_difference(device, v, 200)
        check_top_k_of_a_difference(device, v, 15000)


@pytest.mark.parametrize("blocks", [1, 8, 512])
def test_top_k_of_several_long_rows(device, dtype, monkeypatch, blocks):
    """With one, two and three thread blocks for each."""
    monkeypatch.setattr("decentral.kernels.gpu.places.BLOCKS", blocks)
    rows = long_rows(dtype)
    check_top_k(device, np.stack([rows[name] for name in ("normal", "clustered", "zeros", "ties")]).astype(dtype), 300)


@pytest.mark.parametrize("d", [40, 1100, 9000])
def test_top_k_refuses_rows_that_are_not_finite(device, dtype, d):
    v = rows_of(d, dtype)
    v[1, 7], v[2, 0], v[4, -1] = np.nan, np.finfo(dtype).max, -np.inf
    code, values = places_of(d, 5), device.give(np.zeros((len(v), 5), dtype))
    payload = device.give(np.zeros((len(v), 3 + code.nbytes), np.uint8))
    assert launchers.top_k(device.give(v), None, payload, 3, 5, code.low, values) == [1, 4]
    np.testing.assert_array_equal(device.take(payload)[2, 3:], code.pack(largest(v[[2]], 5))[0])


# --- rand-k --------------------------------------------------------------------------------------------------------------


def flagging(bad):
    """The decoders of a `Device`, with these flags."""
    return SimpleNamespace(
        **{name: partial(getattr(launchers, name), bad=bad) for name in ("sparse_decode", "rand_k_decode")}
    )


def check_rand_k(device, v, u, compressor, key=KEY):
    """The payload of v − u, and what it does to u."""
    rows, k, low = len(v), compressor.k, compressor.places(v.shape[1]).low
    expected, bad = compressor.encode(v - u, key), device.give(np.zeros(rows, np.int32))
    payload, kept = guarded(device, expected.shape, np.uint8)
    inputs = device.give(key.ids), device.give(v), device.give(u)
    launchers.rand_k_encode(*key.constants, *inputs, payload, k, low, compressor.contracted, bad)
    np.testing.assert_array_equal(device.take(payload), expected)
    estimate, moved = device.give(u), device.give(u)
    compressor._apply_on(flagging(bad), payload, v.shape[1], v.dtype, moved, estimate, 0.3)
    assert same_bits(device.take(estimate), compressor.advance(expected, u, 0.3)) and same_bits(device.take(moved), u)
    assert kept() and not device.take(bad).any()


@pytest.mark.parametrize(
    "d, k",
    [(1, 1), (32, 32), (33, 1), (33, 20), (100, 10), (100, 99), (1025, 500), (3000, 2999),
     (9000, 8999), (20000, 2), (20000, 3), (20000, 2000)],
)  # fmt: skip
def test_rand_k(device, dtype, d, k):
    """Floyd's steps at once are Floyd's steps one after the other; where k is large most draws were taken before."""
    v, u = rows_of(d, dtype), rows_of(d, dtype, 1)
    v[2], u[2] = v[0], u[4]  # Huge entries would overflow.
    check_rand_k(device, v, u, RandK(k, contracted=k == 99))


def test_rand_k_of_few_entries(device):
    """Of 30 keys, for every k and d up to 5: chains of own places of many forms."""
    key = Key(3, Purpose.TEST, 0, np.arange(30))
    for d in range(1, 6):
        for k in range(1, d + 1):
            check_rand_k(device, *np.random.default_rng(0).standard_normal((2, 30, d)), RandK(k), key)


def test_rand_k_of_long_rows_with_one_block_each(device, monkeypatch):
    monkeypatch.setattr("decentral.kernels.gpu.places.BLOCKS", 1)
    check_rand_k(device, *np.random.default_rng(0).standard_normal((2, 5, 9000)), RandK(700))


@pytest.mark.parametrize("d", [40, 1100, 9000])
def test_rand_k_refuses_what_the_cpu_refuses(device, dtype, d):
    """An entry that is not finite, even if it is not drawn; a scaled one that overflows; and such a value in a payload."""
    compressor, v = RandK(10), np.ones((5, d), dtype)
    payload, low = compressor.encode(v, KEY), compressor.places(d).low
    v[0, -1], v[2], v[3, 0] = np.nan, np.finfo(dtype).max / 2, -np.inf
    bad, inputs = device.give(np.zeros(5, np.int32)), (device.give(KEY.ids), device.give(v), None)
    launchers.rand_k_encode(*KEY.constants, *inputs, device.give(payload), 10, low, False, bad)
    assert device.take(bad).tolist() == [1, 0, 1, 1, 0]
    payload[1, -2:] = 0xFF
    bad = device.give(np.zeros(5, np.int32))
    launchers.rand_k_decode(device.give(payload), 10, None, device.give(v), 0.0, bad)
    assert device.take(bad).tolist() == [0, 1, 0, 0, 0]


# --- places --------------------------------------------------------------------------------------------------------------


def received(device, stream, code):
    """The rows that have the values 1 to k at the places of a stream, and which of them are bad."""
    values = np.tile(np.arange(1.0, code.k + 1), (len(stream), 1))
    (out, kept), bad = guarded(device, (len(stream), code.d), float), device.give(np.zeros(len(stream), np.int32))
    out[...] = 0
    launchers.sparse_decode(device.give(stream), 0, code.k, code.low, device.give(values), None, out, 0.0, bad)
    assert kept()
    return device.take(out), device.take(bad)


@pytest.mark.parametrize("d, k", [(1, 1), (2, 1), (33, 33), (100, 10), (1000, 700), (40000, 1), (40000, 9000)])
def test_places(device, d, k):
    rng, code = np.random.default_rng(k), places_of(d, k)
    at = np.sort([rng.choice(d, k, replace=False) for _ in range(3)])
    at[0], at[1, -1] = np.arange(d - k, d), d - 1
    out, bad = received(device, code.pack(at), code)
    assert same_bits(out, fill(at, np.tile(np.arange(1.0, k + 1), (3, 1)), d)) and not bad.any()


@pytest.mark.parametrize("d, k", [(33, 30), (100, 10), (5000, 40), (9000, 200)])
def test_bytes_that_are_no_places_are_seen(device, repeated_indices, d, k):
    """As the NumPy code sees them, row by row, for random bits that are sometimes places and mostly not."""
    rng, code = np.random.default_rng(d), places_of(d, k)
    rows = code.pack(np.tile(np.arange(d - k, d), (40, 1)))
    for row in rows[1:]:
        row[rng.integers(code.nbytes)] ^= 1 << rng.integers(8)
    for row in rows[30:]:
        row[:] = rng.integers(0, 256, code.nbytes)
    out, bad = received(device, rows, code)
    for i, marked in enumerate(bad):
        try:
            expected = code.unpack(rows[[i]])[0]
        except TransportError:
            assert marked
        else:
            assert not marked
            np.testing.assert_array_equal(np.flatnonzero(out[i]), expected)


def test_received_entries_are_added(device, dtype):
    u, at = rows_of(100, dtype, 3), np.tile(np.arange(3, 100, 7), (5, 1))
    values, expected = rows_of(14, dtype), u.copy()
    np.put_along_axis(expected, at, np.take_along_axis(u, at, axis=1) + dtype(0.3) * values, axis=1)
    out, code, bad = device.give(u), places_of(100, 14), device.give(np.zeros(5, np.int32))
    launchers.sparse_decode(device.give(code.pack(at)), 0, 14, code.low, device.give(values), out, None, 0.3, bad)
    assert same_bits(device.take(out), expected)


# --- sums ----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("d", [1, 7, 100, 513])
def test_sums_in_arc_order(device, dtype, d):
    rng, ptr, head = np.random.default_rng(d), np.array([0, 3, 3, 4, 9]), np.array([1, 2, 4, 0, 0, 1, 2, 4, 4])
    z, x, w = (rng.standard_normal(shape).astype(dtype) for shape in ((9, d), (5, d), 9))
    sums, differences, plain = np.zeros((3, 4, d), dtype)
    for i in range(4):
        for a in range(ptr[i], ptr[i + 1]):
            sums[i] += z[a]
            differences[i] += w[a] * (x[i] - x[head[a]])
            plain[i] += x[i] - x[head[a]]
    out = device.give(np.full((4, d), np.nan, dtype))
    launchers.total(device.give(z), device.give(ptr), out)
    assert same_bits(device.take(out), sums)
    graph = device.give(x), device.give(ptr), device.give(head)
    launchers.disagreement(*graph, device.give(w), out)
    assert same_bits(device.take(out), differences)
    launchers.disagreement(*graph, None, out)
    assert same_bits(device.take(out), plain)
    assert np.isfinite(device.take(out)).all()


# --- what only the emulator can be asked ---------------------------------------------------------------------------------


def huge(count, dtype):
    """Zeros that take no memory until they are written."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    flags |= getattr(mmap, "MAP_NORESERVE", 0x4000 if sys.platform == "linux" else 0)
    return np.frombuffer(mmap.mmap(-1, count * np.dtype(dtype).itemsize, flags=flags), dtype)


def test_places_beyond_2_to_the_31(emulator, emulate, monkeypatch):
    """The last two tiles of a row of 2^31 + 1029 entries: index arithmetic in 64 bits, and the draws of these places."""
    emulate(emulator)
    d, bits = 2**31 + 1029, 4
    start, blocks = 2**31, -(-d // 8192)
    monkeypatch.setattr(emulator, "first_block", blocks - 1)
    v, tail = huge(d, np.float32).reshape(1, d), np.random.default_rng(0).standard_normal(1029).astype(np.float32)
    v[0, start:] = tail
    grid = grid_of(14, bits, False, True, d, 512)
    payload, key = huge(grid.nbytes, np.uint8).reshape(1, -1), Key(7, Purpose.TEST, 11, np.array([13]))
    assert launchers.quantize_encode(*key.constants, key.ids, v, None, payload, *encoding(grid)) is None

    index = np.arange(start // 8, start // 8 + 160, dtype=np.uint64)
    words = np.stack(philox4x32(index, np.uint64(13), np.uint64(11), np.uint64(Purpose.TEST << 24), 7, 0), axis=-1)
    halves = np.stack((words & 0xFFFF, words >> 16), axis=-1).reshape(-1, 32, 8).swapaxes(1, 2).reshape(-1)[:1029]
    parts = [slice(0, 512), slice(512, 1024), slice(1024, 1029)]
    s = np.concatenate([np.full(p.stop - p.start, np.abs(tail[p]).max()) for p in parts])
    u = (halves.astype(np.float32) + np.float32(0.5)) * np.float32(2.0**-16)
    codes = (np.floor(tail * (np.float32(7) / s) + u) + 7).astype(np.uint32)[None]
    at = 4 * grid.scales + start // 2
    assert same_bits(payload[0, 4 * (grid.scales - 3) : 4 * grid.scales].view(np.float32), s[[0, 512, 1024]])
    np.testing.assert_array_equal(
        payload[0, at:], np.concatenate((pack_tiles(codes[:, :1024], bits), pack(codes[:, 1024:], bits)), 1)[0]
    )
    assert not payload[0, : 4 * (grid.scales - 3)][-4096:].any() and not payload[0, at - 4096 : at].any()

    out = huge(d, np.float32).reshape(1, d)
    assert launchers.quantize_decode(payload, out, *parameters(grid), 1.0)
    q = (codes[0].astype(np.float32) - 7) * (s / np.float32(7))
    assert same_bits(out[0, start:], q)
    both, replicas, sums = huge(2 * grid.nbytes, np.uint8).reshape(2, -1), *huge(4 * d, np.float32).reshape(2, 2, d)
    for part in (slice(4 * (grid.scales - 3), 4 * grid.scales), slice(at, None)):
        both[1, part] = payload[0, part]
    monkeypatch.setattr(emulator, "first_block", start // 1024)
    assert launchers.quantize_mix(
        both, replicas, np.arange(3), np.array([1, 0]), None, sums, *parameters(grid), 1.0, 0.5
    )
    assert same_bits(sums[:, start:], np.stack([0 - q, q + 0])) and same_bits(replicas[1, start:], q / 2)
    assert not replicas[0, start:].any()
    fixed, real = huge(-(-d * bits // 8), np.uint8).reshape(1, -1), np.float32
    monkeypatch.setattr(emulator, "first_block", start * bits // 32 // 256)
    assert launchers.absolute_encode(*key.constants, key.ids, v, fixed, 14, bits, 0.25, True) is None
    codes = np.clip(np.floor(tail / real(0.25) + u) + 7, 0, 14).astype(np.uint32)[None]
    packed = np.concatenate((pack_tiles(codes[:, :1024], bits), pack(codes[:, 1024:], bits)), 1)[0]
    np.testing.assert_array_equal(fixed[0, start // 2 :], packed)
    monkeypatch.setattr(emulator, "first_block", start // 256)
    assert launchers.absolute_decode(fixed, out, 14, bits, 0.25)
    assert same_bits(out[0, start:], (codes[0].astype(real) - 7) * real(0.25))
    monkeypatch.setattr(emulator, "first_block", blocks - 1)
    signs = huge(4 + -(-d // 8), np.uint8).reshape(1, -1)
    launchers.sign_encode(v, None, signs, False)
    np.testing.assert_array_equal(signs[0, 4 + start // 8 :], np.packbits(tail >= 0, bitorder="little"))
    assert not signs[0, 4 + start // 8 - 1024 : 4 + start // 8].any()


@pytest.fixture
def ends_of_rows(emulator, emulate, monkeypatch):
    """Emulate only the first and the last part of a row in each phase, with the smallest parts, and memory that costs nothing."""
    emulate(emulator)
    launch = gpu.launch
    monkeypatch.setattr("decentral.kernels.gpu.places.BLOCKS", 2**20)
    for name in "empty", "zeros":
        monkeypatch.setattr(emulator, name, lambda shape, dtype: huge(np.prod(shape), dtype).reshape(shape))

    def launch_ends(name, blocks, *args, **options):
        parts = -(-HUGE_ROW // 8192)
        for ticket in (first + part for first in range(0, blocks, parts) for part in (0, parts - 1)):
            args[-1][[0, 32]] = ticket
            launch(name, 1, *args, **options)

    monkeypatch.setattr(gpu, "launch", launch_ends)


HUGE_ROW = 2**32 - 8192 + 1029


@pytest.mark.parametrize("k", [20, 300], ids=["slots", "spans"])
def test_top_k_beyond_2_to_the_31(ends_of_rows, k):
    """As if only the first and the last part had large entries."""
    d, start = HUGE_ROW, HUGE_ROW - 1029
    v, u = huge(2 * d, np.float32).reshape(2, 1, d)
    v[0, start:], u[0, start:] = np.random.default_rng(0).standard_normal((2, 1029))
    v[0, 5], u[0, 5] = 9, 1
    seen = np.append(5, np.arange(start, d))
    expected = v[:, seen] - u[:, seen]
    at, code, values = largest(expected, k), places_of(d, k), np.zeros((1, k), np.float32)
    payload = np.zeros((1, code.nbytes), np.uint8)
    assert launchers.top_k(v, u, payload, 0, k, code.low, values) is None
    assert same_bits(values, np.take_along_axis(expected, at, axis=1)) and same_bits(payload, code.pack(seen[at]))


@pytest.mark.parametrize("kind, d, k", [(TopK, 2**33 + 1029, 20), (RandK, 3 * 2**30 + 1029, 30)])
def test_entries_are_received_beyond_2_to_the_32(emulator, emulate, monkeypatch, kind, d, k):
    """Rand-k draws its indices there as the CPU does. Its encoder would have to read the whole rows."""
    emulate(emulator)
    monkeypatch.setattr("decentral.kernels.gpu.places.BLOCKS", 4)
    seeds = np.array([[7], [2**32 - 1]], np.uint32)
    code, values = places_of(d, k), np.random.default_rng(0).standard_normal((2, k), np.float32)
    if kind is TopK:
        at = np.sort(np.random.default_rng(0).integers(d, size=(2, k)))
        parts = values, code.pack(at)
    else:
        at = np.sort(sample_batches(Key(0, Purpose.AGENT_MESSAGE, 0, seeds[:, 0].astype(np.int64)), np.full(2, d), k))
        parts = seeds, values
    payload = np.concatenate([part.view(np.uint8) for part in parts], axis=1)
    out, bad = huge(2 * d, np.float32).reshape(2, d), np.zeros(2, np.int32)
    kind(k)._apply_on(flagging(bad), payload, d, out.dtype, None, out, 0.0)
    assert same_bits(np.take_along_axis(out, at, axis=1), values) and not bad.any()


def test_the_order_of_threads_does_not_matter(emulator, emulate, dtype):
    """What threads leave for each other in shared memory is read after a barrier only."""
    v = np.stack([long_rows(dtype)[name] for name in ("normal", "clustered", "ties")]).astype(dtype)
    q, key = Quantize(8, "2", 12800), Key(1, 2, 3, np.arange(len(v)))
    found = []
    for backward in (False, True):
        emulate(emulator, backward)
        payload, signs = (
            np.zeros((len(v), q.nbytes(LONG, dtype)), np.uint8),
            np.zeros((len(v), 4 + LONG // 8), np.uint8),
        )
        code = places_of(LONG, 9000)
        sparse, out = np.zeros((len(v), code.nbytes), np.uint8), np.zeros_like(v)
        values = np.zeros((len(v), 9000), dtype)
        launchers.quantize_encode(*key.constants, key.ids, v, None, payload, *encoding(q.grid(LONG)))
        launchers.sign_encode(v, None, signs, True)
        launchers.top_k(v, None, sparse, 0, 9000, code.low, values)
        launchers.sparse_decode(sparse, 0, 9000, code.low, values, None, out, 0.0, np.zeros(len(v), np.int32))
        drawn, fixed = np.zeros((len(v), 4 + 900 * v.itemsize), np.uint8), np.zeros((len(v), 3 * LONG // 8), np.uint8)
        launchers.rand_k_encode(*key.constants, key.ids, v, None, drawn, 900, 4, False, np.zeros(len(v), np.int32))
        launchers.absolute_encode(*key.constants, key.ids, v, fixed, 6, 3, 0.3, True)
        found.append([a.tobytes() for a in (payload, signs, sparse, values, out, drawn, fixed)])
    assert found[0] == found[1]


@pytest.mark.parametrize("arch", [700, 800])
def test_the_largest_entry_is_found_with_and_without_the_reduction_of_sm_80(emulator, emulate, arch):
    emulate(emulator)
    archs = {
        emulator.archs[f"quantize_encode<float, 4, false, {number}>"]: norm
        for norm, number in (("inf", quantizers.LARGEST), ("2", quantizers.TWO_NORM))
    }
    q, v = Quantize(4, archs[arch]), rows_of(1000, np.float32)
    expected, before = q.encode(v, KEY), emulator.reductions.value
    launchers.quantize_encode(
        *KEY.constants, KEY.ids, v, None, payload := np.zeros_like(expected), *encoding(q.grid(1000))
    )
    assert same_bits(payload, expected) and (emulator.reductions.value > before) == (arch == 800)


def test_a_call_of_the_compiled_functions_is_a_call_of_these(emulator, emulate):
    """The same arguments in the same order, the same results and the same bits in every array."""
    reason = "the compiled kernels are not installed"
    dense, sparse = (pytest.importorskip(f"decentral.kernels._{name}", reason=reason) for name in ("dense", "sparse"))
    emulate(emulator)
    d, k, rng = 1500, 70, np.random.default_rng(0)
    q, code = Quantize(7, "2", 96), places_of(d, k)
    grid, key = q.grid(d), (*KEY.constants, KEY.ids)
    v, u, out = rows_of(d, np.float32), rows_of(d, np.float32, 1), np.zeros((5, d), np.float32)
    payload = q.encode(v, KEY)
    ptr, head, w = np.array([0, 2, 2, 5]), np.array([4, 1, 2, 0, 3]), rng.random(5).astype(np.float32)
    signs, chosen = ScaledSign().encode(v, KEY), np.zeros((5, 4 * k + code.nbytes), np.uint8)
    calls = [
        (dense, "words", *key, np.zeros((5, 99), np.uint32)),
        (dense, "halves", *key, np.zeros((5, 99), np.uint16)),
        (dense, "quantize_encode", *key, v, None, np.zeros_like(payload), *encoding(grid)),
        (dense, "quantize_encode", *key, v, u, np.zeros_like(payload), *encoding(grid)),
        (dense, "quantize_decode", payload, out, *parameters(grid), 0.5),
        (dense, "quantize_advance", payload, u, out, *parameters(grid), 1.0, 0.3),
        (dense, "quantize_advance", payload, u, None, *parameters(grid), 0.5, 1.0),
        (dense, "total", v, ptr, out[:3].copy()),
        (dense, "disagreement", v, ptr, head, w, out[:3].copy()),
        (dense, "disagreement", v, ptr, head, None, out[:3].copy()),
        (sparse, "sign_encode", v, None, np.zeros_like(signs), True),
        (sparse, "sign_encode", v, u, np.zeros_like(signs), False),
        (sparse, "sign_decode", signs, out),
        (sparse, "top_k", v, None, chosen, 4 * k, k, code.low, None),
        (sparse, "top_k", v, u, chosen, 4 * k, k, code.low, np.zeros((5, k), np.float32)),
    ]
    for module, name, *arguments in calls:
        one, other = copy.deepcopy(arguments), copy.deepcopy(arguments)
        assert getattr(module, name)(*one) == getattr(launchers, name)(*other), name
        for a, b in zip(one, other, strict=True):
            assert not isinstance(a, np.ndarray) or same_bits(a, b), name


@pytest.mark.parametrize(
    "wrong", ["rows", "type", "strides", "payload", "block", "top", "out", "weights", "codes", "k"]
)
def test_a_wrong_call_is_refused(emulator, emulate, wrong):
    emulate(emulator)
    q = Quantize(4)
    v, u, payload = (
        rows_of(100, np.float32),
        rows_of(100, np.float32),
        np.zeros((5, q.nbytes(100, np.float32)), np.uint8),
    )
    grid, key = encoding(q.grid(100)), (*KEY.constants, KEY.ids)
    calls = {
        "rows": lambda: launchers.quantize_encode(*key, v[:4], None, payload, *grid),
        "type": lambda: launchers.quantize_encode(*key, v, u.astype(np.float64), payload, *grid),
        "strides": lambda: launchers.quantize_encode(
            *key, np.zeros((5, 200), np.float32)[:, ::2], None, payload, *grid
        ),
        "payload": lambda: launchers.quantize_encode(*key, v, None, payload[:, :-1].copy(), *grid),
        "block": lambda: launchers.quantize_decode(payload, v, 14, 4, 33, 1.0),
        "top": lambda: launchers.quantize_decode(payload, v, 16, 4, 100, 1.0),
        "out": lambda: launchers.sign_decode(payload, v),
        "codes": lambda: launchers.absolute_decode(payload, v, 14, 4, 1.0),
        "k": lambda: launchers.rand_k_encode(*key, v, None, payload, 101, -1, False, np.zeros(5, np.int32)),
        "weights": lambda: launchers.disagreement(v, np.arange(6), np.arange(5), np.ones(4, np.float32), u),
    }
    with pytest.raises(ValueError):
        calls[wrong]()
