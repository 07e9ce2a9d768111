"""The values of the key `x0`, and the reader of its files. `runner.starting_points` gives each agent its row."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import Any, Literal

import numpy as np
from msgspec import Struct

from decentral.data import decoding
from decentral.errors import ConfigError, nearest
from decentral.registry import construct
from decentral.state import Array

NAMES = ("zero", "model", "random")


class RandomStart(Struct, frozen=True):
    """The long form of x0 = "random". `common` gives all agents the same draw, and `scale` multiplies it."""

    name: Literal["random"] = "random"
    common: bool = False
    scale: float = 1.0


def random_start(x0: Any) -> RandomStart | None:
    """Return the settings of a random start, or None for any other."""
    if not isinstance(x0, dict):
        return RandomStart() if x0 == "random" else None
    start = construct(RandomStart, x0, "x0")
    if not 0 < start.scale < math.inf:
        raise ConfigError(f"x0.scale = {start.scale}: give a positive finite number")
    return start


def is_file(x0: Any) -> bool:
    return isinstance(x0, str) and x0 not in NAMES


def check(x0: Any) -> None:
    """Raise ConfigError for a value that no problem accepts. This opens no file."""
    random_start(x0)
    if is_file(x0) and not Path(x0).suffix:
        raise ConfigError(
            f'x0 = "{x0}": give "zero", "model", "random", an array, or a .npy, .npz or .csv file{nearest(x0, NAMES)}'
        )


def given_rows(x0: Any, agents: int, d: int) -> Array:
    """Return the array or the file that `x0` gives, with the shape (1, d) or (agents, d)."""
    what = f'x0 = "{x0}"' if is_file(x0) else "x0"
    allowed = f"give {d} finite numbers, or such a row for each of the {agents} agents"
    try:
        rows = np.asarray(_read(Path(x0)) if is_file(x0) else x0).astype(np.float64, casting="same_kind")
    except Exception as error:  # NumPy and zipfile raise many kinds for a damaged file.
        raise ConfigError(f"{what} is not an array of numbers ({str(error):.80}): {allowed}") from None
    if rows.shape in ((d,), (d, 1)):
        rows = rows.reshape(1, d)
    if rows.shape not in ((1, d), (agents, d)):
        raise ConfigError(f"{what} has the shape {rows.shape}: {allowed}")
    if not np.isfinite(rows).all():
        raise ConfigError(f"{what} contains NaN or infinity: {allowed}")
    return rows


def _read(path: Path) -> Any:
    if path.suffix.lower() not in (".npy", ".npz"):
        lines = [line.strip().rstrip(",; ") for line in decoding.lines(path, [])]
        rows = [re.split(r"\s*[,;]\s*|\s+", line) for line in lines if line and not line.startswith("# ")]
        return [[float(cell.strip('"')) for cell in row] for row in rows]
    with path.open("rb") as file:
        content = np.load(file, allow_pickle=False)
        if isinstance(content, np.ndarray):
            return content
        return content[content.files[0] if len(content.files) == 1 else "x"]
