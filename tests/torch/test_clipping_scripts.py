"""Drawn scripts that clip, against one process that clips the pooled gradients with NumPy.

With `parts` the other ranks' gradients are a few steps old, so each rank's gradient stays the same up to a little noise.
A sketch has a standard error of 2.2 %, and the tolerance is 4.5 times that. The seeds are fixed.
"""

import math
import random
from dataclasses import dataclass

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from tests.torch.models import RANK, RANKS, nn, torch

pytestmark = pytest.mark.mpi
WAITING = {"algorithm": "pairs"}
PARTS = {"algorithm": "lt-admm-cc-inner", "compressor": "eden:2", "exchange": "mean", "parts": 2, "delay": 2}
RING = {"algorithm": "lt-admm-cc-inner", "compressor": "eden:4", "parts": 2, "delay": True}
SIZE, LIMIT = 1024, 0.5
SETTLED = 4 * RANKS
"""By this step, the sketches of all ranks have arrived."""
STEPS = SETTLED + 10
BODY, HEADS = [0, 1], [2, 3, 4]
GROUPS = {"whole": [BODY + HEADS], "two": [BODY, HEADS], "each head": [BODY, [2], [3], [4]]}


@dataclass
class Script:
    keys: dict
    groups: list
    style: str
    is_filtered: bool
    passes: int
    sets_to_none: bool
    logs: dict
    bad_ranks: dict
    raises: bool

    @classmethod
    def drawn(cls, seed):
        draw = random.Random(seed)
        bad_steps = draw.sample(range(SETTLED, STEPS - 4), draw.choice([0, 1, 2]))
        logs = [(BODY + HEADS, 1e9), (BODY + HEADS, math.inf), (BODY[:1], 1e9)]
        return cls(
            keys=[WAITING, PARTS, RING][seed % 3],
            groups=GROUPS[draw.choice(list(GROUPS))],
            style=draw.choice(["pytorch", "peers", "two calls"]),
            is_filtered=draw.random() < 0.6,
            passes=draw.choice([1, 3]),
            sets_to_none=draw.random() < 0.7,
            logs={step: draw.choice(logs) for step in range(STEPS) if draw.random() < 0.3},
            bad_ranks={step: draw.choice([[0], [RANKS - 1], list(range(RANKS))]) for step in bad_steps},
            raises=draw.random() < 0.5,
        )


def gradient_of(rank, step):
    """Return a row for each parameter. Of the heads, a rank trains only one."""
    rows = np.random.default_rng(rank).normal(size=(5, SIZE)) + np.random.default_rng(99).normal(size=(5, SIZE))
    rows += 0.02 * np.random.default_rng([rank, step]).normal(size=(5, SIZE))
    rows[[head for head in HEADS if head != HEADS[rank % 3]]] = 0
    return rows * np.array([1, 0.5, 2, 1, 3])[:, None]


def clip(script, peers, parameters):
    if script.style == "peers":
        return peers.clip_grad_norm_(parameters, LIMIT)
    if script.style == "pytorch":
        return nn.utils.clip_grad_norm_(parameters, LIMIT, error_if_nonfinite=script.raises)
    norm = nn.utils.get_total_norm([p.grad for p in parameters if p.grad is not None])
    nn.utils.clip_grads_with_norm_(parameters, LIMIT, norm)
    return norm


def run(script):
    """Return for each step the norms of the calls and the clipped gradient, or None if the script has skipped it."""
    model = nn.ParameterList(torch.zeros(SIZE) for _ in range(5))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)

    def listed(numbers):
        return [model[k] for k in numbers if model[k].grad is not None or not script.is_filtered]

    record = []
    with decentral.torch.join(model, optimizer, timeout=30, **script.keys) as peers:
        for step in range(STEPS):
            rows = torch.from_numpy(gradient_of(RANK, step)).float()
            if RANK in script.bad_ranks.get(step, ()):
                rows[0, 0] = math.nan
            optimizer.zero_grad(set_to_none=script.sets_to_none)
            for _ in range(script.passes):
                (sum(p @ row for p, row in zip(model, rows, strict=True) if row.any()) / script.passes).backward()
            try:
                norms = [float(clip(script, peers, listed(group))) for group in script.groups]
            except RuntimeError:
                norms = [math.inf]
            if not all(map(math.isfinite, norms)):
                record.append(None)
                continue
            if step in script.logs and step not in script.bad_ranks:
                numbers, limit = script.logs[step]
                norms.append(float(nn.utils.clip_grad_norm_(listed(numbers), limit)))
            record.append((norms, np.array([np.zeros(SIZE) if p.grad is None else p.grad.numpy() for p in model])))
            optimizer.step()
        steps = peers.steps
    return record, steps


def pooled(script, step):
    mean = np.mean([gradient_of(rank, step) for rank in range(RANKS)], axis=0)
    norms = [np.linalg.norm(mean[group]) for group in script.groups]
    for group, norm in zip(script.groups, norms, strict=True):
        mean[group] *= LIMIT / max(norm, LIMIT)
    if step in script.logs:
        norms.append(np.linalg.norm(mean[script.logs[step][0]]))
    return norms, mean


@pytest.mark.parametrize("seed", range(24))
def test_a_drawn_script_clips_as_one_process_does(seed):
    script = Script.drawn(seed)
    records, steps = zip(*Ranks.start().all_gather(run(script)), strict=True)
    assert len(set(steps)) == 1, script
    for step in range(0 if script.keys is WAITING else SETTLED, STEPS):
        found = [record[step] for record in records]
        skipping = script.bad_ranks.get(step, [])
        if skipping and script.keys is WAITING:
            skipping = list(range(RANKS))
        assert [rank for rank in range(RANKS) if found[rank] is None] == skipping, (step, script)
        if skipping:
            continue
        norms, mean = pooled(script, step)
        assert [of_rank for of_rank, _ in found] == [found[0][0]] * RANKS, (step, script)
        assert found[0][0] == pytest.approx(norms, rel=0.1), (step, script)
        clipped = np.mean([gradient for _, gradient in found], axis=0)
        for group in script.groups:
            assert np.linalg.norm(clipped[group] - mean[group]) <= 0.1 * np.linalg.norm(mean[group]), (step, script)


def clip_as_advised(parameters, limit):
    gradients = [p.grad for p in parameters]
    factor = limit / nn.utils.get_total_norm(gradients).clamp(min=limit)
    for gradient in gradients:
        gradient.mul_(factor)


def private_step(model, optimizer, clip, sets_to_none=True):
    """Return the norms of the samples' clipped gradients."""
    clipped = []
    for sample in 3 * torch.randn(4, SIZE, generator=torch.Generator().manual_seed(RANK)):
        optimizer.zero_grad(set_to_none=sets_to_none)
        (model[0] @ sample).backward()
        clip(list(model), 1.0)
        clipped.append(model[0].grad.clone())
    model[0].grad.data.copy_(sum(clipped) / 4)
    optimizer.step()
    return [gradient.norm().item() for gradient in clipped]


@pytest.mark.parametrize("keys", [WAITING, PARTS, {"agent": "host"}], ids=["waiting", "parts", "host"])
@pytest.mark.parametrize("how", ["pytorch", "in place", "peers", "later"])
def test_clipping_each_sample_is_refused_before_its_step(keys, how):
    model = nn.ParameterList([torch.zeros(SIZE)])
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with decentral.torch.join(model, optimizer, **keys) as peers:
        if how == "later":
            assert private_step(model, optimizer, clip_as_advised) == pytest.approx([1] * 4)
        clip = peers.clip_grad_norm_ if how == "peers" else nn.utils.clip_grad_norm_
        with pytest.raises(ConfigError, match="DP-SGD.*get_total_norm"):
            private_step(model, optimizer, clip, sets_to_none=how != "in place")
        assert peers.steps == (how == "later")


@pytest.mark.parametrize("keys", [WAITING, PARTS], ids=["waiting", "parts"])
def test_clipping_after_each_accumulated_pass_is_that_of_one_process(keys):
    def last_norms(ranks, model):
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        peers = ranks == [RANK] and decentral.torch.join(model, optimizer, **keys)
        for step in range(STEPS):
            optimizer.zero_grad()
            norms = []
            for row in 0, 1:
                mean = np.mean([gradient_of(rank, step)[row] for rank in ranks], axis=0)
                (model[0] @ torch.from_numpy(mean).float()).backward()
                norms.append(nn.utils.clip_grad_norm_(model.parameters(), LIMIT).item())
            optimizer.step()
        if peers:
            peers.close()
        return norms

    wanted = last_norms(list(range(RANKS)), nn.ParameterList([torch.zeros(SIZE)]))
    assert last_norms([RANK], nn.ParameterList([torch.zeros(SIZE)])) == pytest.approx(wanted, rel=0.1)


@pytest.mark.parametrize("keys", [WAITING, PARTS], ids=["waiting", "parts"])
def test_one_rank_may_log_the_norm_before_and_after_clipping(keys):
    model = nn.ParameterList([torch.zeros(SIZE)])
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with decentral.torch.join(model, optimizer, timeout=20, **keys):
        for _ in range(6):
            model[0].grad = torch.full((SIZE,), 1.0 + RANK)
            if RANK == 0:
                assert nn.utils.get_total_norm([model[0].grad]) == 32
            nn.utils.clip_grad_norm_(model.parameters(), LIMIT)
            if RANK == 0:
                assert nn.utils.clip_grad_norm_(model.parameters(), 1e9) == LIMIT
            optimizer.step()
