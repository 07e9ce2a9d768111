"""layout.npz: the tensors that the rows of a network consist of. With it, weights need no code of the user."""

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import numpy as np

from decentral.state import Array, add_spread
from decentral.storage.folder import save_arrays
from decentral.storage.records import read_arrays

FILE = "layout.npz"


@dataclass(frozen=True)
class Slot:
    """One tensor in a row of d parameters, which s statistics follow.

    Attributes:
        names: Its keys in the `state_dict`. Tied weights have several.
        first: The column of its first entry.
        dtype: The name of its type in PyTorch.
        mean: For a running variance, the first column of the running mean of its layer.
    """

    names: list[str]
    first: int
    shape: list[int]
    dtype: str
    mean: int | None = None

    @property
    def columns(self) -> slice:
        return slice(self.first, self.first + math.prod(self.shape))


@dataclass(frozen=True)
class Layout:
    """The tensors that a run trains and stores.

    Attributes:
        is_whole: Whether the `state_dict` has no others, such as frozen parameters.
        start: The initial statistics, shape (s,), in the type of the run.
    """

    slots: list[Slot]
    d: int
    is_whole: bool
    start: Array = field(repr=False)

    @property
    def running_columns(self) -> Iterator[tuple[slice, slice]]:
        """Yield the columns of each running mean and its variance, among the statistics."""
        for slot in self.slots:
            if slot.mean is not None:
                yield replace(slot, first=slot.mean - self.d).columns, replace(slot, first=slot.first - self.d).columns

    def pool(self, mean: Array, variance: Array) -> Array:
        pooled = mean.copy()
        add_spread(pooled, variance, self.running_columns)
        return pooled

    def difference(self, other: Layout) -> str:
        """Describe the first tensor in which the other layout differs from this one, or return ""."""
        for own, theirs in zip(self.slots, other.slots, strict=False):
            if (own.names[0], own.shape) != (theirs.names[0], theirs.shape):
                return f'"{theirs.names[0]}" {tuple(theirs.shape)} in place of "{own.names[0]}" {tuple(own.shape)}'
        if len(self.slots) != len(other.slots):
            return f"{len(other.slots)} tensors in place of {len(self.slots)}"
        return ""

    def save(self, folder: Path, scaling: Mapping[str, Array]) -> None:
        """`scaling` is that of the rows, which the weights of a stopped run need too."""
        facts = {"slots": list(map(asdict, self.slots)), "d": self.d, "is_whole": self.is_whole}
        text = np.frombuffer(json.dumps(facts).encode(), np.uint8)
        save_arrays(folder / FILE, {"facts": text, "start": self.start, **scaling})

    @classmethod
    def read(cls, folder: Path) -> Layout | None:
        """Return None for a folder without the file, such as that of an early release. Raises ConfigError."""
        arrays = read_arrays(folder / FILE)
        if not arrays:
            return None
        facts = json.loads(arrays["facts"].tobytes())
        return cls([Slot(**slot) for slot in facts["slots"]], facts["d"], facts["is_whole"], arrays["start"])
