"""The scenarios of `test_agents.py`, which name them on the command line. Each agent has two ranks."""

import runpy
import sys
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.errors import ConfigError

decentral.torch.init_process_group()
RANK, RANKS = torch.distributed.get_rank(), torch.distributed.get_world_size()
MESH = init_device_mesh("cpu", (RANKS // 2, 2), mesh_dim_names=("agent", "shard"))


def network():
    """Its 7, 5 and 1 rows give shards of unequal size, and an empty one. It has a frozen layer and tied weights."""
    torch.manual_seed(0)
    layers = [torch.nn.Linear(*sizes) for sizes in ((6, 7), (7, 7), (7, 7), (7, 5), (5, 1))]
    layers[0].requires_grad_(False)
    layers[2].weight = layers[1].weight
    return torch.nn.Sequential(layers[0], layers[1], torch.nn.Tanh(), *layers[2:])


def sharded(mesh=MESH["shard"]):
    model = network()
    fully_shard(model[0], mesh=mesh)
    fully_shard(model[4], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def replicated():
    return DistributedDataParallel(network(), process_group=MESH["shard"].get_group())


def batch(rank, step):
    """Each rank has a target of its own, so the optimum is that of all data only if the correction works."""
    x = torch.randn(8, 6, generator=torch.Generator().manual_seed(1000 * step + rank))
    return x, x[:, :1] + rank


def begin(model, **keys):
    """Without keys, the method is one whose average and norm are exact."""
    keys = keys or {"algorithm": "pairs"}
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    return model, optimizer, decentral.torch.join(model, optimizer, **keys)


def train(model, optimizer, steps, ranks=(RANK,)):
    for step in steps:
        x, y = map(torch.cat, zip(*(batch(rank, step) for rank in ranks), strict=True))
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()


def whole(model):
    values = [t.detach() for t in (*model.parameters(), *model.buffers())]
    return torch.cat([(t.full_tensor() if isinstance(t, DTensor) else t).flatten() for t in values])


def of_all_ranks(vector):
    every = [torch.empty_like(vector) for _ in range(RANKS)]
    torch.distributed.all_gather(every, vector)
    return torch.stack(every)


def loss_on_all_data(model):
    x, y = map(torch.cat, zip(*(batch(rank, 10**4 + k) for rank in range(RANKS) for k in range(8)), strict=True))
    with torch.no_grad():
        return torch.nn.functional.mse_loss(model(x), y).item()


def loss_of_all_reduce(ranks):
    """Return the loss on all data after 30 steps on the data of these ranks."""
    model = network()
    train(model, torch.optim.AdamW(model.parameters(), lr=0.05), range(30), ranks)
    return loss_on_all_data(model)


@contextmanager
def without_gathering():
    refused = mock.Mock(side_effect=AssertionError("the model was gathered"))
    with (
        mock.patch.object(DTensor, "redistribute", refused),
        mock.patch.object(torch.distributed, "all_gather_into_tensor", refused),
    ):
        yield


def check_training(make, folder):
    model, optimizer, peers = begin(make())
    assert (peers.rank, peers.ranks, peers.agent, peers.agents) == (RANK, RANKS, RANK // 2, RANKS // 2)
    assert peers.mean(RANK) == (RANKS - 1) / 2
    train(model, optimizer, range(25))
    loss_on_all_data(model)  # FSDP leaves the root gathered
    with without_gathering():
        peers.save(folder, optimizer, done=25)
        mean = peers.average()
    models = of_all_ranks(whole(model))
    assert torch.equal(models[0::2], models[1::2])
    torch.testing.assert_close(whole(mean), models.mean(dim=0))
    with peers.averaged():
        assert loss_on_all_data(model) == loss_on_all_data(mean)
    torch.save(whole(mean), f"{folder}-mean-{RANK}.pt")
    train(model, optimizer, range(25, 30))
    end = whole(model)
    own_loss = loss_on_all_data(model)
    peers.close()

    together = loss_of_all_reduce(range(RANKS))
    alone = loss_of_all_reduce([0, 1])
    assert loss_on_all_data(model) < 1.1 * together < alone
    # At a constant learning rate, the agents' own models scatter around the mean.
    assert own_loss - together < 0.25 * (alone - together), (own_loss, together, alone)

    model, optimizer, peers = begin(make())
    loss_on_all_data(model)
    with without_gathering():
        assert peers.resume(folder, optimizer) == 25
    train(model, optimizer, range(25, 30))
    assert torch.equal(whole(model), end)
    peers.close()


def fsdp():
    check_training(sharded, f"fsdp{RANKS}")
    assert len(list(Path(f"fsdp{RANKS}").glob("frozen-*"))) == 2  # one for each shard


def ddp():
    check_training(replicated, f"ddp{RANKS}")
    assert len(list(Path(f"ddp{RANKS}").glob("frozen-*"))) == 1


def more_agents():
    for make, folder in (sharded, "fsdp4"), (replicated, "ddp4"):
        model, optimizer, peers = begin(make())
        assert peers.resume(folder, optimizer) == 25
        torch.testing.assert_close(whole(model), torch.load(f"{folder}-mean-0.pt"))
        before = loss_on_all_data(model)
        train(model, optimizer, range(25, 35))
        assert loss_on_all_data(peers.average()) < before
        assert loss_on_all_data(model) < before  # alone, agent 0 would move away from the new data
        peers.close()


def other_methods():
    overlap = {"algorithm": "primal-dual", "overlap": True}
    for keys in (
        {"algorithm": "pairs", "delay": True},
        {"graph": "ring"},
        {"exchange": "mean"},
        overlap,
        {"algorithm": "lead"},
    ):
        model, optimizer, peers = begin(sharded(), **keys)
        start = whole(model)
        train(model, optimizer, range(10))
        models = of_all_ranks(whole(model))
        assert (models[0] - models[2]).norm() < 0.7 * (models[0] - start).norm(), keys
        mean = (models[0] + models[2]) / 2
        lag = (whole(peers.average()) - mean).norm() / (start - mean).norm()
        assert lag < 0.3 and (lag > 1e-3) == ("exchange" in keys), keys
        peers.load_state_dict(peers.state_dict())
        peers.close()


def unequal_steps():
    for keys in {}, {"algorithm": "primal-dual"}, {"exchange": "mean"}:
        model, optimizer, peers = begin(sharded(), **keys)
        train(model, optimizer, range(3 if peers.agent else 6))
        own = whole(model)
        assert peers.mean(peers.agent) == 0.5 and peers.steps == 6
        assert torch.equal(whole(model), own)
        train(model, optimizer, range(6, 8))
        peers.close()


def mistakes():
    with pytest.raises(ConfigError, match="need agents of one rank, and here 2 ranks share a model"):
        begin(sharded(), patience=1.5)
    model, optimizer, peers = begin(sharded(MESH))
    with pytest.raises(ConfigError, match="the saved model has 2 shards, and this one has 4"):
        peers.resume("fsdp4", optimizer)
    peers.close()
    model, optimizer, peers = begin(sharded())
    train(model, optimizer, range(2), ranks=[0])
    peers.close()
    begin(torch.nn.ModuleDict({"net": sharded(), "extra": torch.nn.Linear(1, 1)}))[2].close()


def clipping():
    """A sketch of so small a model is exact."""
    reference = network()
    train(reference, torch.optim.SGD(reference.parameters(), lr=0), [0], range(RANKS))
    wanted = torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.1)
    for make in (sharded, replicated):
        model, _, peers = begin(make())
        x, y = batch(RANK, 0)
        torch.nn.functional.mse_loss(model(x), y).backward()
        torch.testing.assert_close(peers.clip_grad_norm_(model.parameters(), 0.1), wanted)
        assert peers.clip_grad_norm_(model.parameters(), 1).item() == pytest.approx(0.1, rel=1e-4)
        peers.close()


class DividedSGD(torch.optim.Optimizer):
    """As in a distributed Muon, each rank updates some parameters and sends them to the others."""

    def step(self):
        for number, p in enumerate(p for p in self.param_groups[0]["params"] if p.requires_grad):
            if number % RANKS == RANK:
                self.state[p]["momentum"] = p.grad.clone()
                p.data -= 0.1 * p.grad
            torch.distributed.broadcast(p.data, number % RANKS)


def sharded_optimizers():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = network()
    with pytest.raises(ConfigError, match=r"ZeroRedundancyOptimizer updates each parameter on one rank.*compress"):
        decentral.torch.join(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW))
    optimizer = DividedSGD(model.parameters(), {"lr": 0.1})
    with mock.patch("decentral.torch.loop.core.training.Training.warning") as warning:
        with decentral.torch.join(model, optimizer), pytest.raises(ConfigError, match="DividedSGD updates each"):
            train(model, optimizer, [0])
        decentral.torch.join(model, torch.optim.AdamW(list(model.parameters())[2 + RANK :: RANKS])).close()
    assert "each rank's optimizer has other parameters" in warning.call_args.args[0]


def example():
    """The mean model that the example exports loads without sharding, and has learned."""
    script = str(Path(__file__).parents[2] / "launch" / "examples" / "fsdp.py")
    arguments = mock.patch.object(sys, "argv", [script, "--shards", "2", "--steps", "20"])
    with arguments, redirect_stdout(None), mock.patch.object(torch.distributed, "destroy_process_group"):
        found = runpy.run_path(script)
    weight = found["model"][0].weight.full_tensor()
    state = {"0.weight": torch.zeros_like(weight)}
    found["dcp"].load(state, checkpoint_id="runs/fsdp/mean")
    assert torch.equal(state["0.weight"], weight) and found["mean_loss"] < 1


for scenario in sys.argv[1:]:
    globals()[scenario]()
    if RANK == 0:
        print(scenario, flush=True)
torch.distributed.destroy_process_group()
