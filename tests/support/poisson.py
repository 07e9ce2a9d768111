"""A user's linear model whose curvature has no bound."""

from dataclasses import dataclass

import numpy as np

from decentral.problems.linear_models import LinearModel


@dataclass(eq=False)
class Poisson(LinearModel):
    name = "poisson"
    largest_curvature = float("nan")

    def loss(self, t, b):
        return np.exp(t) - b * t

    def derivative(self, t, b):
        return np.exp(t) - b

    def curvature(self, t, b):
        return np.exp(t)
