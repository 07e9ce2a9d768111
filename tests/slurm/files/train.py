"""A training loop that saves when it is told to stop, as in docs/pytorch.md.

With a number, it trains until that many steps after its checkpoint, and compares the result with that of an undisturbed loop.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch

import decentral


def train(folder, more=None, steps=10_000):
    """Only rank 0 has a loader worker."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    peers = decentral.torch.join(model, optimizer, timeout=240)
    rows = torch.randn(10_000, 8, 4, generator=torch.Generator().manual_seed(peers.rank))
    stop = []
    signal.signal(signal.SIGTERM, lambda *_: stop.append(True))
    first = peers.resume(folder, optimizer)
    steps = first + more if more else steps
    loader = torch.utils.data.DataLoader(rows[first:steps], batch_size=None, num_workers=int(peers.rank == 0))
    for step, x in enumerate(loader, first):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if step == first:
            threads = os.environ["OMP_NUM_THREADS"] + os.environ.get("MKL_NUM_THREADS", "")
            Path(f"ready-{os.getpid()}").write_text(threads)
        time.sleep(Path("hold").exists())
        if step % 4 == 0 and peers.mean(len(stop)):
            peers.save(folder, optimizer, done=step + 1)
            Path(f"saved-{peers.rank}").touch()
            peers.close()
            sys.exit(143)
    peers.close()
    return first, steps, model.weight.tolist()


if __name__ == "__main__":
    first, steps, weights = train("state", *map(int, sys.argv[1:]))
    assert first > 0 and train("no state", steps=steps) == (0, steps, weights)
