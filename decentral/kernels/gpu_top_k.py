"""Decodes the top-k payload of short rows in one launch. The conventions are those of `gpu`."""

from __future__ import annotations

import numpy as np

from decentral.kernels import gpu
from decentral.kernels.gpu import INTEGERS, REALS, Array, _check, _high_bits, _place_bytes, _rows_of


def top_k_read(payload: Array, d: int, low: int, places: Array, values: Array, bad: Array) -> None:
    """Decode the payload of `gpu.top_k` into `places` and `values` (rows, k), and flag the invalid rows in `bad`."""
    rows, k = _rows_of(values)
    row_bytes = k * values.dtype.itemsize + _place_bytes(d, k, low)
    _check("payload", payload, "B", rows, row_bytes)
    _check("places", places, INTEGERS, rows, k)
    _check("bad", bad, "i", rows)
    sizes = map(np.int64, (d, k, _high_bits(d, k, low), row_bytes))
    gpu._launch(f"top_k_read<{REALS[values.dtype.char]}>", rows, payload, places, values, *sizes, np.int32(low), bad)
