"""Times of the kernels on the current GPU, beside a copy on the device and PyTorch. `decentral check --gpu` prints them."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from decentral.cli.bench.kernels import BLOCK, best_of
from decentral.compressors import Eden, NormSign, Quantize, RandK, TopK
from decentral.compressors.absolute import Absolute
from decentral.kernels import primal_dual
from decentral.kernels.devices import Device
from decentral.random import Key, Purpose

Body = Callable[[], Any]
COPY = "copy on the device"


def milliseconds(device: Device, body: Body, seconds: float) -> float:
    """The fastest call, from an idle device until it is idle again. A first call, which compiles, is not timed."""

    def finished() -> None:
        body()
        device.wait()

    finished()
    return 1e3 * best_of(seconds, {"body": finished})["body"]


def bodies(device: Device, rows: int, n: int, bits: int) -> Iterator[tuple[str, Body]]:
    """The operations on rows of n float32, by name. The copy is the first. Some are timed only for a single row."""
    rng, real = np.random.default_rng(0), np.float32
    x, y = (device.give(rng.standard_normal((rows, n), real)) for _ in range(2))
    out = device.empty((rows, n), real)
    key = Key(0, Purpose.TEST, 0, device.give(np.arange(rows)))
    yield COPY, partial(np.copyto, out, x)
    yield "random words", partial(key.words, n)
    quantize = Quantize(bits=bits, block=BLOCK)
    eden = Eden(min(bits, 4))
    for name, compressor in (
        (f"quantize, {bits} bits", quantize), (f"absolute, {bits} bits", Absolute(bits)), ("sign", NormSign()),
        (f"eden, {eden.bits} bits", eden), ("rand-k, 1 %", RandK(fraction=0.01)), ("top-k, 1 %", TopK(fraction=0.01)),
    ):  # fmt: skip
        yield f"{name}: encode", partial(compressor.encode, x, key)
        yield f"{name}: decode", partial(compressor.decode, compressor.encode(x, key), n, real)
    yield "quantize a difference", partial(quantize.encode_difference, x, y, key)
    if rows > 1:
        return
    received = np.concatenate([quantize.encode(x, key)] * 3)
    known = device.namespace.zeros((3, n), real)
    sums = device.give(np.array([0, 2])), device.give(np.array([1, 2])), device.give(np.full(2, 0.3, real))
    yield "decode and advance 3 rows", partial(quantize.advance, received, known, 1.0)
    yield "decode, advance and sum 3 rows", partial(quantize.mix, ((0, received),), n, real, known, 0.5, sums)
    yield "total of 2 rows", partial(device.total, known[:2], sums[0], out)
    yield "disagreement of 3 rows", partial(device.disagreement, known, *sums, out)
    blocks = -(-n // primal_dual.BLOCK)
    raw, gains = device.give(np.ones(blocks, real)), device.give(np.full((3, blocks), 1e-3, real))
    dual, moment = device.namespace.zeros((2, n), real)
    yield "primal-dual: correct", partial(device.correct, y[0], x[0], dual, moment, raw, 0.9, 0.99, 1.0, 0.5, 1.0, 0.0)
    yield "primal-dual: gain", partial(device.gain, np.abs(x[0]), raw, device.empty((blocks,), real), None, 1.0, 1.0)
    written = dual[None], moment[None], y
    yield "primal-dual: pull", partial(device.inner_pull, known, gains, *sums, None, *written, 0.0, False, None, 0, n)


def torch_status() -> tuple[str, str]:
    """PyTorch's version, and why it cannot be timed, or "" if it can."""
    try:
        import torch
    except (ImportError, OSError) as error:
        missing = isinstance(error, ModuleNotFoundError)
        version = "not installed" if missing else f"not importable ({type(error).__name__})"
        return version, f"PyTorch is {version}"
    version = f"{torch.__version__}, " + (f"for CUDA {torch.version.cuda}" if torch.version.cuda else "without CUDA")
    return version, "" if torch.cuda.is_available() else "this PyTorch cannot use the GPU"


def torch_bodies(device: Device, rows: int, n: int, bits: int) -> dict[str, Body]:
    """What a script would write for some of the `bodies`, by their names. It codes no indices and packs no bits.

    They run on the default stream, which PyTorch shares with CuPy.
    """
    import torch

    x = torch.randn(rows, n, device=f"cuda:{device.number}")
    k, top = TopK(fraction=0.01).kept(n), 2 ** (bits - 1) - 1

    def quantize() -> tuple[Any, Any]:
        scale = x.abs().amax(1, keepdim=True) / top
        return (x / scale + torch.rand_like(x)).floor().to(torch.int8), scale

    def largest(v: Any) -> Any:
        return torch.topk(v, k, sorted=False).indices

    (codes, scale), places = quantize(), largest(x.abs())
    values = x.gather(1, places)
    return {
        "random words": lambda: torch.empty_like(x, dtype=torch.int32).random_(),
        f"quantize, {bits} bits: encode": quantize,
        f"quantize, {bits} bits: decode": lambda: codes * scale,
        "rand-k, 1 %: encode": lambda: x.gather(1, largest(torch.rand_like(x))),
        "top-k, 1 %: encode": lambda: largest(x.abs()),
        "top-k, 1 %: decode": lambda: torch.zeros_like(x).scatter_(1, places, values),
    }
