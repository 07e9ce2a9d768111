"""FSDP2 within each node, and `join` between the nodes. A small transformer learns to count.

    decentral launch -n 4 launch/examples/fsdp.py --shards 2

It writes to runs/fsdp. The same command resumes an interrupted run.
"""

import argparse
import os

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import decentral

device = decentral.torch.init_process_group()
parser = argparse.ArgumentParser()
parser.add_argument("--shards", type=int, default=int(os.environ.get("LOCAL_WORLD_SIZE", "1")), help="ranks per agent")
parser.add_argument("--steps", type=int, default=60)
args = parser.parse_args()
agents = torch.distributed.get_world_size() // args.shards
mesh = init_device_mesh(device.type, (agents, args.shards), mesh_dim_names=("agent", "shard"))

torch.manual_seed(0)  # the ranks of an agent must begin with the same model
blocks = [nn.TransformerEncoderLayer(32, 2, 64, dropout=0.0, batch_first=True) for _ in range(2)]
model = nn.Sequential(nn.Embedding(64, 32), *blocks, nn.Linear(32, 64))
for module in (*blocks, model):
    fully_shard(module, mesh=mesh["shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
peers = decentral.torch.join(model, optimizer)

torch.manual_seed(peers.rank)
for step in range(peers.resume("runs/fsdp/state", optimizer), args.steps):
    tokens = torch.randint(64, (8, 8)).to(device)
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), (tokens.flatten() + 1) % 64)
    loss.backward()
    optimizer.step()
    if (step + 1) % 20 == 0:
        peers.save("runs/fsdp/state", optimizer, done=step + 1)
        mean_loss = peers.mean(loss.item())
        if peers.rank == 0:
            print(f"step {step + 1}: loss {mean_loss:.3f}")

peers.close()
if peers.agent == 0:  # each of its ranks writes a shard
    dcp.save(model.state_dict(), checkpoint_id="runs/fsdp/mean", process_group=mesh["shard"].get_group())
torch.distributed.barrier()
torch.distributed.destroy_process_group()
