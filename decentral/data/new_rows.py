"""Encode new rows as the text and True/False columns of a table were encoded for training."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from decentral.data.columns import GAP, MISSING, TRUTH
from decentral.errors import ConfigError, nearest
from decentral.state import Array


def encode(rows: Any, inputs: Sequence[dict[str, Any]], row_numbers: Sequence[int] = ()) -> Array:
    """Convert n table rows to a float array (n, features), as in training: categories to one-hot columns, booleans to 0 or 1.

    `inputs` has a dictionary for each column (`Dataset.inputs`). Missing cells are filled if those of the training column were.
    `row_numbers` are those that an error message gives, if they do not count from 0.

    Raises:
        ConfigError: If the shape is not (n, len(inputs)), or a cell is not what its column holds: a category seen in
            training, True or False, or a number. One message names the first such cell of each column.
    """
    cells = np.asarray(rows, object)
    if cells.ndim != 2 or cells.shape[1] != len(inputs):
        hint = ": for one row give [row]" if cells.shape == (len(inputs),) else ""
        raise ConfigError(f"rows of shape {cells.shape} were given, and the data had (rows, {len(inputs)}){hint}")
    parts, faults = [], []
    row_numbers = row_numbers or range(len(cells))
    for number, (column, encoding) in enumerate(zip(cells.T, inputs, strict=True)):
        values = encoding.get("values", ())
        place = {_spelled(value): i for i, value in enumerate(values)}
        for i, value in enumerate(values):  # pandas reads the categories 07 and true as 7 and True
            with suppress(ValueError):
                place.setdefault(str(TRUTH.get(value.lower()) or float(value.lower().replace("false", "0"))), i)
        part = np.zeros((len(cells), len(values) or 1))
        for row, cell in enumerate(column):
            text = _spelled(cell)
            is_missing = text not in place and (cell is None or text.lower() in MISSING)
            try:
                if is_missing and GAP in place:
                    part[row, place[GAP]] = 1.0
                elif is_missing and "mean" in encoding:
                    part[row] = encoding["mean"]
                elif values:
                    part[row, place[text if text in place else str(float(cell))]] = 1.0
                else:
                    part[row] = TRUTH[text.lower()] if text.lower() in TRUTH else float(cell)
                    if not np.isfinite(part[row, 0]):
                        raise ValueError
                    if "boolean" in encoding and part[row, 0] not in (0, 1):
                        raise ValueError
            except (KeyError, TypeError, ValueError):
                allowed = "True or False" if "boolean" in encoding else "a number"
                if values:
                    more = ", …" if len(values) > 20 else ""
                    allowed = f"one of {', '.join(values[:20])}{more}{nearest(text, values)}"
                name = f'"{encoding["name"]}"' if encoding["name"] else number
                faults.append(f'row {row_numbers[row]}, column {name}: "{text}" is not {allowed}')
                break
        parts.append(part)
    if faults:
        raise ConfigError("; ".join(faults))
    return np.concatenate(parts, axis=1)


def _spelled(cell: Any) -> str:
    return unicodedata.normalize("NFKC", str(cell).strip())
