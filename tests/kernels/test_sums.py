"""The compiled sums against a Python loop: the same bits over a neighborhood, to rounding for linear models."""

import tracemalloc

import numpy as np
import pytest

from decentral import kernels
from decentral.problems import Logistic, Softmax

pytestmark = [pytest.mark.core, pytest.mark.skipif(kernels.c is None, reason=kernels.why)]
PTR = np.array([0, 3, 3, 4, 9])  # one agent has no arc
HEAD = np.array([1, 2, 4, 0, 0, 1, 2, 4, 4])
WIDTHS = [1, 3, 7, 8, 9, 100, 513, 1025]


def rows(count, d, dtype, seed=0):
    return np.random.default_rng(seed).standard_normal((count, d)).astype(dtype)


def same_bits(a, b):
    return a.dtype == b.dtype and a.tobytes() == b.tobytes()


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("d", WIDTHS)
def test_total_in_arc_order(d, dtype):
    z, out = rows(9, d, dtype), np.full((4, d), np.nan, dtype)
    kernels.c.total(z, PTR, out)
    expected = np.zeros((4, d), dtype)
    for i in range(4):
        for number, a in enumerate(range(PTR[i], PTR[i + 1])):
            expected[i] = z[a] if number == 0 else expected[i] + z[a]
    assert same_bits(out, expected)


@pytest.mark.parametrize("weighted", [True, False])
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("d", WIDTHS)
def test_disagreement_in_arc_order(d, dtype, weighted):
    x, out = rows(5, d, dtype), np.full((4, d), np.nan, dtype)
    w = np.random.default_rng(1).random(9).astype(dtype)
    kernels.c.disagreement(x, PTR, HEAD, w if weighted else None, out)
    expected = np.zeros((4, d), dtype)
    for i in range(4):
        for a in range(PTR[i], PTR[i + 1]):
            expected[i] += w[a] * (x[i] - x[HEAD[a]]) if weighted else x[i] - x[HEAD[a]]
    assert same_bits(out, expected)


@pytest.mark.parametrize("dtype, tolerance", [(np.float64, 1e-13), (np.float32, 1e-5)])
@pytest.mark.parametrize("d", WIDTHS)
def test_linear_models(d, dtype, tolerance):
    X, x, coef = rows(9, d, dtype), rows(4, d, dtype, 1), rows(1, 9, dtype, 2)[0]
    margins, sums = np.full(9, np.nan, dtype), np.full((4, d), np.nan, dtype)
    kernels.c.glm_coefficients(X, PTR, None, x, None, False, margins)
    kernels.c.glm_combine(X, PTR, None, coef, sums)
    for i in range(4):
        part = slice(PTR[i], PTR[i + 1])
        A = X[part].astype(np.float64)
        np.testing.assert_allclose(margins[part], A @ x[i], rtol=tolerance, atol=tolerance * np.sqrt(d))
        np.testing.assert_allclose(sums[i], coef[part] @ A, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("B", [1, 4, 6])
@pytest.mark.parametrize("d", WIDTHS)
def test_a_batch_is_its_samples_to_the_bit(d, B, dtype):
    ptr = np.array([0, 5, 6, 20])
    X, x = rows(20, d, dtype), rows(3, d, dtype, 1)
    index = np.random.default_rng(3).integers(0, np.diff(ptr)[:, None], (3, B))
    everything, batch, sums = np.empty(20, dtype), np.empty((3, B), dtype), np.empty((3, d), dtype)
    kernels.c.glm_coefficients(X, ptr, None, x, None, False, everything)
    kernels.c.glm_coefficients(X, ptr, index, x, None, False, batch.reshape(-1))
    assert same_bits(batch, everything[ptr[:-1, None] + index])
    kernels.c.glm_combine(X, ptr, index, batch.reshape(-1), sums)
    expected = np.zeros_like(sums)
    for i in range(3):
        for h in range(B):
            expected[i] += batch[i, h] * X[ptr[i] + index[i, h]]
    assert same_bits(sums, expected)


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("d", WIDTHS)
def test_blend_rounds_every_product_and_sum_once(d, dtype):
    y, w, x = rows(9, d, dtype), rows(9, d, dtype, 1), rows(5, d, dtype, 2)
    a, b, c = (dtype(v) for v in (0.3, -0.7, 1.1))
    expected = (a * y + b * w) + c * x[HEAD]
    for out in (np.full_like(y, np.nan), y.copy(), w.copy()):
        first, second = (out if np.array_equal(out, v) else v for v in (y, w))
        kernels.c.blend(0.3, first, -0.7, second, 1.1, x, HEAD, out)
        assert same_bits(out, expected)
    kernels.c.blend(0.3, y, -0.7, w, 0.0, None, None, out)
    assert same_bits(out, a * y + b * w)
    x = rows(9, d, dtype, 2)
    expected = (a * y + b * w) + c * x
    kernels.c.blend(0.3, y, -0.7, w, 1.1, x, None, x)
    assert same_bits(x, expected)
    each = np.arange(1, 10).astype(dtype)  # a number a row
    kernels.c.blend(0.3, y, -0.7, w, 0.0, x, None, out, each)
    assert same_bits(out, (a * y + b * w) + each[:, None] * x)


def test_the_slope_of_the_logistic_loss():
    """Within 4 units in the last place of φ'(t, b) = −b/(1 + exp(b t)); NaN stays NaN, nothing overflows."""
    t = np.concatenate((np.linspace(-40, 40, 100_001), [0.0, -0.0, 700, -700, 1e300, -1e300, np.inf, -np.inf, np.nan]))
    for b in (1.0, -1.0):
        out = np.empty_like(t)
        kernels.c.glm_coefficients(
            t[:, None], np.array([0, len(t)]), None, np.ones((1, 1)), np.full_like(t, b), True, out
        )
        with np.errstate(over="ignore"):
            exact = -b / (1 + np.exp(b * t.astype(np.longdouble)))
        assert np.isnan(out[-1]) and (np.abs(out[:-1] - exact[:-1]) <= 4 * 2.0**-52 * np.abs(exact[:-1]) + 1e-307).all()


def test_the_logistic_loss():
    """Within 4 units in the last place of log(1 + exp(−t)), and 1/(1 + exp(t)) in place of t; NaN stays NaN."""
    t = np.concatenate((np.linspace(-40, 40, 100_001), [0.0, -0.0, 700, -700, 1e300, -1e300, -np.inf, np.nan]))
    wide, slope, loss = t.astype(np.longdouble), t.copy(), np.empty_like(t)
    kernels.c.logistic(slope, loss)
    with np.errstate(over="ignore"):
        for found, exact in (
            (loss, np.log1p(np.exp(-np.abs(wide))) + np.maximum(-wide, 0)),
            (slope, 1 / (1 + np.exp(wide))),
        ):
            assert np.isnan(found[-1]) and found[-2] == exact[-2]
            assert (np.abs(found[:-2] - exact[:-2]) <= 4 * 2.0**-52 * np.abs(exact[:-2]) + 1e-307).all()


@pytest.mark.parametrize("loss", ["squares", "logistic", "softmax"])
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("d", [1, 3, 9, 100, 1025])
def test_an_estimate_is_its_parts_to_the_bit(d, dtype, loss):
    """Against the compiled parts: products, slopes, sums; over all samples, over a batch, with a table, renewed or not."""
    number = {"squares": 0, "logistic": 1, "softmax": 3}[loss]
    C = max(1, number)
    sizes = np.array([5, 40, 700])
    ptr = np.concatenate(([0], np.cumsum(sizes)))
    X, x, mean = rows(745, d, dtype), rows(3, C * d, dtype, 1), rows(3, C * d, dtype, 2)
    y, table = np.where(rows(1, 745, dtype, 3)[0] > 0, dtype(1), dtype(2 if C > 1 else -1)), rows(745, C, dtype, 4)
    batch = np.array([[4, 0, 1, 3, 2], [9, 39, 8, 0, 17], [699, 5, 6, 7, 300]])
    l2 = 0.125  # a power of two: exact in both types
    for index in (None, batch):
        at = slice(None) if index is None else ptr[:-1, None] + index
        new = np.empty((745, C) if index is None else (3, 5, C), dtype)
        kernels.c.glm_coefficients(X, ptr, index, x, y, number, new.reshape(-1))
        for T, renew in ((None, False), (table, False), (table, True)):
            change = np.empty((3, C * d), dtype)
            coef = new if T is None else new - T[at]
            kernels.c.glm_combine(X, ptr, index, coef.reshape(-1), change)
            g = change / (sizes[:, None].astype(dtype) if index is None else dtype(5))
            g = (g if T is None else g + mean) + dtype(l2) * x
            out, t, m = (
                np.full((3, C * d), np.nan, dtype),
                None if T is None else T.copy(),
                None if T is None else mean.copy(),
            )
            kernels.c.glm_estimate(
                X, ptr, index, x, y, number, l2, False, None if t is None else t.reshape(-1), m, renew, out
            )
            assert same_bits(out, g)
            if T is not None:
                expected = T.copy()
                expected[at] = new if renew else T[at]
                assert same_bits(t, expected)
                assert same_bits(m, mean + change / sizes[:, None].astype(dtype) if renew else mean)


@pytest.mark.parametrize("d", [5, 100])
def test_agents_alone_give_the_bits_that_they_give_together(d):
    ptr = np.array([0, 5, 6, 20])
    X, x, coef = rows(20, d, np.float64), rows(3, d, np.float64, 1), np.random.default_rng(2).random(20)
    margins, sums = np.empty(20), np.empty((3, d))
    kernels.c.glm_coefficients(X, ptr, None, x, None, False, margins)
    kernels.c.glm_combine(X, ptr, None, coef, sums)
    for i in range(3):
        part = slice(ptr[i], ptr[i + 1])
        alone, g = np.empty(part.stop - part.start), np.empty((1, d))
        kernels.c.glm_coefficients(X[part].copy(), np.array([0, len(alone)]), None, x[i : i + 1], None, False, alone)
        kernels.c.glm_combine(X[part].copy(), np.array([0, len(alone)]), None, coef[part], g)
        assert same_bits(alone, margins[part]) and same_bits(g[0], sums[i])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("d", [32, 37, 123])
@pytest.mark.parametrize("sizes", [(5, 40, 700), (60_000,)], ids=["three agents", "threads share one"])
def test_few_entries_give_the_bits_of_all(sizes, d, dtype):
    """Where most of X is zero, kernels read the other entries alone."""
    ptr, n, rng = np.concatenate(([0], np.cumsum(sizes))), len(sizes), np.random.default_rng(5)
    X = rows(ptr[-1], d, dtype)
    X[np.arange(len(X)), :] *= rng.permuted(np.arange(d) < d // 6 + np.zeros((len(X), 1)), axis=1)
    X[:3] = 0
    few, whole = (Logistic(X, np.sign(rows(1, len(X), dtype, 1)[0]), ptr, 0.1) for _ in range(2))
    vars(whole)["_samples"] = X, None
    assert few._samples[0].shape == (len(X), d // 6)
    x, batch = rows(n, d, dtype, 2), np.array([rng.permutation(size)[:5] for size in sizes])
    kernels.use_threads(2)
    try:
        for index in (None, batch):
            found = []
            for problem in (few, whole):
                table, mean = rows(1, len(X), dtype, 3)[0], rows(n, d, dtype, 4)
                coefficients = problem.coefficients(x, index)
                parts = (
                    coefficients,
                    problem.combine(coefficients, index),
                    problem.estimate(x, index, table, mean, True),
                    table,
                    mean,
                )
                found.append(b"".join(part.tobytes() for part in parts))
            assert found[0] == found[1]
    finally:
        kernels.use_threads(1)


@pytest.mark.parametrize("share", [0.1, 1.0])
@pytest.mark.parametrize("points", [1, 33])
def test_losses_slopes_and_curvatures_at_common_points(points, share, monkeypatch):
    """Against NumPy, also where exp would overflow."""
    ptr, rng = np.array([0, 3, 200, 1200]), np.random.default_rng(6)
    X = rng.standard_normal((1200, 40)) * (np.arange(40) < 40 * share)
    problem = Logistic(X, np.sign(rng.standard_normal(1200)), ptr, 0.1)
    at = np.concatenate((rng.standard_normal((points, 40)), [np.full(40, 1e3)]))
    losses, slopes = problem.evaluate(at)
    curvatures = problem.hessian(at[0]), *problem.constants()
    monkeypatch.setattr(kernels, "c", None)
    expected, gradients = problem.evaluate(at)
    for found, exact in zip(curvatures, (problem.hessian(at[0]), *problem.constants()), strict=True):
        np.testing.assert_allclose(found, exact, rtol=1e-12, atol=1e-13)
    np.testing.assert_allclose(losses, expected, rtol=1e-14)
    np.testing.assert_allclose(slopes, gradients, rtol=1e-12, atol=1e-14)


def test_some_agents_keep_the_entries_that_were_found(monkeypatch):
    """With the bits that they have among all; and a wide X is not cut into parts of few samples."""
    rng, ptr, who = np.random.default_rng(4), np.array([0, 5, 40, 900]), np.array([False, True, True])
    X, x = rows(900, 1500, np.float64) * (rng.random((900, 1500)) < 0.05), rows(3, 1500, np.float64, 1)
    whole = Logistic(X, np.where(rng.random(900) > 0.5, 1.0, -1.0), ptr)
    g = whole.estimate(x)
    monkeypatch.setattr(np, "nonzero", None)
    part = whole.some(who)
    assert same_bits(part.estimate(x[who]), g[who]) and part._samples[1] is not None
    assert part._parts() == [slice(0, 1024)]


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_a_product_may_be_too_large_where_entries_are_few(dtype):
    """It is infinite, and the slope of its loss is not."""
    X, x = np.zeros((3, 40), dtype), np.full((1, 40), np.sqrt(np.finfo(dtype).max), dtype)
    X[:, 5] = 4 * x[0, 0]
    slopes = Logistic(X, np.array([1.0, -1.0, 1.0]), np.array([0, 3])).coefficients(x)
    np.testing.assert_allclose(slopes, [0, 1, 0], atol=1e-300)


def test_few_entries_are_found_in_little_memory():
    X = np.zeros((20_000, 300))
    X[:, ::5] = 1
    problem = Logistic(X, np.ones(len(X)), np.array([0, len(X)]))
    tracemalloc.start()
    try:
        assert problem._samples[0].shape == (len(X), 60)
        assert tracemalloc.get_traced_memory()[1] < X.nbytes / 2
    finally:
        tracemalloc.stop()


def wrong_calls():
    z, out, x = np.zeros((9, 3)), np.zeros((4, 3)), np.zeros((5, 3))
    c, index = np.zeros(9), np.zeros((4, 2), np.int64)
    wide, few, even = np.zeros((4, 40)), np.zeros((9, 2), np.uint32), np.array([0, 2, 4, 6, 9])
    return {
        "columns": ("total", z[:, :2].copy(), PTR, out),
        "not contiguous": ("total", np.zeros((9, 6))[:, ::2], PTR, out),
        "dtype": ("total", z.astype(np.float32), PTR, out),
        "integers": ("total", z.astype(np.int64), PTR, out),
        "ptr too long": ("total", z, np.append(PTR, 9), out),
        "ptr beyond": ("total", z, PTR * 2, out),
        "ptr falls": ("total", z, np.array([0, 5, 3, 4, 9]), out),
        "ptr of int32": ("total", z, PTR.astype(np.int32), out),
        "head beyond": ("disagreement", x, PTR, HEAD + 1, None, out),
        "head negative": ("disagreement", x, PTR, HEAD - 1, None, out),
        "weights": ("disagreement", x, PTR, HEAD, c[:8].copy(), out),
        "read-only": ("total", z, PTR, np.frombuffer(bytes(96)).reshape(4, 3)),
        "no columns": (
            "glm_estimate",
            z[:, :0].copy(),
            PTR,
            None,
            out[:, :0].copy(),
            c,
            0,
            0.1,
            False,
            None,
            None,
            0,
            out[:, :0].copy(),
        ),
        "samples": ("glm_coefficients", z, PTR, None, out, None, False, c[:8].copy()),
        "index beyond": ("glm_coefficients", z, PTR, index + 3, out, None, False, np.zeros(8)),
        "index of an agent without samples": ("glm_coefficients", z, PTR, index, out, None, False, np.zeros(8)),
        "place beyond": ("glm_coefficients", z[:, :2].copy(), PTR, None, wide, None, False, c, few + 40),
        "place beyond in a batch": (
            "glm_combine",
            z[:, :2].copy(),
            np.array([0, 4, 9]),
            index[:2],
            c[:4].copy(),
            wide[:2],
            few + 40,
        ),
        "place beyond a square": ("glm_gram", z[:, :2].copy(), few + 40, c, np.zeros((40, 40))),
        "places of a narrow row": ("glm_combine", z[:, :2].copy(), PTR, None, c, out, few),
        "rounds": ("words", 0, 1 << 32, 0, np.arange(2), np.zeros((2, 4), np.uint32)),
        "ids": ("words", 0, 0, 0, np.array([-1, 0]), np.zeros((2, 4), np.uint32)),
        "batch": ("sample_batches", 0, 0, 0, np.arange(2), np.array([3, 2]), np.zeros((2, 3), np.int64)),
        "payload": (
            "quantize_encode",
            0,
            0,
            0,
            np.arange(4),
            out,
            None,
            np.zeros((4, 6), np.uint8),
            254,
            8,
            3,
            False,
            True,
            0.0,
        ),
        "grid": (
            "quantize_encode",
            0,
            0,
            0,
            np.arange(4),
            out,
            None,
            np.zeros((4, 7), np.uint8),
            256,
            8,
            3,
            False,
            True,
            0.0,
        ),
        "minus": (
            "quantize_encode",
            0,
            0,
            0,
            np.arange(4),
            out,
            x,
            np.zeros((4, 7), np.uint8),
            254,
            8,
            3,
            False,
            True,
            0.0,
        ),
        "block": ("quantize_decode", np.zeros((4, 11), np.uint8), out, 254, 8, 2, 1.0),
        "reference": ("quantize_advance", np.zeros((4, 7), np.uint8), out, x, 254, 8, 3, 1.0, 1.0),
        "blend": ("blend", 1.0, z, 1.0, out, 0.0, None, None, z),
        "blend beyond": ("blend", 1.0, z, 1.0, z, 1.0, x, HEAD + 1, z.copy()),
        "estimate": ("glm_estimate", z, PTR, None, out, c[:8].copy(), True, 0.0, False, None, None, False, out.copy()),
        "estimate beyond": ("glm_estimate", z, PTR, index + 3, out, c, True, 0.0, False, None, None, False, out.copy()),
        "a class beyond": (
            "glm_estimate",
            z,
            PTR,
            None,
            wide[:, :6].copy(),
            c + 2,
            2,
            0.0,
            False,
            None,
            None,
            False,
            wide[:, :6].copy(),
        ),
        "a class beyond in a batch": ("glm_coefficients", z, even, index, wide[:, :6].copy(), c + 2, 2, np.zeros(16)),
        "columns of other classes": (
            "glm_estimate",
            z,
            PTR,
            None,
            out,
            c * 0,
            2,
            0.0,
            False,
            None,
            None,
            False,
            out.copy(),
        ),
        "classes beyond": (
            "glm_coefficients",
            z[:, :1].copy(),
            PTR,
            None,
            np.zeros((4, 1025)),
            c * 0,
            1025,
            np.zeros(9 * 1025),
        ),
        "a table of other classes": (
            "glm_estimate",
            z,
            PTR,
            None,
            wide[:, :6].copy(),
            c * 0,
            2,
            0.0,
            False,
            c,
            None,
            False,
            wide[:, :6].copy(),
        ),
        "nothing to renew": ("glm_estimate", z, PTR, None, out, c, True, 0.0, False, None, None, True, out.copy()),
    }


@pytest.mark.parametrize("case", wrong_calls())
def test_a_wrong_call_is_refused(case):
    name, *args = wrong_calls()[case]
    with pytest.raises((ValueError, BufferError)):
        getattr(kernels.c, name)(*args)


def test_a_wrong_number_of_arguments_is_refused():
    with pytest.raises(TypeError, match="arguments"):
        kernels.c.total(np.zeros((1, 1)))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("classes", [1, 3, 10, 2000])
def test_softmax_less_the_class(classes, dtype, monkeypatch):
    """Against NumPy, also where exp would overflow, and with the same bits on three threads and row by row."""
    rng = np.random.default_rng(7)
    samples = max(30, 2_000_000 // classes if classes == 10 else 0)
    y, t = rng.integers(0, classes, samples), (20 * rng.standard_normal((samples, classes))).astype(dtype)
    t[:10] *= 100
    problem = Softmax(np.zeros((samples, 1), dtype), y, np.array([0, samples]), classes, 0.1)
    found = problem._error(t.copy())
    kernels.use_threads(3)
    try:
        assert same_bits(problem._error(t.copy()), found)
    finally:
        kernels.use_threads(1)
    assert same_bits(
        np.concatenate([problem._error(t[i : i + 1].copy(), slice(i, i + 1)) for i in range(30)]), found[:30]
    )
    monkeypatch.setattr(kernels, "c", None)
    np.testing.assert_allclose(found, problem._error(t.copy()), atol=30 * np.finfo(dtype).eps, rtol=0)


def test_entries_that_have_no_room_are_refused():
    X = np.eye(40)
    X[3, :5] = 1
    assert kernels.c.glm_widest(X, 40) == 5
    with pytest.raises(ValueError, match="a row has more entries"):
        kernels.c.glm_entries(X, np.empty((40, 4)), np.empty((40, 4), np.uint32))
