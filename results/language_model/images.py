"""Fashion-MNIST and a small CNN, so that a run takes seconds."""

import numpy as np
from torch import nn

from decentral import data

Samples = tuple[np.ndarray, np.ndarray]

HELD_OUT = 5000
"""Training images on which the methods are tuned. No run trains on them."""


def for_tuning() -> tuple[Samples, Samples]:
    whole = data.load("fashion-mnist")
    images = standardized(whole.X)
    return (images[HELD_OUT:], whole.y[HELD_OUT:]), (images[:HELD_OUT], whole.y[:HELD_OUT])


def for_testing() -> tuple[Samples, Samples]:
    train, _ = for_tuning()
    pixels, labels = data.load("fashion-mnist").test
    return train, (standardized(pixels), labels)


def standardized(pixels: np.ndarray) -> np.ndarray:
    """Pixels from 0 to 255, less the mean of the training set, and divided by its standard deviation."""
    X = pixels.astype(np.float32)
    X -= 73
    X /= 90
    return X


def cnn(features: int, classes: int) -> nn.Module:
    """Two convolutions with strides 4 and 2, and two linear layers."""
    return nn.Sequential(
        nn.Unflatten(1, (1, 28, 28)),
        nn.Conv2d(1, 8, 4, stride=4), nn.ReLU(),
        nn.Conv2d(8, 16, 3, stride=2, padding=1), nn.ReLU(), nn.Flatten(),
        nn.Linear(256, 32), nn.ReLU(), nn.Linear(32, classes),
    )  # fmt: skip
