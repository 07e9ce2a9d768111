"""Rank 0 runs a solver, and all ranks get its result or its error."""

import numpy as np
import pytest

from decentral.errors import ProblemError
from decentral.neighborhood.ranks import Ranks
from decentral.problems.leader import led

pytestmark = pytest.mark.mpi


def fail(*arguments):
    raise ProblemError("it fails")


def test_errors_of_the_solver_and_of_an_operation_leave_the_ranks_in_step():
    ranks = Ranks.of(None)
    start = np.full(2, 1.0 + ranks.rank)
    with pytest.raises(ProblemError, match="it fails"):
        led(ranks, (2,), [ranks.sum], lambda total: fail(total(start)))
    with pytest.raises(ProblemError, match="it fails"):
        led(ranks, (2,), [fail], lambda operation: operation(start))
    assert led(ranks, (2,), [fail, ranks.sum], lambda _, total: total(total(start))).tolist() == [ranks.size**2] * 2
