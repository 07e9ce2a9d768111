"""Write the files that stand for Python objects in a configuration. Each is named by its content."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from decentral.errors import ConfigError
from decentral.state import Array
from decentral.storage.folder import PRIVATE, save_private_arrays


def write_once(path: Path, write: Callable[[], None]) -> str:
    """Call `write` unless the file exists, and return its path."""
    try:
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            write()
    except OSError as error:
        raise ConfigError(f'cannot write "{path}": {error.strerror}. Set out to a writable folder') from None
    return str(path)


def save_privately(path: Path, arrays: Mapping[str, Array]) -> str:
    """Like `write_once`, for an .npz file with a user's rows. Only that user may read it."""
    with suppress(OSError):  # An earlier release may have written it.
        path.chmod(PRIVATE)
    return write_once(path, lambda: save_private_arrays(path, arrays))
