"""Python values as the bytes of a message. Unlike unpickling, reading them imports nothing and calls no code that they name.

A message is MessagePack. None, booleans, numbers and bytes stand for themselves, and so does most text. Any other value
is a list that begins with its `Kind`. A *record* is a named tuple, a frozen dataclass or an enumeration of this package.
"""

import dataclasses
import io
import sys
from enum import Enum, IntEnum
from typing import Any

import msgspec
import numpy as np

from decentral.errors import TransportError
from decentral.state import Array


class Kind(IntEnum):
    LIST = 0
    TUPLE = 1
    SET = 2
    FROZENSET = 3
    DICT = 4
    ARRAY = 5
    RECORD = 6
    LONG_INTEGER = 7
    TEXT = 8


LONGEST_PIECE = 2**32 - 1
"""MessagePack has no longer byte strings."""
CONTAINERS = {Kind.LIST: list, Kind.TUPLE: tuple, Kind.SET: set, Kind.FROZENSET: frozenset}
_KINDS: dict[type, Kind] = {container: kind for kind, container in CONTAINERS.items()}


def encode(value: Any) -> Array:
    """Return a value as a uint8 array. NumPy scalars become Python numbers.

    Raises:
        TypeError: If the value holds anything but plain data, NumPy arrays and records.
    """
    return np.frombuffer(msgspec.msgpack.encode(_flatten(value)), np.uint8)


def decode(message: Any) -> Any:
    """Return the value in a buffer that `encode` has written, or raise TransportError."""
    try:
        return _restore(msgspec.msgpack.decode(message))
    except (msgspec.DecodeError, EOFError, KeyError, TypeError, ValueError) as error:
        raise TransportError(
            f"a message of another rank cannot be read ({error}): run the same version of decentral on all ranks"
        ) from None


def _flatten(value: Any) -> Any:
    if value is None or type(value) in (bool, float, bytes):
        return value
    if type(value) is int:
        return value if value.bit_length() < 64 else [Kind.LONG_INTEGER, str(value)]
    if type(value) in _KINDS:
        return [_KINDS[type(value)], *map(_flatten, value)]
    if _is_record(type(value)):
        return [Kind.RECORD, type(value).__module__, type(value).__name__, *map(_flatten, _fields_of(value))]
    if isinstance(value, str):  # A file name may hold surrogates, which MessagePack refuses.
        return str(value) if value.isascii() else [Kind.TEXT, value.encode(errors="surrogatepass")]
    if isinstance(value, dict):
        return [Kind.DICT, *map(_flatten, value.items())]
    if isinstance(value, np.generic):
        return _flatten(value.item())
    if isinstance(value, np.ndarray):
        file = io.BytesIO()
        np.save(file, value, allow_pickle=False)
        content = memoryview(file.getvalue())
        return [Kind.ARRAY, *(content[at : at + LONGEST_PIECE] for at in range(0, len(content), LONGEST_PIECE))]
    raise TypeError(f"a {type(value).__name__} cannot be sent to another rank: convert it to plain data")


def _restore(flat: Any) -> Any:
    if not isinstance(flat, list):
        return flat
    match flat:
        case [Kind.DICT, *items]:
            return dict(map(_restore, items))
        case [Kind.ARRAY, *pieces]:
            return np.lib.format.read_array(io.BytesIO(b"".join(pieces)), allow_pickle=False)
        case [Kind.RECORD, module, name, *fields]:
            return _record(module, name, [_restore(field) for field in fields])
        case [Kind.LONG_INTEGER, digits]:
            return int(digits)
        case [Kind.TEXT, bytes(content)]:
            return content.decode(errors="surrogatepass")
    kind, *items = flat
    return CONTAINERS[kind](map(_restore, items))


def _is_record(cls: Any) -> bool:
    if not isinstance(cls, type) or not cls.__module__.startswith("decentral."):
        return False
    options = getattr(cls, "__dataclass_params__", None)
    return issubclass(cls, tuple | Enum) or (options is not None and options.frozen)


def _fields_of(record: Any) -> list[Any]:
    if isinstance(record, Enum):
        return [record.name]
    if isinstance(record, tuple):
        return list(record)
    return [getattr(record, field.name) for field in dataclasses.fields(record)]


def _record(module: str, name: str, values: list[Any]) -> Any:
    """Rebuild a record of a module that is imported already, without calling its constructor."""
    cls = vars(sys.modules[module])[name]
    if not _is_record(cls):
        raise TypeError(f"{module}.{name} is not a record")
    if issubclass(cls, Enum):
        (member,) = values
        return cls[member]
    if issubclass(cls, tuple):
        return tuple.__new__(cls, values)
    record = object.__new__(cls)
    for field, value in zip(dataclasses.fields(cls), values, strict=True):
        object.__setattr__(record, field.name, value)
    return record
