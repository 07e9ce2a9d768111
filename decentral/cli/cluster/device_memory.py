"""`decentral check --gpu` on several ranks tries whether MPI can send GPU memory."""

import numpy as np

from decentral.kernels import devices
from decentral.neighborhood.ranks import Ranks
from decentral.transport import mpi

SIZES = (256, 1 << 22)
"""The bytes of the messages. MPI sends short and long ones by different protocols."""


def report_transfer(ranks: Ranks) -> None:
    """Send GPU memory around the ring of ranks, and print the advice for `device_buffers`. This call is COLLECTIVE."""

    def say(text: str) -> None:
        if ranks.rank == 0:
            print(f"MPI           {text}", flush=True)

    keep = "keep the default of transport.device_buffers"
    if not all(ranks.all_gather(mpi.takes_device_memory(mpi.MPI.COMM_WORLD))):
        say(f"does not report CUDA support: {keep}")
        return
    say(f"reports CUDA support. Trying to send GPU memory; if the job crashes now, {keep}")
    local_rank = ranks.local_rank()
    device = ranks.together(lambda: devices.choose("cuda", local_rank))
    assert device is not None
    arrived = [_arrives(ranks, device, size) for size in SIZES]
    hosts = len(set(ranks.hosts()))
    if not all(ranks.all_gather(all(arrived))):
        say(f"did not deliver GPU memory: {keep}")
    elif hosts == 1:
        say('delivered GPU memory within one host: set transport.device_buffers = "yes" only for jobs on one host')
    else:
        say(f'delivered GPU memory between {hosts} hosts: set transport.device_buffers = "yes"')


def _arrives(ranks: Ranks, device: devices.Device, size: int) -> bool:
    content = np.random.default_rng(0).integers(256, size=size, dtype=np.uint8)
    outgoing = device.give(content)
    incoming = device.give(np.zeros_like(content))
    device.fetch()  # MPI does not wait for the device.
    following = (ranks.rank + 1) % ranks.size
    preceding = (ranks.rank - 1) % ranks.size
    try:
        ranks.comm.Sendrecv(outgoing, dest=following, recvbuf=incoming, source=preceding, recvtag=0)
    except mpi.MPI.Exception:
        return False
    return np.array_equal(device.fetch(incoming)[0], content)
