"""A configuration with the name of its folder, on which the ranks agree although each may see only some of its files."""

import json
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from decentral.experiment import digest
from decentral.experiment.schema import Experiment
from decentral.experiment.site_files import Sites
from decentral.roles import flat


@dataclass(frozen=True, eq=False)
class NamedRun:
    """What identifies a run among stored work. It stays the same when defaults are settled or agents are lost.

    Attributes:
        experiment: The configuration, with all agents.
        sites: If each agent has its own data, their digests.
        agreed: The canonical form that the ranks use, or "" for that of the files of this process.
        out: The folder that holds the run folder, if it is not that of the configuration.
    """

    experiment: Experiment
    sites: Sites | None = None
    agreed: str = ""
    out: Path | None = None

    @property
    def canonical(self) -> str:
        return self.agreed or self.experiment.canonical

    @cached_property
    def digest(self) -> str:
        return digest.of(self.canonical)

    @cached_property
    def folder(self) -> Path:
        return Path(self.out or self.experiment.out) / f"{self.experiment.name}-{self.digest}"

    @cached_property
    def contents(self) -> dict[str, Any]:
        """What stands for each key that names a file in the canonical form, by dotted key."""
        canonical = flat(json.loads(self.canonical))
        canonical.pop("device", None)
        written = self.experiment.by_key
        return {key: value for key, value in canonical.items() if written.get(key, value) != value}

    @property
    def files(self) -> dict[str, str]:
        """Digests of the files that the configuration names, by the table that names them: {"algorithm": "31993b63"}."""
        keys = [key for key in ("algorithm.name", "problem.name", "data.path") if key in self.contents]
        return {key.partition(".")[0]: self.contents[key][:8] for key in keys}
