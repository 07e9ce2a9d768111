"""Graphs, their mixing matrices and their spectra."""

from decentral.graph.graph import Graph
from decentral.graph.weights import MixingMatrix, mixing

__all__ = ["Graph", "MixingMatrix", "mixing"]
