"""The path by which an `Outcome` that 0.14.0 has pickled names these classes."""

from decentral.algorithms.choice import Origin, Source

__all__ = ["Origin", "Source"]
