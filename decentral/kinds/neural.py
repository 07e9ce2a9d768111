"""The behavior of a run that trains a neural network."""

from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import host
from decentral.kinds.base import Configuration, ProblemKind

if TYPE_CHECKING:
    from decentral.kernels.devices import Device
    from decentral.neighborhood.ranks import Ranks


class NeuralKind(ProblemKind):
    """A problem whose agents start at the initialization of a model, and whose evaluation costs as much as many rounds."""

    seeks_exact_optimum = False
    is_reusable = False
    is_neural = True

    def prepare(self, problem: Any, e: Configuration, ranks: Ranks, device: Device | None) -> None:
        host.map_large_arrays(np.asarray(problem.start).nbytes)

    def initializes_by_seed(self, e: Configuration) -> bool:
        return bool(e.data)
