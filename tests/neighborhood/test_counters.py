"""The bytes, messages and seconds that the transports count, against values computed by hand."""

from types import SimpleNamespace

import numpy as np
import pytest

from decentral.transport import overhead

pytestmark = pytest.mark.core


@pytest.fixture
def comm():
    from decentral.transport.mpi import MPI

    return MPI.COMM_WORLD.Dup()


@pytest.mark.mpi
def test_a_channel_counts_bytes_and_waits(comm, monkeypatch):
    from decentral.transport import channel, mpi

    others = [rank for rank in range(comm.size) if rank != comm.rank]
    stream = channel.Channel(mpi.Watched(comm), others, 10)
    stream.expect(300, 500)
    stream.send(np.zeros(300, np.uint8))
    stream.send(np.zeros(500, np.uint8))
    assert stream.sent == 800 * len(others)
    stream.receive("in a test")
    stream.receive("in a test")
    stream.drain("in a test")

    before = stream.waited
    now = float(int(channel.time.monotonic()))  # The watchdog compares the start of a wait with the real clock.
    readings = iter([now, now + 3])
    monkeypatch.setattr(channel, "time", SimpleNamespace(monotonic=lambda: next(readings)))
    stream.drain("in a test")
    assert stream.waited == before + 3


@pytest.mark.mpi
def test_a_mailbox_counts_bytes_and_complete_messages(comm):
    from decentral.transport.mailbox import Mailbox

    box = Mailbox(comm, list(range(comm.size)))
    short = box.send(comm.rank, ("a",), np.zeros(300, np.uint8))
    long = box.send(comm.rank, ("b",), np.zeros(500, np.uint8))
    while box.take(comm.rank, ("b",)) is None:
        box.advance()
    while box.is_sending(comm.rank):
        box.advance()
    assert long - short == 200
    assert box.received == {comm.rank: 2}


def test_messages_of_the_method_are_overhead_only_in_the_set_up():
    account = overhead.Overhead({})
    for purpose, count in (("setup", 5), ("metrics", 7)):
        with account.counting(purpose):
            overhead.add_trial(count)
    assert account.sent == {"metrics": 0, "storage": 0, "control": 0, "setup": 5}


def test_collective_calls_are_charged_to_the_innermost_purpose():
    comm = SimpleNamespace(size=4, rank=1)
    buffer = np.zeros(100, np.uint8)
    account = overhead.Overhead({"metrics": 7})
    with account.counting("metrics"):
        overhead.count(comm, "Allreduce", buffer)  # A ring sends a quarter six times.
        with account.counting("storage"):
            overhead.count(comm, "Gatherv", buffer)
        overhead.count(comm, "Allgather", buffer)
    overhead.count(comm, "Allgather", buffer)
    assert account.sent == {"metrics": 7 + 150 + 300, "storage": 100, "control": 0, "setup": 0}
