"""The arguments of `decentral launch`: its own options, those of mpirun, and the command."""

import os
import re
import shutil
from collections.abc import Sequence
from typing import NamedTuple

from decentral.errors import ConfigError, nearest

USAGE = "decentral launch [--restarts TIMES [--wait SECONDS] [--min-hosts HOSTS]] [--dry-run] -n RANKS [mpirun options] command..."
ON_RANKS = ("run", "study", "tune", "prune", "bench", "check")
"""The commands of decentral that work on ranks."""
RANKS = ("-n", "-np", "--n", "--np", "--ranks")
COUNTS = ("--restarts", "--wait", "--min-hosts")
HOST_OPTION = re.compile(r"-H|-f|--?(default-)?(hosts?|hostfile|machinefile)")
ONE_VALUE = re.compile(r"-x|-N|--?((map|rank|bind)-(by|to)|wd|wdir|path|prefix|output|display|tune|with-ft)")
TWO_VALUES = re.compile(r"--?((g|o|prte|pmix|gpmix)?mca)")
VARIABLE = re.compile(r"--?g?env")
"""An option that takes NAME VALUE, or NAME=VALUE as one word."""


class Request(NamedTuple):
    """What to launch."""

    ranks: int
    command: tuple[str, ...]
    hosts: tuple[str, ...] = ()
    """The option of mpirun that names the hosts and its value, or nothing."""
    options: tuple[str, ...] = ()
    """The other options of mpirun."""
    restarts: int = 0
    dry_run: bool = False
    wait: int | None = None
    """The seconds that a restart waits for a host, if the user has given them."""
    min_hosts: int = 0
    """With how many hosts a script may go on, or 0 if it needs all."""

    def words(self) -> list[str]:
        """The arguments of mpirun."""
        return ["-n", str(self.ranks), *self.hosts, *self.options, *self.command]

    def resumed(self) -> Request:
        """The same run, continued from its last checkpoint."""
        kept = [word for word in self.command if word not in ("--force", "--resume")]
        return self._replace(command=(*kept, "--resume"))


def parse(arguments: Sequence[str], ranks: int | None = None) -> Request:
    """Read the options, in any order, up to the first word of the command. `ranks` is the default of -n."""
    words, options = list(arguments), list[str]()
    hosts: tuple[str, ...] = ()
    dry_run = False
    counts: dict[str, int] = {}
    while words and words[0].startswith("-"):
        word = words.pop(0)
        name, equals, value = re.sub(r"^-n(?=\d)", "-n=", word).partition("=")
        if word == "--":
            break
        if word == "--dry-run":
            dry_run = True
        elif name in (*RANKS, *COUNTS) or (HOST_OPTION.fullmatch(name) and not hosts):
            value = value if equals or not words else words.pop(0)
            if name in RANKS:
                ranks = _count(name, value)
            elif name in COUNTS:
                counts[name] = _count(name, value)
            else:
                hosts = ("--host" if name == "-H" else name, value)
        elif name in ("--set", "--force", "--resume", "--accept-changes"):
            raise ConfigError(f"{name} is an option of the run: put it after the configuration file")
        elif name.startswith(("--restart", "--dry", "--min")):
            raise ConfigError(
                f"unknown option {name}{nearest(name, ['--restarts', '--dry-run', '--min-hosts'])}. Usage: {USAGE}"
            )
        else:
            count = 0 if equals else _values(name, words)
            options += [word, *words[:count]]
            del words[:count]
    restarts, wait, min_hosts = map(counts.get, COUNTS)
    if min_hosts == 0:
        raise ConfigError("--min-hosts 0: give at least 1")
    if ranks is None and not min_hosts:
        raise ConfigError(f"give the number of ranks with -n, before the command. Usage: {USAGE}")
    if not words:
        raise ConfigError(f"give a configuration, a script or a command to launch. Usage: {USAGE}")
    if wait is not None and not restarts:
        raise ConfigError(f"--wait needs --restarts. Usage: {USAGE}")
    if min_hosts and not restarts:
        raise ConfigError(f"--min-hosts needs --restarts. Usage: {USAGE}")
    return Request(ranks or 0, tuple(words), hosts, tuple(options), restarts or 0, dry_run, wait, min_hosts or 0)


def _count(option: str, value: str) -> int:
    if not re.fullmatch(r"[0-9]+", value):
        raise ConfigError(f'{option} "{value}": give an integer. Usage: {USAGE}')
    return int(value)


def _values(option: str, following: list[str]) -> int:
    """How many of the following words belong to an option of mpirun. An unknown option takes one, unless that is a command."""
    if VARIABLE.fullmatch(option) and following and "=" in following[0]:
        return 1
    if TWO_VALUES.fullmatch(option) or VARIABLE.fullmatch(option):
        return 2
    if ONE_VALUE.fullmatch(option) or HOST_OPTION.fullmatch(option):
        return 1
    if len(following) < 2 or (word := following[0]).startswith("-"):
        return 0
    is_ours = word in (*ON_RANKS, "decentral") or os.path.basename(word).startswith("python")
    return 0 if is_ours or word.lower().endswith((".py", ".toml")) or shutil.which(word) else 1
