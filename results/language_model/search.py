"""The search that tunes every method, and the journal from which it resumes."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Settings = dict[str, float]
Entry = dict[str, Any]

LEAST_GAIN = 0.003
"""A trial must lower the loss by this much to replace the best one."""


@dataclass(frozen=True)
class Axis:
    """The values of a setting, in ascending order."""

    name: str
    values: Sequence[float]


STEP_SIZES = [float(f"{0.001 * 2 ** (power / 2):.2g}") for power in range(-12, 19)]
STEP_SIZE = Axis("step_size", STEP_SIZES)
BETA1 = Axis("beta1", (0.0, 0.3, 0.6, 0.8, 0.9, 0.95, 0.98))
BETA2 = Axis("beta2", (0.6, 0.8, 0.9, 0.95, 0.99, 0.999, 0.9999))
OUTER_MOMENTUM = Axis("outer_momentum", BETA1.values)
OUTER_STEP = Axis("outer_step", (0.2, 0.4, 0.7, 1.0, 1.4, 2.0))
DUAL_STEP = Axis("dual_step", (0.004, 0.008, 0.016, 0.03, 0.06, 0.125, 0.25, 0.5, 0.9))
DELAY = Axis("delay", range(7))
PERIOD = Axis("period", [2.0**power for power in range(-8, 5)])
"""The time of a site's gradients for each whole exchange, as a multiple of that exchange's time."""
ADAMW = (BETA2, STEP_SIZE, BETA1)


def start_of(case: str, method: str) -> Settings:
    """Return the settings with which a method's search begins."""
    starts = json.loads(Path(__file__).with_name("starts.json").read_text())
    return starts[case][method]


def search(loss_of: Callable[[Settings], float], start: Settings, axes: Sequence[Axis]) -> Settings:
    """Move along each axis in turn while the loss falls. `loss_of` must remember its results."""
    best = start
    for axis in axes:
        for direction in (-1, 1):
            index = axis.values.index(best[axis.name]) + direction
            while 0 <= index < len(axis.values):
                trial = best | {axis.name: axis.values[index]}
                if loss_of(best) - LEAST_GAIN <= loss_of(trial):
                    break
                best = trial
                index += direction
    return best


@dataclass(frozen=True)
class Journal:
    """A file with one line of JSON for each finished run."""

    path: Path

    def entries(self, **wanted: Any) -> list[Entry]:
        if not self.path.exists():
            return []
        found = []
        for line in self.path.read_text().splitlines():
            entry = json.loads(line)
            if all(entry.get(key) == value for key, value in wanted.items()):
                found.append(entry)
        return found

    def once(self, run: Callable[[], Entry], **key: Any) -> Entry:
        """Return the entry with this key. If there is none, call `run` and store its result."""
        if found := self.entries(**key):
            return found[0]
        entry = key | run()
        self.add(entry)
        return entry

    def add(self, entry: Entry) -> None:
        line = json.dumps(entry)
        with self.path.open("a") as file:
            file.write(line + "\n")
        print(line, flush=True)
