"""The references of a method that compresses differences, where edges fail or change.

On a static graph, all neighbors of an agent hold the same reference of it. A neighbor that misses a message would fall out
of step. So each arc then has a reference of its own, which both ends advance only when that arc carries a message.
"""

from dataclasses import dataclass
from typing import Any, NoReturn

from decentral.errors import ConfigError
from decentral.neighborhood.message import Message
from decentral.state import Arcs, Array

ONLY_BY_HOOD = (
    "where edges fail or change, each arc has a reference of its own, so `round` may use references only as `minus` of "
    "hood.to_neighbors, as `onto` of that message's exchange, and in hood.disagreement or hood.laplacian. This method "
    "uses them otherwise: run it on a static graph, without network.sleep and with network.retransmit = true"
)


class NoArray:
    """Stands where a method expects known rows, and refuses to be computed with."""

    def _refuse(self, *arguments: Any, **named: Any) -> NoReturn:
        raise ConfigError(ONLY_BY_HOOD)

    __getitem__ = __setitem__ = __len__ = __array__ = __array_ufunc__ = __array_function__ = __neg__ = _refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __radd__ = __rsub__ = __rmul__ = copy = _refuse
    shape = dtype = property(_refuse)


@dataclass(eq=False)
class ArcReferences(NoArray):
    """The reference of each local arc of the whole graph, followed by those of their opposites on other ranks."""

    rows: Arcs


@dataclass(eq=False)
class ArcEstimates(NoArray):
    """Like `ArcReferences`, but only for the arcs of the current round."""

    rows: Array


class ArcDifferences(Message):
    """The result of `to_neighbors` with `ArcReferences`. It has a copy of the `references` that its round uses."""

    __slots__ = ("references",)
    references: Array

    def decode(self) -> Array:
        raise ConfigError(ONLY_BY_HOOD)
