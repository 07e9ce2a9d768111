"""The path by which the pickles of 0.14.0 name `Coefficients`."""

from decentral.runner.models.linear_model import Coefficients

__all__ = ["Coefficients"]
