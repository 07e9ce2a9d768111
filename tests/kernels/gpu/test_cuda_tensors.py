"""The stand-in for CUDA tensors refuses what PyTorch refuses on a GPU."""

from copy import deepcopy

import numpy as np
import pytest

from decentral.kernels import gpu
from tests.torch.models import batch, seeded, torch

DEVICE = torch.device("cuda:1")


def test_results_stay_on_the_device(on_stand_in):
    host = torch.ones(3, requires_grad=True)
    with on_stand_in():
        x = host.to(DEVICE)
        results = [x[1:], x[torch.tensor([0])], x * torch.tensor(2.0), x.sum(), x.double(), x.new_zeros(2)]
        results += [deepcopy(x.detach()), torch.empty_like(x).copy_(host), torch.zeros(2, device=x.device)]
        assert {(t.device, t.is_cuda) for t in results} == {(DEVICE, True)}
        x[1:].sum().backward()
        assert host.grad.numpy().tolist() == [0, 1, 1]
        assert x.cpu().data_ptr() != x.data_ptr()
    assert not x.is_cuda


def test_mixed_devices_and_implicit_transfers_fail(on_stand_in):
    with on_stand_in():
        x = torch.ones(3, device=DEVICE)
        for other in torch.ones(3), torch.from_numpy(np.ones(3)), x.cpu(), x.cuda(), x.sum().cuda():
            with pytest.raises(RuntimeError, match="same device"):
                x + other
        with pytest.raises(RuntimeError, match="same device"):
            torch.zeros(()).add_(x.sum())
        for convert in torch.Tensor.numpy, np.asarray:
            with pytest.raises(TypeError, match="can't convert cuda:1"):
                convert(x)
        with pytest.raises(TypeError, match="CPU"):
            gpu.cupy().from_dlpack(x.cpu())


def test_a_hook_of_ddp_gets_its_bucket_on_the_device(on_stand_in):
    seen = []

    def hook(state, bucket):
        buffer = bucket.buffer()
        seen.append(buffer.device)
        with pytest.raises(RuntimeError, match="same device"):
            buffer + buffer.cpu()
        future = torch.futures.Future()
        future.set_result(torch.full(buffer.shape, 7.0, device=buffer.device))
        return future

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        with on_stand_in():
            model = torch.nn.parallel.DistributedDataParallel(seeded().to(DEVICE))
            model.register_comm_hook(None, hook)
            for step in range(3):  # DDP rebuilds its buckets in the second step.
                model.zero_grad()
                model(batch(step).to(DEVICE)).sum().backward()
            assert seen == [DEVICE] * 3
            assert all(p.grad.is_cuda and (p.grad == 7).all() for p in model.parameters())
    finally:
        torch.distributed.destroy_process_group()
