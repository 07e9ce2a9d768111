"""The hosts that a hostfile or `--host` names."""

import os
import re
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from decentral.cli.launch.mpirun import HOSTFILES
from decentral.cli.launch.program import file_text
from decentral.cli.launch.request import Request

SLOTS = re.compile(r"(?::|\s(?:slots|count|cpu)\s*=)\s*(\d+)")


@dataclass(frozen=True)
class HostList:
    """An option of mpirun, and its entries, such as "a", "a:3" or "a slots=3"."""

    option: str
    entries: list[str]

    @classmethod
    def of(cls, request: Request) -> HostList:
        """Read the list. It is empty for this machine alone, and for the hosts of a scheduler."""
        default_file = next(filter(None, map(os.environ.get, HOSTFILES)), "")
        option, value = request.hosts or ("--hostfile", default_file)
        lines = value.split(",")
        if _names_file(option):
            lines = re.sub("#.*", "", file_text(value)).splitlines()
        return cls(option, [line.strip() for line in lines if line.strip()])

    @property
    def names(self) -> list[str]:
        """Each host once, in the order of the list."""
        return list(dict.fromkeys(map(_name, self.entries)))

    @property
    def is_plain(self) -> bool:
        """Whether it has several hosts, and does not say how many ranks any of them takes."""
        has_counts = any(re.search(r":|\b(slots|count|cpu)\s*=", entry) for entry in self.entries)
        return not has_counts and len(self.entries) == len(self.names) > 1

    @property
    def is_file(self) -> bool:
        return _names_file(self.option)

    def host_without_slots(self) -> str:
        """Return a host that Open MPI would give a slot for each core, and with them the ranks of later hosts, or ""."""
        is_for_hydra = any(":" in entry for entry in self.entries)
        if not self.is_file or self.is_plain or is_for_hydra:
            return ""
        for name in self.names[:-1]:
            entries = [entry for entry in self.entries if _name(entry) == name]
            if len(entries) == 1 and not SLOTS.search(entries[0]):
                return name
        return ""

    def host_of_each_rank(self, ranks: int) -> list[str]:
        """Return the hosts of a job that fills all slots. On a plain list, each host gets an equal share of `ranks`."""
        slots = dict.fromkeys(self.names, 0)
        for entry in self.entries:
            if given := SLOTS.search(entry):
                slots[_name(entry)] += int(given[1])
            elif self.is_plain:
                slots[_name(entry)] = max(ranks // len(slots), 1)
            else:
                slots[_name(entry)] += 1
        return [name for name, count in slots.items() for _ in range(count)]

    def only(self, names: Collection[str], file: Path) -> tuple[str, str]:
        """Return the option and its value for some of the hosts. A hostfile is written to `file`."""
        entries = [entry for entry in self.entries if _name(entry) in names]
        if not self.is_file:
            return self.option, ",".join(entries)
        file.write_text("\n".join(entries) + "\n")
        return self.option, str(file)


def _names_file(option: str) -> bool:
    return option.endswith(("file", "-f"))


def _name(entry: str) -> str:
    return re.split(r"[\s:]", entry)[0]
