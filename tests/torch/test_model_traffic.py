"""What `join` sends outside its steps: the first model, and a mean."""

import pytest

from decentral.neighborhood.ranks import Ranks
from tests.torch.models import RANK, RANKS, joined, nn, seeded, torch

pytestmark = pytest.mark.mpi


@pytest.fixture
def long_calls(monkeypatch):
    """The name and the bytes of each MPI collective with a long buffer."""
    calls = []

    def note(comm, name, buffer):
        if getattr(buffer, "nbytes", 0) > 100_000:
            calls.append((name, buffer.nbytes))

    monkeypatch.setattr("decentral.transport.overhead.count", note)
    return calls


def test_join_sends_only_the_weights_that_differ(long_calls):
    model = seeded(lambda: nn.Sequential(nn.Linear(300, 300), nn.Linear(300, 100)))
    expected = model[1].weight.clone()
    if RANK == 1:
        model[1].weight.data[7, 5] += 1e-6
    _, peers = joined(model)
    peers.close(average=False)
    assert torch.equal(model[1].weight, expected)
    assert long_calls == [("Bcast", expected.nbytes)] or RANKS == 1


@pytest.mark.parametrize("hosts", [2, RANKS])
def test_a_mean_between_hosts_goes_by_columns(long_calls, monkeypatch, hosts):
    model = seeded(lambda: nn.Linear(499, 503))  # The ranks do not divide its size.
    weights = torch.randn(RANKS, 503, 499)
    _, peers = joined(model)
    with peers:
        monkeypatch.setattr(Ranks, "hosts", lambda ranks: [f"host{rank % hosts}" for rank in range(ranks.size)])
        model.weight.data.copy_(weights[RANK])
        torch.testing.assert_close(peers.average().weight, weights.mean(0))
        peers.close(average=False)
    assert {name for name, _ in long_calls} <= {"Send", "Recv"}  # These stay within a host.
    assert RANK < hosts or [name for name, _ in long_calls] == ["Send", "Recv"]
