"""How a stored run differs from the one that is asked for: in its keys, its files or its code."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Any

from decentral.estimators import LOCAL
from decentral.experiment import Experiment
from decentral.experiment.meanings import with_objective
from decentral.experiment.named_run import NamedRun
from decentral.networks.task_loading import is_object
from decentral.preparation import inputs
from decentral.roles import Hashed, Role, put
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.records import read_configured, read_run_record
from decentral.storage.run_record import RunRecord

TASK = "problem.task"
EDGE_UPDATE = "algorithm.edge_update"


def origin(run: NamedRun, other_values: Mapping[str, Any] | None = None) -> str:
    """Return the digest by which a checkpoint names its configuration and the content of its files.

    `other_values` replace its own, by dotted key.
    """
    table = json.loads(run.canonical)
    for key, value in (other_values or {}).items():
        put(table, key, value)
    for key in run.experiment.roles.outside(Hashed.IN_ORIGIN):
        if role_of(run.experiment, key) is not Role.FROM_THE_START:
            put(table, key, None)
    return sha256(json.dumps(table, sort_keys=True).encode()).hexdigest()[:16]


def role_of(e: Experiment, key: str) -> Role | None:
    """Return the declared role of a key. The exception is a target for which step sizes may be searched."""
    if e.has_auto_rounds and key.partition(".")[0] in ("rounds", "target"):  # They decide the work of a round.
        return Role.FROM_THE_START
    if key.partition(".")[0] == "target" and any("." not in name for name in e.method_keys.on_auto):
        is_network = e.problem_keys.name in ("torch", "task")
        if not is_network and e.method()[1].name not in ("sgd", *LOCAL):
            return Role.FROM_THE_START
    return e.roles.of(key)


@dataclass
class StoredRun:
    """A run folder, compared with the `run` that is asked for. Its files are read when they are needed."""

    folder: Path
    run: NamedRun

    @property
    def e(self) -> Experiment:
        return self.run.experiment

    @property
    def is_own(self) -> bool:
        return self.folder == self.run.folder

    @cached_property
    def record(self) -> RunRecord:
        """The content of run.json, which is empty if it cannot be read. Raises FormatError."""
        return read_run_record(self.folder)

    @cached_property
    def settings(self) -> Mapping[str, Any]:
        if self.is_own:  # The digest vouches for all keys that matter.
            return self.e.by_key
        return read_configured(self.folder)

    @cached_property
    def differing(self) -> dict[str, Role | None]:
        """The keys that have another value, with their roles."""
        asked, stored = with_objective(self.e.by_key), with_objective(self.settings)
        keys = [key for key in asked | stored if asked.get(key) != stored.get(key)]
        if self.has_other_object:
            keys.remove(TASK)
        if self.has_named_update:
            keys.remove(EDGE_UPDATE)
        return {key: role_of(self.e, key) for key in keys}

    @property
    def has_other_object(self) -> bool:
        """Whether both runs have a Task object, but with other names. These are digests of its code and data."""
        names = {self.e.problem_keys.task, self.settings.get(TASK, "")}
        return len(names) == 2 and all(isinstance(name, str) and is_object(name) for name in names)

    @property
    def has_named_update(self) -> bool:
        """Whether this run had the edge update that `e` names, without naming it. Old folders leave "zero-sum" out."""
        if EDGE_UPDATE in self.settings or self.e.by_key.get(EDGE_UPDATE) != "zero-sum":
            return False
        return self.record.parameters.get("edge_update") == "zero-sum"

    def keys(self, role: Role) -> list[str]:
        """Return the keys of this role that have another value."""
        return [key for key in self.differing if self.differing[key] is role]

    @property
    def is_other_run(self) -> bool:
        """Whether a decisive key differs. If it names a file, only `has_same_files` can tell."""
        if self.settings.get("rounds") == "auto" and not self.e.has_auto_rounds:
            return True
        return any(key not in self.run.contents for key in self.keys(Role.FROM_THE_START))

    def has_same_files(self, checkpoint: Checkpoint) -> bool:
        """Whether the files that the configuration names had the same content, under whatever paths."""
        stored_values: dict[str, Any] = {}
        if self.has_named_update:
            stored_values[EDGE_UPDATE] = None
        for key, role in self.differing.items():
            declaration = self.e.roles.get(key)
            if declaration and declaration.hashed is Hashed.IN_ORIGIN and role is not Role.FROM_THE_START:
                stored_values[key] = self.settings.get(key)
        return checkpoint.origin == origin(self.run, stored_values)

    @cached_property
    def changed_files(self) -> list[str]:
        return inputs.changed_files(self.run, self.record)

    @cached_property
    def changed_code(self) -> list[str]:
        return inputs.changed_code(self.e, self.record)

    def changes(self, checkpoint: Checkpoint) -> list[str]:
        """Describe what the user must accept to continue from a checkpoint, as far as that shows before the set-up."""
        changes = self.keys(Role.FROM_NOW_ON) + self.changed_code
        if self.is_own or self.has_same_files(checkpoint):
            return changes
        if self.has_other_object:
            changes.append("the Task object")
        changes += [f"the file {path}" for path in self.changed_files if not path.endswith(".py")]
        return changes or ["a file that the configuration names"]

    def in_words(self, changes: list[str]) -> str:
        """Join changes for a message, with the edited source files."""
        text = " and ".join(changes)
        if edited := [path for path in self.changed_files if path.endswith(".py")]:
            text += f" (in {', '.join(edited)})"
        return text
