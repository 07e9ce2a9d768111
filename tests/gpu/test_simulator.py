"""The simulator itself: plain CuPy against NumPy, and faulty kernels that it must catch."""

import subprocess
import sys

import cupy
import numpy as np
import pytest

pytestmark = pytest.mark.simulated

EXPRESSIONS = [
    *("a * b - a / b", "xp.exp(a)", "xp.log1p(abs(a))", "abs(a) ** b", "xp.tanh(a)", "xp.sin(a * 1e6)"),
    *("xp.sqrt(abs(a))", "a.sum()", "a.max(axis=0)", "a.argmin(axis=1)", "a.cumsum()"),
    *("a @ b.T", "a[0] @ b[0]", "a.reshape(7, 10, 30) @ b.reshape(7, 30, 10)"),
    *("a.T[::-3].copy()", "a[b > 0]", "a.ravel()[i]", "xp.concatenate([a, b], axis=1)", "xp.sort(a)", "a.argsort()"),
    *("a.astype('float16')", "xp.rint(9 * a).astype('int8')"),
    *("i // 7 + i % 5 + (i >> 3)", "xp.packbits(a > 0)", "xp.bincount(abs(i))"),
]


def launch(body, grid=(1,), argument=None):
    """Run C statements in blocks of 64 threads. They can use the thread's index `t`, and an array `a` of 64 integers."""
    if argument is None:
        argument = cupy.zeros(64, "int32")
    code = f'extern "C" __global__ void sample(int *a) {{ int t = threadIdx.x; {body}; }}'
    cupy.RawModule(code=code).get_function("sample")(grid, (64,), (argument,))
    return argument.get()


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_cupy_computes_as_numpy_does(expression, dtype):
    random = np.random.default_rng(0)
    a, b = random.normal(size=(2, 7, 300)).astype(dtype)
    integers = random.integers(-999, 999, 500)

    def evaluate(xp):
        return eval(expression, {"xp": xp, "a": xp.asarray(a), "b": xp.asarray(b), "i": xp.asarray(integers)})

    expected = evaluate(np)
    tolerance = 16 * np.finfo(dtype).eps
    np.testing.assert_allclose(evaluate(cupy).get(), expected, rtol=tolerance, atol=tolerance * abs(expected).max())


def test_subnormals_are_flushed():
    assert (cupy.asarray(np.float32([1e-40])) * 2).get() == 0


def test_fresh_memory_is_poisoned():
    assert np.isnan(cupy.empty(3).get()).all()


def test_the_number_of_partial_sums_changes_the_rounding(monkeypatch):
    matrix = cupy.asarray(np.random.default_rng(0).normal(size=(7, 300)))
    products = set()
    for sums in "1", "4", "32":
        monkeypatch.setenv("SIMGPU_SUMS", sums)
        products.add((matrix @ matrix.T).get().tobytes())
    assert len(products) == 3


def test_a_copy_needs_a_wait():
    out = np.frombuffer(cupy.cuda.alloc_pinned_memory(8), float, 1)
    out[0] = 0
    cupy.ones(1).get(out=out, blocking=False)
    assert out == 0
    cupy.cuda.get_current_stream().synchronize()
    assert out == 1


@pytest.mark.parametrize(
    "body, message",
    [("a[t + 1] = 1", "offset 256 in a region of 256"), ("*(int *)((char *)a + t) = 1", "misaligned address")],
)
def test_a_bad_access_is_caught(body, message):
    """It leaves the device unusable, and so needs a process of its own."""
    script = f"import runpy; runpy.run_path({__file__!r})['launch']({body!r})"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=300)
    assert result.returncode == 1
    assert message in result.stderr


def test_a_bad_launch_is_refused(capfd):
    with pytest.raises(TypeError, match="takes arguments of"):
        launch("", argument=np.int32(0))
    with pytest.raises(cupy.cuda.driver.CUDADriverError):
        launch("", grid=(1, 65536))
    assert "invalid grid" in capfd.readouterr().err


@pytest.mark.parametrize("partner, barrier", [("63 - t", "__syncthreads()"), ("t ^ 1", "__syncwarp()")])
def test_shared_memory_needs_a_barrier(partner, barrier, race_log):
    body = f"__shared__ int s[64]; s[t] = t; {barrier}; a[t] = s[{partner}]"
    assert sorted(launch(body)) == list(range(64))
    assert race_log.read_text() == ""
    launch(body.replace(barrier, ""))
    assert "race" in race_log.read_text()
    race_log.write_text("")


def test_blocks_need_atomics(race_log):
    assert (launch("atomicAdd(a + t, 1)", grid=(2,)) == 2).all()
    assert race_log.read_text() == ""
    launch("a[t] += 1", grid=(2,))
    assert "race" in race_log.read_text()
    race_log.write_text("")


def test_fences_order_blocks(race_log, monkeypatch):
    body = "__threadfence(); __syncthreads(); a[t] += 1; __syncthreads(); __threadfence()"
    launch(body, grid=(2,))
    assert race_log.read_text() == ""
    for racy, fences in (
        (body.removesuffix("__threadfence()"), "1"),
        (body.removeprefix("__threadfence();"), "1"),
        (body, "0"),
    ):
        monkeypatch.setenv("SIMGPU_FENCES", fences)
        launch(racy, grid=(2,))
        assert "race" in race_log.read_text()
        race_log.write_text("")
