"""Load named data sets, synthetic data and the user's files, and partition their rows among agents.

dataset = load("a9a")                                       # X (rows, features), y (rows,)
owner = split(dataset, agents=8, seed=7, name="sorted")     # (rows,) agent of each row
X, y, ptr = partition(dataset, owner, own_agents=[3])       # what one process needs
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.data import sample_weights
from decentral.data.dataset import SCALES, Dataset, Raw, prepare, stored
from decentral.data.nodes import Nodes, assigned
from decentral.data.registry import RECIPES
from decentral.data.split import SPLITS, numbers, partition, split, summary
from decentral.data.store import folder_of, obtain, read, root
from decentral.errors import DataError, UnreachableError, nearest, unknown, unknown_key

log = logs.Logger(__name__)

__all__ = [
    "SCALES",
    "SPLITS",
    "Dataset",
    "Listing",
    "available",
    "fetch",
    "has_test",
    "load",
    "nonzeros",
    "numbers",
    "partition",
    "refuse_unknown",
    "root",
    "size",
    "split",
    "summary",
]

SEE = "decentral data"
COMMON = ("classes", "rows", "scale", "intercept", "test", "public")
OWN = {
    "synthetic": ("features", "samples", "shift"),
    "file": (
        "path",
        "label",
        "group",
        "drop",
        "missing",
        "totals",
        "regression",
        "size",
        "categorical",
        "numeric",
        "encoding",
        "decimal",
        "comments",
        "header",
        "sheet",
        "reader",
        "labels",
        "test_labels",
        "sample_weight",
    ),
}


def load(
    name: str,
    *,
    seed: int = 0,
    agents: int | None = None,
    fallback: str | None = None,
    say: logs.Say | None = None,
    needs_dense: str = "",
    nodes: Nodes | None = None,
    on_demand: bool = False,
    **parameters: Any,
) -> Dataset:
    """Load a data set, and download it first if it is not in the cache.

    The call is not collective. If the cache may be empty, let one process call it before the others.

    Args:
        name: A name that `available` lists, or "my_data.py:function" for a function that returns the data.
        seed: The seed with which rows are generated, selected and held out.
        agents: The number of agents. "synthetic" needs it, and a function gets it if it names it.
        fallback: A named set to load, with its own defaults, if the download fails. `Dataset.notes` reports its use.
        say: A function that receives progress messages and warnings.
        needs_dense: The name of something that needs dense samples. If it is given, sparse ones are converted with a warning.
        nodes: The nodes of the graph, to which the agents or groups of a file are matched by name.
        on_demand: Whether large samples may stay on disk. X then reads the rows that are indexed, and is no array.
        **parameters: The keys of the table [data]. All sets take `test` (the fraction or number of rows to hold out; by
            default the set's own test rows), `public` (the fraction or number of rows that all agents share) and `rows`
            (how many of the remaining rows to keep). All but text also take `classes` (the labels to keep), `scale`,
            `intercept` (True or "free" appends a column of ones) and `sparse` (return a `scipy.sparse.csr_array`). The
            configuration reference lists the keys of each source, such as `path` and `label` for "file".

    Returns:
        The data set, whose arrays are read-only.

    Raises:
        DataError: If the name or a parameter is invalid, or the data cannot be downloaded or read.
        ConfigError: If `name` refers to a function that does not exist.
    """
    with logs.listening(logs.to_callback(say)):
        return _load(name, seed, agents, fallback, parameters, needs_dense, nodes, on_demand=on_demand)


def load_with_first_reader(*, seed: int, fallback: str | None = None, **parameters: Any) -> Dataset:
    """Load the data "file" as under `Former.FIRST_READERS`; see `reader_migration`. No column is matched to node names."""
    return _load("file", seed, None, fallback, parameters, "", None, with_first_reader=True)


def _load(
    name: str,
    seed: int,
    agents: int | None,
    fallback: str | None,
    parameters: dict[str, Any],
    needs_dense: str,
    nodes: Nodes | None,
    with_first_reader: bool = False,
    on_demand: bool = False,
) -> Dataset:
    refuse_unknown(name)
    if fallback is not None and (not isinstance(fallback, str) or fallback not in RECIPES):
        raise DataError(unknown("data.fallback", fallback, RECIPES, SEE))
    given = _source_parameters(name, parameters)
    common = {key: value for key, value in parameters.items() if key in COMMON}
    if name == "synthetic":
        source = _synthetic(agents, seed, given)
    elif ":" in name:
        from decentral.data import own

        raw = own.own(name, given.get("params", {}), seed, given.get("regression", False), on_demand, agents)
        source = _matched(_Source(raw, "a function of your own"), nodes, None)
    elif with_first_reader:
        from decentral.data import reader_migration

        source = _Source(
            reader_migration.read_file(**given), f"file {Path(given['path']).name}", {"path": str(given["path"])}
        )
    elif name == "file":
        source = _file(given | {"on_demand": on_demand}, common, parameters.get("sparse"), nodes)
    else:
        try:
            source = _named(name, given, common)
        except UnreachableError as error:
            if fallback is None:
                place = folder_of(name)
                raise DataError(f'data "{name}": {error}; or copy {place} from a machine that has it') from error
            note = f'data "{name}" is not in the cache and {error}; using "{fallback}" instead'
            log.info(note)
            dataset = load(fallback, seed=seed, agents=agents, needs_dense=needs_dense)
            return replace(dataset, notes=(note, *dataset.notes))
    return _dataset(name, source, parameters, common, seed, needs_dense)


@dataclass
class _Source:
    """Samples as they were read or generated.

    Attributes:
        raw: The samples.
        description: The value of `Dataset.source`.
        resolved: Entries of `Dataset.parameters` that are added to the given ones, or replace them.
        by_name: The value of `Dataset.by_name`.
    """

    raw: Raw
    description: str
    resolved: dict[str, str | int] = field(default_factory=dict)
    by_name: bool = False


def _source_parameters(name: str, parameters: dict[str, Any]) -> dict[str, Any]:
    """Reject unknown parameters, and return those that are specific to this source."""
    own: tuple[str, ...]
    known: tuple[str, ...]
    if name in RECIPES and RECIPES[name].text:
        own = ("block",)
        known = (*own, "rows", "test", "public")
    else:
        own = ("params", "regression") if ":" in name else OWN.get(name, ())
        known = (*own, *COMMON, "sparse")
    for parameter in parameters:
        if parameter not in known:
            raise DataError(unknown_key(f'parameter of data "{name}"', parameter, known))
    if not isinstance(sparse := parameters.get("sparse"), bool | None):
        raise DataError(f"data.sparse = {sparse!r}: give true or false")
    return {key: value for key, value in parameters.items() if key in own}


def _synthetic(agents: int | None, seed: int, given: dict[str, Any]) -> _Source:
    from decentral.data.synthetic import synthetic

    if agents is None:
        raise DataError('data "synthetic" generates samples for each agent: give the number of agents')
    description = "generated: Gaussian features around a mean of each agent's own"
    return _Source(synthetic(agents, seed, **given), description, {"agents": agents})


def _file(given: dict[str, Any], common: dict[str, Any], sparse: bool | None, nodes: Nodes | None) -> _Source:
    """Read the user's file. If `test` names a second file, it is moved from `common` to `given`."""
    from decentral.data.files import read_file

    if "path" not in given:
        raise DataError('data "file" needs data.path, the file to read')
    resolved: dict[str, str | int] = {"path": str(given["path"])}
    if isinstance(common.get("test"), str | Path):
        given["test"] = resolved["test"] = str(common.pop("test"))
    weights = given.pop(sample_weights.KEY, None)
    raw = sample_weights.attached(read_file(**given, sparse=sparse, nodes=nodes), weights, str(given["path"]))
    return _matched(_Source(raw, f"file {Path(given['path']).name}", resolved), nodes, given.get("group"))


def _matched(source: _Source, nodes: Nodes | None, group: Any) -> _Source:
    """Assign the rows to the nodes that they name, and log the notes of the source."""
    if nodes is not None:
        source.raw, source.by_name = assigned(source.raw, nodes, group)
    for note in source.raw.notes:
        log.warning(note)
    return source


def _named(name: str, given: dict[str, Any], common: dict[str, Any]) -> _Source:
    """Fetch a named set.

    For text, a fractional `test` is removed from `common` and applied here. Other sets add their default scale to `common`.
    """
    raw = obtain(name)
    recipe = RECIPES[name]
    if recipe.text:
        from decentral.data.text import contexts

        options = dict(given)
        if isinstance(common.get("test"), float):
            options["test"] = common.pop("test")
        raw = contexts(raw.X[:, 0], raw.labels, **options)
    else:
        common.setdefault("scale", recipe.scale)
    return _Source(raw, recipe.source)


def _dataset(
    name: str, source: _Source, parameters: dict[str, Any], common: dict[str, Any], seed: int, needs_dense: str
) -> Dataset:
    """Apply data.sparse and the `common` options to the samples of a source."""
    if common.get("scale") == "standard":
        needs_dense = needs_dense or 'data.scale = "standard", which centers the columns,'
    subject = source.description if name == "file" else f'data "{name}"'
    logged = len(source.raw.notes)
    source.raw = raw = stored(source.raw, parameters.get("sparse"), needs_dense, subject)  # frees a converted matrix
    for note in raw.notes[logged:]:
        log.warning(note)
    found = prepare(raw, seed=seed, **common)
    if name not in RECIPES and raw.unit not in (0, 1):  # the pixels of the user's images
        shift, size = found["shift"], found["size"]
        found |= {
            "shift": raw.unit * (np.zeros(1) if shift is None else shift),
            "size": raw.unit * (np.ones(1) if size is None else size),
        }
    return Dataset(
        name=name,
        source=source.description,
        parameters={**parameters, **source.resolved, **common, "seed": seed},
        notes=raw.notes,
        columns=raw.columns,
        inputs=raw.inputs,
        by_name=source.by_name,
        codings=raw.codings,
        from_floats=raw.from_floats,
        **found,
    )


def refuse_unknown(name: str) -> None:
    """Raise DataError if `name` is neither a data set nor a function."""
    if not isinstance(name, str):
        raise DataError(f"data.name = {name!r}: give the name of a data set, see {SEE}")
    if name in RECIPES or name in OWN or ":" in name:
        return
    if Path(name).is_file():
        raise DataError(f'data "{name}" is a file: give data = {{ name = "file", path = "{name}" }}')
    message = _unknown("data", name, [*RECIPES, *OWN])
    for known, recipe in RECIPES.items():
        if name.lower().rstrip("s") in recipe.source.lower():
            raise DataError(f'{message}. "{known}" is: {recipe.source}')
    raise DataError(message)


def _unknown(what: str, name: str, known: list[str]) -> str:
    """Return the message for an unknown name. For a publisher's name, such as rcv1.binary, it suggests the prefix."""
    stem = re.split(r"[._]", str(name).lower())[0]
    guess = f' (did you mean "{stem}"?)' if stem in RECIPES else nearest(str(name), sorted(known))
    return f'unknown {what} "{name}"{guess}; known: {", ".join(sorted(known))}. See: {SEE}'


def size(table: dict[str, Any], agents: int) -> tuple[int, int, int, bool]:
    """Return the size of the data that the table [data] describes, without reading or generating them.

    Returns:
        The numbers of rows, features and classes, and whether each process holds its own copy of all rows, rather than
        mapping the cache. The numbers are 0 for a user's file or function, and may be 0 for invalid parameters.
    """
    name = table.get("name")
    if name == "synthetic":
        found = [table.get(key, default) for key, default in (("samples", 100), ("features", 5))]
        samples, features = (value if isinstance(value, int | float) and value > 0 else 0 for value in found)
        return agents * int(samples), int(features), 2, True
    if not isinstance(name, str) or name not in RECIPES:
        return 0, 0, 0, False
    recipe = RECIPES[name]
    if recipe.text:
        block = table.get("block", 64)
        block = block if isinstance(block, int) and block > 0 else 1
        return recipe.rows // block, block, recipe.classes, True
    return recipe.rows, recipe.features, recipe.classes, table.get("scale", recipe.scale) != "none"


def nonzeros(table: dict[str, Any]) -> int:
    """Return the number of stored entries if [data] names a set that stays sparse, and otherwise 0."""
    recipe = RECIPES.get(str(table.get("name")))
    return 0 if recipe is None or table.get("sparse") is False else recipe.nonzeros


def has_test(table: dict[str, Any]) -> tuple[bool, bool]:
    """Return whether [data] has a test set, and whether it is known to have classes, without reading it."""
    recipe = RECIPES.get(str(table.get("name")))
    test = table.get("test", recipe is not None and (recipe.test or recipe.text))
    return bool(test), recipe is not None and recipe.classes > 0


class Listing(NamedTuple):
    """One line of `available`; rows, features and classes are None where they are the user's choice."""

    name: str
    rows: int | None
    features: int | None
    classes: int | None
    origin: str
    cached: bool
    source: str


def available() -> list[Listing]:
    """Return a `Listing` for each data set that `load` accepts by name."""
    listings = []
    for name, recipe in RECIPES.items():
        cached = read(name) is not None
        listings.append(
            Listing(name, recipe.rows, recipe.features, recipe.classes, recipe.origin, cached, recipe.source)
        )
    listings.append(Listing("synthetic", None, None, 2, "generated", True, "features, samples, shift"))
    listings.append(
        Listing(
            "file", None, None, None, "path", True, ".npz, a table, LibSVM text, or a folder of images for each class"
        )
    )
    return listings


def fetch(name: str, say: logs.Say | None = None, source: str | Path | Sequence[str | Path] | None = None) -> Path:
    """Download a named data set into the cache, unless it is there already.

    Args:
        name: The name of the data set, as `decentral list data` prints it.
        say: A function that receives progress messages.
        source: Where to get it: "auto", "publisher", "index" (the package index), the URL of a mirror, or downloaded
            files or their folder. The default is the environment variable `DECENTRAL_DATA_SOURCE`.

    Returns:
        The folder of the set in the cache.

    Raises:
        DataError: If the name is unknown, or the set cannot be downloaded, verified or stored.
    """
    if name not in RECIPES:
        raise DataError(_unknown("data set to fetch", name, [*RECIPES]))
    obtain(name, say, source)
    return folder_of(name)
