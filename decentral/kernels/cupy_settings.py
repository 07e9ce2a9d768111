"""Replaces CuPy's current stream and allocator for a run, and gives the script its own back afterwards."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

from decentral.kernels import gpu

_undo = ExitStack()
_is_held: ContextVar[bool] = ContextVar("cupy_settings_held", default=False)


def replace(stream: Any, allocate: Callable[[int], Any]) -> None:
    """Make CuPy use another library's stream and allocator in this thread, until `restore`."""
    cuda = gpu.cupy().cuda
    _undo.callback(cuda.get_current_stream().use)
    cuda.Stream.from_external(stream).use()
    _undo.enter_context(cuda.using_allocator(allocate))


def restore() -> None:
    if not _is_held.get():
        _undo.close()


@contextmanager
def held() -> Iterator[None]:
    """Put `restore` off until the end of the block, and call it there."""
    token = _is_held.set(True)
    try:
        yield
    finally:
        _is_held.reset(token)
        restore()
