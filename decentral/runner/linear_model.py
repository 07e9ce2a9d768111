"""The path by which old pickles name `Coefficients`."""

from decentral.runner.models.linear_model import Coefficients

__all__ = ["Coefficients"]
