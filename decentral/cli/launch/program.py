"""The command that the ranks run: its short forms, and what it asks of MPI."""

import os
import re
import shutil
import sys
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from decentral.cli.launch.request import ON_RANKS, Request
from decentral.errors import ConfigError, DataError, nearest
from decentral.text_files import open_text

STUDY = re.compile(r"""(?m)^[ \t]*(\[+[ \t]*["']?study["']?[ \t]*[].]|study[ \t]*[.=])""")
CONTINUES = re.compile(r"""(?m)^[^#\n]*\bon_loss["']?[ \t]*=[ \t]*["']continue["']""")
DEVICE_BUFFERS = re.compile(r"(?m)^[^#\n]*\bdevice_buffers\b(?!\W+(no|auto)\b)")
STANDARD_INPUT = re.compile(r"/dev/stdin\b|/fd/0\b")
DEFAULT_TIMEOUT = 60.0
"""That of `transport.timeout`, whose module the launcher cannot import."""
SCRIPT_TIMEOUT = 1800.0
"""It stands for the timeout of a user's program, which is unknown."""


def own_command() -> tuple[str, ...]:
    """The words that start this installation of decentral, whatever modules the working folder has."""
    imported_from_here = Path(__file__).resolve().parents[3] == Path.cwd()
    return (sys.executable, *(() if imported_from_here else ("-P",)), "-m", "decentral")


def complete(request: Request, path: str) -> tuple[str, ...]:
    """Expand `config.toml`, `run config.toml`, `train.py` and `python ...` to commands of this Python. `path` is the ranks' PATH."""
    first, *rest = request.command
    if request.ranks < 1 and not request.min_hosts:
        raise ConfigError(f"-n {request.ranks}: give at least 1 rank")
    suffix = Path(first).suffix.lower()
    given = {word.lstrip("-").split("=")[0] for word in request.options}
    found_elsewhere = request.hosts or given & {"wd", "wdir", "path"}
    is_program = shutil.which(first, path=path) is not None
    if first == "decentral":
        return (*own_command(), *rest)
    if first in ON_RANKS:
        return (*own_command(), first, *rest)
    if first in ("python", "python3"):
        return (sys.executable, *rest)
    if suffix in (".toml", ".py") and (os.path.isfile(first) or (found_elsewhere and not is_program)):
        if suffix == ".py":
            return (sys.executable, first, *rest)
        return (*own_command(), "study" if STUDY.search(file_text(first)) else "run", first, *rest)
    if is_program or found_elsewhere or (os.path.isfile(first) and os.access(first, os.X_OK)):
        return request.command
    if suffix in (".toml", ".py"):
        others = [str(file) for file in Path(first).parent.glob(f"*{suffix}") if file.is_file()]
        raise ConfigError(f'there is no file "{first}"{nearest(first, others)}')
    raise ConfigError(
        f'cannot launch "{first}"{nearest(first, ON_RANKS)}: give a .toml file, a .py file, a program, '
        f"or one of the commands {', '.join(ON_RANKS)}"
    )


def subcommand(command: Sequence[str]) -> str:
    """The command of decentral that these words run, or the empty string."""
    found = re.search(rf"(?:^|[ /])decentral ({'|'.join(ON_RANKS)}) ", " ".join(command) + " ")
    return found[1] if found else ""


def may_read_input(command: Sequence[str]) -> bool:
    """Whether the ranks may need the standard input: in a user's program, as a named file, or for a debugger at a terminal."""
    if not subcommand(command) or os.isatty(0):
        return True
    return any(map(STANDARD_INPUT.search, command))


def continues_after_loss(command: Sequence[str]) -> bool:
    """Whether an override, a configuration or a script in the command sets on_loss = "continue"."""
    return any(
        re.match(r"(--set=)?transport(\.|=.*\b)on_loss *=.*continue", word)
        or (word.lower().endswith((".toml", ".py")) and CONTINUES.search(file_text(word)))
        for word in command
    )


def may_send_gpu_memory(command: Sequence[str]) -> bool:
    """Whether the command is `check --gpu`, or an override, a configuration or a script in it sets device_buffers."""
    if subcommand(command) == "check" and "--gpu" in command:
        return True
    files = [file_text(word) for word in command if word.lower().endswith((".toml", ".py"))]
    return any(map(DEVICE_BUFFERS.search, [*command, *files]))


def transport_timeout(command: Sequence[str]) -> float:
    """Return the seconds that the ranks wait for each other. Errors in the configuration are left to the ranks."""
    if not subcommand(command):
        return SCRIPT_TIMEOUT
    files = [file_text(word) for word in command if word.lower().endswith(".toml")]
    overrides = [word.removeprefix("--set=") for word in command]
    timeout = DEFAULT_TIMEOUT
    for text in (*files, *overrides):
        with suppress(ValueError, KeyError, TypeError):
            timeout = float(tomllib.loads(text)["transport"]["timeout"])
    return timeout


def file_text(file: str) -> str:
    """The text of a regular file. Errors are left to the ranks, which report them."""
    if os.path.isfile(file):
        with suppress(OSError, DataError), open_text(Path(file)) as stream:
            return stream.read()
    return ""
