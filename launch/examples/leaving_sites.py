"""Three sites learn different digits. Take a host away and bring it back, to see what the model forgets.

decentral launch --restarts 5 --min-hosts 2 --hostfile hosts leaving_sites.py
"""

import time

import torch
from torch import nn

import decentral

STEPS, SITES = 3000, 3
digits = decentral.data.load("digits")
images = torch.tensor(digits.X, dtype=torch.float32) / 16
labels = torch.tensor(digits.y).long()
is_test = torch.arange(len(labels)) % 5 == 0

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), 0.003)
peers = decentral.torch.join(model, optimizer, parts=2, exchange="mean")
first = peers.resume("state", optimizer)
own_rows = torch.where(~is_test & (labels % SITES == peers.site % SITES))[0]

for step in range(first + 1, STEPS + 1):
    rows = own_rows[torch.randint(len(own_rows), (16,))]
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(images[rows]), labels[rows]).backward()
    optimizer.step()
    time.sleep(0.03)  # This leaves you time to take a host away.
    if step % 50 == 0:
        is_right = (peers.average()(images).argmax(1) == labels).float()
        accuracies = [f"{is_right[is_test & (labels % SITES == site)].mean():.2f}" for site in range(SITES)]
        if peers.rank == 0:
            print(f"step {step}: test accuracy on each site's digits", *accuracies, flush=True)
        peers.save("state", optimizer, done=step)

peers.close()
torch.save(model.state_dict(), "model.pt")
