"""The scenarios of `test_host_agents.py`, which names them on the command line. Rank r is on the host r mod `HOSTS`."""

import random
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.torch.loop.ranks.job import the_job
from decentral.torch.loop.ranks.siblings import Siblings
from tests.all_cases import repetitions
from tests.torch.models import RANK, RANKS, row

HOSTS = RANKS // 2
WORLD = Ranks.start()
OPTIMIZERS = {
    "AdamW": partial(torch.optim.AdamW, lr=0.01),
    "fused": partial(torch.optim.AdamW, lr=0.01, fused=True),
    "SGD": partial(torch.optim.SGD, lr=0.02, momentum=0.5),
    "Adafactor": torch.optim.Adafactor,
}


@contextmanager
def on_host(number):
    the_job()._lanes = {}
    with mock.patch.object(Ranks, "hosts", lambda ranks: ranks.all_gather(f"host{number}")):
        yield


class Network(nn.Module):
    """Only the second rank of a host uses `rare`, and nothing uses `unused`."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 150), nn.Tanh(), nn.Linear(150, 150), nn.Linear(150, 1))
        self.rare = nn.Parameter(torch.ones(3))
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, rank, step):
        x = torch.randn(4, 6, generator=torch.Generator().manual_seed(1000 * step + rank)).double()
        loss = (self.layers(x) - x[:, :1] - rank).square().mean()
        if rank >= HOSTS:
            loss = loss + self.rare.square().sum()
        return loss


def network(seed=0):
    torch.manual_seed(seed)
    return Network().double()


@dataclass
class Loop:
    optimizer: str = "AdamW"
    accumulates: int = 1
    clips: bool = False
    scales: bool = False

    def train(self, model, optimizer, steps, ranks, clip):
        """With a scaler, the last rank overflows in step 2."""
        scaler = torch.amp.GradScaler("cpu", enabled=self.scales)
        for step in steps:
            optimizer.zero_grad()
            for batch in range(self.accumulates):
                loss = sum(model(rank, 10 * step + batch) for rank in ranks) / len(ranks)
                if self.scales and step == 2 and RANKS - 1 in ranks:
                    loss = loss * torch.inf
                scaler.scale(loss).backward()
            if self.clips:
                scaler.unscale_(optimizer)
                clip(model.parameters(), 2.0)
            scaler.step(optimizer)
            scaler.update()


def draw_loop(rng):
    return Loop(rng.choice(list(OPTIMIZERS)), rng.choice([1, 3]), rng.random() < 0.6, rng.random() < 0.5)


def one_host_is_a_plain_loop():
    for seed in range(repetitions(5, 8)):
        loop = draw_loop(random.Random(seed))
        plain = network()
        loop.train(
            plain, OPTIMIZERS[loop.optimizer](plain.parameters()), range(4), range(RANKS), nn.utils.clip_grad_norm_
        )
        model = network(seed=RANK)
        optimizer = OPTIMIZERS[loop.optimizer](model.parameters())
        counting = mock.patch.object(Siblings, "average", autospec=True, side_effect=Siblings.average)
        with on_host(0), decentral.torch.join(model, optimizer, parts=2, agent="host") as peers, counting as average:
            loop.train(model, optimizer, range(4), [RANK], peers.clip_grad_norm_)
        assert average.call_count == 4, loop
        torch.testing.assert_close(row(model), row(plain), msg=str(loop))


def story(loop, keys, ranks, folder=None):
    """Train with unequal numbers of steps, an evaluation and a rollback. Return the models seen, and the bytes sent."""

    def begin():
        model = network()
        optimizer = OPTIMIZERS[loop.optimizer](model.parameters())
        return model, optimizer, decentral.torch.join(model, optimizer, agent="host", **keys)

    model, optimizer, peers = begin()
    assert (peers.agent, peers.agents) == (RANK % HOSTS, HOSTS)
    loop.train(model, optimizer, range(7 if peers.agent else 4), ranks, peers.clip_grad_norm_)
    mean = peers.average()
    sent = peers.mean(peers.metrics()["bytes_sent"])
    if folder:
        peers.save(folder, optimizer)
        peers.close(average=False)
        model, optimizer, peers = begin()
        peers.resume(folder, optimizer)
    loop.train(model, optimizer, range(7, 11), ranks, peers.clip_grad_norm_)
    seen = [row(mean), row(model)]
    model.load_state_dict(mean.state_dict())
    loop.train(model, optimizer, range(11, 14), ranks, peers.clip_grad_norm_)
    seen.append(row(model))
    peers.close()
    return torch.cat([*seen, row(model)]), sent


def two_ranks_are_one_with_both_batches():
    """In the reference, each lane is a training of its own with the batches of whole hosts."""
    exact = {"parts": 3, "compressor": "identity", "exchange": "neighbors"}
    methods = [
        exact | {"graph": "path"},
        exact | {"delay": 2},
        exact | {"exchange": "mean", "delay": 3, "outer_momentum": 0.3},
        exact | {"delay": False, "overlap": True, "every": 2},
        {"algorithm": "pairs"},
        {"algorithm": "pairs", "delay": True},
    ]
    for seed in [0, 2, 3, 5, 1, 4][: repetitions(4, 6)]:
        keys = methods[seed]
        loop = draw_loop(random.Random(seed))
        with on_host(RANK % HOSTS):
            with mock.patch("decentral.torch.loop.core.training.Siblings", lambda *_: Siblings()):
                expected, whole = story(loop, keys, [RANK % HOSTS, RANK % HOSTS + HOSTS])
            found, sent = story(loop, keys, [RANK])
            resumed, _ = story(loop, keys, [RANK], f"state{seed}")
        torch.testing.assert_close(found, expected, msg=f"{loop} {keys} {(found - expected).abs().max()}")
        assert torch.equal(resumed, found), (loop, keys)
        assert len(set(WORLD.all_gather(found.numpy().tobytes()))) == HOSTS
        assert "parts" not in keys or sent < 0.6 * whole, (keys, sent, whole)  # A mean pads 16 blocks to 18.


def clipping_waits_for_no_other_host():
    model = network()
    optimizer = torch.optim.AdamW(model.parameters())
    with on_host(RANK % HOSTS), decentral.torch.join(model, optimizer, parts=2, agent="host") as peers:
        Loop(clips=True).train(model, optimizer, range(2), [RANK], peers.clip_grad_norm_)
        if peers.agent == 0:
            assert peers.clip_grad_norm_(model.parameters(), 1.0) > 0
        WORLD.all_gather(None)


def ddp_on_a_subgroup_divides_its_bytes():
    """Agents that span hosts divide nothing, so their state is like one of release 0.10.0."""
    decentral.torch.init_process_group()
    group, _ = torch.distributed.new_subgroups_by_enumeration([[host, host + HOSTS] for host in range(HOSTS)])
    for keys in {"algorithm": "pairs"}, {"parts": 2, "compressor": "identity", "graph": "ring"}:
        ends, sent = [], []
        state = None
        for host in RANK, RANK % HOSTS:
            model = DistributedDataParallel(network(), process_group=group, find_unused_parameters=True)
            optimizer = torch.optim.AdamW(model.parameters())
            with on_host(host), decentral.torch.join(model, optimizer, **keys) as peers:
                Loop().train(model, optimizer, range(3), [RANK], None)
                state = state or peers.state_dict()
                peers.state_dict()
                peers.load_state_dict(state)
                Loop().train(model, optimizer, range(3, 8), [RANK], None)
                sent.append(peers.mean(peers.metrics()["bytes_sent"]))
                peers.close(average=False)
            ends.append(row(model))
        assert torch.equal(*ends), keys
        assert sent[1] < 0.7 * sent[0], (keys, sent)
    torch.distributed.destroy_process_group()


def mistakes():
    model = network()
    join = partial(decentral.torch.join, model, torch.optim.AdamW(model.parameters()))
    with on_host(min(RANK, 1)), pytest.raises(ConfigError, match=f"host0 has 1 and host1 has {RANKS - 1}"):
        join(agent="host")
    with on_host(RANK % HOSTS):
        for keys, message in (
            ({"agent": "hosts"}, 'did you mean "host"'),
            ({"agent": "host", "algorithm": "lead"}, "inside your optimizer"),
            ({"agent": "host", "patience": 2}, "agents of one rank"),
            ({"agent": "host" if RANK else None}, "give all ranks the same"),
        ):
            with pytest.raises(ConfigError, match=message):
                join(**keys)
        for _ in range(2):
            join(parts=2).close()


if __name__ == "__main__":
    for scenario in sys.argv[1:]:
        globals()[scenario]()
        if RANK == 0:
            print(scenario, flush=True)
