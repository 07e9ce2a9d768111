"""A user's task of 539 parameters, in three blocks of 256. Agents 0 and 2 each lack a gradient in one block.

All random numbers are integers, which are drawn alike on all processors.
"""

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

import decentral


def samples(first_word, end):
    words = torch.tensor(np.random.default_rng([first_word, end]).integers(first_word, end, 16))
    return TensorDataset(words, words % 3)


def own_samples(agent):
    return samples(20 * agent, 20 * agent + 24)


def loss(model, batch):
    words, labels = batch
    return nn.functional.cross_entropy(model(words), labels)


def task():
    model = nn.Sequential(nn.Embedding(64, 8), nn.Tanh(), nn.Linear(8, 3)).double()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randint(1, 1024, parameter.shape) / 1024 - 0.5)
    return decentral.torch.Task(model, own_samples, test=samples(0, 64), loss=loss)
