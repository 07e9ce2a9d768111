"""This module builds components from configuration tables: it finds a class by name or in a user's file, and checks its parameters."""

import dataclasses
import json
import os
import re
import shlex
import tomllib
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NewType, NotRequired, TypedDict, Union, get_args, get_origin

import msgspec
from msgspec import Struct

from decentral.errors import ConfigError, DecentralError, import_failure, nearest, nearest_key, unknown, unknown_key
from decentral.registry import objects, own_files
from decentral.registry.type_hints import type_hints

_registries: list[Registry] = []


class Registry(Struct, frozen=True):
    """The components of one package, by the names that a configuration uses for them.

    Attributes:
        what: The kind of component, such as "compressor" for the package `decentral.compressors`.
        key: The configuration key that names a component.
        known: A map from each name to "module:Class", with a module of that package or a full path.
            A module is imported when its class is first needed.
        base: The class from which a user-defined component must derive, if any.
        parts: The attributes that a user-defined component must have otherwise.
    """

    what: str
    key: str
    known: dict[str, str]
    base: type = object
    parts: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _registries.append(self)

    def load(self, name: str) -> Any:
        """Return the class of a registered name, of "path/to/file.py:Class", or of "package.module:Class" in a trusted package.

        Raises:
            ConfigError: If the class cannot be found, or is not a dataclass with the required members.
        """
        if name in self.known:
            module, attribute = self.known[name].split(":")
            if not module.startswith("decentral."):
                module = f"decentral.{self.what}s.{module}"
            return getattr(import_module(module), attribute)
        if ":" not in name.lstrip(":"):
            see = f'decentral list {self.what}s; your own: "file.py:Class"'
            raise ConfigError(unknown(self.what, name, self.known, see, suggestion(name, self.known)))
        module, attribute = name.rsplit(":", 1)
        if attribute[:1].isdigit() or "=" in attribute:  # as in "saga:10" or "saga:batch=10", after "quantize:8"
            raise ConfigError(
                f'{self.key} = "{name}": there is no such short form: give the parameters in a table, as {{ name = "{module}", ... }}'
            )
        found = own_module(module, f'{self.key} = "{name}"')
        if not hasattr(found, attribute):
            classes = [n for n, v in vars(found).items() if isinstance(v, type)]
            raise ConfigError(unknown(f"class in {module}", attribute, classes))
        kind = getattr(found, attribute)
        if not dataclasses.is_dataclass(kind):
            raise ConfigError(
                f'{self.key} = "{name}": {attribute} is not a dataclass: add @dataclass, so that its fields become its configuration keys'
            )
        if missing := sorted(getattr(kind, "__abstractmethods__", ())):
            raise ConfigError(f'{self.key} = "{name}": {attribute} has no method {" and no method ".join(missing)}')
        if self.base not in getattr(kind, "__mro__", ()):
            raise ConfigError(
                f'{self.key} = "{name}": {attribute} does not derive from decentral.{self.what}s.{self.base.__name__}'
            )
        if absent := [part for part in self.parts if not hasattr(kind, part)]:
            raise ConfigError(
                f'{self.key} = "{name}": {attribute} has no {" and no ".join(absent)}: see decentral.{self.what}s.base'
            )
        return kind

    def attribute(self, name: str) -> Any:
        """The class of this name, for `from decentral.compressors import Quantize`."""
        for known, where in self.known.items():
            if where.endswith(f":{name}"):
                return self.load(known)
        raise AttributeError(f"decentral.{self.what}s has no attribute {name!r}")


def built_in_name(kind: Any) -> str:
    """Return the registered name of a class, or "" if it has none."""
    for registry in _registries:
        for name, where in registry.known.items():
            if where.endswith(f":{getattr(kind, '__name__', '')}") and registry.load(name) is kind:
                return name
    return ""


def named(value: Any, where: str) -> dict[str, Any]:
    """Return a copy of a component's table. A string stands for a table with that name. Other values raise ConfigError."""
    table = {"name": value} if isinstance(value, str) else value
    if not isinstance(table, dict):
        raise ConfigError(f"{where} = {json.dumps(value, default=str)}: give a name or a table")
    if not isinstance(table.get("name", ""), str):
        raise ConfigError(f"{where}.name = {json.dumps(table['name'], default=str)}: give a string")
    return dict(table)


def construct[T](kind: type[T], values: dict[str, Any], where: str, name: str = "") -> T:
    """Return an instance of the dataclass or Struct `kind`, after checking the names and types of its fields.

    `where` is the table's key in the configuration, and `name` the component that it selects. Both appear in error
    messages.

    Raises:
        ConfigError: If a key is unknown or a value has the wrong type.
    """
    known = getattr(kind, "__struct_fields__", None) or [f.name for f in dataclasses.fields(kind) if f.init]  # type: ignore[arg-type]
    for key in values:
        if key not in known:
            table = f"[{where}]" + (f" of {name}" if name else "")
            if not known:
                raise ConfigError(f'{table} accepts no keys, but "{key}" was given{nearest_key(key, known)}')
            message = unknown_key(f"key in {table}", key, known)
            if "params" in known and not nearest(key, known):
                message += f". If it is a parameter of the component that [{where}] selects, set {where}.params.{key}"
            raise ConfigError(message)
    try:
        if not dataclasses.is_dataclass(kind):
            return msgspec.convert(values, kind)
        converted = msgspec.convert(values, _keys_as_dict(kind))
    except msgspec.ValidationError as error:
        hints = _key_types(kind)
        whole = {
            key: int(v)
            for key, v in values.items()
            if _is_integral(v) and not _fits(v, hints[key]) and _fits(int(v), hints[key])
        }
        if whole:  # TOML reads 1e3 as a float, but it is accepted as an integer
            return construct(kind, {**values, **whole}, where, name)
        raise ConfigError(_validation_message(error, kind, values, where)) from None
    for field in dataclasses.fields(kind):  # Without its type, a key would get a list, and a compressor is hashed.
        if isinstance(field.default, tuple) and isinstance(converted.get(field.name), list):
            converted[field.name] = tuple(converted[field.name])
    try:
        return kind(**converted)
    except DecentralError:
        raise
    except (TypeError, ValueError) as error:  # A user's class checks its values.
        raise ConfigError(f"{where}: {error}") from None


def _key_types(kind: type[Any]) -> dict[str, Any]:
    """Return the type of each field, without its role. One that only a type checker imports allows any value."""
    hints = type_hints(kind)
    return {key: get_args(hint)[0] if get_origin(hint) is Annotated else hint for key, hint in hints.items()}


@cache
def _keys_as_dict(kind: type[Any]) -> Any:
    """Return the keys of a dataclass as a TypedDict. Given the class, msgspec would evaluate all its annotations."""
    hints = type_hints(kind)
    keys = {}
    for field in dataclasses.fields(kind):
        has_default = field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING
        if field.init:
            keys[field.name] = NotRequired[hints[field.name]] if has_default else hints[field.name]
    return TypedDict("Keys", keys)  # type: ignore[operator]


def _is_integral(value: Any) -> bool:
    return isinstance(value, float) and value.is_integer() and abs(value) < 2**53


def _validation_message(error: Exception, kind: type[Any], values: dict[str, Any], where: str) -> str:
    """Rewrite an error of msgspec as a message with the key, the given value, the allowed values and a suggestion."""
    if missing := re.match(r"Object missing required field `(\w+)`", str(error)):
        return f"{f'[{where}]' if where else 'the configuration'} needs {missing[1]}"
    place = re.search(r"at `\$\.(\w+)", str(error))
    if place is None:  # the error names no key
        return f"{where}: {error}"
    key, given, hint = place[1], values[place[1]], _key_types(kind)[place[1]]
    if isinstance(given, dict) and get_origin(hint) is dict:  # report only the invalid entry of the table
        hint = get_args(hint)[1]
        inner = next(name for name, value in given.items() if not _fits(value, hint))
        key, given = f"{key}.{inner}", given[inner]
    text = json.dumps(given, ensure_ascii=False, default=str)
    shown = text if len(text) <= 60 else f"{text[:57]}..."
    return f"{where}{'.' if where else ''}{key} = {shown}: give {_allowed_values(hint)}{_guess(given, hint)}"


def _allowed_values(hint: Any) -> str:
    """Describe the values that a type allows, as in `a number or "auto"`."""
    arguments = get_args(hint)
    match get_origin(hint) or hint:
        case origin if origin in (Union, UnionType):
            return " or ".join(_allowed_values(option) for option in arguments if option is not NoneType)
        case origin if origin is Literal:
            return ("one of " if len(arguments) > 1 else "") + ", ".join(json.dumps(option) for option in arguments)
        case origin if origin in (list, tuple):
            if not arguments:
                return "a list"
            if get_origin(arguments[0]) is Union:
                return f"a list in which each entry is {_allowed_values(arguments[0])}"
            entry = re.sub("^an? ", "", _allowed_values(arguments[0]))
            return f"a list of {entry}s"
        case origin if origin is dict or dataclasses.is_dataclass(origin):
            return "a table"
    if isinstance(hint, NewType):
        return str(hint.__doc__)
    return {int: "an integer", float: "a number", str: "a string", bool: "true or false"}.get(hint, str(hint))


def _guess(given: Any, hint: Any) -> str:
    """Return a "did you mean" hint for a misspelled choice, or for missing or superfluous quotes, or else ""."""
    words = [word for option in (hint, *get_args(hint)) if get_origin(option) is Literal for word in get_args(option)]
    if not isinstance(given, str):
        return f' (did you mean "{given}", with quotes?)' if str(given) in words else ""
    with suppress(ValueError, RecursionError):
        bare = given.strip().lower()
        if _fits(tomllib.loads(f"value = {bare}")["value"], hint):
            return f" (did you mean {bare}?)"
    return nearest(given, words)


def _fits(value: Any, hint: Any) -> bool:
    try:
        msgspec.convert(value, hint)
    except msgspec.ValidationError:
        return False
    return True


def from_here(path: str | Path) -> str:
    """Return a suffix for a "no such file" message that says where a relative path was looked for."""
    return "" if Path(path).is_absolute() else f" in {Path.cwd()}"


TRUST = "DECENTRAL_TRUST"
"""The environment variable that lists packages whose code a configuration may run. It is no key of a configuration, for then a
configuration could trust itself."""


def own_function(name: str, what: str, known: Iterable[str] = ()) -> Callable[..., Any]:
    """Return the function that "package.module:function" or "path/to/file.py:function" names.

    Raises:
        ConfigError: If it cannot be found. The message begins with `what`, and suggests names from `known`.
    """
    module, colon, attribute = name.rpartition(":")
    if not colon:
        raise ConfigError(f'{what}: give {"".join(f"{one}, " for one in known)}"file.py:function" or "package.module:function"'
                          f"{nearest(name, known)}")  # fmt: skip
    found = own_module(module, what)
    function = getattr(found, attribute, None)
    if not callable(function):
        raise ConfigError(f'{what}: {module} has no function "{attribute}"{nearest(attribute, dir(found))}')
    return function  # type: ignore[no-any-return]


def is_trusted(module: str, known: str = "") -> bool:
    """Return whether `own_module` may import this module or file."""
    package = module.partition(".")[0]
    trusted = {known, *os.environ.get(TRUST, "").replace(",", " ").split()}
    return module.endswith(".py") or not package or package in trusted


def own_module(module: str, what: str, known: str = "") -> Any:
    """Import "package.module", or a user's file "path/to/file.py", or find one of the `objects`.

    This is the only way in which a configuration runs code from outside this package. A package must be `known`, or
    listed in the environment variable `TRUST`.

    Raises:
        ConfigError: If the module is not trusted or cannot be imported. The message begins with `what`.
    """
    if objects.is_object(f"{module}:"):
        return objects.module(module, what)
    package = module.partition(".")[0]
    if not is_trusted(module, known):
        raise ConfigError(
            f'{what}: a configuration runs code of files that it names, as "file.py:name", and of packages that you trust. '
            f"To trust {package}: export {TRUST}={shlex.quote(package)}"
        )
    try:
        if not module.endswith(".py"):
            return import_module(module) if package == known else own_files.package(module)
        if not Path(module).is_file():
            raise ConfigError(f"{what}: there is no file {module}{from_here(module)}")
        return own_files.load(Path(module))
    except DecentralError:
        raise
    except (Exception, SystemExit) as error:  # a user's file may raise anything
        raise ConfigError(f"{what}: cannot import {module} ({import_failure(error, module)})") from None


# Acronyms of different methods look alike, so a suggestion by spelling alone would mislead.
SYNONYMS = {
    "diging": "dsgt gt dgt gnsd gt-dsgd gt-sgd gt-saga gt-svrg gradient-tracking tracking",
    "atc-tracking": "aug-dgm atc-diging atc-gt",
    "d-psgd": "dgd dsgd dsg sgd gossip gossip-sgd decentralized-sgd prox-dgd cta",
    "atc": "diffusion atc-diffusion",
    "exact-diffusion": "ed edas",
    "extra": "pg-extra",
    "lead": "prox-lead",
    "choco-sgd": "choco choco-gossip",
    "qg-momentum": "qgm qg-dsgdm quasi-global-momentum",
    "relay-sgd": "relay-sum",
    "all-reduce": "ddp centralized c-sgd minibatch-sgd",
    "fedavg": "local-sgd local-gd federated-averaging",
    "ef": "ef14 ef-sgd error-feedback",
    "identity": "none",
    "scaled-sign": "sign sign-sgd",
    "full": "gd full-batch exact",
    "sgd": "minibatch stochastic",
    "least-squares": "lasso ridge elastic-net linear-regression",
    "logistic": "logreg logistic-regression",
}
"""Other names under which the literature knows a component, or a special case of it."""
ABSENT = "ad-psgd dcd-psgd ecd-psgd sgp push-sum push-pull push-diging admm d-admm c-gt fedadam feddyn power-sgd sarah"
"""Known methods that no component implements."""


def suggestion(asked: str, known: Collection[str]) -> str:
    """Return a remark such as `` (did you mean "diging"?)`` on a name that is not among the `known`, or ""."""
    for name in known:
        if _letters(asked) in map(_letters, [name, *SYNONYMS.get(name, "").split()]):
            return f' (did you mean "{name}"?)'
    if _letters(asked) in map(_letters, ABSENT.split()):
        return " (it is not implemented)"
    return nearest(asked, known, cutoff=0.7)


def _letters(name: str) -> str:
    return re.sub(r"[-_ ]", "", name.lower())
