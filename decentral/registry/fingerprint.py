"""The digest of a class or function in memory: its code, and the values that it can reach.

These are its defaults, its closure, the globals that it reads, and the members and bases of a class. Code of Python, of
installed libraries and of this package counts by its name. Files, the environment and objects that cannot be pickled are
not seen, so equal digests do not prove equal results.
"""

import copyreg
import dataclasses
import dis
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache, cached_property, partial
from hashlib import sha256
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, EllipsisType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from decentral.registry.own_files import INSTALLED, libraries_in

LIBRARIES = {*sys.stdlib_module_names, "decentral", "topologies"} - {"__main__"}
NO_MODULE = ("builtins", "types", "abc")
"""What `exec` in an empty namespace, `type` and `make_dataclass` may state as the module of a user's class."""
BOOKKEEPING = {
    "__module__", "__doc__", "__dict__", "__weakref__", "__annotations__", "__annotate_func__", "__annotations_cache__",
    "__firstlineno__", "__slotnames__", "__dataclass_params__", "__orig_bases__", "__parameters__", "_abc_impl",
    "__msgspec_cache__",
}  # fmt: skip
"""Members that Python and msgspec give a class, and that do not change what it computes."""


class Fingerprint(NamedTuple):
    """Two digests of an object.

    Attributes:
        whole: That of its code and values.
        code: That of its code alone, which all ranks share even if it reads the number of the rank.
        unseen: The parts that cannot be pickled, of which the digests cover only the type.
    """

    whole: str
    code: str
    unseen: list[Any]

    def matches(self, other: Fingerprint) -> bool:
        """Whether the two objects are known to be alike."""
        return self.whole == other.whole and list(map(id, self.unseen)) == list(map(id, other.unseen))


def fingerprint(value: Any) -> Fingerprint:
    walk = _Walk()
    walk.add(value)
    return Fingerprint(walk.whole.hexdigest(), sha256(b"".join(sorted(walk.codes))).hexdigest(), walk.unseen)


def code_digest(callables: list[Any]) -> str:
    """Return the digest of the user's code that these callables lead to. Of its values, only literal defaults count."""
    functions: list[FunctionType] = []
    classes: set[type] = set()
    pending = list(callables)
    while pending:
        value = pending.pop()
        if isinstance(value, partial):
            pending.append(value.func)
        elif isinstance(value, MethodType):
            pending += [value.__func__, value.__self__]
        elif isinstance(value, staticmethod | classmethod):
            pending.append(value.__func__)
        elif isinstance(value, FunctionType):
            pending += filter(None, [vars(value).get("__wrapped__")])
            if value not in functions and not is_library(value.__globals__.get("__name__")):
                functions.append(value)
                pending += filter(callable, _variables(value).values())
        elif callable(value):
            for kind in (value if isinstance(value, type) else type(value)).__mro__:
                if kind not in classes and not is_library(kind.__module__):
                    classes.add(kind)
                    pending += [member for name, member in vars(kind).items() if name not in BOOKKEEPING]
    parts = []
    for function in functions:
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        parts += [_literal(function.__code__), *map(_literal, defaults)]
    return sha256(repr(parts).encode()).hexdigest()


def _literal(value: Any) -> str:
    """Return a text for a constant of a code object that is the same in every process, or "" for any other value."""
    if isinstance(value, CodeType):
        return _literal((value.co_code, value.co_names, value.co_consts))
    if isinstance(value, slice):
        return f"slice{_literal((value.start, value.stop, value.step))}"
    if isinstance(value, frozenset):
        return f"set({', '.join(sorted(map(_literal, value)))})"
    if isinstance(value, tuple):
        return f"({', '.join(map(_literal, value))})"
    if isinstance(value, str | bytes | int | float | complex | EllipsisType | None):
        return repr(value)
    return ""


@cache
def is_library(module: str | None) -> bool:
    """Whether a module belongs to Python, to this package, or to one that an installer has copied."""
    package = str(module).partition(".")[0]
    if package in LIBRARIES:
        return True
    with suppress(ValueError):  # A script or notebook may have no `__spec__`.
        if (spec := find_spec(package)) and package != "__main__":
            place = Path(next(iter(spec.submodule_search_locations or ()), spec.origin or ""))
            return any(part in INSTALLED for part in place.parts) or package in libraries_in(place.parent)
    return False


def _codes(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of a function, and of the functions and comprehensions in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)


def _variables(function: FunctionType) -> dict[str, Any]:
    """Return the globals that a function reads, the modules that it imports, and its closure."""
    variables = {}
    for code in _codes(function.__code__):
        for step in dis.get_instructions(code):
            if step.opname in ("LOAD_GLOBAL", "LOAD_NAME") and step.argval in function.__globals__:
                variables[step.argval] = function.__globals__[step.argval]
            elif step.opname == "IMPORT_NAME" and not is_library(step.argval):
                with suppress(ImportError, ValueError):
                    variables[f"import {step.argval}"] = import_module(step.argval)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            variables[name] = cell.cell_contents
    return variables


class _Walk:
    """Feeds a value and its parts to a digest. It does not depend on addresses, line numbers or the order of a set."""

    def __init__(self) -> None:
        self.whole = sha256()
        self.codes: set[bytes] = set()
        self.unseen: list[Any] = []
        self._enclosing: list[int] = []
        self._finished: dict[int, tuple[Any, int]] = {}

    def add(self, value: Any) -> None:
        if type(value) in (str, bytes, int, float, complex, bool, type(None)):
            self._write(repr(value))
        elif id(value) in self._enclosing:
            self._write(f"back by {len(self._enclosing) - self._enclosing.index(id(value))}")
        elif id(value) in self._finished:
            self._write(f"number {self._finished[id(value)][1]}")
        else:
            self._enclosing.append(id(value))
            try:
                self._write(type(value).__name__)
                for part in self._parts(value):
                    self.add(part)
            except Exception:  # An object may refuse to show its state in any way. Its type then stands for it.
                self.unseen.append(value)
            self._write("end")
            self._enclosing.pop()
            if not isinstance(value, tuple | frozenset | CodeType):  # Python may or may not share equal constants.
                self._finished[id(value)] = value, len(self._finished)  # The reference keeps the address from reuse.

    def _write(self, text: str) -> None:
        self.whole.update(f"{text},".encode())

    def _parts(self, value: Any) -> Iterator[Any]:
        torch = sys.modules.get("torch")
        if type(value) in (list, tuple):
            yield from value
        elif type(value) in (dict, MappingProxyType):
            yield from value.items()
        elif type(value) in (set, frozenset):
            yield from sorted(value, key=repr)
        elif isinstance(value, np.ndarray) and not value.dtype.hasobject and not np.ma.isMaskedArray(value):
            yield from (str(value.dtype), value.shape)
            self.whole.update(np.ascontiguousarray(value).reshape(-1).view(np.uint8).data)
        elif torch and isinstance(value, torch.Tensor):  # Its pickle has an address.
            yield from (str(value.dtype), tuple(value.shape))
            yield value.detach().to_dense().cpu().contiguous().view(-1).view(torch.uint8).numpy()
        elif isinstance(value, CodeType):
            self.codes.add(_literal(value).encode())
            yield from (value.co_code, value.co_exceptiontable, value.co_names, value.co_varnames, value.co_consts)
        elif isinstance(value, FunctionType):
            yield from self._parts_of_function(value)
        elif isinstance(value, type):
            yield from self._parts_of_class(value)
        elif isinstance(value, ModuleType):
            yield from self._parts_of_module(value)
        else:
            yield from self._parts_of_instance(value)

    def _parts_of_function(self, function: FunctionType) -> Iterator[Any]:
        yield function.__qualname__
        if not is_library(function.__globals__.get("__name__")):
            yield from (function.__code__, function.__defaults__, function.__kwdefaults__, vars(function))
            yield _variables(function)
            return
        yield function.__globals__["__name__"]
        if "<locals>" in function.__code__.co_qualname:  # such as the result of a decorator
            yield [cell.cell_contents for cell in function.__closure__ or ()]

    def _parts_of_class(self, kind: type) -> Iterator[Any]:
        yield kind.__qualname__
        is_homeless = kind.__module__ in NO_MODULE and hasattr(kind, "__weakref__")  # Types in C lack that member.
        if is_library(kind.__module__) and not is_homeless:
            yield kind.__module__
            return
        yield kind.__bases__
        yield {name: member for name, member in vars(kind).items() if name not in BOOKKEEPING}

    def _parts_of_module(self, module: ModuleType) -> Iterator[Any]:
        yield module.__name__
        if not is_library(module.__name__):
            yield {name: member for name, member in vars(module).items() if not name.startswith("__")}

    def _parts_of_instance(self, value: Any) -> Iterator[Any]:
        """Yield what `pickle` would store."""
        if isinstance(value, dataclasses.Field):
            yield from (value.default, value.default_factory)
        elif isinstance(value, property):
            yield value.fget
        elif isinstance(value, cached_property):
            yield value.func
        elif isinstance(value, staticmethod | classmethod):
            yield value.__func__
        elif isinstance(value, Mapping) and is_library(type(value).__module__):
            yield from value.items()
        else:
            yield type(value)
            reducer = copyreg.dispatch_table.get(type(value))  # type: ignore[attr-defined]
            reduced = reducer(value) if reducer else value.__reduce_ex__(4)
            if isinstance(reduced, str):  # the name of a global, such as a function behind `functools.cache`
                yield from (reduced, getattr(value, "__wrapped__", None))
                return
            for part in reduced:
                yield list(part) if isinstance(part, Iterator) else part
