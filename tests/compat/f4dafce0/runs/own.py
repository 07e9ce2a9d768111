"""A user's tasks. All random numbers are integers, which are drawn alike on all processors."""

import numpy as np
import shifts
import torch
import units
from torch import nn
from torch.utils.data import TensorDataset

import decentral


def net():
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.BatchNorm1d(4), nn.Linear(4, 3)).double()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randint(1, 1024, parameter.shape) / 1024 - shifts.SHIFT)
    return model


def samples(seed, count=48):
    rows = np.random.default_rng(seed).integers(-64, 64, (count, 3)) / 64
    return TensorDataset(torch.tensor(rows), torch.tensor(rows.argmax(axis=1)))


def loss(model, batch):
    rows, labels = batch
    return nn.functional.cross_entropy(model(rows), labels)


def metrics(model, batch):
    rows, _ = batch
    return {"size": units.UNIT * model(rows).abs().mean()}


def predict(model, batch):
    rows, labels = batch
    return model(rows).softmax(1), labels


def confidence(chances, labels):
    return chances.gather(1, labels[:, None]).mean()


def extremes(chances, labels):
    return {"lowest": chances.min(), "highest": chances.max()}


def task():
    model = net()
    groups = [{"params": model[2].parameters(), "weight_decay": 0, "lr_scale": 2}]
    return decentral.torch.Task(
        model,
        samples(0),
        test=samples(1),
        loss=loss,
        metrics=metrics,
        weight=lambda batch: len(batch[1]),
        predict=predict,
        scores={"confidence": confidence, "chance": extremes},
        maximize=["confidence"],
        param_groups=groups,
    )


def sites():
    return decentral.torch.Task(
        net(),
        lambda agent: samples(agent, 8 + 8 * agent),
        test=lambda agent: samples(9 + agent, 6),
        loss=loss,
        predict=predict,
        scores={"confidence": confidence},
    )
