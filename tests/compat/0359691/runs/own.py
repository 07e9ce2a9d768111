"""A user's task, model and data. All random numbers are integers, which are drawn alike on all processors."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

import decentral


class Dropout(nn.Dropout):
    def forward(self, inputs):
        if not self.training:
            return inputs
        return 2 * inputs * torch.randint(2, inputs.shape)


def net(features, classes):
    model = nn.Sequential(nn.Linear(features, 4), nn.Tanh(), nn.BatchNorm1d(4), Dropout(), nn.Linear(4, classes))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randint(1, 1024, parameter.shape) / 1024 - 0.5)
    return model


def data(seed=0):
    rows = np.random.default_rng(seed).integers(-64, 64, (48, 3)) / 64
    return rows, rows.argmax(axis=1)


def samples(seed, dtype):
    rows, labels = data(seed)
    return TensorDataset(torch.tensor(rows, dtype=dtype), torch.tensor(labels))


def loss(model, batch):
    rows, labels = batch
    return nn.functional.cross_entropy(model(rows), labels)


def metrics(model, batch):
    rows, labels = batch
    outputs = model(rows)
    return {"error": (outputs.argmax(1) != labels).double().mean(), "size": outputs.abs().mean()}


def task(dtype="float64"):
    dtype = getattr(torch, dtype)
    model = net(3, 3).to(dtype)
    model[4].bias.requires_grad_(False)
    train = samples(0, dtype)
    test = samples(1, dtype)
    return decentral.torch.Task(model, train, test=test, loss=loss, metrics=metrics, labels=data(0)[1])


def sites():
    model = net(3, 3).double()
    return decentral.torch.Task(model, lambda agent: samples(agent, torch.float64), loss=loss)
