"""Read a configuration: parse TOML, apply overrides, reject unknown keys and fill in `defaults`.

Defaults are filled in so that a configuration has the same digest whether or not it spells them out.
"""

import dataclasses
import inspect
import json
import re
import tomllib
from annotationlib import Format
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from decentral import algorithms, compressors, data, estimators, logs, problems
from decentral.algorithms.choice import Origin, Source
from decentral.errors import ConfigError, DecentralError, integer_of, listed, nearest, unknown_key
from decentral.experiment import defaults, factors, meanings, method_table, own_data, written
from decentral.experiment.graphs import topologies
from decentral.experiment.paths import expanded, with_expanded_paths
from decentral.experiment.python_values import TOO_DEEP, plain
from decentral.experiment.schema import TABLES, TOP_KEYS, Experiment, Fault, TopKeys
from decentral.kernels import devices
from decentral.kinds import kind_of
from decentral.registry import construct, named
from decentral.storage.records import read_run_record
from decentral.storage.run_record import RunRecord
from decentral.text_files import open_text

log = logs.Logger(__name__)

Override = str | tuple[str, Any]
"""Either "a.b=value", where the value is TOML or a bare string and an empty one removes the key, or (path, value)."""


def load(path: str | Path, overrides: Iterable[Override] = (), say: logs.Say | None = None) -> Experiment:
    """Read a TOML configuration file and apply overrides.

    Args:
        path: The file. Its name without the suffix is the default name of the run.
        overrides: Strings such as "graph.agents=64", or pairs (key, value). A string such as "target=" removes a key.
        say: A function that receives a message if an override selects another component and so drops keys of the file.

    Returns:
        The experiment, with all defaults filled in.

    Raises:
        ConfigError: If the file cannot be read, or a key or value is invalid.

    Examples:
        >>> from pathlib import Path
        >>> _ = Path("ring.toml").write_text('algorithm = "lead"')
        >>> decentral.load("ring.toml", ["graph=ring:16"]).graph.agents
        16
    """
    table = read(path)
    overrides = list(overrides)
    if Path(path).name != "config.toml" or not Path(path).with_name("run.json").is_file():
        return parse(table, overrides, Path(path).stem, say)
    meanings.state_objective(table)
    if table.get("newton_finish") and not _keeps_length(table, overrides):
        del table["newton_finish"]
    experiment = parse(table, overrides, Path(path).stem, say)
    record = RunRecord()
    with suppress(DecentralError):  # The configuration of a damaged run is still valid.
        record = read_run_record(Path(path).parent)
    return meanings.of_stored_file(_with_recorded_origins(experiment, table, overrides, record), table, record)


def _keeps_length(table: dict[str, Any], overrides: list[Override]) -> bool:
    """Whether the overrides leave `rounds` and `target` of a stored configuration alone."""
    changed = plain(table)
    list(override(changed, overrides))
    return all(changed.get(key) == table.get(key) for key in ("rounds", "target"))


def _with_recorded_origins(
    e: Experiment, table: dict[str, Any], overrides: list[Override], record: RunRecord
) -> Experiment:
    """The config.toml of a run folder lists all defaults. Its run.json says which keys the user wrote."""
    if not isinstance(table.get("algorithm"), dict):
        return e
    sources = {key: origin[0] for key, origin in record.sources.items()}
    e = _equal_experiment(e, written.without_defaults(table, sources), overrides) or e
    values, stored, recorded = (written.dotted(one) for one in (e.algorithm, table["algorithm"], record.parameters))
    computed = {}
    for key, source in sources.items():
        if source in written.COMPUTED and values.get(key) == stored.get(key) == recorded.get(key):
            computed[key] = Origin(Source(source))
    return written.with_table(e, e.algorithm, computed)


def written_table(e: Experiment) -> dict[str, Any]:
    """Return `e.table()` without the defaults of [algorithm], so that they do not count as given when it is parsed."""
    sources = {key: written.origin_of(e, key).source for key in written.dotted(e.algorithm)}
    shorter = written.without_defaults(e.table(), sources)
    if _equal_experiment(e, shorter, []):
        return shorter
    return e.table()


def _equal_experiment(e: Experiment, table: dict[str, Any], overrides: list[Override]) -> Experiment | None:
    """Parse a shorter form of `e`. Return None if it means something else, as it does after a default has changed."""
    with suppress(ConfigError), logs.listening(mute=True):
        other = parse(table, overrides, e.name)
        if other == e:
            return other
    return None


def read(path: str | Path) -> dict[str, Any]:
    """The nested tables of a TOML file."""
    path = Path(expanded(str(path), "configuration file"))
    try:
        with open_text(path, refusal=ConfigError) as file:
            text = file.read()
    except FileNotFoundError:
        nearby = sorted(str(p) for p in path.parent.glob("*.toml") if p.name != "pyproject.toml")
        hint = f"{nearest(str(path), nearby)}; available: {listed(nearby, 6)}" if nearby else ""
        raise ConfigError(f'configuration file "{path}" not found{hint}') from None
    except ConfigError:
        raise
    except Exception as error:  # a damaged archive raises whatever its decompressor raises
        raise ConfigError(f'cannot read the configuration file "{path}": {error}') from None
    try:
        table = tomllib.loads(text)
    except ValueError as error:  # also an integer with thousands of digits
        raise ConfigError(f"{path} is not valid TOML: {error}{_cause(text, str(error))}") from None
    except RecursionError:
        raise ConfigError(f"{path} {TOO_DEEP}") from None
    return dict(plain(table, what=str(path)))


SLIPS = {
    r"^\{\\rtf": "save the file as plain text",
    r"^\s*```": "remove the code fence",
    "[“”„‘’]": 'write straight quotes (")',
    "[\u00a0\u2009\u200b\u202f\u3000]": "replace the no-break or invisible space with a plain one",
    "[−–][\\d.]": "write the minus sign as -",
    "[\uff01-\uff5e]": "replace the full-width characters with ASCII",
    r'"[^"]*\\': "write / in paths, or put them between single quotes",
    r"=\s*-?\d+,\d": "write a decimal point, and no thousands separators",
    r"=\s*(True|False|TRUE|FALSE)\b": "write true and false in lower case",
    r"^\s*(;|//)": "begin a comment with #",
    r"^\s*[\w.-]+\s*:": "write key = value",
    r"=\s*(?!true|false|inf|nan)[A-Za-z]": "put text between quotes",
}
"""Patterns in a line that TOML rejects, and their remedies."""


def _cause(text: str, error: str) -> str:
    """Quote the line that an error of tomllib points to, and suggest a remedy if it matches one of `SLIPS`."""
    if not (place := re.search(r"at line (\d+)|at end of document", error)):
        return ""
    line = text.split("\n")[int(place[1]) - 1] if place[1] else text.rstrip().rpartition("\n")[2]
    remedy = next((f": {how}" for pattern, how in SLIPS.items() if re.search(pattern, line)), "")
    return f". The line is {line.strip()[:80]!r}{remedy}"


SHORT = {"graph": "topology", "problem": "name", "data": "name", "algorithm": "name"}
"""Tables that can be abbreviated to a string, as in algorithm = "lead", and the key that the string sets."""
AUTO_IS_DEFAULT = ("problem.l2", "problem.precondition")
"""For these keys, "auto" asks for the value of their rule."""


def parse(
    table: Mapping[str, Any], overrides: Iterable[Override] = (), name: str = "run", say: logs.Say | None = None
) -> Experiment:
    """Build an experiment from nested dictionaries.

    Args:
        table: The keys and tables of a configuration file. It is not modified.
        overrides: Changes to apply to it, as in `load`.
        name: The name of the run if `table` has none.
        say: A function that receives messages, as in `load`.

    Returns:
        The experiment, with all defaults filled in.

    Raises:
        ConfigError: If a key or value is invalid.
    """
    content = plain(table)
    for section, key in SHORT.items():
        if isinstance(content.get(section), str):
            content[section] = {key: content[section]}
    meanings.replace_defaults(content)
    messages = list(override(content, overrides))
    content = with_expanded_paths(content)
    _check_top_level(content)
    with logs.listening(logs.to_callback(say) or logs.current_listener() or logs.to_warnings):
        asked = _as_written(content, name)
        experiment = method_table.spelled_out(defaults.applied(asked))
        experiment = own_data.in_normal_form(experiment, content.get("problem", {}))
        _warn_of_fixed_keys(asked, experiment)
        experiment = _without_idle_limit(experiment)
    if experiment.newton_finish and not defaults.allows_newton_steps(experiment):
        raise ConfigError(
            "newton_finish = true needs an exact method, a smooth linear model on your own data, a target on an error, "
            "and no record.best, delay, noise or intervention: set it to false"
        )
    if experiment.device != "cpu":
        devices.check(experiment.device)
    with logs.listening(logs.to_callback(say)):
        for message in messages:
            log.info(message)
    return experiment


def _as_written(content: dict[str, Any], name: str) -> Experiment:
    """Check the types of a configuration, whose short forms are expanded in place. No rule of `defaults` has applied yet."""
    content["graph"] = _graph(content.get("graph", {}))
    algorithm = content.setdefault("algorithm", {})
    if "compressor" in algorithm:
        algorithm["compressor"] = compressors.spelled_out(algorithm["compressor"])
    if "estimator" in algorithm:
        algorithm["estimator"] = named(algorithm["estimator"], "algorithm.estimator")
    content.get("transport", {}).pop("calls", None)  # old run folders have this key
    if content.get("data", {}).get("per_rank") is False:
        del content["data"]["per_rank"]
    sources = dict.fromkeys(_given_keys(content), Origin(Source.GIVEN))
    objective = own_data.pop_objective(content)

    faults = content.get("faults", [])
    if not isinstance(faults, list) or not all(isinstance(fault, dict) for fault in faults):
        example = "faults = [{ round = 500, agents = [6, 7] }]"
        raise ConfigError(f"faults = {json.dumps(faults)}: give a list of tables, e.g. {example}")
    top: dict[str, Any] = {"name": name} | {
        key: value for key, value in content.items() if key not in (*TABLES, "faults")
    }
    if "target" in top and not isinstance(top["target"], dict):
        raise ConfigError(f"target = {top['target']!r}: give a table, e.g. target = {{ grad_norm_sq = 1e-10 }}")
    tables: dict[str, Any] = {key: construct(kind, content.get(key, {}), key) for key, kind in TABLES.items()}
    tables["faults"] = [construct(Fault, fault, "faults") for fault in faults]
    top["problem"] = problems.resolved(top.get("problem", {}))
    kind = kind_of(problems.load(top["problem"]["name"]))
    kind.check_keys(top)
    e = Experiment(**asdict(construct(TopKeys, top, "")), **tables, objective=objective, sources=sources)
    if not isinstance(algorithm.get("name", kind.problem_class.method or None), str):
        raise ConfigError('[algorithm] requires a name, e.g. name = "d-psgd". See: decentral list algorithms')
    return e


def _given_keys(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted keys of a configuration, and those of its tables."""
    for name, value in table.items():
        key = prefix + name
        if isinstance(value, dict):
            yield from _given_keys(value, f"{key}.")
        if key not in AUTO_IS_DEFAULT or value != "auto":
            yield key


def _warn_of_fixed_keys(asked: Experiment, e: Experiment) -> None:
    """Say that the paper's values replace the "auto" that the user has written for some keys."""
    keys = [key for key in asked.algorithm if written.origin_of(e, key).source is Source.PAPER]
    if keys:
        method, _ = e.method()
        values = " and ".join(f"{key} = {json.dumps(getattr(method, key))}" for key in keys)
        log.warning(
            f'published = true gives {method.label} {values} in place of "auto": to have it chosen, set published = false'
        )


def _without_idle_limit(e: Experiment) -> Experiment:
    """Remove a `max_rounds` that has no effect, so that it does not change the digest."""
    if e.has_auto_rounds or not e.max_rounds:
        return e
    if e.epochs or e.most_rounds > e.max_rounds:
        log.warning(f'max_rounds = {e.max_rounds} has no effect, because it limits only rounds = "auto"')
    return replace(e, max_rounds=0)


def _check_top_level(content: dict[str, Any]) -> None:
    """Reject unknown top-level keys, and values that should be tables and are not."""
    if "study" in content:
        raise ConfigError('the configuration has a table [study]: use "decentral study", or --set study= for one run')
    for key in content:
        if key not in TOP_KEYS:
            if tables := homes(content.get("algorithm"), content.get("problem")).get(key):
                guesses = " or ".join(f"{table}.{key}" for table in tables)
                raise ConfigError(f'"{key}" is not a top-level key; did you mean {guesses}?')
            raise ConfigError(unknown_key("top-level key", key, TOP_KEYS))
    if content.get("epochs") and "rounds" in content:
        raise ConfigError(
            "rounds and epochs both set the length of the run: remove one, with --set epochs= or --set rounds="
        )
    for section in SHORT | TABLES:
        if not isinstance(content.get(section, {}), dict):
            allowed = "a name or a table" if section in SHORT else "a table"
            raise ConfigError(f"{section} = {content[section]!r}: give {allowed}, [{section}]")


def homes(algorithm: object, problem: object) -> dict[str, list[str]]:
    """Map each key to the tables that accept it. The keys of [algorithm] and [problem] depend on their `name`."""
    algorithm = with_expanded_paths(algorithm, "algorithm")
    problem = with_expanded_paths(problem, "problem")
    keys: dict[str, Iterable[str]] = {table: kind.__struct_fields__ for table, kind in TABLES.items()}
    keys["graph"] = [key for key in keys["graph"] if key != "label"]  # alone, it could mean the method's or the data's
    keys["data"] = ["split", *data.COMMON]
    with suppress(ConfigError):
        keys["problem"] = problems.resolved(problem if isinstance(problem, dict) else {})
    name = algorithm.get("name") if isinstance(algorithm, dict) else None
    with suppress(ConfigError):
        fields = dataclasses.fields(algorithms.load(name)) if isinstance(name, str) else ()
        keys["algorithm"] = ["estimator", factors.FACTORS, *(f.name for f in fields if f.init)]
    # A newer key that another table has too, such as the loss of a neural network, stays that table's.
    newer = {"network": keys.pop("network"), "schedule": keys.pop("schedule"), "problem": problems.SHARED_KEYS}
    newer["data"] = ["weighting", "objective"]
    newer["time"] = keys["time"]
    keys["time"] = ["t_g", "t_c", "t_server"]
    newer["record"] = keys["record"]
    keys["record"] = ["every", "metrics", "checkpoint"]
    for table, added in newer.items():
        claimed = set().union(*keys.values())
        unclaimed = [key for key in added if key not in claimed]
        keys[table] = [*keys.get(table, ()), *unclaimed]
    found: dict[str, list[str]] = {}
    for table, known in keys.items():
        for key in dict.fromkeys(known):
            found.setdefault(key, []).append(table)
    return found


def _graph(table: dict[str, Any]) -> dict[str, Any]:
    """Expand the short forms of [graph]: the topologies "ring:16" and "star.csv", and a file name as `weights`."""
    topology, weights = table.get("topology"), table.get("weights")
    if table.get("label", "") != "":
        table = {**table, "label": method_table.checked_label("graph.label", table["label"])}
    if isinstance(weights, str) and topologies.from_file.is_graph_file(weights):
        table = {**table, "weights": {"name": "given", "matrix": weights}}
    if isinstance(topology, str):
        if "." in topology and (name := topologies.parse(topology)[0]).startswith("file:"):
            name, params = topologies.file_params(name)
            if params and isinstance(given := table.get("params", {}), dict):
                table = {**table, "params": params | given}
            path = name.removeprefix("file:")
            if weights is None and topologies.from_file.is_mixing_matrix(path, table.get("params", {})):
                table = {**table, "weights": {"name": "given", "matrix": path}}
            return {**table, "topology": name}
        family, colon, count = topology.rpartition(":")
        if colon and count.isdecimal() and family != "file" and not table.get("agents"):
            return {**table, "topology": family, "agents": integer_of(count, "graph.topology")}
    return table


CHOICES = {
    "problem.name": ("logistic", ()),
    "data.name": ("synthetic", ("split", "fallback", "weighting", "objective")),
    "data.split.name": ("iid", ()),
    "algorithm.name": ("", ("estimator", "compressor", factors.FACTORS)),
    "algorithm.estimator.name": ("full", ()),
    "algorithm.compressor.name": ("identity", ()),
    "graph.topology": ("ring", ("agents", "seed", "weights")),
    "graph.weights.name": ("metropolis", ()),
}
"""Keys that choose a component: the default, and the sibling keys that are kept if another one is chosen."""
SAMPLE_KEYS = {"batch", "steps", "sampling", "replacement", "proportional"}
"""The keys of an estimator that decide which samples a round uses."""
SPARSITY_KEYS = {"k", "fraction"}
"""The two ways to say how many entries a compressor sends."""


def override(content: dict[str, Any], overrides: Iterable[Override]) -> Iterator[str]:
    """Apply the overrides in place, and yield a message for each one that drops keys.

    A newly chosen component starts from its defaults, so the file's keys for the previous one are dropped.
    The exceptions are in `CHOICES` and `_shared_keys`.
    """
    given: list[str] = []
    dropped: set[str] = set()
    pairs = [_path_and_value(one) for one in overrides]
    for path, value in pairs:
        keys, table = path.split("."), content
        for key in keys[:-1]:
            inner = table.setdefault(key, {})
            if isinstance(inner, str):  # `estimator = "saga"` is short for a table with a name
                inner = table[key] = {"name": inner}
            if not isinstance(inner, dict):
                raise ConfigError(f'cannot set {path}: "{key}" is not a table')
            table = inner
        key = keys[-1]
        if value is None:
            if dropped & {path, *(path[:i] for i, c in enumerate(path) if c == ".")}:
                continue  # already dropped with its component
            if key not in table:
                raise ConfigError(f"cannot remove {path}: the configuration has no such key{nearest(key, table)}")
            del table[key]
            continue
        if path in CHOICES:  # These are loaded and compared here. Other paths may yet be overridden.
            value = with_expanded_paths(value, path)
        shared = _shared_keys(table, path, value, dict(pairs))
        if path in CHOICES and (stale := _dropped_keys(content, table, path, value, given + shared)):
            dropped |= stale.keys()
            for name in stale:
                del (content if name == "data" else table)[name.rpartition(".")[2]]
            listed = ", ".join(f"{name} = {json.dumps(v, ensure_ascii=False)}" for name, v in stale.items())
            yield f"{path} = {value} drops these keys of the file: {listed}"
        given.append(path)
        table[key] = value


def _path_and_value(override: Override) -> tuple[str, Any]:
    """Return the path of an override, and a copy of its value. None removes the key."""
    path, value = _split_override(override) if isinstance(override, str) else override
    if value is not None:
        value = plain(value, path, what=f"the override of {path[:40]}")
    return path, value


def _split_override(override: str) -> tuple[str, Any]:
    """Split "a.b=value" into path and value, which is None if empty. `algorithm=lead` means `algorithm.name=lead`."""
    path, equals, text = override.partition("=")
    keys = [key.strip() for key in path.split(".")]
    if not equals or not all(keys):
        raise ConfigError(f'--set "{override}" is not PATH=VALUE; e.g. --set algorithm.step_size=0.1')
    value = value_of(text) if text.strip() else None
    if len(keys) == 1 and keys[0] in SHORT and isinstance(value, str):
        keys.append(SHORT[keys[0]])
    return ".".join(keys), value


def value_of(text: str) -> Any:
    """Parse a command-line value as TOML, or else as a bare string."""
    try:
        return tomllib.loads(f"value = {text.strip()}")["value"]
    except ValueError:
        return text.strip()
    except RecursionError:
        raise ConfigError(f'the value "{text[:20]}…" {TOO_DEEP}') from None


def _shared_keys(table: Mapping[str, Any], path: str, name: Any, overrides: Mapping[str, Any]) -> list[str]:
    """Return the keys that a new estimator or compressor keeps, so that a round has the same samples or entries."""
    parent = path.rpartition(".")[0]
    keys: set[str] = set()
    if path == "algorithm.estimator.name" and table.keys() & SAMPLE_KEYS:
        keys = SAMPLE_KEYS & _keys_of(estimators.load(str(name)))
        if name not in estimators.NAMES or table.get("name") not in estimators.NAMES:
            keys &= {"batch"}  # A user's class may mean something else by the others.
        if isinstance(table.get("batch"), list) and "proportional" not in keys:  # It has one batch for all agents.
            keys.discard("batch")
    if path == "algorithm.compressor.name" and name in compressors.NAMES:
        has_new_size = any(f"{parent}.{key}" in overrides for key in SPARSITY_KEYS)
        if not has_new_size and _keys_of(compressors.load(name)) >= SPARSITY_KEYS:
            keys = SPARSITY_KEYS
    return [f"{parent}.{key}" for key in keys]


def _keys_of(component: Any) -> set[str]:
    return set(inspect.signature(component, annotation_format=Format.FORWARDREF).parameters)


def _dropped_keys(
    content: dict[str, Any], table: dict[str, Any], path: str, value: Any, given: list[str]
) -> dict[str, Any]:
    """Return the file's keys and values for the component that `value` replaces, except those `given` as overrides.

    `table` is the table in `content` that holds the last key of `path`.
    """
    parent, _, key = path.rpartition(".")
    default, kept = CHOICES[path]
    previous = table.get(key) or default
    with suppress(ConfigError):  # A path that is replaced may have an unset variable.
        previous = with_expanded_paths(previous, path)
    changed = previous != value
    stale = {f"{parent}.{k}": v for k, v in table.items() if changed and k != key and k not in kept}
    if path == "graph.topology" and "agents" in table:
        name, agents, _ = topologies.parse(str(value))
        if agents is not None or name.startswith("file:"):
            stale["graph.agents"] = table["agents"]
    if path == "problem.name" and "data" in content and problems.load(str(value)).makes_data:
        stale["data"] = content["data"]
    if path == "algorithm.name" and "compressor" in table and not _takes_compressor(str(value)):
        stale["algorithm.compressor"] = table["compressor"]
    prefixes = [f"{one}." for one in given]
    return {k: v for k, v in stale.items() if not any(f"{k}.".startswith(p) or p.startswith(f"{k}.") for p in prefixes)}


def _takes_compressor(method: str) -> bool:
    return "compressor" in {f.name for f in dataclasses.fields(algorithms.load(method))}
