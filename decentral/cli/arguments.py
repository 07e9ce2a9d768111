"""An argument parser whose errors suggest a fix, and whose help ends with examples."""

import argparse
import ast
import re
import shlex
from typing import NoReturn

from decentral.errors import ConfigError, nearest, our_key, unknown


def split_list(text: str) -> list[str]:
    """Return the items of an option such as "a, b"."""
    return [part.strip() for part in text.split(",")]


def _set_hint(message: str) -> str:
    """A hint to use --set if the unrecognized option is a configuration key."""
    flag = re.match(r"unrecognized arguments: --([\w.-]+)(?=[= ]|$)[= ]?(\S*)", message)
    if flag is None:
        return ""
    from decentral.experiment.parsing import homes
    from decentral.experiment.schema import TOP_KEYS

    key = our_key(flag[1]) or flag[1]
    known = key.partition(".")[0] in {*TOP_KEYS, *homes({}, {})}
    override = shlex.quote(f"{key}={flag[2] or '...'}")
    return f": set configuration keys with --set {override}" if known else ""


class Parser(argparse.ArgumentParser):
    """Raises ConfigError, which `main` prints once for all ranks."""

    selected: Parser | None = None
    """The parser of the command that is being parsed. argparse leaves its unknown options to the main parser."""
    examples = ""
    """The end of the help. Unlike an epilog, it keeps its lines."""

    def format_help(self) -> str:
        return super().format_help() + self.examples

    def hint(self, message: str) -> str:
        """What to write in place of an unrecognized option, or ""."""
        if not message.startswith("unrecognized arguments: "):
            return ""
        shown = [action for action in self._actions if action.help != argparse.SUPPRESS]
        options = [option for action in shown for option in action.option_strings]
        if "--set" in options and (hint := _set_hint(message)):
            return hint
        for given in re.findall(r" (-[\w-]+)", message):
            if given not in options and (guess := nearest(given, options, cutoff=0.75)):
                return guess
        return ""

    def error(self, message: str) -> NoReturn:
        choice = re.search(r"invalid choice: ('.*'|\".*\") \(choose from (.*)\)", message)
        if choice is None:
            parser = self.selected or self
            raise ConfigError(f"{message}{parser.hint(message)}. See: {parser.prog} --help")
        given = ast.literal_eval(choice[1])  # argparse shows its repr
        if given.endswith(".toml"):
            from decentral.experiment import shell  # not at the top, so that --help does not load NumPy

            raise ConfigError(f"{given} is not a command; use: {shell.command('run', given)}")
        what = "command" if self.prog == "decentral" else f'argument of "{self.prog}"'
        raise ConfigError(unknown(what, given, re.findall(r"[\w-]+", choice[2]), f"{self.prog} --help"))
