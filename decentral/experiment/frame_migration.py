"""Find the copy that an earlier release has made of a frame. It was CSV text, and its digest names the run's folder."""

from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import byte_strings, sample_weights
from decentral.data.arrays import as_labels
from decentral.data.columns import NUMERIC
from decentral.data.typed_table import is_marker, is_number


def released_table(table: dict[str, Any], out: Path) -> dict[str, Any] | None:
    """Return the table [data] that names such a copy of the frame X, if `out` has one."""
    if not any(out.glob("data-*.csv")):
        return None
    try:
        frame, keys = _with_arrays(table)
        text = frame.to_csv(index=False)
    except Exception:  # Those versions have refused this frame too, or pandas is missing.
        return None
    path = out / f"data-{sha256(text.encode()).hexdigest()[:16]}.csv"
    if not path.exists():
        return None
    settled = [keys["label"], keys.get("group"), "agent", *keys.get("drop", []), *keys.get("categorical", [])]
    columns = [(name, column) for name, column in frame.items() if name not in settled]
    typed = [name for name, column in columns if _has_numbered_categories(column)]
    typed += [name for name, column in columns if name not in typed and _is_odd_text(column, keys)]
    if typed:
        keys["categorical"] = [*keys.get("categorical", []), *typed]
    return {"name": "file", "path": str(path), **keys}


def _name(column: Any) -> str:
    is_numeral = str(column).replace(".", "", 1).replace("-", "", 1).isdecimal()
    return f"column {column}" if is_numeral else str(column)


def _with_arrays(table: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    keys = dict(table)
    frame = _as_pandas(keys.pop("X")).rename(columns=_name)
    arrays: list[str] = [key for key in ("y", "agent", "group") if key in keys and "y" in keys]
    if sample_weights.is_array(keys.get(sample_weights.KEY)):
        keys[sample_weights.KEY] = np.asarray(keys[sample_weights.KEY], np.float64)
        arrays.append(sample_weights.KEY)
    for key in arrays:
        role = name = "label" if key == "y" else key
        while name in frame.columns:
            name += "_"
        frame[name] = as_labels(keys.pop(key), key).squeeze()
        if key != "agent":
            keys[role] = name
    for key in {"label", "group"} & keys.keys():
        keys[key] = _name(keys[key])
    for key in {"drop", "categorical"} & keys.keys():
        keys[key] = [*map(_name, keys[key] if isinstance(keys[key], list | tuple) else [keys[key]])]
    for name, column in frame.items():
        if column.dtype == np.bool_:
            frame[name] = column.astype(int)
        elif name not in keys.get("drop", []) and any(isinstance(cell, bytes) for cell in column):
            frame[name] = byte_strings.texts(column.tolist(), name)
    return frame, keys


def _as_pandas(X: Any) -> Any:
    if hasattr(X, "to_csv"):
        return X
    import narwhals.stable.v2 as narwhals
    import pandas

    frame = pandas.DataFrame()
    for series in narwhals.from_native(X, eager_only=True).iter_columns():
        frame[series.name] = pandas.Series(series.to_numpy()).mask(series.is_null().to_numpy())
        if isinstance(series.dtype, narwhals.Categorical | narwhals.Enum):
            frame[series.name] = frame[series.name].astype("category")
    return frame


def _has_numbered_categories(column: Any) -> bool:
    return column.dtype == "category" and any(NUMERIC.match(str(value)) for value in column.dtype.categories)


def _is_odd_text(column: Any, keys: dict[str, Any]) -> bool:
    """Whether a text column has values that a CSV file would refuse, such as "NA" or "36 months"."""
    values = list(column.dropna().unique())
    if column.dtype.kind != "O" or not values or not all(isinstance(value, str) for value in values):
        return False
    words = [value for value in values if not is_number(value)]
    if 0 < 2 * len(words) <= len(values) or len(values) > min(1000, max(20, len(column) // 2)):
        return False
    if any(map(is_marker, words)):
        return bool(keys.get("missing", "refuse") == "refuse")
    return 2 * sum(NUMERIC.match(word) is not None for word in words) >= len(values)
