"""What a configuration key means for stored work. Each key declares that beside its definition:

    rounds: Annotated[int, Role.STOPPING] = 1000

The digest, the origin of a checkpoint, the choice of a run to continue and the notes of a report follow from it.
The keys of a component, such as a method or a data set, have the role of their table unless they declare another.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from functools import cache
from typing import Any, get_type_hints

from msgspec import Struct


class Role(Enum):
    """What a key decides, and so what becomes of a stored run that has another value."""

    FROM_THE_START = auto()
    """It decides the results. The stored run is another run."""
    FROM_NOW_ON = auto()
    """It decides the results, but may change on the way. The stored run continues with --accept-changes."""
    STOPPING = auto()
    """It decides when to stop. The stored run continues from a checkpoint before the new end."""
    OUTPUT = auto()
    """It decides what is written, and where. The stored run is reused if it has what is asked for."""
    EXECUTION = auto()
    """It decides how the results are computed. The stored run continues."""


class Hashed(IntEnum):
    """Which digests cover a key. A key states this only if a release has hashed it otherwise than its role implies."""

    NOWHERE = auto()
    IN_DIGEST = auto()
    """In the name of the run folder."""
    IN_ORIGIN = auto()
    """There, and also in the `origin` of a checkpoint."""


HASHED_BY_ROLE = {
    Role.FROM_THE_START: Hashed.IN_ORIGIN,
    Role.FROM_NOW_ON: Hashed.IN_ORIGIN,
    Role.STOPPING: Hashed.IN_DIGEST,
    Role.OUTPUT: Hashed.NOWHERE,
    Role.EXECUTION: Hashed.NOWHERE,
}


@dataclass(frozen=True)
class Declaration:
    role: Role
    hashed: Hashed


class Roles(dict[str, Declaration]):
    """Declarations by dotted key."""

    def of(self, key: str) -> Role | None:
        """Return the role of a key, or else of the nearest table around it. It is None for an unknown key."""
        while key and key not in self:
            key = key.rpartition(".")[0]
        if not key:
            return None
        return self[key].role

    def outside(self, hashed: Hashed) -> list[str]:
        """Return the keys that this digest does not cover."""
        return [key for key, declaration in self.items() if declaration.hashed < hashed]


@cache
def declared(table: type, prefix: str = "") -> Mapping[str, Declaration]:
    """Return the declarations of a class's keys, and of the tables among them. A user's class inherits a built-in one's."""
    built_in = next((base for base in table.__mro__ if base.__module__.startswith("decentral.")), object)
    found: dict[str, Declaration] = {}
    for name, hint in get_type_hints(built_in, include_extras=True).items():
        marks = {type(mark): mark for mark in getattr(hint, "__metadata__", ())}
        if role := marks.get(Role):
            found[prefix + name] = Declaration(role, marks.get(Hashed, HASHED_BY_ROLE[role]))
        elif isinstance(hint, type) and issubclass(hint, Struct):
            found |= declared(hint, f"{prefix}{name}.")
    return found


def flat(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested tables as one table with dotted keys."""
    values: dict[str, Any] = {}
    for key, value in table.items():
        if not isinstance(value, (str, int, float)) and isinstance(value, Mapping):  # The second test is slow.
            values |= flat(value, f"{prefix}{key}.")
        else:
            values[prefix + key] = value
    return values


def put(table: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key in nested tables. The value None removes the key, and with it a table that has no others."""
    name, _, rest = key.partition(".")
    if rest:
        inner = table.get(name, {})
        put(inner, rest, value)
        value = inner or None
    table.pop(name, None)
    if value is not None:
        table[name] = value
