"""Read the pixels of images at their own depth. The `unit` of an image is its value of white, or 1 if it has none."""

import re
from collections.abc import Iterable
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.data import lazy
from decentral.data.dataset import Raw
from decentral.state import Array

EIGHT_BITS = 255.0
SIXTEEN_BITS = 65535.0
NO_RANGE = 1.0
TYPES = {EIGHT_BITS: np.uint8, SIXTEEN_BITS: np.uint16, NO_RANGE: np.float32}
"""The type in which the pixels of each unit are held. Each can hold the images of those before it."""
SAMPLE_FORMAT = 339
"""The tag of a TIFF file that is 1, or absent, for unsigned integers."""


def unit_of(picture: Any) -> float:
    """Return the unit of an image that Pillow has opened. It opens some 16-bit formats in the 32-bit mode "I"."""
    if picture.mode.startswith("I;16") or (picture.mode == "I" and picture.format in ("PNG", "PPM")):
        return SIXTEEN_BITS
    if picture.mode in ("I", "F"):
        return NO_RANGE
    return EIGHT_BITS


def caution(picture: Any) -> str:
    """Return what a user must know about the values of an image that Pillow has opened but not loaded, or ""."""
    if unit_of(picture) == NO_RANGE:
        return "have no fixed range, so their values are not scaled to [0, 1]: consider data.scale"
    if unit_of(picture) == EIGHT_BITS and re.search(r";16[BLN]", str(picture.tile)):
        return "have 16-bit colors, of which Pillow reads the upper 8 bits: to keep all, give arrays"
    return ""


def common_unit(units: Iterable[float]) -> float:
    return max(units, key=list(TYPES).index)


def resized(picture: Any, size: int) -> Array:
    """Return the pixels in the image's own unit, with shape (3, size, size)."""
    from PIL import Image

    unit = unit_of(picture)
    if unit == EIGHT_BITS:
        return np.asarray(picture.convert("RGB").resize((size, size))).transpose(2, 0, 1)
    values = np.asarray(picture)
    if picture.format == "TIFF" and picture.mode == "I" and picture.tag_v2.get(SAMPLE_FORMAT, (1,)) == (1,):
        values = values.view(np.uint32)  # Pillow reads them as signed.
    if not np.isfinite(values).all():
        raise ValueError("it has pixels that are not finite")
    gray = np.asarray(Image.fromarray(values.astype(np.float32)).resize((size, size)))
    if unit == SIXTEEN_BITS:
        gray = gray.round().clip(0, unit).astype(np.uint16)
    return np.stack([gray] * 3)


def converted(values: Array, unit: float, new_unit: float) -> Array:
    """Express pixels in another unit, so that white stays white."""
    if unit == new_unit:
        return values
    return (values * (new_unit / unit)).astype(TYPES[new_unit])


def in_unit(raw: Raw, unit: float) -> Raw:
    if raw.unit == unit:
        return raw
    return replace(raw, X=lazy.applied(raw.X, lambda rows: converted(rows, raw.unit, unit)), unit=unit)
