"""The parameter `ranks` of an estimator. A communicator belongs to its process, so no copy of a model holds one."""

import sys
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from decentral.errors import EstimatorError
from decentral.neighborhood.ranks import Ranks
from decentral.transport.exclusive import exclusively

PREDEFINED = ("COMM_WORLD", "COMM_SELF")


@dataclass(frozen=True)
class FormerCommunicator:
    """Stands for the communicator of the model that was copied. `name` is that of a predefined one, or ""."""

    name: str = ""


def without_communicator(ranks: Any) -> Any:
    """Return the value of `ranks` for a copy."""
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is None or not isinstance(ranks, mpi.Comm):
        return ranks
    for name in PREDEFINED:
        if ranks == getattr(mpi, name):
            return FormerCommunicator(name)
    return FormerCommunicator()


def reserved(given: Any) -> AbstractContextManager[None]:
    """Keep other threads from the ranks of a fit."""
    return exclusively(None if given == FormerCommunicator("COMM_WORLD") else given)


def ranks_of(given: Any) -> Ranks:
    """Return the ranks of a fit. COLLECTIVE."""
    if not isinstance(given, FormerCommunicator):
        return Ranks.of(given)
    if given.name == "COMM_WORLD":
        return Ranks.of(None)
    if given.name == "COMM_SELF":
        return Ranks()
    raise EstimatorError(
        "this model is a copy of one whose ranks were a communicator, which cannot be copied: "
        "before a new fit, call set_params(ranks=…) with a communicator, or with None for all ranks"
    )
