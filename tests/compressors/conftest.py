"""Fixtures: every compressor in several settings, with the compiled kernels and with NumPy."""

import numpy as np
import pytest

from decentral import kernels
from decentral.compressors import NAMES, build
from decentral.testing import components

SETTINGS = {
    "quantize": [
        {"bits": 8},
        {"bits": 1},
        {"bits": 2},
        {"bits": 3, "norm": "2"},
        {"bits": 4, "block": 32},
        {"bits": 16, "block": 0},
        {"bits": 2, "symbols": "paper"},
        {"bits": 4, "rounding": "nearest"},
        {"bits": 9, "norm": "2", "rounding": "nearest"},
        {"bits": 1, "norm": "2", "rounding": "nearest"},
    ],
    "eden": [{"bits": 1}, {"bits": 4}],
    "low-bit": [{"bits": 1}, {"bits": 2}, {"bits": 3}, {"bits": 4}],
    "qsgd": [{"levels": 1}, {"levels": 16}, {"levels": 5, "contracted": True}, {"levels": 100, "block": 64}],
    "rand-k": [{"k": 1}, {"fraction": 0.5}, {"fraction": 0.1}, {"fraction": 0.3, "contracted": True}],
    "top-k": [{"k": 1}, {"fraction": 0.1}, {"fraction": 1.0}],
    "top-k-quantize": [{"fraction": 0.25}, {"fraction": 0.5, "quantize": {"bits": 2, "rounding": "nearest"}}],
    "block-top-k": [{}, {"k": 3, "block": 16}],
    "comp-k": [{"fraction": 0.25}, {"k": 1, "share": 0.1}, {"fraction": 0.3, "share": 1.0, "contracted": True}],
    "mix-k": [{"fraction": 0.25}, {"k": 1}, {"fraction": 0.3, "share": 0.0}, {"fraction": 1.0}],
    "hard-threshold": [{"threshold": 0.5}, {"threshold": 0}],
    "cwmp": [
        {},
        {"fraction": 0.4, "costs": [1, 3, 10], "exponent": 1},
        {"fraction": 0.5, "costs": [1, 4], "exponent": 0},
        {"fraction": 0.3, "costs": [5, 0.2], "layers": [1, 2]},
    ],
    "absolute": [
        {"bits": 8},
        {"bits": 1},
        {"bits": 3, "step": 0.01, "rounding": "dithered"},
        {"bits": 16, "step": 1e-4},
    ],
}


def settings():
    """One test parameter for each setting; a compressor that is not in SETTINGS is tested with its defaults."""
    for name in (n for n in NAMES if n != "auto"):
        for spec in SETTINGS.get(name, [{}]):
            yield pytest.param({"name": name, **spec}, id=" ".join([name, *(f"{k}={v}" for k, v in spec.items())]))


@pytest.fixture(params=settings())
def compressor(request):
    return build(request.param)


def use_numpy(monkeypatch):
    """Disable the compiled kernels until the patch is undone."""
    monkeypatch.setattr(kernels, "c", None)
    monkeypatch.setattr(kernels, "sparse", None)
    monkeypatch.setattr(kernels, "eden", None)


@pytest.fixture(name="use_numpy")
def _use_numpy():
    return use_numpy


@pytest.fixture(params=["c", "numpy"])
def backend(request, monkeypatch):
    """Run the test with the compiled kernels and with NumPy."""
    if request.param == "c" and kernels.c is None:
        pytest.skip(kernels.why)
    if request.param == "numpy":
        use_numpy(monkeypatch)
    return request.param


@pytest.fixture(params=[np.float64, np.float32], ids=["float64", "float32"])
def dtype(request):
    return request.param


@pytest.fixture(name="key_of")
def _key_of():
    return components.key_of


@pytest.fixture
def vectors(dtype):
    """Return a function that creates difficult test vectors of length d, shape (rows, d)."""
    return lambda d: components.vectors(d, dtype)
