"""The values of the key `x0`, and the reader of its files. `preparation.starting_points` gives each agent its row."""

import math
import re
from pathlib import Path
from typing import Any, Literal

import numpy as np
from msgspec import Struct

from decentral import logs
from decentral.data import lazy, npz
from decentral.errors import ConfigError, nearest
from decentral.registry import construct
from decentral.text_files import open_text

log = logs.Logger(__name__)
NAMES = ("zero", "model", "random")
WEIGHTS = ".safetensors"
BINARY = (".npy", ".npz", WEIGHTS)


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


def has_named_weights(x0: Any) -> bool:
    return is_file(x0) and Path(x0).suffix.lower() == WEIGHTS


def check(x0: Any) -> None:
    """Raise ConfigError for a value that no problem accepts. This opens no file."""
    random_start(x0)
    if isinstance(x0, float) and not math.isfinite(x0):
        raise ConfigError(f"x0 = {x0}: give a finite number")
    if is_file(x0) and not Path(x0).suffix:
        raise ConfigError(
            f'x0 = "{x0}": give "zero", "model", "random", a number, an array, or a .npy, .npz, .csv or .safetensors file'
            f"{nearest(x0, NAMES)}"
        )


def given_rows(x0: Any, agents: int, d: int) -> Any:
    """Return the number, the array or the file that `x0` gives, with the shape (1, d) or (agents, d).

    The rows of a large binary file are `lazy.Rows`.
    """
    if isinstance(x0, int | float):
        return np.full((1, d), float(x0))
    what = f'x0 = "{x0}"' if is_file(x0) else "x0"
    allowed = f"give {d} finite numbers, or such a row for each of the {agents} agents"
    try:
        given = _read(Path(x0)) if is_file(x0) else x0
        rows = lazy.applied(given, lambda block: np.asarray(block).astype(np.float64, casting="same_kind"))
    except Exception as error:  # NumPy and zipfile raise many kinds for a damaged file.
        raise ConfigError(f"{what} is not an array of numbers ({str(error):.80}): {allowed}") from None
    if rows.shape in ((d,), (d, 1)):
        rows = rows.reshape(1, d)
    if rows.shape not in ((1, d), (agents, d)):
        raise ConfigError(f"{what} has the shape {rows.shape}: {allowed}")
    if lazy.first_not_finite(rows):
        raise ConfigError(f"{what} contains NaN or infinity: {allowed}")
    return rows


def _read(path: Path) -> Any:
    if path.suffix.lower() not in BINARY:
        return [[float(cell) for cell in _cells(line)] for line in _lines(path)]
    with path.open("rb") as file:
        if file.read(len(np.lib.format.MAGIC_PREFIX)) == np.lib.format.MAGIC_PREFIX:
            return lazy.of_mapped(np.load(path, mmap_mode="r"))
        file.seek(0)
        arrays = np.load(file, allow_pickle=False)
        name = arrays.files[0] if len(arrays.files) == 1 else "x"
        rows = npz.large_member(arrays.zip, name, path)
        return arrays[name] if rows is None else rows


def _lines(path: Path) -> list[str]:
    with open_text(path) as file:
        lines = [line.strip().rstrip(",; ") for line in file]
    return [line for line in lines if line and not line.startswith("# ")]


def _cells(line: str) -> list[str]:
    return [cell.strip('"') for cell in re.split(r"\s*[,;]\s*|\s+", line)]


def check_text(x0: Any) -> None:
    """Refuse or warn of a text file that may have decimal commas, a header or an index."""
    path = Path(x0)
    try:
        lines = [] if path.suffix.lower() in BINARY else _lines(path)
    except Exception:  # `given_rows` reports a file that cannot be read.
        return
    for line in lines:
        has_other_separator = re.search(r'[\d"](\s*;|\s+[^\s,])', line)
        if re.search(r'"-?\d+,\d+"', line) or (has_other_separator and re.search(r"\d,\d", line)):
            raise ConfigError(f'x0 = "{path}" seems to have decimal commas in "{line:.40}": write decimal points')
    if len(lines) > 1:
        _check_numbering([_cells(line) for line in lines], path)


def _check_numbering(rows: list[list[str]], path: Path) -> None:
    """Warn of a first row or column 0, 1, …, as pandas writes them. Raise ConfigError if the file is valid either way."""
    advice = "Save the file without header and index, or write 0.0 for the first 0 if it is a value"
    if _counts_from_zero(rows[0]):
        message = f'x0 = "{path}": the first row may number the columns. {advice}'
        if len(rows) == 2 and len(rows[0]) > 1:  # the starts of two agents, or a header above a common start
            raise ConfigError(message)
        log.warning(message)
    elif _counts_from_zero([row[0] for row in rows]):
        log.warning(f'x0 = "{path}": the first column may number the rows. {advice}')


def _counts_from_zero(cells: list[str]) -> bool:
    return all(cell == str(position) for position, cell in enumerate(cells))
