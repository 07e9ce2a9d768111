"""A JSON object whose keys are read and written as typed attributes."""

import copy
import inspect
import reprlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import UnionType
from typing import Any, Self, cast, dataclass_transform, get_args, get_origin

import numpy as np

from decentral.errors import ConfigError

NUMBERS = (int, float, np.number, np.bool_)


@dataclass
class _Optional:
    default: Any


def optional[T](default: T) -> T:
    """Declare a field whose key is left out while it has this default."""
    return cast(T, _Optional(default))


@dataclass_transform(kw_only_default=True)
class JsonObject:
    """A typed view of a dictionary. A subclass declares its fields like a dataclass, each with a default.

    A key that is missing or null reads as its default. Writing a field changes only its key, so the dictionary keeps its
    order and its unknown keys. A field named `from_` has the key "from". Reading a value of another type raises
    ConfigError, so that damage matters only where the value is needed. Writing a field of a missing part adds
    that part. A missing list or dictionary must be assigned, since its default is read as a copy.

    Attributes:
        content: The dictionary, as it is stored.
        corrections: Values by field name that are read in place of the stored ones, and never written.
        if_damaged: The start of the message for a damaged value.
    """

    def __init_subclass__(cls) -> None:
        for name, annotation in inspect.get_annotations(cls, eval_str=True).items():
            setattr(cls, name, _Field(name, annotation, getattr(cls, name)))

    def __init__(self, **values: Any):
        """Make a new dictionary with the given keys only, in the given order."""
        self.content: dict[str, Any] = {}
        self.corrections: dict[str, Any] = {}
        self.if_damaged = ""
        self._missing_from: tuple[JsonObject, str] | None = None
        for name, value in values.items():
            setattr(self, name, value)

    @classmethod
    def of(cls, content: dict[str, Any], if_damaged: str = "") -> Self:
        """Return a view of a dictionary, without copying it."""
        view = cls()
        view.content = content
        view.if_damaged = if_damaged
        return view

    def copy(self) -> Self:
        """Return a copy whose own fields can be set. The values of its fields are shared."""
        view = self.of(dict(self.content), self.if_damaged)
        view.corrections = dict(self.corrections)
        return view

    def _attach(self) -> None:
        """Before a write, store a part that was read as a default in the object that lacked it."""
        if self._missing_from is None:
            return
        parent, key = self._missing_from
        self._missing_from = None
        parent._attach()
        if parent.content.get(key) is None:
            parent.content[key] = self.content
        self.content = parent.content[key]

    def __bool__(self) -> bool:
        return bool(self.content)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, type(self)) and self.content == other.content

    def __repr__(self) -> str:
        return f"{type(self).__name__}.of({self.content!r})"


class _Field:
    """The descriptor of one field. `part` is the class of its value, or of its items, if that is a `JsonObject`."""

    def __init__(self, name: str, annotation: Any, default: Any):
        self.name = name
        self.key = name.removesuffix("_")
        self.fits = _type_check(annotation)
        self.is_optional = isinstance(default, _Optional)
        self.default = default
        if self.is_optional:
            self.default = default.default
        self.part: type[JsonObject] | None = None
        for kind in (annotation, *get_args(annotation)):
            if inspect.isclass(kind) and issubclass(kind, JsonObject):
                self.part = kind

    def __get__(self, view: JsonObject | None, owner: type) -> Any:
        if view is None:
            return self
        if self.name in view.corrections:
            return view.corrections[self.name]
        value = view.content.get(self.key)
        if value is None:
            return self._new_default(view)
        if not self.fits(value):
            raise ConfigError(f'{view.if_damaged}"{self.key}" has a value of the wrong type, {reprlib.repr(value)}')
        if self.part is None:
            return value
        if isinstance(value, dict):
            return self.part.of(value, view.if_damaged)
        return [self.part.of(item, view.if_damaged) for item in value]

    def _new_default(self, view: JsonObject) -> Any:
        if isinstance(self.default, JsonObject):
            part = self.default.of(copy.deepcopy(self.default.content))
            part._missing_from = (view, self.key)
            return part
        if isinstance(self.default, (list, dict)):
            return copy.deepcopy(self.default) if self.default else self.default.copy()
        return self.default

    def __set__(self, view: JsonObject, value: Any) -> None:
        view._attach()
        view.corrections.pop(self.name, None)
        if self.is_optional and (value == self.default or value == []):
            view.content.pop(self.key, None)
        elif isinstance(value, JsonObject):
            view.content[self.key] = value.content
        elif self.part is not None and value is not None:
            view.content[self.key] = [item.content for item in value]
        else:
            view.content[self.key] = value


def _type_check(annotation: Any) -> Callable[[Any], bool]:
    """Return a function that tells whether a value has the declared type. All numbers and truth values count as one type."""
    if classes := _classes(annotation):
        return lambda value: isinstance(value, classes)
    checks = [_type_check(argument) for argument in get_args(annotation)]
    if isinstance(annotation, UnionType):
        return lambda value: any(fits(value) for fits in checks)
    if get_origin(annotation) is dict:
        return lambda value: isinstance(value, dict) and all(map(checks[1], value.values()))
    return lambda value: isinstance(value, (list, tuple)) and all(map(checks[0], value))


def _classes(annotation: Any) -> tuple[type, ...]:
    """Return the classes of the values of a type, or () if their items must be checked too."""
    kind = get_origin(annotation) or annotation
    if isinstance(annotation, UnionType):
        members = [_classes(member) for member in get_args(annotation)]
        return sum(members, ()) if all(members) else ()
    if kind is Any:
        return (object,)
    if kind is dict and get_args(annotation)[1:] == (Any,):
        return (dict,)
    if kind in (Sequence, list, dict):
        return ()
    if kind in (bool, int, float):
        return NUMBERS
    if issubclass(kind, JsonObject):
        return (dict,)
    return (kind,)
