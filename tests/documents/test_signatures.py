"""Editors, `help` and documentation tools can read the signature and the types of every public name."""

import inspect
import tomllib
import typing
from pathlib import Path
from pkgutil import resolve_name

import pytest

PAGES = tomllib.loads((Path(__file__).parents[2] / "docs" / "api.toml").read_text(encoding="utf-8"))
NAMES = [name for page in PAGES.values() for name in page["names"]]


def with_members(thing):
    """Yield a function, a class with its public methods and properties, or those of a module."""
    if inspect.ismodule(thing):
        for name, member in vars(thing).items():
            if not name.startswith("_") and getattr(member, "__module__", "") == thing.__name__:
                yield from with_members(member)
        return
    yield thing
    for name, member in inspect.getmembers_static(thing) if inspect.isclass(thing) else ():
        function = next((getattr(member, one) for one in ("fget", "func", "__func__") if hasattr(member, one)), member)
        if inspect.isfunction(function) and function.__module__.startswith("decentral") and not name.startswith("_"):
            yield function


@pytest.mark.parametrize("name", NAMES)
def test_a_public_name_can_be_inspected(name):
    things = list(with_members(resolve_name(f"decentral.{name}")))
    assert things
    for thing in things:
        assert isinstance(inspect.signature(thing), inspect.Signature)
        assert not [hint for hint in typing.get_type_hints(thing).values() if isinstance(hint, typing.ForwardRef)]
