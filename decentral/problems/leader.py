"""Run a solver on rank 0, while the other ranks only contribute their sums.

Processors round differently. Ranks that each ran the solver could disagree on when a loop ends, and wait for each other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from decentral.errors import DecentralError
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

T = TypeVar("T")


def ranks_of(hood: Neighborhood) -> Ranks:
    return Ranks(getattr(hood, "comm", None))


def led(ranks: Ranks, operations: Sequence[Callable[[Array], Any]], solve: Callable[..., T]) -> T:
    """Return rank 0's `solve(*operations)` on all ranks, or raise its DecentralError on all. COLLECTIVE.

    The operations are COLLECTIVE. Whenever `solve` calls one, the other ranks call it with the same array.
    """
    if ranks.size == 1:
        return solve(*operations)

    def call(number: int, argument: Array) -> Any:
        ranks.share(lambda: (number, argument))
        return operations[number](argument)

    def dismiss() -> None:
        ranks.share(lambda: None)

    def lead() -> T:
        try:
            result = solve(*[partial(call, number) for number in range(len(operations))])
        except DecentralError:
            dismiss()
            raise
        dismiss()
        return result

    if ranks.rank > 0:
        request: tuple[int, Array] | None
        while request := ranks.share(lambda: None):
            number, argument = request
            operations[number](argument)
    return ranks.share(lead)
