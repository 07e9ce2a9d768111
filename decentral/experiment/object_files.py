"""Write the files that stand for Python objects in a configuration. Each is named by its content."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from decentral.errors import ConfigError


def write_once(path: Path, write: Callable[[], None]) -> str:
    """Call `write` unless the file exists, and return its path."""
    try:
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            write()
    except OSError as error:
        raise ConfigError(f'cannot write "{path}": {error.strerror}. Set out to a writable folder') from None
    return str(path)
