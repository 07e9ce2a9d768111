"""The warning about idle GPUs, on two hosts."""

from types import SimpleNamespace

import pytest

from decentral.neighborhood import gpu_sharing


@pytest.mark.parametrize(
    "on_a, on_b, visible, warns",
    [(7, 1, 4, True), (4, 4, 4, False), (8, 5, 4, False), (2, 1, 4, False), (7, 1, 1, False)],
)
def test_only_sharing_beside_an_idle_gpu_warns(monkeypatch, on_a, on_b, visible, warns):
    every = [
        (host, None, visible, rank % visible) for host, ranks in (("a", on_a), ("b", on_b)) for rank in range(ranks)
    ]
    warnings = []
    monkeypatch.setattr(gpu_sharing, "log", SimpleNamespace(warning=warnings.append))
    gpu_sharing.warn_of_idle_gpus(SimpleNamespace(rank=0, allgather=lambda _: every), 0, visible)
    assert ["on a, while a GPU on b" in text for text in warnings] == [True] * warns
