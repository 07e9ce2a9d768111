"""Recognize a command that runs a program in this Python, and put `wrapper.py` before the program.

There is no wrapper under launch/mpirun.sh, with the options -i, -x and --, or for a folder, an archive or a .pyc file.
Nor is there one for another Python, or for a Python that a shell script starts.
"""

import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

WRAPPER = str(Path(__file__).with_name("wrapper.py"))
OPTION = re.compile(r"-(?P<flags>[bBdEIOPqRsSuv]*)(?:(?P<letter>[cmWX])(?P<value>.*))?", re.DOTALL)
"""A word with options of Python: flags, then at most one option with a value. The wrapper cannot imitate -i and -x."""
SHEBANG_BYTES = 256
"""How much of a script Linux reads to find its interpreter."""


def wrapped(command: tuple[str, ...], path: str) -> tuple[str, ...]:
    """Insert the wrapper into a command of this Python, unless it runs decentral. `path` is the ranks' PATH."""
    python, *arguments = _with_interpreter(command, path)
    if not _is_this_python(python, path):
        return command
    options, program = _split(arguments)
    if not program or _is_decentral(program):
        return command
    return (python, *options, WRAPPER, *program)


def _with_interpreter(command: tuple[str, ...], path: str) -> tuple[str, ...]:
    """The command that the system runs for an executable script with a shebang line. Any other command is returned as it is."""
    file = shutil.which(command[0], path=path)
    if file is None:
        return command
    words = _shebang(file)
    if len(words) == 2 and os.path.basename(words[0]) == "env":
        words = words[1:]
    if len(words) not in (1, 2):  # systems differ in how they split several options
        return command
    return (*words, file, *command[1:])


def _shebang(file: str) -> list[str]:
    """The words of a file's shebang line, if it has one."""
    try:
        with open(file, "rb") as stream:
            line = stream.readline(SHEBANG_BYTES)
    except OSError:
        return []
    if not line.startswith(b"#!"):
        return []
    return os.fsdecode(line[2:]).split()


def _is_this_python(name: str, path: str) -> bool:
    """The folder must match too, because the Pythons of different virtual environments are links to one file."""
    file = shutil.which(name, path=path)
    if file is None:
        return False
    same_folder = Path(file).parent.samefile(Path(sys.executable).parent)
    return same_folder and os.path.samefile(file, sys.executable)


def _split(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the arguments of Python into its options and the program: `SCRIPT`, `-m MODULE` or `-c CODE`, with arguments.

    The program is empty if there is none, or if an option is unknown.
    """
    options: list[str] = []
    words = list(arguments)
    while words and words[0].startswith("-"):
        word = words.pop(0)
        if word == "--check-hash-based-pycs" and words:
            options += [word, words.pop(0)]
            continue
        option = OPTION.fullmatch(word)
        if option is None or word == "-":
            return options, []
        flags, letter, value = option.groups()
        if flags:
            options.append(f"-{flags}")
        if letter is None:
            continue
        if not value and not words:
            return options, []
        value = value or words.pop(0)
        if letter in "cm":
            return options, [f"-{letter}", value, *words]
        options += [f"-{letter}", value]
    return options, words


def _is_decentral(program: Sequence[str]) -> bool:
    if program[0] == "-m":
        return program[1].partition(".")[0] == "decentral"
    return os.path.basename(program[0]) == "decentral"
