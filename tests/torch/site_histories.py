"""Seeded histories of sites with private disks, on four ranks. The oracle is a plain record of what was saved.

DECENTRAL_SITE_HISTORIES=COUNT:SEED draws more. A job runs on the first ranks, and each works in the folder of its disk.
"""

import os
import random
import shutil
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import numpy as np
import torch

import decentral
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.saving import storage
from tests.all_cases import repetitions

world = Ranks.start()
JOBS = {size: Job(world.subset(world.rank < size)) for size in (1, 2, 3, 4)}
METHODS = [{"parts": 2, "exchange": "mean", "delay": 2}, {"parts": 2}, {"algorithm": "pairs"}]


class Loader:
    def __init__(self, disk):
        self.state = {"disk": disk, "batches": 0}

    def __iter__(self):
        self.state["batches"] += 1
        yield torch.randn(4, 24) + ord(self.state["disk"]) % 4

    def state_dict(self):
        return dict(self.state)

    def load_state_dict(self, state):
        self.state = state


def job(disks, keys, end, allow_missing=False, killed=""):
    """Resume, train up to a step, and save. The save is interrupted before the disks `killed` have written."""
    seen = None
    if world.rank < len(disks):
        with mock.patch("decentral.torch.loop.peers.the_job", return_value=JOBS[len(disks)]):
            seen = train(disks[world.rank], keys, end, allow_missing, killed)
    return dict(zip(disks, world.all_gather(seen), strict=False))


def train(disk, keys, end, allow_missing, killed):
    torch.manual_seed(ord(disk))
    model = torch.nn.Linear(24, 24).double()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    others = optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99), Loader(disk)
    with decentral.torch.join(model, optimizer, **keys) as peers, ExitStack() as stack:
        stack.callback(peers.close, average=False)
        try:
            first = peers.resume(disk, *others, allow_missing=allow_missing)
        except ConfigError as error:
            assert "allow_missing=True" in str(error)
            return None
        assert peers.steps == others[1].last_epoch == optimizer.state[model.bias].get("step", 0) == first
        assert others[2].state["disk"] == disk
        seen = {"first": first, "start": model.bias.tolist(), "site": peers.site, "batches": others[2].state["batches"]}
        for _ in range(first, end):
            optimizer.zero_grad()
            model(next(iter(others[2])).double()).square().mean().backward()
            optimizer.step()
            others[1].step()
        if killed:
            stack.enter_context(suppress(ConfigError))
            stack.enter_context(mock.patch.object(Path, "unlink"))
        if disk in killed:
            stack.enter_context(mock.patch.object(storage, "write", side_effect=ConfigError("killed")))
        peers.save(disk, *others, done=end)
    return seen | {"end": model.bias.tolist(), "saved_batches": others[2].state["batches"]}


def once(action, *arguments):
    world.comm.Barrier()
    if world.rank == 0:
        action(*arguments)
    world.comm.Barrier()


def replace(target, source=None):
    shutil.rmtree(target, ignore_errors=True)
    if source and Path(source).exists():
        shutil.copytree(source, target)


def clear():
    for folder in Path().iterdir():
        replace(folder)


def contents():
    return {path: path.read_bytes() for path in Path().rglob("*.pt")}


@dataclass
class Save:
    seen: dict
    is_finished: bool


def check(seen, saves, held, allow_missing):
    """Compare a resume with the record, in which `held` has the steps of the saves on each disk. Name the outcome."""
    known = {step for disk in seen for step in held[disk]}
    holders = {step: [disk for disk in seen if step in held[disk]] for step in known}
    complete = {step for step in known if len(holders[step]) == len(saves[step].seen)}
    if None in seen.values():
        assert not allow_missing and max(known) not in complete
        oldest = {min(held[disk]) for disk in seen if held[disk]}
        assert len(oldest) > 1 or not oldest <= complete
        return "refused"
    (first,) = {one["first"] for one in seen.values()}
    assert len({one["site"] for one in seen.values()}) == len(seen)
    if not known:
        assert first == 0
        return "new"
    assert first >= max((step for step in known if saves[step].is_finished), default=1)
    assert first in complete or allow_missing
    saved = saves[first].seen
    is_exact = first in complete and saved.keys() == seen.keys()
    for disk, one in seen.items():
        sources = [disk] if is_exact else holders[first]
        np.testing.assert_allclose(one["start"], np.mean([saved[d]["end"] for d in sources], axis=0), rtol=1e-12)
        if disk in holders[first]:
            assert (one["site"], one["batches"]) == (saved[disk]["site"], saved[disk]["saved_batches"])
    return "exact" if is_exact else "mean"


def history(seed):
    draw = random.Random(seed)
    once(clear)
    saves, held, backups = {}, {disk: set() for disk in "abcde"}, {}
    disks = list("abc")
    for end in range(3, 30, 3):
        allow_missing = draw.random() < 0.6
        killed = draw.choice(["", "", "", draw.choice(disks)])
        before = contents()
        world.comm.Barrier()
        seen = job(disks, METHODS[seed % len(METHODS)], end, allow_missing, killed)
        outcome = check(seen, saves, held, allow_missing)
        yield outcome
        if outcome == "refused":
            assert contents() == before
        else:
            saves[end] = Save(seen, is_finished=not killed)
            for disk in set(disks) - {killed}:
                held[disk] = {end} | (held[disk] if killed else set())
                assert {int(path.name.split("-")[0]) for path in Path(disk).glob("*.pt")} == held[disk]
        disk = draw.choice(disks)
        event = draw.choice(["swap", "leave", "other sites", "empty", "stale", "stale"])
        if event == "swap":
            draw.shuffle(disks)
        elif event == "leave" and len(disks) > 1:
            disks.remove(disk)
        elif event == "other sites":
            disks = draw.sample("abcde", draw.randint(2, 4))
        elif event == "empty":
            once(replace, disk)
            held[disk] = set()
        elif disk in backups:
            once(replace, disk, f"old-{disk}")
            held[disk] = backups[disk]
        else:
            for disk in disks:
                once(replace, f"old-{disk}", disk)
                backups[disk] = held[disk]


def swapped_sites_have_the_bits_of_an_undisturbed_training(keys):
    once(clear)
    whole = job("abcd", keys, 9)
    once(clear)
    job("abcd", keys, 3)
    job("cabd", keys, 6)
    assert all(one["end"] == whole[disk]["end"] for disk, one in job("dbac", keys, 9).items()), keys


def the_last_state_of_all_sites_is_kept():
    once(clear)
    saved = job("abc", {}, 3)
    for disks, end in ("bc", 6), ("b", 7), ("cba", 9), ("ca", 9):
        if disks == "ca":
            for disk in "abc":
                once(replace, disk.upper(), f"{disk}/all-sites")
        seen = job(disks, {}, end, allow_missing=True)
        assert [one["site"] for one in seen.values()] == ["abc".index(disk) for disk in disks]
    for disk in "abc":
        once(replace, disk, disk.upper())
    assert all(one["start"] == saved[disk]["end"] for disk, one in job("abc", {}, 3).items())


if __name__ == "__main__":
    for keys in METHODS:
        swapped_sites_have_the_bits_of_an_undisturbed_training(keys)
    the_last_state_of_all_sites_is_kept()
    count, first_seed = map(int, os.environ.get("DECENTRAL_SITE_HISTORIES", f"{repetitions(3, 6)}:0").split(":"))
    outcomes = Counter(outcome for seed in range(first_seed, first_seed + count) for outcome in history(seed))
    assert outcomes.keys() == {"new", "refused", "exact", "mean"}, outcomes
    if world.rank == 0:
        print(outcomes)
