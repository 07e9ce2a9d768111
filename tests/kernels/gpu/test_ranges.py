"""`ByTensor` encodes and advances all ranges of a bucket in one call, with the bytes of `Eden` on each range."""

import sys
from importlib.util import find_spec
from types import SimpleNamespace

import numpy as np
import pytest

from decentral import kernels
from decentral.compressors.eden import DampedEden, Eden
from decentral.compressors.quantize import Quantize
from decentral.errors import ConfigError, NonFiniteError, TransportError
from decentral.kernels import gpu
from decentral.random import Key, Purpose
from decentral.self_check import gpu_kernels
from decentral.self_check.operations import OPERATIONS
from tests.kernels.gpu import strict

pytest.importorskip("torch", reason="PyTorch is not installed")
from decentral.torch.loop.engines.by_tensor import ByTensor

EDGES = 1, 16, 32, 33, 63, 64, 65, 127, 128, 129, 255, 256, 257, 511, 512, 513
needs_c = pytest.mark.skipif(kernels.eden is None, reason=kernels.why)


@pytest.fixture(params=[pytest.param("c", marks=needs_c), "stand-in", *(["cuda"] if find_spec("cupy") else [])])
def where(request, monkeypatch):
    """`give` moves an array to the kernels. `fetch` brings arrays back, and raises the errors of the kernels."""
    if request.param == "c":
        return SimpleNamespace(give=np.array, fetch=lambda *arrays: arrays)
    if request.param == "stand-in":
        return request.getfixturevalue("cuda")
    monkeypatch.setattr(kernels, "device", None)
    monkeypatch.setattr(kernels, "disabled", False)
    try:
        return gpu_kernels.choose("cuda")
    except ConfigError as error:
        pytest.skip(f"no CUDA device ({error})")


def bucket(compressor, sizes, dtype=np.float32):
    """Return the codec, x, and three rows of references."""
    rng = np.random.default_rng(0)
    ranges, begin = {}, 0
    for number, size in zip(rng.choice(2**24, len(sizes), replace=False).tolist(), sizes, strict=True):
        ranges[number] = slice(begin, end := begin + size)
        begin = end + -end % 256
    rows = rng.standard_normal((4, end)).astype(dtype)
    return ByTensor(compressor, ranges=ranges), rows[:1], rows[1:]


def key(give=np.array, agent=4_000_000_000):
    return Key(0xFEDCBA9876543210, Purpose.AGENT_MESSAGE + 32, 9, give(np.array([agent])), 5)


def by_the_loop(codec, x, u, step):
    """Return the payloads of three agents, and the references that they advance."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "disabled", True)
        payload = np.concatenate([codec.encode_difference(x, u[i : i + 1], key(agent=i << 30)) for i in range(3)])
        return payload, codec.advance(payload, u.copy(), step)


def check_against_the_loop(where, codec, x, u, step):
    payload, advanced = by_the_loop(codec, x, u, step)
    x, u = where.give(x), where.give(u)
    found = np.concatenate([codec.encode_difference(x, u[i : i + 1], key(where.give, i << 30)) for i in range(3)])
    assert codec.advance(found, u, step) is u
    found, u = where.fetch(found, u)
    assert found.tobytes() == payload.tobytes()
    assert u.tobytes() == advanced.tobytes()


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("kind, step", [(Eden, 1.0), (DampedEden, 0.7)])
def test_drawn_ranges_have_the_bytes_of_the_loop(where, kind, step, bits, dtype):
    rng = np.random.default_rng([bits, kind is Eden, np.dtype(dtype).itemsize])
    sizes = rng.permutation([*EDGES, *rng.integers(1, 64, 2), *rng.integers(64, 1500, 2)]).tolist()
    codec, x, u = bucket(kind(bits), sizes, dtype)
    u[0] = x[0]  # All scales of this agent are zero.
    check_against_the_loop(where, codec, x, u, step)


@pytest.mark.parametrize("size", [5, 300])
def test_one_range_has_the_bytes_of_the_loop(where, size):
    check_against_the_loop(where, *bucket(Eden(2), [size]), 0.3)


@needs_c
@pytest.mark.parametrize("where", ["c"], indirect=True)
def test_threads_change_no_byte(where):
    before = kernels.threads
    kernels.use_threads(3)
    try:
        check_against_the_loop(where, *bucket(DampedEden(3), [16, 400_001, 70]), 1.0)
    finally:
        kernels.use_threads(before)


def test_kernels_that_fail_their_check_are_replaced(cupy):
    cupy({"eden_encode_ranges": "compile", "eden_advance_ranges": "launch"})
    device = gpu_kernels.choose("cuda")
    check_against_the_loop(device, *bucket(DampedEden(4), [16, 300]), 1.0)
    assert device.functions.record["fallback"] == ["eden_encode_ranges", "eden_advance_ranges"]


def test_another_compressor_keeps_its_format(where):
    class Other(Eden):
        def encode_difference(self, x, u, key):
            return super().encode_difference(u, x, key)

    for compressor in Other(4), Quantize(4):
        check_against_the_loop(where, *bucket(compressor, [16, 300]), 1.0)


@pytest.mark.parametrize("value", [np.nan, np.inf, 2.0**127])
@pytest.mark.parametrize("column", [15, 256, 555, 767 + 70])
def test_an_entry_that_cannot_be_sent_is_refused_but_padding_is_not_read(where, column, value):
    codec, x, u = bucket(Eden(2), [16, 300, 70])
    x[0, 16:256] = x[0, 556:768] = value
    where.fetch(codec.encode_difference(where.give(x), where.give(u[:1]), key(where.give)))
    x[0, column] = value
    with pytest.raises(NonFiniteError) as caught:
        where.fetch(codec.encode_difference(where.give(x), where.give(u[:1]), key(where.give)))
    assert caught.value.rows == [0]


@pytest.mark.parametrize("scale", [0, 20, 24], ids=["short range", "block", "tail"])
def test_a_damaged_payload_is_refused(where, scale):
    codec, x, u = bucket(Eden(2), [16, 300, 70])
    payload, _ = by_the_loop(codec, x, u, 1.0)
    with pytest.raises(TransportError, match="bytes instead of"):
        codec.advance(where.give(payload[:, :-8]), where.give(u), 1.0)
    payload[1, scale : scale + 4] = 0xFF
    with pytest.raises(TransportError, match="out of range"):
        where.fetch(codec.advance(where.give(payload), where.give(u), 1.0))


@needs_c
@pytest.mark.parametrize("field, value", [(0, 2**24), (1, -1), (1, 1101), (2, 1102), (3, -8), (4, 10**6), (4, 600)])
def test_c_refuses_a_table_that_does_not_fit(field, value):
    for name in "eden_encode_ranges", "eden_advance_ranges":
        ((*arguments, _),) = OPERATIONS[name].calls(("f", 2))
        (table,) = (a for a in arguments if np.shape(a) == (3, 5))
        table[-1, field] = value
        with pytest.raises(ValueError, match="ranges within the row"):
            getattr(kernels.eden, name)(*arguments)


def test_a_range_within_a_block_is_refused(where):
    x = where.give(np.ones((1, 40)))
    with pytest.raises(ValueError, match="multiple of 256"):
        ByTensor(Eden(2), ranges={0: slice(0, 16), 1: slice(16, 40)}).encode_difference(x, x, key(where.give))


def costs(where, ranges):
    """Return the calls, the launches and the copies to the device of an exchange after the first."""
    codec, x, u = bucket(DampedEden(2), [16, 300] * (ranges // 2))
    x, u, own_key = where.give(x), where.give(u[:1]), key(where.give)

    def exchange():
        codec.advance(codec.encode_difference(x, u, own_key), u, 1.0)
        codec.ideal_bits(x.shape[1], x.dtype)

    exchange()
    events, given = [], strict.counts["given"]
    with gpu.recording() as launched:
        sys.setprofile(lambda frame, event, argument: events.append(event))
        try:
            exchange()
        finally:
            sys.setprofile(None)
    return events.count("call") + events.count("c_call"), len(launched), strict.counts["given"] - given


def test_the_cost_in_python_does_not_grow_with_the_ranges(where):
    calls, launches, copies = costs(where, 10)
    assert costs(where, 100) == (calls, launches, copies)
    assert launches == (0 if isinstance(where, SimpleNamespace) else 2) and copies == 0
