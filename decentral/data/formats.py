"""Decode a publisher's unpacked files into the same arrays that `decoders` produces for the data set."""

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data.libsvm import read as read_libsvm
from decentral.data.registry import Recipe
from decentral.data.table import lines
from decentral.errors import DataError
from decentral.state import Array

MUSHROOM = (
    "bcxfks fgys nbcgrpuewy tf alcyfmnps adfn cwd bn knbhgropuewy et bcuezr? fyks fyks nbcgopewy nbcgopewy pu nowy not "
    "ceflnpsz knbhrouwy acnsvy glmpuwd"
).split()
"""For each attribute of UCI's Mushroom, its letters in the order of their binary columns."""


def libsvm(paths: Sequence[Path], recipe: Recipe) -> tuple[Any, Array]:
    """Read LibSVM text. X is a CSR array if the set is sparse, and otherwise uint8."""
    found = read_libsvm([(paths[0].name, lines(paths[0]))], [], recipe.features)
    labels = _exactly(found.labels, np.int8)
    if recipe.nonzeros:
        return found.matrix(), labels
    if (len(labels), found.features) != (recipe.rows, recipe.features):
        raise DataError(
            f"it has {len(labels)} rows and {found.features} features, not {recipe.rows} and {recipe.features}"
        )
    return _exactly(found.array(paths[0].name), np.uint8), labels


def idx(paths: Sequence[Path], recipe: Recipe) -> tuple[Array, Array]:
    """MNIST's format: images and labels for training, then images and labels for testing."""
    images = [_idx(path, dimensions=3) for path in paths[0::2]]
    labels = [_idx(path, dimensions=1) for path in paths[1::2]]
    return np.concatenate(images).reshape(-1, recipe.features), np.concatenate(labels)


def cifar(paths: Sequence[Path], recipe: Recipe) -> tuple[Array, Array]:
    """CIFAR-10's binary version: each record is the label and the pixels."""
    size = recipe.rows * (1 + recipe.features) // len(paths)
    records = np.empty((len(paths), size), np.uint8)
    for batch, path in zip(records, paths, strict=True):
        if path.stat().st_size != size:
            raise DataError(f"{path.name} has {path.stat().st_size} bytes, not {size}")
        batch[:] = np.fromfile(path, np.uint8)
    records = records.reshape(recipe.rows, -1)
    return records[:, 1:], records[:, 0]


def covertype(paths: Sequence[Path], recipe: Recipe) -> tuple[Array, Array]:
    """UCI's table of integers, the class last; label +1 is class 2, -1 the others."""
    try:
        table = np.loadtxt((line for line in lines(paths[0]) if line.strip()), np.int16, delimiter=",", ndmin=2)
    except ValueError as error:
        raise DataError("it is not UCI's table of integers with commas between them") from error
    return table[:, :-1], np.where(table[:, -1] == 2, 1, -1).astype(np.int8)


def mushroom(paths: Sequence[Path], recipe: Recipe) -> tuple[Array, Array]:
    """UCI's table of letters, the class first, in the coding and the row order of XGBoost's agaricus; label 1 is poisonous.

    XGBoost's demo moves a row to the test half, which comes last, if Python 2's ``randint(1, 5)`` with seed 10 gives 1.
    """
    table = [line.strip().split(",") for line in lines(paths[0]) if line.strip()]
    if any(len(row) != 1 + len(MUSHROOM) for row in table):
        raise DataError(f"its lines are not {1 + len(MUSHROOM)} letters with commas between them")
    letters = np.array(table)
    columns = [letters[:, c] == letter for c, known in enumerate(MUSHROOM, 1) for letter in known]
    X = np.zeros((len(table), recipe.features), np.uint8)
    X[:, : len(columns)] = np.transpose(columns)
    generator = random.Random(10)  # Python keeps the sequence of random() the same in all versions
    order = np.argsort([int(5 * generator.random()) == 0 for _ in table], kind="stable")
    return X[order], (letters[order, 0] == "p").astype(np.int8)


def _idx(path: Path, dimensions: int) -> Array:
    content, start = np.fromfile(path, np.uint8), 4 + 4 * dimensions
    if len(content) < start or content[:4].tolist() != [0, 0, 8, dimensions]:
        raise DataError(f"{path.name} is not an IDX file of {'labels' if dimensions == 1 else 'images'}")
    size = start + int(content[4:start].view(">u4").prod())
    if len(content) != size:
        raise DataError(f"{path.name} has {len(content)} bytes, not {size}")
    return content[start:]


def _exactly(values: Array, kind: type[np.integer]) -> Array:
    """Cast the values to a smaller dtype. Raise DataError if one changes, since the digest would not detect that."""
    with np.errstate(invalid="ignore"):
        small = values.astype(kind)
    if (changed := small != values).any():
        raise DataError(f"it has the number {values[changed][0]:g}, which does not occur in this data set")
    return small


READERS: dict[str, Callable[[Sequence[Path], Recipe], tuple[Any, Array]]] = {
    "libsvm": libsvm,
    "idx": idx,
    "cifar": cifar,
    "covertype": covertype,
    "mushroom": mushroom,
}
