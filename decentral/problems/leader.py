"""Run a solver on rank 0, while the other ranks only contribute their sums.

Processors round differently. Ranks that each ran the solver could disagree on when a loop ends, and wait for each other.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np

from decentral.errors import DecentralError
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.transport import collectives

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

Operation = Callable[[Array], Any]
FINISHED = -1


def ranks_of(hood: Neighborhood) -> Ranks:
    return Ranks(getattr(hood, "comm", None))


def led[T](ranks: Ranks, shape: tuple[int, ...], operations: Sequence[Operation], solve: Callable[..., T]) -> T:
    """Return rank 0's `solve(*operations)` on all ranks, or raise its DecentralError on all. COLLECTIVE.

    The operations are COLLECTIVE. Whenever `solve` calls one, the other ranks call it with the same array of this `shape`.
    """
    if ranks.size == 1:
        return solve(*operations)
    if ranks.rank == 0:
        return Leader(ranks, shape, operations).run(solve)
    while True:
        number, argument = _request(ranks, FINISHED, np.zeros(shape))
        if number == FINISHED:
            return ranks.share(solve)  # It returns the result of rank 0, and calls nothing here.
        operations[number](argument)


def _request(ranks: Ranks, number: int, argument: Array) -> tuple[int, Array]:
    """Return the number of rank 0's operation, and its argument. COLLECTIVE."""
    request = np.append(argument, float(number))
    collectives.broadcast(ranks.comm, request)
    return int(request[-1]), request[:-1].reshape(argument.shape)


@dataclass
class Leader:
    """The part of rank 0."""

    ranks: Ranks
    shape: tuple[int, ...]
    operations: Sequence[Operation]
    is_in_operation: bool = False

    def run[T](self, solve: Callable[..., T]) -> T:
        try:
            result = solve(*[partial(self._call, number) for number in range(len(self.operations))])
        except DecentralError as error:
            if self.is_in_operation:  # The other ranks have raised it too, and wait for no request.
                raise
            return self._finish(partial(_raise, error))
        return self._finish(lambda: result)

    def _call(self, number: int, argument: Array) -> Any:
        _request(self.ranks, number, argument)
        self.is_in_operation = True
        answer = self.operations[number](argument)
        self.is_in_operation = False
        return answer

    def _finish[T](self, outcome: Callable[[], T]) -> T:
        _request(self.ranks, FINISHED, np.zeros(self.shape))
        return self.ranks.share(outcome)


def _raise(error: DecentralError) -> NoReturn:
    raise error
