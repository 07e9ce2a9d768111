"""The path by which the old pickle of an `Outcome` names these classes."""

from decentral.algorithms.choice import Origin, Source

__all__ = ["Origin", "Source"]
