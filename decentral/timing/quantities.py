"""The bandwidth and the latency in the text of --network."""

import math
from dataclasses import dataclass

from decentral.errors import ConfigError
from decentral.experiment.network_tables import BYTES_PER_SECOND, SECONDS
from decentral.timing.options import NUMBER, unit_of

FORMS = (
    "a switch such as 200mbit,1ms, a cluster such as 25gbit,per_node=4, a graph file such as "
    "sites.csv,1gbit,delay:ms, or a matrix such as pings.csv,weight:ms"
)
COORDINATES = "coordinates"
KM_PER_MS = 200.0
"""The speed of light in optical fiber."""


@dataclass(frozen=True)
class Quantity:
    """A number or an attribute, with its unit.

    Attributes:
        unit: The unit as it was written.
        factor: The bytes per second or the seconds of the number, or of a value 1 of the attribute.
        attribute: The name of the links' attribute, or `COORDINATES`. None for a number.
    """

    unit: str
    factor: float
    attribute: str | None = None


def quantities(text: str, parts: list[str], of_file: bool = False, km_per_ms: float = KM_PER_MS) -> dict[str, Quantity]:
    """Return the "bandwidth" and the "latency" among the parts of a `text`. The unit of a part says which it is."""
    found: dict[str, Quantity] = {}
    for part in parts:
        attribute, _, unit = part.rpartition(":")
        number = NUMBER.fullmatch(part)
        if number:
            unit = number[2]
        elif part == COORDINATES:
            attribute = COORDINATES
            unit = "km"
        meaning = unit_of(unit)
        if unit == "km":
            meaning = ("latency", SECONDS["ms"] / km_per_ms)
        if not meaning or not (number or (attribute and of_file)):
            units = ", ".join([*BYTES_PER_SECOND, *SECONDS, "km"])
            raise ConfigError(f'network "{text}": cannot read "{part}". Give {FORMS}. The units are {units}')
        kind, factor = meaning
        if kind in found:
            raise ConfigError(f'network "{text}" has more than one {kind}: give {FORMS}')
        if number:
            factor *= float(number[1])
        if factor == math.inf or (kind == "bandwidth" and not factor):
            raise ConfigError(f'network "{text}": a {kind} of {part} is impossible. Give {FORMS}')
        found[kind] = Quantity(unit, factor, attribute or None)
    return found
