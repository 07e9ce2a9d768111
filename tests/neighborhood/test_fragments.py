"""Long messages post a bounded number of operations, and both ends split them alike."""

import time

import numpy as np
import pytest

from decentral.launcher import launched
from decentral.transport import fragments
from tests.support.mpirun import MPIRUN, mpirun

pytestmark = pytest.mark.core

PARTS, POSTED = 300, 8


class Request:
    def __init__(self, request, pending):
        self.request, self.pending = request, pending
        pending.add(self)

    def Test(self):
        if is_done := self.request.Test():
            self.pending.discard(self)
        return is_done

    def __getattr__(self, name):
        return getattr(self.request, name)


class Counting:
    """This communicator counts the send and receive requests that carry data."""

    def __init__(self, comm):
        self.comm, self.pending, self.most, self.receives = comm, set(), 0, 0

    def __getattr__(self, name):
        found = getattr(self.comm, name)
        if name not in ("Recv_init", "Send_init"):
            return found

        def post(buffer, *arguments):
            request = Request(found(buffer, *arguments), self.pending if buffer.dtype == np.uint8 else set())
            self.most = max(self.most, len(self.pending))
            self.receives += name == "Recv_init"
            return request

        return post


def message(rank, number=0):
    return np.random.default_rng([rank, number]).integers(0, 256, 100 * PARTS - 1, np.uint8)


@pytest.fixture
def comm(monkeypatch):
    from decentral.transport import mailbox, mpi

    monkeypatch.setattr(fragments, "FRAGMENT", 100)
    monkeypatch.setattr(mailbox, "POSTED", POSTED)
    return Counting(mpi.MPI.COMM_WORLD.Dup())


def use_tcp(monkeypatch, answer):
    monkeypatch.setattr("decentral.transport.mpi.may_use_tcp", lambda: answer)


@pytest.mark.slow
@pytest.mark.mpi
def test_a_mailbox_follows_the_sender_and_passes_a_rank_that_does_not_receive(comm, monkeypatch):
    from decentral.transport.mailbox import Mailbox

    use_tcp(monkeypatch, comm.rank == 0)
    box = Mailbox(comm, list(range(comm.size)))
    if comm.rank == 0:
        for rank in reversed(range(1, comm.size)):
            box.send(rank, ("long",), message(rank))
            box.send(rank, ("empty",), np.empty(0))
            box.send_note(rank, "last")
    for turn in range(1, comm.size):  # rank 0 only waits, and the others receive one after another
        while comm.rank == turn and not box.take_notes():
            box.advance()
            time.sleep(1e-4)
        comm.Barrier()
    while any(map(box.is_sending, box.names)):
        box.advance()
    assert comm.most <= POSTED + comm.size
    if comm.rank:
        assert np.array_equal(box.take(0, ("long",)), message(comm.rank)) and box.take(0, ("empty",)).size == 0
        assert comm.receives == PARTS + 1


class Polls:
    """This stand-in for the background thread polls only when the test says so, and drops a mailbox by the same rule."""

    def __init__(self):
        self.served = set()

    def serve(self, box):
        self.served.add(box)

    def poll(self):
        for box in list(self.served):
            self.served.remove(box)
            if box.advance():
                self.serve(box)


@pytest.mark.core
@pytest.mark.mpi
def test_an_idle_mailbox_stays_in_the_background_only_on_request(comm, monkeypatch):
    from decentral.transport import mailbox

    polls = Polls()
    monkeypatch.setattr(mailbox, "progress", polls)
    box = mailbox.Mailbox(comm, list(range(comm.size)))
    box.move_in_background(True)
    polls.poll()
    assert polls.served == {box}
    box.move_in_background(False)
    polls.poll()
    assert not polls.served


@pytest.mark.mpi
@pytest.mark.parametrize("late", [0, 1], ids=["late-sender", "late-receiver"])
def test_a_mailbox_stays_in_the_background_until_all_fragments_are_posted(late, comm, monkeypatch):
    """Rank 0 sends to rank 1. One of them is late, so that the polls of the other complete no fragment."""
    from decentral.transport import mailbox

    polls = Polls()
    monkeypatch.setattr(mailbox, "progress", polls)
    monkeypatch.setattr(fragments, "FRAGMENT", 100_000)  # too long for MPI to complete a send without the receiver
    use_tcp(monkeypatch, True)
    payload = np.random.default_rng(0).integers(0, 256, 3 * POSTED * fragments.FRAGMENT, np.uint8)
    box = mailbox.Mailbox(comm, list(range(comm.size)))
    if comm.rank == 0:
        box.send(1, ("long",), payload)
    while comm.rank == 1 and late == 0 and not polls.served:
        box.advance()  # until the header is here
    is_served = True
    if comm.rank == 1 - late:
        for _ in range(3 * POSTED):
            polls.poll()
        is_served = box in polls.served
    all_are_served = all(comm.allgather(is_served))

    while box.is_sending(1) or (comm.rank == 1 and box.peek(0, ("long",)) is None):
        box.advance()
    comm.Barrier()
    polls.poll()
    assert all_are_served
    assert not polls.served
    if comm.rank == 1:
        assert np.array_equal(box.take(0, ("long",)), payload)


@pytest.mark.slow
@pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun")
@pytest.mark.parametrize("transports", ["self", "self,tcp"])
def test_tcp_is_recognized(transports):
    script = f"""
import os
os.environ.update(OMPI_MCA_pml="ob1", OMPI_MCA_btl="{transports}")
from decentral.transport import mpi
print(mpi.may_use_tcp() == ("Open MPI" in mpi.library() and {"tcp" in transports}))
"""
    status, out, err = mpirun(1, "-c", script)
    assert (status, out.strip()) == (0, "True"), err
