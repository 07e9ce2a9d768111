"""Graphs, their mixing matrices and their spectra."""

from decentral._compat.imports import keep_former_names
from decentral.graph.graph import Graph
from decentral.graph.weights import MixingMatrix, mixing

__all__ = ["Graph", "MixingMatrix", "mixing"]
keep_former_names(__name__)
