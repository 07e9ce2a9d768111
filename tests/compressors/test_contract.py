"""What every compressor of the registry promises, whatever it does."""

import dataclasses

import numpy as np
import pytest

from decentral import kernels
from decentral.compressors import build, load
from decentral.errors import ConfigError
from decentral.neighborhood.message import Message
from decentral.testing import check_compressor, components

WIDTHS = [1, 5, 33, 100, 1025]


def test_contract(backend, compressor, monkeypatch):
    if backend == "numpy" and not kernels.why:  # means of many draws, once: both have the same bits
        monkeypatch.setattr(components, "COMPRESSOR", components.COMPRESSOR[:-1])
        monkeypatch.setattr(components, "WIDTHS", (1, 33, 300))
    check_compressor(compressor)


@pytest.mark.core
def test_backends_agree_to_the_bit(compressor, vectors, key_of, monkeypatch, use_numpy):
    if kernels.c is None:
        pytest.skip(kernels.why)
    for d in WIDTHS:
        v = vectors(d)
        payload = compressor.encode(v, key_of(len(v)))
        decoded = compressor.decode(payload, d, v.dtype)
        with monkeypatch.context() as m:
            use_numpy(m)
            assert (compressor.encode(v, key_of(len(v))) == payload).all()
            assert compressor.decode(payload, d, v.dtype).tobytes() == decoded.tobytes()


@pytest.mark.core
@pytest.mark.parametrize("dtype", [">f8", ">f4", "f2", "i4"])
@pytest.mark.parametrize("spec", ["identity", {"name": "top-k", "k": 2}, {"name": "rand-k", "k": 2}])
def test_bytes_of_other_numbers_are_refused(backend, spec, dtype, key_of):
    """The receiver would take them for its own float32 or float64."""
    with pytest.raises(ValueError, match="of type"):
        build(spec).encode(np.ones((2, 8), dtype), key_of(2))


def test_is_frozen_configuration(compressor):
    spec = {"name": compressor.name, **dataclasses.asdict(compressor)}
    again = build({k: v for k, v in spec.items() if v is not None})
    assert again == compressor and hash(again) == hash(compressor)
    assert load(compressor.name) is type(compressor)


@pytest.mark.core
def test_message(compressor, vectors, key_of):
    v = vectors(100)
    message = Message("agents", compressor.encode(v, key_of(len(v))), compressor, 100, v.dtype, 7)
    assert (
        message.decode().tobytes() == compressor.decode(message.payload, 100, v.dtype).tobytes() and message.round == 7
    )
    assert message.row_bytes == compressor.nbytes(100, v.dtype)
    assert message.ideal_bits == compressor.ideal_bits(100, v.dtype)


@pytest.mark.core
@pytest.mark.parametrize(
    "spec, message",
    [
        ({"name": "quantise"}, 'unknown compressor "quantise".*did you mean "quantize"'),
        ({"name": "quantize", "bit": 4}, 'did you mean "bits"'),
        ({"name": "quantize", "bits": 0}, "from 1 to 16"),
        ({"name": "quantize", "bits": 17}, "from 1 to 16"),
        ({"name": "quantize", "bits": "8"}, 'bits = "8": give an integer .did you mean 8'),
        ({"name": "quantize", "bits": True}, "bits"),
        ({"name": "quantize", "norm": "1"}, "norm"),
        ({"name": "quantize", "block": 100}, "multiple of 32"),
        ({"name": "quantize", "block": -32}, "multiple of 32"),
        ({"name": "quantize", "rounding": "up"}, "rounding"),
        ({"name": "quantize", "symbols": "many"}, "symbols"),
        ({"name": "qsgd", "levels": 0}, "levels"),
        ({"name": "qsgd", "block": 3}, "multiple of 32"),
        ({"name": "top-k"}, "exactly one of k"),
        ({"name": "top-k", "k": 3, "fraction": 0.1}, "exactly one of k"),
        ({"name": "rand-k", "k": 0}, "from 1"),
        ({"name": "rand-k", "fraction": 1.5}, "above 0"),
        ({"name": "top-k-quantize", "k": 3, "quantize": {"bit": 4}}, 'did you mean "bits"'),
        ({"name": "top-k-quantize", "k": 3, "quantize": {"bits": 40}}, "from 1 to 16"),
        ({"name": "absolute", "bits": 0}, "from 1 to 16"),
        ({"name": "absolute", "step": 0.0}, "compressor.step = 0.0"),
        ({"name": "absolute", "step": float("nan")}, "compressor.step = nan"),
        ({"name": "identity", "bits": 3}, "bits"),
    ],
)
def test_wrong_configurations_are_refused(spec, message):
    with pytest.raises(ConfigError, match=message):
        build(spec)


@pytest.mark.core
def test_more_entries_than_there_are(key_of):
    for name in ("rand-k", "top-k", "top-k-quantize"):
        with pytest.raises(ConfigError, match="at most 4"):
            build({"name": name, "k": 5}).encode(np.ones((1, 4)), key_of(1))
