"""Record what a rank sends, and look for rows in it."""

import numpy as np

SENDING = "Send Isend Issend Bcast Ibcast Gather Igather Gatherv Igatherv Allgather Iallgather Allgatherv Iallgatherv Allreduce Iallreduce"


def recording_communicator(sent):
    """Return a communicator of all ranks, which appends each buffer that this rank sends to `sent`."""
    from mpi4py import MPI

    class Recording(MPI.Intracomm):
        pass

    def recorded(name):
        def call(self, buffer, *more, **keys):
            own = buffer[0] if isinstance(buffer, list | tuple) else buffer
            is_receiver = name.endswith("cast") and keys.get("root", more[0] if more else 0) != self.rank
            if own is not None and own is not MPI.IN_PLACE and not is_receiver:
                sent.append(bytes(memoryview(own)))
            return getattr(MPI.Intracomm, name)(self, buffer, *more, **keys)

        return call

    for name in SENDING.split():
        setattr(Recording, name, recorded(name))
    return Recording(MPI.COMM_WORLD.Dup())


def multiples_in(messages, rows, tolerance=1e-12):
    """Return the numbers of the rows of which some message holds a multiple, as consecutive float64 values."""
    width = rows.shape[1]
    units = rows / np.linalg.norm(rows, axis=1, keepdims=True)
    found = set()
    for message in messages:
        for offset in range(min(8, len(message) - 8 * width + 1)):
            values = np.frombuffer(message, "<f8", (len(message) - offset) // 8, offset)
            windows = np.lib.stride_tricks.sliding_window_view(values, width)
            with np.errstate(all="ignore"):
                norms = np.linalg.norm(windows, axis=1)
                usable = (norms > 1e-100) & (norms < 1e100)
                cosines = windows[usable] @ units.T / norms[usable, None]
            found.update(np.nonzero(np.abs(cosines) > 1 - tolerance)[1].tolist())
    return found
