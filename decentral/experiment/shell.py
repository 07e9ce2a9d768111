"""Command lines that are printed to be pasted into a POSIX shell."""

import shlex
from pathlib import PurePath


def command(*arguments: str | PurePath) -> str:
    """Return the quoted command line `decentral ARGUMENTS`. A path that starts with "-" gets the prefix "./"."""
    words = (f"./{arg}" if isinstance(arg, PurePath) and str(arg).startswith("-") else str(arg) for arg in arguments)
    return shlex.join(["decentral", *words])
