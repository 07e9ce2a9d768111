"""Top-k and rand-k take few launches, because the thread blocks of one launch work in phases. See cuda/parts.cuh."""

from collections import Counter

import cupy
import numpy as np
import pytest

from decentral.compressors import RandK, TopK
from decentral.kernels import gpu
from decentral.kernels.gpu.places import parts_of
from decentral.random import Key, Purpose
from tests.support.operations import choose_unchecked

SHAPES = [(9, 123), (3, 1024), (2, 1025), (2, 8192), (2, 8193), (1, 40_000)]


def inputs(shape, dtype):
    """Rows, their references and a key, on the host and on the device."""
    device, ids = choose_unchecked("cuda"), np.arange(shape[0])
    v, u = np.random.default_rng(0).standard_normal((2, *shape)).astype(dtype)
    on_host = v, u, Key(1, Purpose.TEST, 0, ids)
    return on_host, (device.give(v), device.give(u), Key(1, Purpose.TEST, 0, device.give(ids)))


def operations(compressor, v, u, key):
    """Count all that each call gives the device to do, with CuPy's own kernels, memsets and copies."""
    from tests.gpu.simulator import simgpu

    payload = compressor.encode(v, key)
    calls = {
        "encode": lambda: compressor.encode(v, key),
        "encode_difference": lambda: compressor.encode_difference(v, u, key),
        "decode": lambda: compressor.decode(payload, v.shape[1], v.dtype),
        "advance": lambda: compressor.advance(payload, u, 0.5),
    }
    counts = Counter()
    for name, call in calls.items():
        call()  # The first call also loads kernels, and creates the error flags.
        with simgpu.tracing(lambda *_, name=name: counts.update([name])):
            call()
    return list(counts.values())


@pytest.mark.simulated
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("shape", SHAPES)
def test_the_launches_of_a_call(shape, dtype):
    _, arguments = inputs(shape, dtype)
    expected = [1, 1, 2, 2] if shape[1] <= 8192 else [2, 2, 3, 3]
    for compressor in TopK(fraction=0.05), RandK(fraction=0.05), RandK(1):  # The last one sends its index.
        assert operations(compressor, *arguments) == expected, compressor


@pytest.mark.parametrize("compressor", [TopK(10), RandK(10)], ids=["top-k", "rand-k"])
@pytest.mark.parametrize("d, threads", [(1024, 32), (1025, 256)])
def test_a_short_row_has_one_warp(monkeypatch, compressor, d, threads):
    _, (v, _, key) = inputs((5, d), np.float32)
    grids = []
    monkeypatch.setattr(gpu, "launch", lambda name, blocks, *_, threads: grids.append((blocks, threads)))
    compressor.decode(compressor.encode(v, key), d, v.dtype)
    assert grids == [(5, threads)] * 2


def test_the_memory_of_rand_k_does_not_grow_with_the_row():
    allocated = []

    def allocate(size):
        allocated.append(size)
        return cupy.cuda.MemoryPointer(cupy.cuda.Memory(size), 0)

    _, (v, u, key) = inputs((1, 400_000), np.float32)
    with cupy.cuda.using_allocator(allocate):
        RandK(100).advance(RandK(100).encode_difference(v, u, key), u, 1.0)
    assert 0 < sum(allocated) < 8_000  # One bit for each entry would be 50,000 bytes.


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("compressor", [TopK(300), RandK(9000), RandK(2)], ids=["top-k", "rand-k", "rand-k-indices"])
def test_no_blocks_of_one_phase_race(monkeypatch, compressor, dtype):
    """The tickets continue from launch to launch. So each phase can have its own launch, in which no fence may hide a race."""
    (v, u, key), (v_there, u_there, key_there) = inputs((2, 20_000), dtype)
    launch, each = gpu.launch, 2 * parts_of(*v.shape)

    def by_phases(name, blocks, *arguments, **options):
        for _ in range(blocks // each):
            launch(name, each, *arguments, **options)
        cupy.cuda.runtime.deviceSynchronize()

    monkeypatch.setenv("SIMGPU_FENCES", "0")
    monkeypatch.setattr(gpu, "launch", by_phases)
    payload, expected = compressor.encode_difference(v_there, u_there, key_there), compressor.encode(v - u, key)
    assert payload.get().tobytes() == expected.tobytes()
    assert compressor.advance(payload, u_there, 1.0).get().tobytes() == compressor.advance(expected, u, 1.0).tobytes()
