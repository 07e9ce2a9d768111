"""List the public interface of a checkout, or check that the items of such a list still work.

    python tests/compat/interface.py CHECKOUT --without interfaces/EARLIER.txt ... > interfaces/VERSION.txt
    python tests/compat/interface.py CHECKOUT --check interfaces/VERSION.txt

Each line is one item. Its first word says how it is checked:

    module M               ``import M`` works.
    name M:N               ``from M import N`` works.
    export M:N             N is in ``M.__all__``.
    lazy M:N               ``M.N`` works after ``import M`` alone.
    call M:N (a, b=)       Every call that fits this signature still binds. ``b=`` is optional.
    attribute M:C.a        Class C has this attribute, property or field, or its methods assign it.
    abstract M:C a b       A subclass must implement no other methods than these.
    subclass M:C M:B       C derives from B.
    command ARGUMENTS      ``decentral ARGUMENTS`` parses. The command is not run; `launch` makes a dry run.
    config a.b=1; c="x"    A configuration with these keys and JSON values is accepted.
    keyword a.b=1          ``decentral.configure(b=1)`` sets this key, given the keys before it on the line.
    choice M:N value       The value is in N, the names that a flag or key of type string allows.
    study a=1              A study file with this key is accepted.
    environment NAME       The packages or the launch scripts refer to this variable.
    script PATH [FLAG]     The launch script exists, and refers to this flag.

The checks find code by import, so it may move behind aliases. The collector also reads the registries, and must follow
them when they change. The list of a release is never edited or regenerated; a new release adds a list of the items that
the earlier lists lack. A module that is new after 0.6.0 is internal, and is listed only if the documents name it.
"""

from __future__ import annotations

import argparse
import dataclasses
import dis
import inspect
import io
import json
import os
import re
import shlex
import sys
import tempfile
import typing
import warnings
from contextlib import redirect_stderr, redirect_stdout
from functools import cache, reduce
from importlib import import_module
from pathlib import Path
from types import NoneType, UnionType
from unittest import mock

PACKAGES = ("decentral", "topologies")
PROTOCOLS = {"__call__", "__enter__", "__exit__", "__getitem__", "__iter__", "__len__"}
SUFFIXES = {".md", ".py", ".sh", ".toml"}
UNKNOWN = "zzz_unknown"
Parameter = inspect.Parameter


class Broken(Exception):
    """An item of the list no longer works."""


def require(condition, message):
    if not condition:
        raise Broken(message)


# --- Checks ---------------------------------------------------------------------------------------------------------


def failures(lines):
    """Return {line: reason} for the items that do not work."""
    # Importing a submodule makes it an attribute of its package, so the lazy attributes go first.
    ordered = sorted(lines, key=lambda line: not line.startswith("lazy "))
    return {line: reason for line in ordered if (reason := failure(line))}


def failure(line):
    """Return why an item does not work, or None if it does."""
    kind, _, item = line.partition(" ")
    check = CHECKS[kind]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            check(item)
        except Exception as error:
            return f"{type(error).__name__}: {error}"
    return None


def resolve(path):
    """Return the object of "module:name.attribute", with the semantics of ``from module import name``."""
    module, _, names = path.partition(":")
    names = names.split(".")
    return reduce(getattr, names, __import__(module, fromlist=names[:1]))


def signature_of(path):
    """Return the signature that a caller sees: that of a method has no ``self``."""
    signature = inspect.signature(resolve(path))
    owner, _, name = path.rpartition(".")
    if (
        ":" in owner
        and inspect.isclass(cls := resolve(owner))
        and inspect.isfunction(inspect.getattr_static(cls, name, None))
    ):
        return signature.replace(parameters=list(signature.parameters.values())[1:])
    return signature


def format_signature(signature):
    """Write a signature without annotations and default values."""
    plain = [
        p.replace(annotation=p.empty, default=p.empty if p.default is p.empty else 0)
        for p in signature.parameters.values()
    ]
    return str(inspect.Signature(plain)).replace("=0", "=")


def check_signature(text, new):
    """Raise Broken or TypeError unless every call that fits the signature `text` passes the same arguments to `new`."""
    old = inspect.signature(eval(f"lambda {text[1:-1].replace('=', '=0')}: 0")).parameters.values()
    now = format_signature(new)
    named = [p for p in old if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    positional = [p for p in named if p.kind != p.KEYWORD_ONLY]
    slots = [p.name for p in new.parameters.values() if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    for place, p in enumerate(positional):
        renamed = p.kind == p.POSITIONAL_ONLY and p.name not in new.parameters
        require(
            renamed or slots[place : place + 1] == [p.name], f"{p.name} is not positional argument {place + 1} of {now}"
        )
    for p in named:
        if p.kind != p.POSITIONAL_ONLY:  # **kwargs would hide a removed parameter
            kind = getattr(new.parameters.get(p.name), "kind", None)
            require(kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY), f"{p.name} is not a keyword of {now}")
    for p in old:
        if p not in named:
            require(any(q.kind == p.kind for q in new.parameters.values()), f"{p} is missing from {now}")
            require(
                p.kind == p.VAR_KEYWORD or len(slots) == len(positional), f"{p} starts at another position in {now}"
            )
    for given in (named, [p for p in named if p.default is p.empty]):
        new.bind(*(0 for p in given if p in positional), **{p.name: 0 for p in given if p not in positional})


def ours(value):
    return str(getattr(value, "__module__", "")).partition(".")[0] in PACKAGES


@cache
def members(cls):
    """Return the names that a class defines or declares, and those that its methods assign to ``self``."""
    found = set()
    for base in filter(ours, cls.__mro__):
        found |= {*vars(base), *inspect.get_annotations(base)}
        for function in filter(inspect.isfunction, vars(base).values()):
            code = [step for step in dis.get_instructions(inspect.unwrap(function)) if step.opname != "EXTENDED_ARG"]
            for load, store in zip(code, code[1:], strict=False):
                # fused loads of Python 3.13
                target = load.argval[-1:] if isinstance(load.argval, tuple) else (load.argval,)
                if store.opname == "STORE_ATTR" and target == ("self",):
                    found.add(store.argval)
    return found


def check_call(item):
    path, _, text = item.partition(" ")
    check_signature(text, signature_of(path))


def check_export(item):
    module, _, name = item.partition(":")
    require(name in import_module(module).__all__, "not in __all__")


def check_lazy(item):
    module, _, name = item.partition(":")
    getattr(import_module(module), name)


def check_attribute(item):
    owner, _, name = item.rpartition(".")
    require(hasattr(resolve(owner), name) or name in members(resolve(owner)), "no such attribute")


def check_abstract(item):
    path, *names = item.split()
    added = set(getattr(resolve(path), "__abstractmethods__", ())) - set(names)
    require(not added, f"subclasses must now implement {sorted(added)}")


def check_subclass(item):
    require(issubclass(*map(resolve, item.split())), "not a subclass")


class Parsed(BaseException):
    """Stops the command line program once it has parsed its arguments."""


def parse_command(arguments):
    """Return the parser that accepts a command line, without running the command. Return None for --help and --version."""
    original, outermost = argparse.ArgumentParser.parse_known_args, []

    def parse_and_stop(parser, *args, **kwargs):
        outermost.append(parser)
        result = original(parser, *args, **kwargs)
        if parser is outermost[0]:
            raise Parsed(parser, result[1])
        return result

    main, output = resolve("decentral.cli:main"), io.StringIO()
    with (
        mock.patch.object(argparse.ArgumentParser, "parse_known_args", parse_and_stop),
        redirect_stdout(output),
        redirect_stderr(output),
    ):
        try:
            status = main(arguments)
        except Parsed as parsed:
            parser, rest = parsed.args
            require(not rest, f"unrecognized arguments: {rest}")
            return parser
        except SystemExit as stop:
            status = stop.code
    require(not status, output.getvalue().strip())
    return None


def tables(item):
    """Return the nested tables of 'a.b=1; c="x"'."""
    top = {}
    for pair in item.split("; "):
        path, _, value = pair.partition("=")
        *above, key = path.split(".")
        reduce(lambda table, name: table.setdefault(name, {}), above, top)[key] = json.loads(value)
    return top


def as_table(value):
    return {"name": value} if isinstance(value, str) else dict(value)


def check_config(item):
    given = tables(item)
    experiment = resolve("decentral:parse")({"algorithm": {"name": "lead"}} | given)
    # `parse` leaves the keys of graphs and data to the functions that build them.
    build, graph = resolve("topologies:build"), experiment.graph
    if "topology" in given.get("graph", {}):
        build(graph.topology, graph.agents or 16, **graph.params)
    if "weights" in given.get("graph", {}):
        weights = as_table(graph.weights)
        # one agent needs no solver
        resolve("decentral.mixing:mixing")(build("complete", 1), weights.pop("name"), **weights)
    if given.get("data"):
        check_data(dict(experiment.data))


def check_data(table):
    load, name, split = resolve("decentral.data:load"), table.pop("name"), as_table(table.pop("split", "iid"))
    if name == "synthetic":
        resolve("decentral.data:split")(load(name, agents=2, **table), 2, 0, **split)
        return
    # Nothing may be downloaded or read. A last, unknown key stops the call after all other keys have been validated.
    try:
        load(name, **table, **{UNKNOWN: 0})
    except resolve("decentral:DecentralError") as error:
        require(UNKNOWN in str(error), str(error))


def check_keyword(item):
    *context, last = item.split("; ")
    keys = {"algorithm": {"name": "lead"}} | (tables("; ".join(context)) if context else {})
    ((table, short),) = tables(last).items()
    configure = resolve("decentral:configure")
    require(
        configure(**keys, **short) == configure(**keys | {table: keys.get(table, {}) | short}), "it sets another key"
    )


def check_choice(item):
    path, value = item.split()
    require(value in resolve(path), "not allowed")


def check_study(item):
    import tomli_w

    with tempfile.TemporaryDirectory() as folder:
        base = {"algorithm": {"name": "lead", "estimator": "saga"}}  # samples_per_round needs a batch
        Path(folder, "base.toml").write_text(tomli_w.dumps(base), encoding="utf-8")
        Path(folder, "study.toml").write_text(tomli_w.dumps(base | {"study": tables(item)}), encoding="utf-8")
        resolve("decentral.study:load")(Path(folder, "study.toml"))


def checkout():
    return Path(import_module("decentral").__file__).parents[1]


def read(paths):
    return "\n".join(path.read_text(encoding="utf-8") for path in sorted(paths))


@cache
def environment():
    """Return the environment variables that the packages name in a string, or that a launch script expands."""
    source = read(path for package in PACKAGES for path in Path(import_module(package).__file__).parent.rglob("*.py"))
    scripts = read(checkout().glob("launch/*.sh"))
    return {*re.findall(r'"([A-Z][A-Z_]+)"', source), *re.findall(r"\$\{?([A-Z][A-Z_]+)", scripts)}


def check_script(item):
    path, *flags = item.split()
    words = re.findall(r"[\w-]+", re.sub(r"(?m)^\s*#.*", "", read([checkout() / path])))
    require(set(flags) <= set(words), "no such flag")


CHECKS = {
    "module": import_module,
    "name": resolve,
    "export": check_export,
    "lazy": check_lazy,
    "call": check_call,
    "attribute": check_attribute,
    "abstract": check_abstract,
    "subclass": check_subclass,
    "command": lambda item: parse_command(shlex.split(item)),
    "config": check_config,
    "keyword": check_keyword,
    "choice": check_choice,
    "study": check_study,
    "environment": lambda name: require(name in environment(), "nothing refers to it"),
    "script": check_script,
}


# --- Collection: Python ---------------------------------------------------------------------------------------------


def collect():
    """Return the sorted items of the checkout that is imported, and the reasons why the list is incomplete, if it is."""
    modules = public(list(importable()))
    lines, gaps = {f"module {module}" for module in modules}, []
    sections = (
        python_items(modules),
        class_items(),
        command_items(),
        launch_items(),
        config_items(),
        choice_items(),
        keyword_items(lines),
    )
    for section in sections:
        try:
            lines.update(section)
        except Exception as error:  # the registries of another commit may differ
            gaps.append(f"{section.__name__}: {type(error).__name__}: {error}")
    broken = failures(lines)
    return sorted(lines - broken.keys()), [*gaps, *(f"{item}: {reason}" for item, reason in broken.items())]


def importable():
    for package in PACKAGES:
        for path in sorted((checkout() / package).rglob("*.py")):
            module = ".".join(path.relative_to(checkout()).with_suffix("").parts).removesuffix(".__init__")
            if "._" in module:
                continue
            if reason := failure(f"module {module}"):
                print(f"not listed: {module} ({reason})", file=sys.stderr)
            else:
                yield module


def public(modules):
    """Return the modules that a release up to 0.6.0 had, or that the documents name."""
    released = set(read(Path(__file__).parent.glob("interfaces/*.txt")).splitlines())
    text = documents()
    return [name for name in modules if f"module {name}" in released or re.search(rf"{re.escape(name)}\b", text)]


def documents():
    """Return the text of the documents, examples and results."""
    root = checkout()
    paths = {*root.glob("*.md"), *(path for folder in ("docs", *PACKAGES) for path in (root / folder).rglob("*.md"))}
    paths |= {
        path for folder in ("launch", "results") for path in (root / folder).rglob("*") if path.suffix in SUFFIXES
    }
    return read(paths)


def documented(modules):
    """Yield "module:name" for all that the documents import or spell with dots."""
    text, dotted = documents(), rf"(?:{'|'.join(PACKAGES)})(?:\.\w+)*"
    for module, names in re.findall(rf"from ({dotted}) import (\([^)]*\)|[\w, ]+)", text):
        yield from (f"{module}:{name.split()[0]}" for name in names.strip("()").split(",") if name.strip())
    for name in set(re.findall(rf"(?<![\w./-]){dotted}", text)) - set(modules):
        module = max((module for module in modules if name.startswith(f"{module}.")), key=len)
        path = f"{module}:{name.removeprefix(f'{module}.')}"
        if reason := failure(f"name {path}"):
            print(f"not listed: {name} ({reason})", file=sys.stderr)
        else:
            yield path


def python_items(modules):  # noqa: C901  it lists each kind of item in turn
    exported = {f"{module}:{name}" for module in modules for name in getattr(import_module(module), "__all__", ())}
    yield from (f"export {path}" for path in exported)
    yield "lazy decentral:torch"
    classes = {
        f"{module}:{name}": value for module in modules for name, value in vars(import_module(module)).items()
        if inspect.isclass(value) and value.__module__ == module and not name.startswith("_")
    }  # fmt: skip
    names = {
        *exported,
        *documented(modules),
        "decentral.cli:main",
        *(path for path in classes if path.startswith("decentral.errors:")),
    }
    names.discard("decentral.runner.attempt:Attempt")  # It is internal. results/scale patches it to time the rounds.

    def mentioned(annotation, module):
        """Yield the classes in an annotation, including those that are imported for type checking only."""
        for word in re.findall(r"\w+", str(annotation)):
            value = vars(sys.modules[module]).get(word)
            if value is None:
                yield from (cls for cls in classes.values() if cls.__name__ == word)
            elif inspect.isclass(value):
                yield value

    def returned(function):
        return (
            mentioned(getattr(function, "__annotations__", {}).get("return", ""), function.__module__)
            if ours(function)
            else ()
        )

    pending, paths = [], {cls: path for path, cls in classes.items()}
    for path in sorted(names, reverse=True):  # so that a class is listed under its shortest public path
        yield f"name {path}"
        value = resolve(path)
        if inspect.isclass(value) and ours(value):
            pending.append(value)
            paths[value] = min(paths.get(value, path), path, key=len)
            has_builtin_constructor = issubclass(value, Exception) or value.__new__ is str.__new__
            if not has_builtin_constructor and not getattr(value, "_is_protocol", False):
                yield f"call {path} {format_signature(signature_of(path))}"
            if issubclass(value, Exception):
                yield from (f"subclass {path} {base.__module__}:{base.__name__}" for base in value.__bases__)
            else:
                yield " ".join(["abstract", path, *sorted(getattr(value, "__abstractmethods__", ()))])
        elif inspect.isroutine(value):
            yield f"call {path} {format_signature(signature_of(path))}"
            pending += returned(value)
    done = set()
    while pending:  # the named classes, and all that a caller reaches through results and fields
        cls = pending.pop()
        if cls in done or cls not in paths:
            continue
        done.add(cls)
        yield f"name {paths[cls]}"
        for name in members(cls):
            if name.startswith("_") and name not in PROTOCOLS:
                continue
            path, value = f"{paths[cls]}.{name}", inspect.getattr_static(cls, name, None)
            if inspect.isfunction(value) or isinstance(value, classmethod | staticmethod):
                yield f"call {path} {format_signature(signature_of(path))}"
            else:
                yield f"attribute {path}"
            pending += returned(getattr(value, "fget", None) or getattr(value, "func", None) or value)
            for base in filter(ours, cls.__mro__):
                pending += mentioned(inspect.get_annotations(base).get(name, ""), base.__module__)


def class_items():
    """Yield the registered classes that their packages offer by name."""
    for package in ("decentral.compressors", "decentral.estimators", "decentral.problems"):
        registry = import_module(package)
        yield from (f"name {package}:{registry.load(name).__name__}" for name in registry.NAMES)


# --- Collection: commands and environment ---------------------------------------------------------------------------


def command_items():
    with mock.patch.object(argparse.ArgumentParser, "parse_args", side_effect=Parsed, autospec=True) as parse_args:
        parsers = {}
        for start in ((), ("bench",)):  # `bench` has a parser of its own
            try:
                resolve("decentral.cli:main")([*start, "--help"])
            except Parsed:
                parsers[start] = parse_args.call_args.args[0]
    for start, parser in parsers.items():
        yield from (f"command {shlex.join(arguments)}" for arguments in command_lines(list(start), parser))
    yield "command bench round"  # an alias that the choices do not show


def launch_command_lines():
    """Yield command lines of `launch`. It parses its arguments itself and cannot be stopped after that, so they are dry runs."""
    yield from (["launch", flag] for flag in ("-h", "--help"))
    for flag in ("-n", "-np", "--n", "--np", "--ranks"):
        yield ["launch", "--dry-run", flag, "1", "check"]
    yield ["launch", "--dry-run", "--restarts", "1", "-n", "1", "run", "CONFIG"]
    yield ["launch", "--dry-run", "--restarts", "1", "--min-hosts", "1", "--host", "localhost", "true"]


def command_lines(start, parser):
    """Yield the shortest command line, and one for each further positional, flag and choice."""

    def values(action):
        return [
            str(choice) for choice in action.choices or [{int: 1, float: 0.5}.get(action.type, action.dest.upper())]
        ]

    positionals = [action for action in parser._actions if not action.option_strings]
    shortest = longest = start
    for action in positionals:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from launch_command_lines() if name == "launch" else command_lines([*start, name], inner)
            continue
        yield from ([*longest, value] for value in values(action))
        longest = [*longest, values(action)[0]]
        if action.nargs in ("+", "*"):
            yield [*longest, longest[-1]]
        if action.nargs not in ("?", "*"):
            shortest = longest
    if shortest:
        yield shortest
    for action in parser._actions:
        for flag in action.option_strings:
            yield from (
                [[*shortest, flag]] if action.nargs == 0 else ([*shortest, flag, value] for value in values(action))
            )


def launch_items():
    standard = {"DRY_RUN", "OMP_NUM_THREADS", "PYTHON", "XDG_CACHE_HOME"}
    yield from (f"environment {name}" for name in environment() if name.startswith("DECENTRAL_") or name in standard)
    for path in checkout().glob("launch/*.sh"):
        yield f"script launch/{path.name}"
        usage = "\n".join(re.findall(rf"(?m)^#.*{re.escape(path.name)}(.*)", read([path])))
        lines = (f"script launch/{path.name} {flag}" for flag in re.findall(r"(?<= )--?[a-z][\w-]*", usage))
        yield from (line for line in lines if not failure(line))


# --- Collection: configuration --------------------------------------------------------------------------------------

SAMPLES = {
    bool: [True, False], int: [1, 2, 4, 64], float: [0.5, 0.1, 1.5], str: ["x", "mlp"], list: [[1], []], tuple: [[1], []], dict: [{}],
}  # fmt: skip
# Keys that others require: each set is tried where a key is not accepted alone.
COMPANIONS = (
    {"algorithm.compressor.fraction": 0.1},
    {"algorithm.compressor.threshold": 0.1},
    {"problem.model": "mlp"},
    {"problem.name": "consensus"},
    {"problem.name": "torch", "problem.model": "mlp"},
    {"problem.task": "own.py:task"},
    {"target.grad_norm_sq": 0.5},
)
DATA = {
    "classes": [-1, 1], "rows": 50, "scale": "none", "intercept": True, "test": 0.25, "public": 10, "fallback": "iris",
    "features": 3, "samples": 50, "shift": 0.5, "block": 8, "params": {},
    "path": "x.csv", "label": "y", "group": "g", "drop": ["x"], "missing": "drop", "regression": True, "size": 8,
    "categorical": ["x"], "header": True, "sparse": False, "sheet": "x", "reader": "0.2.0",
    "labels": "y.npy", "test_labels": "y.npy",
}  # fmt: skip


def line(keys, kind="config"):
    return f"{kind} " + "; ".join(f"{key}={json.dumps(value)}" for key, value in keys.items())


def first(context, key, candidates):
    """Return the line of the first accepted value of a key, as a list that is empty if there is none."""
    companions = [more for more in COMPANIONS if more.keys().isdisjoint(context)]
    lines = (line({**context, **more, key: value}) for more in ({}, *companions) for value in candidates)
    return next(([one] for one in lines if not failure(one)), [])


def accepted(context, key, candidates):
    """Return the line of the first accepted value of a key. Raise Broken if there is none, so that no key is left out."""
    found = first(context, key, candidates)
    require(found, f"no value of {key} among {candidates} is accepted with {context}: add a sample or a companion")
    return found[0]


def key_items(context, key, hint, default):
    """Yield a line for each literal value of a key, and one for each of its other types."""
    from decentral.algorithms.schedule import Share

    for option in typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, UnionType) else [hint]:
        kind = typing.get_origin(option) or option
        if kind is typing.Literal:
            yield from (accepted(context, key, [value]) for value in typing.get_args(option))
        elif kind is Share:
            yield accepted(context, key, ["10%"])
        elif kind is not NoneType:
            yield accepted(context, key, [default] * (type(default) is kind) + SAMPLES[kind])


def field_items(context, table, cls):
    """Yield the lines of the fields of a dataclass or Struct."""
    import msgspec

    if dataclasses.is_dataclass(cls):
        hints = typing.get_type_hints(cls, localns={"Device": typing.Any})
        fields = {f.name: (hints[f.name], f.default) for f in dataclasses.fields(cls) if f.init}
    else:
        fields = {f.name: (f.type, f.default) for f in msgspec.structs.fields(cls)}
    for name, (hint, default) in fields.items():
        key = f"{table}.{name}".lstrip(".")
        if typing.get_origin(hint) is typing.Annotated:  # with the key's role
            hint = typing.get_args(hint)[0]
        if key == "algorithm.compressor":
            yield line({**context, key: "quantize"})
        elif dataclasses.is_dataclass(hint) or hasattr(hint, "__struct_fields__"):
            yield from field_items(context, key, hint)
        elif key not in ("algorithm", "problem", "data", "graph.weights"):
            yield from key_items(context, key, hint, default)


def task_metric_items():
    task = {"problem.task": "own.py:task"}
    for metric in ("test", "test_agents", "test_worst", "test_loss", "test_perplexity", "test_error_worst"):
        yield line({**task, "record.metrics": [metric]})
    yield line({**task, "target.test_loss": 0.5})


def config_items():
    import topologies
    from decentral import algorithms, compressors, data, estimators, problems
    from decentral.data.registry import RECIPES
    from decentral.experiment import Experiment
    from decentral.experiment.metrics import METRICS
    from decentral.graph.weights import RULES

    yield from field_items({}, "", Experiment)
    yield line({"faults": [{"round": 1, "agents": [0]}]})
    yield line({"schedule.milestones": ["50%"]})
    yield line({"transport.calls": "auto"})  # found in the run folders of earlier commits
    shorthands = {"algorithm": "lead", "problem": "logistic", "data": "synthetic", "graph": "ring:16"}
    yield from (line({key: value}) for key, value in shorthands.items())
    yield from (
        line({"graph.topology": name}) for name in ("torus:4x4", "erdos-renyi:16,p=0.5,seed=1", "networkx.cycle_graph")
    )
    yield from (
        line({"graph.topology": f"file:{name}.edges", "graph.agents": n})
        for name, n in (("florentine", 15), ("karate", 34))
    )
    for metric in METRICS:
        yield from (line({"record.metrics": [metric]}), line({f"target.{metric}": 0.5}))
    yield from task_metric_items()

    lead = {"algorithm.name": "lead"}
    yield from (line({**lead, "algorithm.compressor": "quantize:4"}), line({**lead, "algorithm.estimator": "saga"}))
    yield line({**lead, "algorithm.label": "x"})
    registries = {
        "algorithm": algorithms,
        "algorithm.compressor": compressors,
        "algorithm.estimator": estimators,
        "problem": problems,
    }
    for table, registry in registries.items():
        for name in registry.NAMES:
            context, cls = (lead if "." in table else {}) | {f"{table}.name": name}, registry.load(name)
            yield accepted(context, f"{table}.name", [name])
            if registry is problems:
                cls = cls.table or type(problems.keys_of(cls, {}))
            yield from field_items(context, table, cls)

    def parameter_items(context, table, function, skipped):
        for name, p in inspect.signature(function).parameters.items():
            if name not in skipped:
                yield accepted(
                    context, f"{table}.{name}", [p.default] * (p.default not in (p.empty, None)) + [4, 2, 0.5, [[1.0]]]
                )

    for name, family in (topologies.FAMILIES | topologies.CHANGING).items():
        context = {"graph.topology": name, "graph.agents": 17 if name == "chordal-cycle" else 16}
        yield line(context)
        yield from parameter_items(context, "graph.params", getattr(family, "graph", family), ("agents", "seed"))
    yield line({"graph.topology": "ring", "graph.params.active": 0.5})
    for name, rule in RULES.items():
        yield from first({}, "graph.weights", [name])
        yield from parameter_items({"graph.weights.name": name}, "graph.weights", rule, ("graph",))
    synthetic = {"data.name": "synthetic"}
    for name, function in data.SPLITS.items():
        yield line({**synthetic, "data.split": name})
        yield from parameter_items(
            {**synthetic, "data.split.name": name}, "data.split", function, ("dataset", "agents", "seed")
        )
    yield from (line({**synthetic, "data.scale": scale}) for scale in data.SCALES)
    for name in (*RECIPES, *data.OWN, "own.py:function"):
        yield line({"data.name": name})
        for key, value in DATA.items():
            if not failure(one := line({"data.name": name, f"data.{key}": value})):
                yield one
    missing = {*data.COMMON, *(key for keys in data.OWN.values() for key in keys)} - DATA.keys()
    require(not missing, f"DATA has no sample of {missing}")

    study = {
        "name": ["x"],
        "base": ["base.toml"],
        "seeds": [2, [1, 2]],
        "vary": [{"rounds": [1, 2]}],
        "cases": [[{"rounds": 1}]],
        "samples_per_round": [40],
        "tuned_for": ["grad_norm_sq"],
        "tuned_keys": [{"lead": ["step_size"]}],
        "methods": [{"lead": {"algorithm": {"step_size": 0.5}}}],
    }
    for key in resolve("decentral.study:StudyTable").__struct_fields__:
        yield from (line({key: value}, "study") for value in study[key])


def keyword_items(lines):
    """Yield one line for each key that `configure` takes without the name of its table."""
    found = {}
    for item in sorted(one.removeprefix("config ") for one in lines if one.startswith("config ")):
        key = item.split("; ")[-1].partition("=")[0]
        if key.count(".") == 1 and key not in found and not failure(f"keyword {item}"):
            found[key] = f"keyword {item}"
    yield from found.values()


def choice_items():
    """Yield the values that are validated after parsing, when a command or a run needs them."""
    for path in (
        "report.compare:SORTS",
        "report.figures:FORMATS",
        "report.latex:WIDTHS",
        "tuning:COSTS",
        "pruning:SCORES",
        "pruning:REFINED",
        "neighborhood.placement:PLACEMENTS",
        "problems.torch_module:MODELS",
        "problems.torch_module:LOSSES",
    ):
        yield from (f"choice decentral.{path} {value}" for value in resolve(f"decentral.{path}"))
    for model in resolve("decentral.problems.torch_module:MODELS"):  # their parameters are the keys of problem.params
        path = f"decentral.problems.networks:{model}"
        yield f"call {path} {format_signature(signature_of(path))}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, help="the root folder of the code to inspect")
    parser.add_argument(
        "--check", type=Path, metavar="LIST", help="print the items of this list that fail, with the reasons"
    )
    parser.add_argument(
        "--without", type=Path, nargs="+", default=[], metavar="LIST", help="leave out the items of these lists"
    )
    options = parser.parse_args()
    sys.path.insert(0, str(options.checkout.resolve()))
    os.environ["MPI4PY_RC_INITIALIZE"] = "false"  # modules that use MPI are imported, not run
    if checkout() != options.checkout.resolve():
        parser.error(f"{options.checkout} does not contain the package decentral")
    if options.check is None:
        lines, gaps = collect()
        earlier = set(read(options.without).splitlines())
        print("\n".join(item for item in lines if item not in earlier))
        for gap in gaps:
            print(f"incomplete: {gap}", file=sys.stderr)
        return int(bool(gaps))
    broken = failures(read([options.check]).splitlines())
    for item, reason in broken.items():
        print(f"{item}\t{' '.join(reason.split())}")
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
