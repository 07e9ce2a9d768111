"""The sketch of `clip_grad_norm_` on the stand-in for a GPU."""

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")


def test_a_gpu_gets_the_sketch_of_the_cpu_with_few_launches(on_stand_in, monkeypatch):
    from decentral.torch import tensors
    from decentral.torch.loop.optimizer.sketch import sketch_of
    from tests.kernels.gpu.step_costs import Costs, forget_signs

    monkeypatch.setattr(tensors, "CHUNK", 4096)
    forget_signs(monkeypatch)
    gradient = torch.randint(-9, 9, (63 * 4096 + 5,), generator=torch.Generator().manual_seed(0)).bfloat16()
    gradients = [(77, gradient), (3, gradient[:5].float()), (10**6, gradient[:8192].view(2, -1).T)]
    expected = sketch_of(gradients)
    with on_stand_in() as cuda:
        gradients = [(start, one.to("cuda:1")) for start, one in gradients]
        costs = Costs(monkeypatch)
        with costs.counting(cuda):
            found = costs._within("clip", sketch_of)(gradients)
        assert found.tolist() == expected.tolist()
        assert 0 < costs.launches["clip"] < 64  # fewer than one per chunk
