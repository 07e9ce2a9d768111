"""Time the compressors against an array copy and against library implementations, interleaved, on one or two threads.

    decentral bench kernels [--size 10000000]

x copy   The time divided by that of `numpy.copyto` of the same float32 array.
stock    The baseline: the NumPy version of the quantizer, `numpy.argpartition` for top-k, `numpy.packbits` for signs, or two
         separate passes for a fused kernel. If PyTorch is installed, also unsorted `torch.topk` and an eager quantizer, on one thread.
         The baseline of `eden` is the same operation of `quantize:4`.
/ ideal  The bytes divided by the ideal size: b bits per entry without scales for a b-bit quantizer, and for top-k 32 bits per value
         plus the entropy of the indices. Blocks have 1024 entries here; the default of 512 needs twice as many scales.

This process keeps freed memory for reuse, as a run does, which favors code with large temporaries. "PyTorch eager" therefore runs
in a separate process with the default allocator settings, and "PyTorch eager, memory kept" in this one.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import numpy as np

from decentral import kernels
from decentral.compressors import Eden, Identity, NormSign, Quantize, RandK, TopK, TopKQuantize
from decentral.random import Key
from decentral.state import Array

BLOCK = 1024
"""Entries under one scale."""

ROWS = 3
"""The reference rows in the benchmarks "a round" and "mix": those of an agent and of its two neighbors."""


def best_of(seconds: float, bodies: dict[str, Callable[[], Any]]) -> dict[str, float]:
    """Call the bodies in turn for this many seconds, at least three times each. Return the shortest time of each."""
    best = dict.fromkeys(bodies, np.inf)
    end, turn = time.perf_counter() + seconds, 0
    while turn < 3 or time.perf_counter() < end:
        for name, body in bodies.items():
            start = time.perf_counter()
            body()
            best[name] = min(best[name], time.perf_counter() - start)
        turn += 1
    return best


def on_two_threads(body: Callable[[], Any]) -> Callable[[], Any]:
    def run() -> None:
        kernels.use_threads(2)
        body()
        kernels.use_threads(1)

    return run


class Timings:
    """The rows of the table, and the array and key on which all are timed."""

    def __init__(self, seconds: float, x: Array, copy: Array) -> None:
        self.seconds = seconds
        self.x = x
        self.copy = copy
        self.key = Key(0, 1, 0, np.array([0]))
        self.rows: list[dict[str, Any]] = []

    def add(
        self,
        what: str,
        body: Callable[[], Any],
        stock: dict[str, Callable[[], Any]],
        payload: int | None = None,
        bits: float = 0.0,
    ) -> None:
        found = best_of(self.seconds, {"ours": body, "copy": lambda: np.copyto(self.copy, self.x), **stock})
        for name in stock or ("",):
            row: dict[str, Any] = {"what": what, "ms": found["ours"] * 1e3, "x copy": found["ours"] / found["copy"]}
            row["stock"], row["x faster"] = name, (found[name] / found["ours"] if name else float("nan"))
            row["bytes"] = payload if payload is not None else float("nan")
            row["/ ideal"] = payload / (bits / 8) if payload is not None and bits else float("nan")
            self.rows.append(row)

    def twice(self, what: str, body: Callable[[], Any], stock: dict[str, Callable[[], Any]] | None = None) -> None:
        if kernels.c is not None and (os.cpu_count() or 1) > 1:
            self.add(f"{what}, 2 threads", on_two_threads(body), stock or {})


def plain(body: Callable[[], Any]) -> Callable[[], Any]:
    """Return a call of `body` in which the NumPy versions of the kernels run."""

    def run() -> None:
        compiled = kernels.c, kernels.sparse, kernels.eden
        kernels.c = kernels.sparse = kernels.eden = None
        body()
        kernels.c, kernels.sparse, kernels.eden = compiled

    return run


def rows(seconds: float, n: int = 10_000_000) -> list[dict[str, Any]]:
    """The rows of the table for arrays of n float32."""
    rng = np.random.default_rng(0)
    x, copy = rng.standard_normal((2, 1, n), dtype=np.float32)
    table = Timings(seconds, x, copy)
    torch = _torch()
    _time_quantizers(table, torch)
    _time_eden(table)
    _time_error_feedback_and_mixing(table)
    _time_sparsifiers(table, torch, rng)
    return table.rows


def _time_quantizers(table: Timings, torch: ModuleType | None) -> None:
    x, key, n = table.x, table.key, table.x.shape[1]
    ordinary = None if torch is None else OrdinaryProcess(n)
    for bits in (2, 4, 8):
        q = Quantize(bits=bits, block=BLOCK)

        def encode(q: Quantize = q) -> Array:
            return q.encode(x, key)

        payload = encode()
        stock = {"NumPy": plain(encode)} if bits == 4 else {}
        if ordinary is not None and bits in (4, 8):
            stock["PyTorch eager"] = lambda bits=bits, process=ordinary: process.quantize(bits)  # type: ignore[misc]
            stock["PyTorch eager, memory kept"] = _torch_quantize(torch, x, bits)
        table.add(f"quantize {bits} bits", encode, stock, payload.shape[1], bits * n)
        if bits == 4:
            table.twice("quantize 4 bits", encode)
    if ordinary is not None:
        ordinary.end()


def _time_eden(table: Timings) -> None:
    n = table.x.shape[1]
    u = np.zeros_like(table.x)

    def operations(compressor: Eden | Quantize) -> dict[str, Callable[[], Any]]:
        payload = compressor.encode(table.x, table.key)
        return {
            "encode": partial(compressor.encode, table.x, table.key),
            "decode": partial(compressor.decode, payload, n, np.float32),
            "decode and accumulate": partial(compressor.advance, payload, u, 1.0),
        }

    baseline = operations(Quantize(bits=4))
    for bits in (2, 4):
        eden = Eden(bits)
        for name, body in operations(eden).items():
            stock = {"quantize:4": baseline[name]}
            table.add(f"eden {bits} bits, {name}", body, stock, eden.nbytes(n, np.float32), bits * n)


def _time_error_feedback_and_mixing(table: Timings) -> None:
    x, key, n = table.x, table.key, table.x.shape[1]
    q4, u = Quantize(bits=4, block=BLOCK), np.zeros((1, n), np.float32)
    payload = q4.encode(x, key)
    one_scale = Quantize(bits=4, block=0)
    table.add("quantize 4 bits, one scale", lambda: one_scale.encode(x, key), {})
    table.twice("quantize 4 bits, one scale", lambda: one_scale.encode(x, key))
    table.add("error feedback, encode x − u, 4 bits", lambda: q4.encode_difference(x, u, key), {})
    table.twice("error feedback, encode x − u, 4 bits", lambda: q4.encode_difference(x, u, key))
    table.add(
        "decode and accumulate, 4 bits",
        lambda: q4.advance(payload, u, 1.0),
        {"NumPy": plain(lambda: q4.advance(payload, u, 1.0))},
    )
    table.twice("decode and accumulate, 4 bits", lambda: q4.advance(payload, u, 1.0))
    known, received = np.zeros((ROWS, n), np.float32), np.repeat(payload, ROWS, axis=0)

    def whole() -> None:
        q4.encode_difference(x, known[:1], key)
        q4.advance(received, known, 1.0)

    table.add(f"a round: encode one row, accumulate {ROWS}, 4 bits", whole, {})
    table.twice(f"a round: encode one row, accumulate {ROWS}, 4 bits", whole)
    # the own row and its neighbors'
    sums = np.array([0, ROWS - 1]), np.arange(1, ROWS), np.full(ROWS - 1, 0.3, np.float32)
    plain_rows = np.repeat(x.view(np.uint8), ROWS, axis=0)
    for what, sent_rows, codec, reference in (
        (f"mix {ROWS} rows as they are", plain_rows, Identity(), None),
        (f"decode {ROWS} rows, advance by 1/2 and mix, 4 bits", received, q4, known),
    ):

        def in_one_pass(sent: Array = sent_rows, codec: Any = codec, u: Array | None = reference) -> Any:
            return codec.mix(((0, sent),), n, np.float32, u, 0.5, sums)

        def in_two_passes(sent: Array = sent_rows, codec: Any = codec, u: Array | None = reference) -> Array:
            estimate, out = (
                codec.decode(sent, n, np.float32) if u is None else codec.advance(sent, u, 0.5),
                np.empty((1, n), np.float32),
            )
            kernels.c.disagreement(estimate, *sums, out)
            return out

        if in_one_pass() is not None:
            table.add(what, in_one_pass, {"two passes": in_two_passes})
            table.twice(what, in_one_pass, {"two passes": on_two_threads(in_two_passes)})


def _time_sparsifiers(table: Timings, torch: ModuleType | None, rng: np.random.Generator) -> None:
    x, key, n = table.x, table.key, table.x.shape[1]
    for part in (0.001, 0.01, 0.1):
        k = int(part * n)
        c = TopK(k=k)
        stock: dict[str, Callable[[], Any]] = {}
        stock["argpartition"] = partial(_largest, x[0], k)
        if torch is not None:
            tensor = torch.from_numpy(x[0])
            stock["PyTorch topk"] = lambda k=k, t=tensor: torch.topk(t.abs(), k, sorted=False)  # type: ignore[misc]
        entropy = _binary_entropy(part) * n
        table.add(f"top-k, {part:.1%}", lambda c=c: c.encode(x, key), stock, c.nbytes(n, np.float32), 32 * k + entropy)  # type: ignore[misc]
    zeros = np.where(rng.random((1, n)) < 0.005, x, 0).astype(np.float32)
    few = TopK(k=n // 100)
    table.add(
        "top-k, 1 %, of 99.5 % zeros", lambda: few.encode(zeros, key),
        {"argpartition": lambda: np.argpartition(np.abs(zeros[0]), n - n // 100)[n - n // 100 :]},
    )  # fmt: skip
    chosen = few.encode(x, key)
    table.add("decode top-k, 1 %", lambda: few.decode(chosen, n, np.float32), {})
    both = TopKQuantize(k=n // 100)
    table.add("top-k, 1 %, then quantize 8 bits", lambda: both.encode(x, key), {}, both.nbytes(n, np.float32))
    spread = RandK(k=n // 100)
    table.add("rand-k, 1 %", lambda: spread.encode(x, key), {}, spread.nbytes(n, np.float32))
    sign = NormSign()
    table.add(
        "sign", lambda: sign.encode(x, key), {"packbits": lambda: np.packbits(x >= 0)}, sign.nbytes(n, np.float32), n
    )


def _largest(row: Array, k: int) -> Array:
    """The indices of the k entries of largest magnitude, by NumPy."""
    return np.argpartition(np.abs(row), len(row) - k)[len(row) - k :]


def _binary_entropy(p: float) -> float:
    return float(-p * np.log2(p) - (1 - p) * np.log2(1 - p))


def _torch() -> Any:
    """PyTorch on one thread, or None."""
    try:
        import torch
    except ImportError:
        return None
    torch.set_num_threads(1)
    return torch


class OrdinaryProcess:
    """A subprocess with default allocator settings, in which eager PyTorch quantizes n entries.

    Switching the settings in this process instead would release the pages that the next benchmark reuses.
    """

    def __init__(self, n: int) -> None:
        command = [sys.executable, "-c", f"from decentral.cli.bench import kernels; kernels.serve({n})"]
        path = {"PYTHONPATH": os.pathsep.join(sys.path)}
        self.process = subprocess.Popen(
            command, env={**os.environ, **path}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._wait()

    def quantize(self, bits: int) -> None:
        """Quantize to 4 or 8 bits, with an overhead of about 0.1 ms. Raise RuntimeError if the subprocess has exited."""
        print(bits, file=self.process.stdin, flush=True)
        self._wait()

    def end(self) -> None:
        self.process.communicate()

    def _wait(self) -> None:
        if not (self.process.stdout and self.process.stdout.readline()):
            raise RuntimeError("the subprocess that times PyTorch exited unexpectedly")


def serve(n: int) -> None:
    """Run the subprocess of `OrdinaryProcess`. It prints an empty line when it is ready, and after each request."""
    x, torch = np.random.default_rng(0).standard_normal((1, n), dtype=np.float32), _torch()
    bodies = {bits: _torch_quantize(torch, x, bits) for bits in (4, 8)}
    print(flush=True)
    for line in sys.stdin:
        bodies[int(line)]()
        print(flush=True)


def _torch_quantize(torch: Any, x: Array, bits: int) -> Callable[[], list[tuple[Any, Any]]]:
    """A call that quantizes x to 4 or 8 bits: the arithmetic of `grid` in eager PyTorch, with PyTorch's random numbers.

    It returns the scales (blocks, 1), float32, and the codes (blocks, 128 · bits), uint8, of the whole blocks and of the
    padded rest. Operations are in place where they can be. At 4 bits entries j and j + 512 of a block share a byte: each
    operation then runs along memory.
    """
    v, top = torch.from_numpy(x[0]), 2**bits - 2
    whole = v.numel() // BLOCK * BLOCK
    parts = [v[:whole].view(-1, BLOCK)] if whole else []
    if whole < v.numel():
        parts.append(torch.nn.functional.pad(v[whole:], (0, BLOCK - v.numel() + whole))[None])

    def encode(blocks: Any) -> tuple[Any, Any]:
        scale = blocks.abs().amax(dim=1, keepdim=True).clamp_(min=2.0**-110)
        levels = torch.rand(blocks.shape).add_(top / 2).addcmul_(blocks, top / 2 / scale)
        codes = levels.to(torch.uint8).clamp_(max=top)  # truncation is floor, as levels are nonnegative
        if bits == 4:
            codes = codes[:, BLOCK // 2 :].bitwise_left_shift(4).bitwise_or_(codes[:, : BLOCK // 2])
        return scale, codes

    return lambda: [encode(blocks) for blocks in parts]
