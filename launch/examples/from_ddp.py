"""A DistributedDataParallel script after the switch to `join`. The comments mark what differs.

    decentral launch -n 2 launch/examples/from_ddp.py

It writes to runs/from_ddp. The same command resumes an interrupted run.
"""

import torch
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import decentral

FOLDER, EPOCHS = "runs/from_ddp", 10

if __name__ == "__main__":  # The workers of a DataLoader import this file.
    X, y = load_digits(return_X_y=True)
    X, y = torch.tensor(X / 16, dtype=torch.float32), torch.tensor(y)
    data = TensorDataset(X[:1500], y[:1500])

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    peers = decentral.torch.join(model, optimizer)  # replaces init_process_group and DDP

    sampler = DistributedSampler(data, num_replicas=peers.ranks, rank=peers.rank)  # there is no process group to ask
    loader = DataLoader(data, batch_size=32, sampler=sampler)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))

    for epoch in range(peers.resume(FOLDER, optimizer, schedule), EPOCHS):  # from 0 if there is no checkpoint
        sampler.set_epoch(epoch)
        total = 0.0
        for images, labels in loader:
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(images), labels)
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()  # also exchanges with the other ranks
            schedule.step()
            total += loss.item()
        mean_loss = peers.mean(total / len(loader))  # replaces all_reduce; call it on all ranks
        peers.save(FOLDER, optimizer, schedule, done=epoch + 1)  # on all ranks too: each has a state of its own
        if peers.rank == 0:
            print(
                f"epoch {epoch + 1}: loss {mean_loss:.3f}",
                *(f"{name} {value:.3g}" for name, value in peers.metrics().items()),
                sep=", ",
            )

    mean = peers.average()  # the ranks' models differ slightly: evaluate and keep their mean
    if peers.rank == 0:
        torch.save(mean.state_dict(), f"{FOLDER}/mean.pt")
        print(f"test accuracy of the mean model: {(mean(X[1500:]).argmax(dim=1) == y[1500:]).float().mean():.1%}")
