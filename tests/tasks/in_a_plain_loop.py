"""Train the models of `hard_models` in a plain loop with `join`, one site on each rank. Rank 0 writes losses.json."""

import json
import sys
from pathlib import Path

import torch

import decentral
from decentral.algorithms.schedule import Schedule
from decentral.launcher import launched, launched_rank
from tests.tasks.hard_models import MODELS, TEST, TRAIN


def final_loss(make_case, seed):
    torch.manual_seed(seed)
    case = make_case(launched())
    test = [tensor.flatten(0, 1) for tensor in case.draw(TEST)]
    train = [tensor[launched_rank()] for tensor in case.draw(TRAIN)]
    optimizer = torch.optim.AdamW(case.model.parameters(), case.step_size, betas=(0.9, 0.95), fused=True)
    factor = Schedule(warm_up="4%", cosine="100%").in_rounds(case.rounds).at
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    peers = decentral.torch.join(case.model, optimizer, graph="ring", seed=seed)
    for _ in range(case.rounds):
        chosen = torch.randint(TRAIN, (launched(), case.batch))[peers.rank]
        optimizer.zero_grad()
        case.loss(case.model, [tensor[chosen] for tensor in train]).backward()
        optimizer.step()
        schedule.step()
    peers.close(average=True)
    return case.loss(case.model, test).item()


if __name__ == "__main__":
    losses = {name: [final_loss(MODELS[name], seed) for seed in (2, 3, 4)] for name in sys.argv[1:]}
    if launched_rank() == 0:
        Path("losses.json").write_text(json.dumps(losses))
