"""A CUDA stream for the replies that other ranks wait for. On the main stream they would queue behind a backward pass."""

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decentral.kernels.devices import Array, Device


class SideStream:
    """Create it while the device is current. Any thread may then use it, but only one at a time."""

    def __init__(self, device: Device):
        self._device = device
        self._stream = device.namespace.cuda.Stream(non_blocking=True, priority=-1)
        self._pool = device.namespace.cuda.MemoryPool()  # PyTorch's has blocks that its own stream still uses.
        device.has_side_stream = True

    def apply(self, function: Callable[[Array], Array], rows: Array) -> Array:
        """Copy host rows to the device, and return the result of `function` on the host. Only this stream is waited for.

        Other streams must have finished with the arrays that `function` uses, and leave them alone until this call returns.
        The errors that its kernels flag are left to the next `Device.fetch`.
        """
        device, cuda = self._device, self._device.namespace.cuda
        with cuda.Device(device.number), self._stream, cuda.using_allocator(self._pool.malloc):
            try:
                return device.start_fetch(function(device.give(rows)))
            finally:
                device.wait()

    def close(self) -> None:
        """Return the memory of the temporaries to the driver."""
        with self._device.namespace.cuda.Device(self._device.number):
            self._pool.free_all_blocks()
