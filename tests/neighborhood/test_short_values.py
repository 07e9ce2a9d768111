"""Short values go straight to each rank only between hosts. Both ways have the same result."""

import pytest

from decentral.transport import collectives


@pytest.mark.mpi
@pytest.mark.parametrize("is_on_one_host", [True, False])
def test_values_around_the_limit_and_a_flag_of_one_rank(monkeypatch, is_on_one_host):
    from mpi4py.MPI import COMM_WORLD as comm

    monkeypatch.setattr(collectives, "IS_ON_ONE_HOST", is_on_one_host)
    for length in range(collectives.SHORT_VALUE + 2):
        values = [str(rank) * (length + rank) for rank in range(comm.size)]
        assert collectives.all_gather_values(comm, values[comm.rank]) == values
    assert collectives.on_any_rank(comm, comm.rank == comm.size - 1)
    assert not collectives.on_any_rank(comm, False)
