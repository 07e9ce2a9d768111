"""The defaults of a run that trains a neural network."""

from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import data, host
from decentral.kinds.base import Configuration, ProblemKind

if TYPE_CHECKING:
    from decentral.kernels.devices import Device
    from decentral.neighborhood.ranks import Ranks


class NeuralKind(ProblemKind):
    """A problem whose agents start at the initialization of a model, and whose evaluation costs as much as many rounds."""

    seeks_exact_optimum = False
    is_reusable = False

    def record_defaults(self, top: Configuration, metrics: list[str]) -> dict[str, Any]:
        if top.x0 == "zero":
            return super().record_defaults(top, metrics)
        has_test, has_classes = data.has_test(top.data)
        if has_test and has_classes:
            metrics = ["test_loss", "test_error"]
        elif has_test:
            metrics = ["test_loss"]
        else:
            metrics = ["loss"]
        return {"metrics": [*metrics, "consensus"], "every": sparse_interval(top.most_rounds)}

    def prepare(self, problem: Any, e: Configuration, ranks: Ranks, device: Device | None) -> None:
        host.map_large_arrays(np.asarray(problem.start).nbytes)

    def initializes_by_seed(self, e: Configuration) -> bool:
        return bool(e.data)


def sparse_interval(rounds: int) -> int:
    """Return the rounds between rows for 32 to 64 evaluations.

    It is a power of two, so that a run that is resumed with more rounds already has the rows that it needs.
    """
    return 1 << max(0, (rounds // 32).bit_length() - 1)
