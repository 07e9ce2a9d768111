"""A remedy as data, and its text as `decentral run` and `decentral study` take it."""

import json
import shlex
from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True)
class Remedy:
    """Another value for one key of the configuration.

    Attributes:
        method: The `short_name` of the method whose runs get the value, or "" for all runs.
        key: The dotted key, as the configuration of a single run has it.
        value: A value that a configuration file can hold.
        in_study: Whether the runs belong to a study, which takes the keys of one method in `study.methods`.
    """

    method: str
    key: str
    value: object
    in_study: bool = False

    def __str__(self) -> str:
        """The remedy in TOML, such as `algorithm.momentum = 0`. The option --set takes this text too."""
        return f"{self.path} = {_toml(self.value)}"

    @property
    def path(self) -> str:
        """The key that the command takes."""
        if self.in_study and self.method:
            return f"study.methods.{self.method}.{self.key}"
        return self.key

    @property
    def override(self) -> str:
        """The remedy as the argument of --set, in its shortest form."""
        if isinstance(self.value, str):
            return f"{self.path}={self.value}"
        return f"{self.path}={_toml(self.value)}"


def short_name(method: str) -> str:
    """Return the value of `algorithm.name` without the file or module of a user's class."""
    return method.rpartition(":")[2]


def as_options(remedies: Iterable[Remedy]) -> str:
    """Return the options to paste into a shell, such as "--set algorithm.step_size=auto --set rounds=600"."""
    return " ".join(f"--set {shlex.quote(remedy.override)}" for remedy in remedies)


def as_sentence(remedies: Iterable[Remedy]) -> str:
    """Return an instruction such as "for lead, set algorithm.momentum = 0", or "" if there are no remedies."""
    settings_by_opening: dict[str, list[str]] = {}
    for remedy in remedies:
        opening = "set"
        if remedy.method and not remedy.in_study:
            opening = f"for {remedy.method}, set"
        settings_by_opening.setdefault(opening, []).append(str(remedy))
    clauses = [f"{opening} {' and '.join(settings)}" for opening, settings in settings_by_opening.items()]
    return "; ".join(clauses)


def _toml(value: object) -> str:
    if isinstance(value, dict):
        pairs = ", ".join(f"{key} = {_toml(inner)}" for key, inner in value.items())
        return "{" + pairs + "}"
    return json.dumps(value, ensure_ascii=False)
