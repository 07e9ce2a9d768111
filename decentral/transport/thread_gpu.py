"""The GPU of the threads that call MPI in the background.

Any MPI call may advance all messages of the process. If some are in device memory, the calling thread needs the CUDA
context of their GPU, and CUDA selects a GPU for each thread separately. Such a thread also computes on a `SideStream`.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decentral.kernels.devices import Device


class ThreadGPU:
    """The GPU whose memory this process passes to MPI, if there is one."""

    def __init__(self) -> None:
        self._use: Callable[[], None] = lambda: None

    def require(self, device: Device) -> None:
        """Note that MPI gets memory of this device from now on."""
        self._use = device.serve_in_background

    def select(self) -> None:
        """Select that GPU in the calling thread."""
        with suppress(RuntimeError):  # The main thread reports a broken context.
            self._use()


thread_gpu = ThreadGPU()
