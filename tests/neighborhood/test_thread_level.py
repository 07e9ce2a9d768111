"""Below MPI_THREAD_MULTIPLE only the thread that started MPI calls it."""

import pytest

from decentral.launcher import launched
from tests.support.mpirun import MPIRUN, mpirun

pytestmark = pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun")
SCRIPT = """
import os, threading, time
import mpi4py
mpi4py.rc.thread_level = "funneled"
from mpi4py import MPI
import numpy as np
from decentral.errors import TransportError
from decentral.transport import channel, mpi
from decentral.neighborhood.ranks import Ranks

class Spy:
    def __getattr__(self, name):
        if threading.current_thread() is not threading.main_thread():
            print("called from a thread:", name, flush=True)
        return getattr(MPI.COMM_WORLD, name)

def elsewhere():
    try:
        Ranks.start()
    except TransportError as error:
        print(error, flush=True)

Ranks.start()
ranks = Ranks.start()
mpi.watch.comm = Spy()
if ranks.rank == 0:
    (thread := threading.Thread(target=elsewhere)).start()
    thread.join()

# Rank 0 enters a call of its own while rank 1 still needs its messages.
stream = channel.Channel(mpi.Watched(Spy()), [1 - ranks.rank], 10)
messages = [np.arange(400_000).astype(np.uint8)[i::2] for i in (0, 1, 0)]
for message in messages:
    stream.send(message) if ranks.rank == 0 else stream.expect(message.nbytes)
    assert ranks.rank == 0 or (stream.receive("here")[0] == message).all()
MPI.COMM_WORLD.Barrier()
stream.drain("here")
print("delivered", flush=True)

mpi.watch.limit = 0.2
stream.expect(1)
stream.receive("for a test") if ranks.rank == 0 else time.sleep(50)
"""


def test_a_script_that_started_mpi_at_funneled() -> None:
    status, out, err = mpirun(2, "-c", SCRIPT)
    assert out.count("delivered") == 2 and "called from a thread" not in out, out + err
    assert "call decentral from the thread that started MPI" in out
    assert err.count("MPI grants the thread level FUNNELED, so no background thread") == 1
    assert status == 1 and "s for a test for rank 1, which is stopped, busy, or waits for another" in err
