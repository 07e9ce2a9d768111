"""A configuration from Python values, for a notebook or a script.

    experiment = decentral.configure(
        algorithm="lead", compressor="quantize", graph=networkx.karate_club_graph(), data=(X, y), rounds=300
    )
    outcome = decentral.run(experiment)

Arrays and graphs are written once below `out`, to files named by their content. So the configuration is the same text as one
from a file: it has a digest, it can be resumed, also under MPI, and its run folder loads again
in the same working directory.
"""

import dataclasses
import os
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any, NoReturn

from msgspec.structs import replace

from decentral.algorithms import build
from decentral.data import masks, sample_weights
from decentral.data.arrays import as_array
from decentral.data.rank_samples import RankSamples, is_per_rank
from decentral.errors import ConfigError, unknown_key
from decentral.experiment.data_objects import ARRAYS, table_of_data
from decentral.experiment.digest import BENCHMARK
from decentral.experiment.graph_objects import table_of_graph
from decentral.experiment.object_files import write_once
from decentral.experiment.parsing import Override, homes, load, parse
from decentral.experiment.paths import expanded, with_expanded_paths
from decentral.experiment.python_values import plain
from decentral.experiment.schema import TOP_KEYS, Experiment, Top
from decentral.networks.losses import LOSSES
from decentral.networks.task import Task
from decentral.problems import resolved
from decentral.state import Array
from decentral.storage.folder import save_arrays


def configure(**keys: Any) -> Experiment:
    """Build an experiment from keyword arguments, which are the keys of a configuration file.

    A key that belongs to only one table can be given directly: l2=0.01, step_size=0.1, every=10. Dotted paths work too:
    **{"graph.weights": "lazy"}. The following keys also accept Python objects and short forms.
    A class or function may stand wherever "file.py:name" does, and an instance such as `Quantize(bits=4)` for its table.

    Args:
        algorithm: A name or a class, which stands for the table with that name.
        problem: A name or a class, as for `algorithm`.
        task: A `decentral.torch.Task`, or a function that returns one.
        graph: A name such as "ring:16"; a function; a networkx.Graph or decentral.Graph, whose sorted nodes are the agents; an (N, N)
            adjacency matrix; a mixing matrix, which also sets the weights; a list of edges [(0, 1), (1, 2), …]; or a list
            of such graphs on agents 0 … N−1, which are used in turn, one per round. A networkx graph's `name` is its label.
        weights: The name of a mixing matrix, or an (N, N) array.
        data: A name; (X, y) or (X, y, agent), with X (rows, features), dense or SciPy sparse, y (rows,) and the agent of
            each row; a function that returns these, and gets `agents` and `seed` if it names them; or a dictionary
            with X, y and other keys of [data], e.g. {"X": X, "y": y, "split": "sorted"}.
            The key "sample_weight" gives each row a weight.
            X may be a frame of pandas, polars or pyarrow, which accepts the keys of a CSV file, such as missing="drop". One with a label
            column is given as {"X": frame, "label": "income"}. With "per_rank": True, the arrays or the frame are
            the samples of this rank's agent. They are neither saved nor sent.

    Returns:
        The experiment. Arrays and graphs are saved to files in the folder `out`, and the experiment refers to these.

    Raises:
        DecentralError: If a key or value is invalid.

    Examples:
        >>> import networkx as nx
        >>> experiment = decentral.configure(algorithm="lead", compressor="quantize:4", graph=nx.wheel_graph(6), data="iris")
        >>> experiment.algorithm["compressor"]["bits"]
        4
    """
    if "study" in keys:
        raise ConfigError("configure builds one experiment: give a table with the key study to decentral.run_study")
    keys = plain(keys, keeps_objects=True)
    experiment = parse(*tables_of(keys))
    if is_per_rank(experiment.data):
        data = _merged(keys).get("data", {})
        if "X" in data:
            samples = RankSamples(data["X"], data.get("y"))
            if sample_weights.is_array(data.get(sample_weights.KEY)):
                samples = dataclasses.replace(samples, weights=data[sample_weights.KEY])
            return replace(experiment, samples=samples)
    return experiment


def as_experiment(given: Experiment | str | os.PathLike[str] | Mapping[str, Any]) -> Experiment:
    """Return the experiment of a configuration file, or of the arguments of `configure`."""
    if isinstance(given, Experiment):
        return given
    if isinstance(given, Mapping):
        return configure(**given)
    if isinstance(given, str | os.PathLike):
        return load(Path(given))
    raise ConfigError(
        f"the experiment is of type {type(given).__name__}: give an Experiment, a dictionary, or the path of a file"
    )


def _merged(keys: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `configure`, with those like "graph.weights" moved into their tables."""
    table = {key: dict(value) if isinstance(value, dict) else value for key, value in keys.items() if "." not in key}
    for key, value in keys.items():
        head, _, inner = key.partition(".")
        if key.count(".") == 1:
            table[head] = _table(head, table.get(head, {})) | {inner: value}
    return table


def tables_of(keys: dict[str, Any]) -> tuple[dict[str, Any], list[Override]]:
    """Return the arguments of `configure` as the tables of a configuration file, and overrides for the deeper keys.

    `keys` must come from `plain`.
    """
    table = _merged(keys)
    out = _out(keys)
    for key in ("algorithm", "problem", "data"):
        if isinstance(table.get(key), str):
            table[key] = {"name": table[key]}
    _name_task(table)
    if "weights" in table and not isinstance(table.get("graph"), dict):
        table["graph"] = {"weights": table.pop("weights"), **({"topology": table["graph"]} if "graph" in table else {})}
    elif "weights" in table and "weights" not in table["graph"]:
        table["graph"]["weights"] = table.pop("weights")
    if "graph" in table:
        table["graph"] = graph_table(table["graph"], table)
    if "data" in table:
        passes_floats = _passes_floats(table)
        table["data"] = table_of_data(table["data"], out)
        if passes_floats:  # The file has whole numbers as integers.
            table["data"].setdefault("regression", True)
    if table.get("x0") is not None:
        masks.refuse(table["x0"], "x0", "give a number for each entry, such as 0", ConfigError)
    if getattr(table.get("x0"), "shape", None) == ():
        table["x0"] = as_array(table["x0"]).item()
    elif hasattr(table.get("x0"), "shape"):
        table["x0"] = _save_start(as_array(table["x0"]), out)
    short = homes(table.get("algorithm"), table.get("problem"))
    top_keys = set(TOP_KEYS)
    top_keys -= {"epochs", "max_rounds", "extrapolate"} & short.keys()  # A user's class may have such a key.
    for key in [key for key in table if key not in top_keys]:
        if key not in short:
            _refuse(key, table, {*TOP_KEYS, *short})
        if len(short[key]) == 1 and isinstance(home := table.setdefault(short[key][0], {}), dict):
            if key in home:
                values = f"in {short[key][0]} ({home[key]!r}) and at the top level ({table[key]!r})"
                raise ConfigError(f"{key} is given twice: {values}")
            home[key] = table.pop(key)
    return table, [(key, value) for key, value in keys.items() if key.count(".") > 1]


def _passes_floats(table: dict[str, Any]) -> bool:
    """Whether the targets y are floats, and go to a loss of the user's own."""
    data = _table("data", table["data"])
    loss = _table("problem", table.get("problem", {})).get("loss", table.get("loss", LOSSES[0]))
    is_benchmark = data.get("objective", table.get("objective")) == BENCHMARK
    if loss in LOSSES or "y" not in data or "classes" in data or is_benchmark:
        return False
    return bool(as_array(data["y"]).dtype.kind == "f")


def graph_table(graph: Any, others: dict[str, Any]) -> Any:
    """Return the table [graph] for any value of the argument `graph`. `others` has the other arguments."""
    time: dict[str, Any] = others | _table("time", others.get("time", {}))
    named = {key: time[key] for key in ("bandwidth", "latency", "speed") if isinstance(time.get(key), str)}
    return table_of_graph(graph, _out(others), True, named)


def _out(keys: dict[str, Any]) -> Path:
    return Path(expanded(str(keys.get("out", Top().out)), "out"))


def _name_task(table: dict[str, Any]) -> None:
    """Move a task into [problem], and replace a Task object by its name."""
    if isinstance(table.get("problem"), Task):
        table["problem"] = {"task": table["problem"]}
    if "task" in table:
        table["problem"] = table.get("problem", {}) | {"task": table.pop("task")}
    if isinstance(table.get("problem"), dict):
        table["problem"] = plain(table["problem"], "problem")


def _refuse(key: str, table: dict[str, Any], known: set[str]) -> NoReturn:
    """Raise ConfigError for an unknown key. If the cause is a misspelled method or problem, or an unsupported compressor, say so."""
    method = with_expanded_paths(table.get("algorithm"), "algorithm")
    problem = with_expanded_paths(table.get("problem", {}), "problem")
    resolved(problem)
    if isinstance(method, dict) and "name" in method:
        build({"name": method["name"], **({key: table[key]} if key == "compressor" else {})})
    raise ConfigError(unknown_key("key", key, known))


def _table(key: str, value: Any) -> dict[str, Any]:
    """The table that a short form stands for."""
    if isinstance(value, dict):
        return value
    if isinstance(value, list | tuple):
        return dict(zip(ARRAYS, value, strict=False))
    return {"topology" if key == "graph" else "name": value}


def _save_start(x: Array, out: Path) -> str:
    hashed = sha256(f"{x.dtype.str} {x.shape}".encode() + x.tobytes())
    path = out / f"x0-{hashed.hexdigest()[:16]}.npz"
    return write_once(path, lambda: save_arrays(path, {"x": x}))
