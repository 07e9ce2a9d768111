"""Print the oldest versions that the installed decentral allows, as pins for pip, with those of the extras that are named."""

import sys
from importlib.metadata import requires

from packaging.requirements import Requirement


def floors(extras: list[str]) -> list[str]:
    """A pin for each requirement. One without a lower bound raises ValueError."""
    pins = set()
    for requirement in map(Requirement, requires("decentral") or ()):
        if requirement.marker is None or any(requirement.marker.evaluate({"extra": extra}) for extra in extras):
            (floor,) = (bound.version for bound in requirement.specifier if bound.operator == ">=")
            pins.add(f"{requirement.name}=={floor}")
    return sorted(pins)


if __name__ == "__main__":
    print(*floors(sys.argv[1:]), sep="\n")
