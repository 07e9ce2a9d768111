"""A configuration from Python values, for a notebook or a script.

    experiment = decentral.configure(
        algorithm="lead", compressor="quantize", graph=networkx.karate_club_graph(), data=(X, y), rounds=300
    )
    outcome = decentral.run(experiment)

Arrays and graphs are written once below `out`, to files named by their content. So the configuration is the same text as one
from a file: it has a digest, it can be resumed, also under MPI, and its run folder loads again
in the same working directory.
"""

from __future__ import annotations

import json
import zipfile
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.algorithms import build
from decentral.data import decoding, sparse
from decentral.data.arrays import as_array, by_name, checked_samples, digest
from decentral.data.rank_samples import RankSamples, TableWithSamples, is_per_rank
from decentral.data.sites import is_per_agent
from decentral.errors import ConfigError, DataError, listed, unknown_key
from decentral.experiment.graphs import name_by_content, topologies
from decentral.experiment.parsing import Override, as_plain_data, homes, parse
from decentral.experiment.paths import expanded, with_expanded_paths
from decentral.experiment.schema import Experiment, Top
from decentral.graph import Graph
from decentral.graph.attributes import of_agents, of_arcs
from decentral.networks.task import Task
from decentral.problems import resolved
from decentral.state import Array
from decentral.storage.folder import save_arrays, write_text

log = logs.Logger(__name__, stderr=True)

ARRAYS = ("X", "y", "agent", "group")


def configure(**keys: Any) -> Experiment:
    """Build an experiment from keyword arguments, which are the keys of a configuration file.

    A key that belongs to only one table can be given directly: l2=0.01, step_size=0.1, every=10. Dotted paths work too:
    **{"graph.weights": "lazy"}. The following keys also accept Python objects and short forms.

    Args:
        algorithm: A name, which stands for the table with that name.
        problem: A name, as for `algorithm`.
        task: A `decentral.torch.Task`, or a function of a separate file that returns one.
        graph: A name such as "ring:16"; a networkx.Graph or decentral.Graph, whose sorted nodes are the agents; an (N, N)
            adjacency matrix; a mixing matrix, which also sets the weights; a list of edges [(0, 1), (1, 2), …]; or a list
            of such graphs on agents 0 … N−1, which are used in turn, one per round. A networkx graph's `name` is its label.
        weights: The name of a mixing matrix, or an (N, N) array.
        data: A name; (X, y) or (X, y, agent), with X (rows, features), dense or SciPy sparse, y (rows,) and the agent of
            each row; or a dictionary with X, y and other keys of [data], e.g. {"X": X, "y": y, "split": "sorted"}.
            A pandas DataFrame with a label column is given as {"X": frame, "label": "income"}, and accepts
            the keys of a CSV file, such as missing="drop". With {"X": X, "y": y, "per_rank": True}, the arrays are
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
    experiment = parse(*tables_of(keys))
    if is_per_rank(experiment.data):
        data = _merged(keys).get("data", {})
        if "X" in data and "y" in data:
            samples = RankSamples(data["X"], data["y"])
            return replace(experiment, data=TableWithSamples(experiment.data, samples))
    return experiment


def _merged(keys: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `configure`, with those like "graph.weights" moved into their tables."""
    table = {key: dict(value) if isinstance(value, dict) else value for key, value in keys.items() if "." not in key}
    for key, value in keys.items():
        head, _, inner = key.partition(".")
        if key.count(".") == 1:
            table[head] = _table(head, table.get(head, {})) | {inner: value}
    return table


def tables_of(keys: dict[str, Any]) -> tuple[dict[str, Any], list[Override]]:
    """Return the arguments of `configure` as the tables of a configuration file, and overrides for the deeper keys."""
    table = _merged(keys)
    out = _out(keys)
    for key in ("algorithm", "problem", "data"):
        if isinstance(table.get(key), str):
            table[key] = {"name": table[key]}
    _name_task(table)
    if "weights" in table and not isinstance(table.get("graph"), dict):
        table["graph"] = {"weights": table.pop("weights"), **({"topology": table["graph"]} if "graph" in table else {})}
    if "graph" in table:
        table["graph"] = graph_table(table["graph"], table)
    if "data" in table:
        table["data"] = _data(table["data"], out)
    if getattr(table.get("x0"), "shape", None) == ():
        table["x0"] = as_array(table["x0"]).item()
    elif hasattr(table.get("x0"), "shape"):
        table["x0"] = _save_start(as_array(table["x0"]), out)
    short = homes(table.get("algorithm"), table.get("problem"))
    top_keys = set(Experiment.__struct_fields__)
    if "epochs" in short:  # It stays the key of a user's method or problem that has it.
        top_keys.remove("epochs")
    for key in [key for key in table if key not in top_keys]:
        if key not in short:
            _refuse(key, table, {*Experiment.__struct_fields__, *short})
        if len(short[key]) == 1 and isinstance(home := table.setdefault(short[key][0], {}), dict):
            if key in home:
                values = f"in {short[key][0]} ({home[key]!r}) and at the top level ({table[key]!r})"
                raise ConfigError(f"{key} is given twice: {values}")
            home[key] = table.pop(key)
    return _plain(table), [(key, _plain(value)) for key, value in keys.items() if key.count(".") > 1]


def graph_table(graph: Any, others: dict[str, Any]) -> Any:
    """Return the table [graph] for any value of the argument `graph`. `others` has the other arguments."""
    time: dict[str, Any] = others | _table("time", others.get("time", {}))
    named = {key: time[key] for key in ("bandwidth", "latency", "speed") if isinstance(time.get(key), str)}
    return _graph(graph, _out(others), _names_nodes(others.get("data")), named)


def _out(keys: dict[str, Any]) -> Path:
    return Path(expanded(str(keys.get("out", Top().out)), "out"))


def _name_task(table: dict[str, Any]) -> None:
    """Move a task into [problem], and replace an object or a function by its name."""
    if isinstance(table.get("problem"), Task):
        table["problem"] = {"task": table["problem"]}
    if "task" in table:
        table["problem"] = table.get("problem", {}) | {"task": table.pop("task")}
    if isinstance(table.get("problem"), dict):
        table["problem"] = as_plain_data(_plain(table["problem"]))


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


def _plain(value: Any) -> Any:
    """Convert NumPy scalars to Python values, also inside tables and lists."""
    if isinstance(value, dict):
        return {key: _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    return value.item() if isinstance(value, np.generic) else value


def _save_start(x: Array, out: Path) -> str:
    hashed = sha256(f"{x.dtype.str} {x.shape}".encode() + x.tobytes())
    path = out / f"x0-{hashed.hexdigest()[:16]}.npz"
    return _keep(path, lambda: save_arrays(path, {"x": x}))


def _names_nodes(data: Any) -> bool:
    """Whether the data may refer to nodes by name. Only then does a graph keep its names, which enter the digest."""
    if isinstance(data, list | tuple):
        data = dict(zip(ARRAYS, data, strict=False))
    if not isinstance(data, dict):
        return False
    if "agent" in data:
        found = np.unique(as_array(data["agent"]))
        return found.dtype.kind not in "iu" or not np.array_equal(found, np.arange(len(found)))
    if "group" in data or "agent" in getattr(data.get("X"), "columns", ()) or is_per_agent(data):
        return True
    with (
        suppress(Exception),
        decoding.opened(Path(expanded(str(data["path"]), "data.path"))) as file,
    ):  # the run reports what is wrong with the file
        start = file.read(1 << 16)
        if start.startswith(b"PK") and "y.npy" in (members := zipfile.ZipFile(file).namelist()):
            return "agent.npy" in members or "group.npy" in members
        return b"agent" in start or b"\0" in start  # a binary format may have the column
    return False


def _graph(graph: Any, out: Path, names: bool, attributes: dict[str, str]) -> Any:
    """Return the table [graph]. A graph object is saved to a file, which has the names of its nodes if `names` is true.

    `attributes` has the attributes to save with it, by the key of [time] that names them.
    """
    table = dict(graph) if isinstance(graph, dict) else {"topology": graph}
    topology, weights = table.get("topology", ""), table.get("weights")
    if (
        weights is None
        and (a := _matrix(topology)) is not None
        and topologies.from_file.adjacency_matrix(a, "the array").note
    ):
        weights = a  # it is a mixing matrix
    matrix = weights.get("matrix") if isinstance(weights, dict) else weights
    if matrix is not None and not isinstance(matrix, str):
        rows = np.asarray(matrix, np.float64)
        place = out / f"weights-{sha256(rows.tobytes()).hexdigest()[:16]}.csv"
        text = "".join(" ".join(map(repr, row)) + "\n" for row in rows.tolist())
        table["weights"] = {"name": "given", "matrix": _keep(place, lambda: write_text(place, text))}
    if hasattr(topology, "adj") and (name := " ".join(str(topology.name or "").split())):  # a graph of networkx
        table.setdefault("label", name)
    if not isinstance(topology, str):
        text = json.dumps(content := _content(topology, names, attributes))
        path = out / name_by_content(text.encode())
        table["topology"] = "file:" + _keep(path, lambda: write_text(path, text))
        if isinstance(content, dict) and content["nodes"][0]["id"] != 0:
            table["params"] = _order(path, [node["id"] for node in content["nodes"]]) | table.get("params", {})
    return table


def _order(path: Path, names: list[str]) -> dict[str, str]:
    """The parameter with which a graph file is read with its agents in this order."""
    for order in ("natural", "text"):
        if topologies.from_file.read(str(path), order=order).names == tuple(names):
            return {"order": order}
    raise ConfigError(
        f"graph: the data refer to nodes by name, and {listed(names, 5)} cannot be ordered: use strings as the names of all nodes"
    )


def _content(topology: Any, names: bool, attributes: dict[str, str]) -> Any:
    """Return a graph as JSON values: adjacency lists, named nodes and links, or the edges of each round if it is time-varying."""
    import networkx as nx

    graph = topology
    if (a := _matrix(topology)) is not None:
        graph = topologies.from_file.adjacency_matrix(a, "the array")
    elif (edges := _edges(topology)) is not None:
        graph = nx.Graph([edge[:2] for edge in edges])
    elif isinstance(topology, list | tuple) and topology:
        return [_round(one) for one in topology]
    if not hasattr(graph, "edges"):
        allowed = 'a networkx graph, an adjacency matrix, a list of edges, or a name such as "ring:16"'
        raise ConfigError(f"graph = {topology!r:.50}: give {allowed}")
    if not isinstance(graph, Graph):
        graph = Graph.from_networkx(graph)
        if graph.note:
            log.warning(graph.note)
    if attributes or (names and graph.names):
        nodes: list[Any] = list(range(graph.n_agents))
        if names and graph.names:
            nodes = [graph.names[i] for i in graph.ids]
        links = [{"source": nodes[i], "target": nodes[j]} for i, j in graph.edges.tolist()]
        records = [{"id": name} for name in nodes]
        for key, name in attributes.items():
            if key == "speed":
                owners = records
                values = of_agents(graph, name, "time.speed")
            else:
                owners = links
                values = of_arcs(graph, name, f"time.{key}")[graph.tail < graph.head]
            for owner, value in zip(owners, values.tolist(), strict=True):
                owner[name] = value
        return {"nodes": records, "links": links}
    return [graph.neighbors(i).tolist() for i in range(graph.n_agents)]


def _round(graph: Any) -> list[Any]:
    """The edges of a round, with their weights where a mixing matrix or a list gives them."""
    if (a := _matrix(graph)) is not None:
        joined, mixes = topologies.from_file.neighbors(a, "the array")
        pairs = np.argwhere(np.triu(joined)).tolist()
        return [[i, j, float(a[i, j])] for i, j in pairs] if mixes and np.diag(a).any() else pairs
    edges = [*graph.edges] if hasattr(graph, "edges") else _edges(graph) if len(graph) else []
    if edges is None:
        raise ConfigError(f"graph: invalid round {graph!r:.50}: give edges, an adjacency matrix or a networkx graph")
    return [list(edge) for edge in edges]


def _matrix(value: Any) -> Array | None:
    """Return an array, frame or nested list as an adjacency matrix. Return None for an edge list, even a square one."""
    rows = _rows(value)
    if rows is None or rows.dtype.kind not in "biuf":
        return None
    square, few = rows.shape[0] == rows.shape[1], rows.shape[1] < 4
    if few and (not square or (rows != rows.T).any() or len(rows) == 2 and not np.mod(rows, 1).any()):
        return None
    return rows


def _edges(value: Any) -> list[Any] | None:
    """Pairs of agents, maybe with weights, as lists; None for something else."""
    if (rows := _rows(value)) is not None:
        return rows.tolist() if rows.shape[1] in (2, 3) else None
    if not isinstance(value, list | tuple) or not value:
        return None
    pairs = all(isinstance(edge, list | tuple) and len(edge) in (2, 3) for edge in value)
    return [*value] if pairs and not any(np.ndim(end) for edge in value for end in edge[:2]) else None


def _rows(value: Any) -> Array | None:
    """Return the value as a non-empty 2-D array, or None if it is not one, such as edges of which only some have weights."""
    if not isinstance(value, np.ndarray | list | tuple) and not hasattr(value, "to_numpy"):
        return None
    if isinstance(value, list | tuple) and any(hasattr(one, "edges") for one in value):  # NumPy would look into them
        return None
    try:
        found = np.asarray(value)
    except ValueError:
        return None
    return found if found.ndim == 2 and found.size else None


def _data(data: Any, out: Path) -> Any:
    """The table of a data set; arrays go to a file."""
    if isinstance(data, list | tuple):
        if len(data) not in (2, 3):
            raise DataError(f"data has {len(data)} parts: give (X, y), or (X, y, agent)")
        data = dict(zip(ARRAYS, data, strict=False))
    if hasattr(data, "to_csv"):
        raise DataError('data is a pandas DataFrame: name its label column, as in data = {"X": frame, "label": "…"}')
    if not isinstance(data, dict):
        raise DataError(f"data is of type {type(data).__name__}: give a name, (X, y), (X, y, agent), or a table")
    table = dict(data)
    if is_per_rank(table):  # `out` may be on a shared disk. `configure` keeps these arrays in memory.
        return {key: value for key, value in table.items() if key not in ("X", "y")}
    if "path" in table and "X" not in table:  # its `group` names a column
        return table
    if _is_labeled_frame(table):
        table = _with_sparse(table)
    if "y" in table and hasattr(table.get("X"), "to_csv"):
        table = _with_text(table)
    if _is_labeled_frame(table):
        return _save_frame(table, out)
    return _save_arrays(table, out)


def _is_labeled_frame(table: dict[str, Any]) -> bool:
    """Return whether X is a pandas frame that holds its labels in a column."""
    return "label" in table and "y" not in table and hasattr(table.get("X"), "to_csv")


def _save_frame(table: dict[str, Any], out: Path) -> dict[str, Any]:
    """Write the frame X to a CSV file, and return the table that names this file in its place."""
    frame = table.pop("X")
    numbers = frame.astype({name: int for name in frame.columns if frame[name].dtype == bool})
    text = numbers.to_csv(index=False, header=[*map(_name, frame.columns)])
    for key in {"label", "group"} & table.keys():
        table[key] = _name(table[key])
    for key in {"drop", "categorical"} & table.keys():
        table[key] = [*map(_name, table[key] if isinstance(table[key], list) else [table[key]])]
    if typed := _numbered_categories(frame, table):
        table["categorical"] = [*table.get("categorical", []), *typed]
    path = out / f"data-{sha256(text.encode()).hexdigest()[:16]}.csv"
    return {"name": "file", "path": _keep(path, lambda: write_text(path, text)), **table}


def _save_arrays(table: dict[str, Any], out: Path) -> dict[str, Any]:
    """Write the arrays of a table, if it has any, to an .npz file, and return the table that names this file in their place."""
    given = {key: table.pop(key) for key in ARRAYS if key in table}
    if not given:
        return table
    arrays = by_name(checked_samples(given))
    path = out / f"data-{digest(arrays)[:16]}.npz"
    return {"name": "file", "path": _keep(path, lambda: save_arrays(path, arrays)), **table}


def _numbered_categories(frame: Any, table: dict[str, Any]) -> list[str]:
    """Return the features of a categorical type whose values are numbers. A CSV file does not keep that type."""
    settled = [table["label"], table.get("group"), "agent", *table.get("drop", []), *table.get("categorical", [])]
    typed = [name for name, kind in frame.dtypes.items() if kind == "category" and kind.categories.dtype.kind in "iuf"]
    return [_name(name) for name in typed if _name(name) not in settled]


def _with_sparse(table: dict[str, Any]) -> dict[str, Any]:
    """If the features of the frame X are sparse, return the table with arrays X and y, because a CSV file would be dense."""
    frame, drop = table["X"], table.get("drop", [])
    columns = {"y": table["label"]} | ({"agent": "agent"} if "agent" in frame.columns else {})
    others = [*columns.values(), *(drop if isinstance(drop, list) else [drop])]
    if table.keys() & {"group", "categorical", "missing", "header", "agent"} or not all(
        isinstance(name, str | int) and name in frame.columns for name in others
    ):
        return table
    if not sparse.is_sparse(X := sparse.of_frame(frame.drop(columns=others))):
        return table
    keys = {key: value for key, value in table.items() if key not in ("label", "drop")}
    return keys | {"X": X} | {key: frame[name] for key, name in columns.items()}


def _with_text(table: dict[str, Any]) -> dict[str, Any]:
    """If the frame X has text columns, add y, agent and group to it as columns, so that the CSV reader encodes the text."""
    frame = table["X"]
    if all(kind.kind in "iufb" for kind in frame.dtypes):
        return table
    has_categories = any(kind == "category" for kind in frame.dtypes)
    if not has_categories and all(as_array(frame[c]).dtype.kind in "iufb" for c in frame):
        return table
    names = {key: name for key, name in (("y", "label"), ("agent", "agent"), ("group", "group")) if key in table}
    columns = {name: as_array(table[key]).squeeze() for key, name in names.items()}
    if any(name in frame.columns or column.shape != (len(frame),) for name, column in columns.items()):
        return table  # refused below
    others = {key: value for key, value in table.items() if key not in names}
    return others | {"X": frame.assign(**columns), "label": "label"} | ({"group": "group"} if "group" in names else {})


def _name(column: Any) -> str:
    """The name of a column of a frame in a CSV file, where a number would be taken for data."""
    return f"column {column}" if str(column).replace(".", "", 1).replace("-", "", 1).isdecimal() else str(column)


def _keep(path: Path, write: Callable[[], None]) -> str:
    """Call `write` unless the file exists, and return its path."""
    try:
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            write()
    except OSError as error:
        raise ConfigError(f'cannot write "{path}": {error.strerror}. Set out to a writable folder') from None
    return str(path)
