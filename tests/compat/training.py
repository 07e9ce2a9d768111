"""A training script as users of 0.1.0 wrote it. "write" saves states half way; "check" resumes them and compares the ends."""

import sys
from pathlib import Path

import numpy as np
import torch

import decentral

CASES = {
    "default": {},
    "every": {"every": 3, "compressor": "quantize:4"},
    "admm": {"algorithm": "lt-admm-cc"},
    "gradients": {},
}


def train(name, write):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2)).double()
    model[2].bias.requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05, eps=1e-3)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: np.cos(k / 20))  # its state holds NumPy's numbers
    others = () if name == "gradients" else (optimizer, schedule)
    with decentral.torch.join(model, *others[:1], **CASES[name]) as peers:
        folder = Path(f"states/{name}-{peers.ranks}")
        torch.manual_seed(1 + peers.rank)
        begin = peers.resume(folder, *others)
        assert begin == (0 if write else 7)
        for k in range(begin, 14):
            model.zero_grad()
            (model(torch.randint(9, (8, 3)).double()) - peers.rank).square().mean().backward()
            for other in others:
                other.step()
            peers.step()
            if write and k == 6:
                peers.save(folder, *others, done=7)
        end = torch.cat([t.detach().double().reshape(-1) for t in model.state_dict().values()]).numpy()
    if write:
        np.savetxt(folder / f"end-{peers.rank}.txt", end)
    np.testing.assert_allclose(end, np.loadtxt(folder / f"end-{peers.rank}.txt"), rtol=1e-7, atol=1e-9, err_msg=name)


if __name__ == "__main__":
    for name in CASES:
        train(name, sys.argv[1] == "write")
