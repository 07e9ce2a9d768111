"""An argument parser whose errors suggest a fix."""

from __future__ import annotations

import argparse
import ast
import re
import shlex
from typing import NoReturn

from decentral.errors import ConfigError, unknown


def split_list(text: str) -> list[str]:
    """Return the items of an option such as "a, b"."""
    return [part.strip() for part in text.split(",")]


def _set_hint(message: str) -> str:
    """A hint to use --set if the unrecognized option is a configuration key."""
    flag = re.match(r"unrecognized arguments: --([\w.]+)(?=[= ]|$)[= ]?(\S*)", message)
    if flag is None:
        return ""
    from decentral.experiment import Experiment
    from decentral.experiment.parsing import homes

    known = flag[1].partition(".")[0] in {*Experiment.__struct_fields__, *homes({}, {})}
    override = shlex.quote(f"{flag[1]}={flag[2] or '...'}")
    return f": set configuration keys with --set {override}" if known else ""


class Parser(argparse.ArgumentParser):
    """Raises ConfigError, which `main` prints once for all ranks."""

    command = ""
    """The command that is being parsed."""

    def error(self, message: str) -> NoReturn:
        choice = re.search(r"invalid choice: ('.*'|\".*\") \(choose from (.*)\)", message)
        if choice is None:
            hint = _set_hint(message) if self.command in ("run", "study", "tune", "show") else ""
            raise ConfigError(f"{message}{hint}. See: {self.prog} --help")
        given = ast.literal_eval(choice[1])  # argparse shows its repr
        if given.endswith(".toml"):
            from decentral.experiment import shell  # not at the top, so that --help does not load NumPy

            raise ConfigError(f"{given} is not a command; use: {shell.command('run', given)}")
        what = "command" if self.prog == "decentral" else f'argument of "{self.prog}"'
        raise ConfigError(unknown(what, given, re.findall(r"[\w-]+", choice[2]), f"{self.prog} --help"))
