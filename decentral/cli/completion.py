"""`decentral completion`: the script with which a shell completes commands, options and file names."""

import argparse

import shtab

from decentral.cli import bench
from decentral.cli.launch.request import ON_RANKS


def script(parser: argparse.ArgumentParser, shell: str) -> str:
    """The completion script for `parser`, which must have all commands. The script does not start Python."""
    (commands,) = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    bench.add_arguments(commands.choices["bench"])
    _add_launched_options(commands.choices)
    for command in commands.choices.values():
        for action in command._actions:
            if action.nargs != 0 and not action.choices:
                action.complete = shtab.FILE
    # With the "(*)" that shtab writes for a list of words, zsh completes only the first one.
    return shtab.complete(parser, shell).replace('"(*):', '"*:')


def _add_launched_options(commands: dict[str, argparse.ArgumentParser]) -> None:
    """Give `launch` the options of the commands that it starts."""
    launch = commands["launch"]
    for name in ON_RANKS:
        for action in commands[name]._actions:
            if action.option_strings and launch._option_string_actions.keys().isdisjoint(action.option_strings):
                launch._add_action(action)
