"""A JSON object whose keys are read and written as typed attributes."""

from __future__ import annotations

import copy
import inspect
from dataclasses import dataclass
from typing import Any, Self, TypeVar, cast, dataclass_transform, get_args

T = TypeVar("T")


@dataclass
class _Optional:
    default: Any


def optional(default: T) -> T:
    """Declare a field whose key is left out while it has this default."""
    return cast(T, _Optional(default))


@dataclass_transform(kw_only_default=True)
class JsonObject:
    """A typed view of a dictionary. A subclass declares its fields like a dataclass, each with a default.

    A key that is missing or null reads as its default. Writing a field changes only its key, so the dictionary keeps its
    order and its unknown keys. A field named `from_` has the key "from".

    Attributes:
        content: The dictionary, as it is stored.
        corrections: Values by field name that are read in place of the stored ones, and never written.
    """

    def __init_subclass__(cls) -> None:
        for name, annotation in inspect.get_annotations(cls, eval_str=True).items():
            setattr(cls, name, _Field(name, annotation, getattr(cls, name)))

    def __init__(self, **values: Any):
        """Make a new dictionary with the given keys only, in the given order."""
        self.content: dict[str, Any] = {}
        self.corrections: dict[str, Any] = {}
        for name, value in values.items():
            setattr(self, name, value)

    @classmethod
    def of(cls, content: dict[str, Any]) -> Self:
        """Return a view of a dictionary, without copying it."""
        view = cls()
        view.content = content
        return view

    def copy(self) -> Self:
        """Return a copy whose own fields can be set. The values of its fields are shared."""
        view = self.of(dict(self.content))
        view.corrections = dict(self.corrections)
        return view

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
        self.annotation = annotation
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
            return copy.deepcopy(self.default)
        if self.part is None:
            return value
        if isinstance(value, dict):
            return self.part.of(value)
        return [self.part.of(item) for item in value]

    def __set__(self, view: JsonObject, value: Any) -> None:
        view.corrections.pop(self.name, None)
        if self.is_optional and (value == self.default or value == []):
            view.content.pop(self.key, None)
        elif isinstance(value, JsonObject):
            view.content[self.key] = value.content
        elif self.part is not None and value is not None:
            view.content[self.key] = [item.content for item in value]
        else:
            view.content[self.key] = value
