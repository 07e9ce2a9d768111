"""The annotations of a user's class or function, which may name types that only a type checker imports."""

import re
from annotationlib import Format, ForwardRef
from collections.abc import Mapping
from typing import Any, get_args, get_type_hints


def type_hints(owner: Any, known: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the annotations by name. One with an undefined name becomes the `known` type that it mentions, or Any."""
    known = known or {}
    hints = get_type_hints(owner, include_extras=True, format=Format.FORWARDREF)
    for name, hint in hints.items():
        if _is_undefined(hint):
            words = re.findall(r"\w+", str(hint))
            hints[name] = next((known[word] for word in words if word in known), Any)
    return hints


def _is_undefined(hint: Any) -> bool:
    return isinstance(hint, ForwardRef) or any(map(_is_undefined, get_args(hint)))
