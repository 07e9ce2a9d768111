"""Save a whole model after `compress`, for `test_pickles.py`.

python released_compressed_model.py FILE    # with whichever release is installed
"""

import sys

import torch
import torch.distributed as dist

import decentral.torch


def backward(model):
    """Return the gradient of the weights for a fixed batch."""
    model.zero_grad()
    model(torch.arange(64.0)[None] / 64).sum().backward()
    return model.module.weight.grad


if __name__ == "__main__":
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    layer = torch.nn.Linear(64, 2)
    torch.nn.init.ones_(layer.weight)
    compressed = decentral.torch.compress(torch.nn.parallel.DistributedDataParallel(layer), bits=3)
    backward(compressed)
    torch.save(compressed, sys.argv[1])
