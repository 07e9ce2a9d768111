"""Start MPI when the heap has small gaps between arbitrary bytes, as after the import of large packages."""

import ctypes
import random

libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p
draw = random.Random(0)
blocks = []
for _ in range(60_000):
    size = draw.randrange(64, 1000)
    block = ctypes.c_void_p(libc.malloc(size))
    ctypes.memmove(block, draw.randbytes(size), size)
    blocks.append(block)
for block in blocks[::2]:
    libc.free(block)

from mpi4py import MPI  # noqa: E402

print(f"one of {MPI.COMM_WORLD.allreduce(1)} ranks")
