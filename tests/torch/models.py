"""What the tests of `decentral.torch` share."""

import numpy as np
import pytest

import decentral
from decentral.launcher import launched, launched_rank

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
nn = torch.nn
RANKS, RANK = launched(), launched_rank()


def blocks(features=4, outputs=3):
    """Every tensor but the last has a multiple of 256 entries, so that blocks are the same as in a flat row."""
    return nn.Sequential(nn.Linear(features, 256), nn.Tanh(), nn.Linear(256, outputs))


def seeded(make=blocks, seed=0):
    torch.manual_seed(seed)
    return make()


def row(model):
    return torch.cat(
        [
            torch.view_as_real(p.data).flatten() if p.is_complex() else p.data.double().flatten()
            for p in model.parameters()
        ]
    )


def batch(step, shape=(8, 4), rank=RANK):
    """Inputs whose mean depends on the rank."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(1000 * step + rank)) + rank


def train(model, optimizer, steps, begin=0, loss=None):
    for step in range(begin, steps):
        optimizer.zero_grad()
        (
            loss(step) if loss else (model(batch(step).to(next(model.parameters()).dtype)) - RANK).square().mean()
        ).backward()
        optimizer.step()


def distance(model, peers):
    """The largest distance of an entry on any rank from the mean model."""
    mean = row(peers.average())
    return peers.hood.max(np.array([(row(model) - mean).abs().max().item()]))[0]


def spread(model):
    """The root mean square distance of the ranks' own weights from their mean. Call it after `peers.close`."""
    from mpi4py import MPI

    return np.linalg.norm(np.std(MPI.COMM_WORLD.allgather(row(model).numpy()), axis=0))


def duals(peers):
    """The dual variables of this rank, by parameter and optimizer."""
    return {(dual.parameter.name, label): dual.value.double() for label, dual in peers._training.correction.all()}


def joined(model, optimizer=torch.optim.AdamW, lr=0.01, **keys):
    """The optimizer and the peers of a model on a path. Unless the keys say otherwise, the method is primal-dual.

    Its mixing has momentum on a path from three ranks on.
    """
    optimizer = optimizer(model.parameters(), lr=lr)
    if not keys.keys() & {"parts", "exchange"}:
        keys = {"algorithm": "primal-dual", **keys}
    return optimizer, decentral.torch.join(model, optimizer, **{"graph": "path", **keys})
