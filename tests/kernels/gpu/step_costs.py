"""Count the launches and the waits of a training step on the stand-ins, for a model with the tensors of a transformer."""

from collections import Counter
from contextlib import contextmanager
from functools import cache

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from decentral.torch import tensors
from decentral.torch.loop.core.clipping import Clipping
from decentral.torch.loop.core.listener import TrainingListener
from decentral.torch.loop.engines import gossip_buckets
from decentral.torch.loop.model import parameters
from decentral.torch.loop.optimizer import sketch
from decentral.torch.loop.optimizer.correction import Correction, Dual
from decentral.torch.loop.pairs import buckets
from tests.kernels.gpu import strict

SCALE = 4096
"""The tensors, the pieces and the buckets have so many times fewer entries than on a GPU."""
LAYER = [2048 * 2048] * 2 + [2048 * 512] * 2 + [2048 * 8192] * 3 + [2048] * 2
SIZES = [128256 * 2048, *LAYER * 16, 2048]
"""The 146 tensors of Llama 3.2 1B, with 1.24·10⁹ entries."""
WITHOUT_LAUNCH = ("empty", "lift_fresh", "_local_scalar_dense")
READS = ((torch.Tensor, "cpu"), (torch.Tensor, "tolist"), (torch, "equal"))


def scaled_model(monkeypatch):
    monkeypatch.setattr(parameters, "PIECE_ON_GPU", parameters.PIECE_ON_GPU // SCALE)
    monkeypatch.setattr(buckets, "BUCKET_ON_GPU", buckets.BUCKET_ON_GPU // SCALE)
    generator = torch.Generator().manual_seed(0)
    return torch.nn.ParameterList(torch.randn(-(-size // SCALE), generator=generator) for size in SIZES)


def scaled_gpt2(monkeypatch):
    """Return GPT-2's 148 tensors. They, the pieces and the chunks are 512 times smaller."""
    for module, name in (parameters, "PIECE_ON_GPU"), (tensors, "CHUNK"):
        monkeypatch.setattr(module, name, getattr(module, name) // 512)
    # Blocks keep their size, so the padding of the 98 short tensors adds a sixth to a part.
    monkeypatch.setattr(gossip_buckets, "BUCKET_ON_GPU", gossip_buckets.BUCKET_ON_GPU // 512 * 7 // 6)
    forget_signs(monkeypatch)
    layer = [768, 768, 768 * 2304, 2304, 768 * 768, 768, 768, 768, 768 * 3072, 3072, 768 * 3072, 768]
    sizes = [50257 * 768, 1024 * 768, *layer * 12, 768, 768]
    generator = torch.Generator().manual_seed(0)
    return torch.nn.ParameterList(torch.randn(64 + size // 512, generator=generator) for size in sizes)


def forget_signs(monkeypatch):
    for name in "_signs", "_combination":
        monkeypatch.setattr(sketch, name, cache(getattr(sketch, name).__wrapped__))


class Costs:
    """What decentral asks of the device in the hooks of the optimizer.

    Attributes:
        launches: The kernels and copies of CuPy and the operations of PyTorch, by "correction" and "exchange".
        waits: How often the CPU blocks until the main stream is done.
    """

    def __init__(self, monkeypatch):
        self.launches, self.waits = Counter(), 0
        self._part = None
        for owner, name, part in (
            (TrainingListener, "before_step", "exchange"),
            (TrainingListener, "after_step", "exchange"),
            (Clipping, "clip", "clipping"),
            (Correction, "before_step", "correction"),
            (Dual, "close_round", "correction"),
        ):
            monkeypatch.setattr(owner, name, self._within(part, getattr(owner, name)))

    def _within(self, part, function):
        def call(*arguments, **named):
            before, self._part = self._part, part
            try:
                return function(*arguments, **named)
            finally:
                self._part = before

        return call

    def _waiting(self, read):
        def call(tensor, *arguments):
            if self._part and tensor.is_cuda:
                self.waits += 1
            return read(tensor, *arguments)

        return call

    def _launch(self):
        if self._part:
            self.launches[self._part] += 1

    @contextmanager
    def counting(self, cuda):
        costs, waited = self, strict.counts["waited"] - cuda.counts["side waits"]
        fetched = strict.counts["fetched"]

        class Operations(TorchDispatchMode):
            def __torch_dispatch__(self, operation, types, arguments=(), named=None):
                if not operation.is_view and not operation.__name__.startswith(WITHOUT_LAUNCH):
                    costs._launch()
                return operation(*arguments, **(named or {}))

        cuda.on_work = self._launch
        with Operations(), pytest.MonkeyPatch.context() as patch:
            for owner, name in READS:
                patch.setattr(owner, name, self._waiting(getattr(owner, name)))
            yield
        self.waits += strict.counts["waited"] - cuda.counts["side waits"] - waited
        self.launches["to the host"] += strict.counts["fetched"] - fetched
