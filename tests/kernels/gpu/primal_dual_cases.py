"""Arguments for the passes of decentral.kernels.primal_dual, and checks that the C and CUDA tests share.

A `run(name, arguments)` calls a pass on copies of the arguments and returns all of its arrays afterwards, by name.
"""

from itertools import product
from unittest.mock import patch

import numpy as np

from decentral import kernels
from decentral.kernels import primal_dual
from decentral.kernels.primal_dual import BLOCK

REALS = (np.float32, np.float64)
OPTIONS = {
    "correct": [{"moment": m, "sign": s, "decay": d} for m, s, d in product((True, False), (1.0, -1.0), (0.0, 0.1))],
    "gain": [{}],
}


def arguments(name, n, dtype, *, moment=True, sign=1.0, decay=0.1):
    """Return random arguments of a pass, in order."""
    rng, blocks = np.random.default_rng(n), -(-n // BLOCK)
    g, x, dual, m = rng.standard_normal((4, n), dtype)
    m, raw = m if moment else None, rng.random(blocks, dtype)
    if name == "correct":
        beta1 = 0.9 if moment else 0.0
        return {
            "g": g,
            "x": x,
            "dual": dual,
            "moment": m,
            "raw": raw,
            "beta1": beta1,
            "beta2": 0.75,
            "unbias": 0.6,
            "shrink": 0.4,
            "sign": sign,
            "decay": decay,
        }
    return {"second": g * g, "raw": raw, "out": np.full(blocks, np.nan, np.float32), "sizes": None, "a": 0.5, "b": 0.6}


def runner(give=np.array, take=np.asarray):
    """Return a `run` that copies the arrays with `give` and reads them with `take`."""

    def run(name, given):
        arrays = {key: give(a) for key, a in given.items() if isinstance(a, np.ndarray)}
        getattr(primal_dual, name)(**given | arrays)
        return {key: take(a) for key, a in arrays.items()}

    return run


def reference(name, given):
    """The `run` of the NumPy code."""
    with patch.object(kernels, "training", None):
        return runner()(name, given)


def assert_close(found, expected):
    for key, a in expected.items():
        tolerance = 50 * np.finfo(found[key].dtype).eps
        np.testing.assert_allclose(found[key], a, rtol=tolerance, atol=tolerance, err_msg=key)


def check_all_options(run, name, n, dtype):
    for options in OPTIONS[name]:
        given = arguments(name, n, dtype, **options)
        assert_close(run(name, given), reference(name, given))


def check_nan_and_zero(run, dtype):
    """NaN passes through the minima, a block without a gradient has gain 0, and x is not read without weight decay."""
    given = arguments("gain", 3 * BLOCK, dtype)
    given["second"][0], given["raw"][1], given["second"][2 * BLOCK :] = np.nan, np.nan, 0
    np.testing.assert_array_equal(run("gain", given)["out"], [np.nan, np.nan, 0])
    given = arguments("correct", 5, dtype, decay=0.0)
    given["x"][:] = np.nan
    assert np.isfinite(run("correct", given)["g"]).all()


def wrong_arguments(name, dtype):
    """Yield arguments in which one array is too short or of another type, or beta1 is 0 although there is a moment."""
    given = arguments(name, BLOCK + 1, dtype)
    for key, a in given.items():
        if isinstance(a, np.ndarray):
            yield given | {key: a[..., :-1].copy()}
            yield given | {key: a.astype(np.float64 if a.dtype == np.float32 else np.float32)}
    if name == "correct":
        yield given | {"beta1": 0.0}
