"""Load one file per agent, as in data.path = "clients/{agent}.csv", with an encoding that is common to all sites.

Each rank reads only the files of its agents and shares only summaries. ARCHITECTURE.md#what-a-site-sends lists what is shared: keep it
in step with this module.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
from msgspec.structs import replace

from decentral.data import (
    agreement,
    doubts,
    encoder,
    lazy,
    pixels,
    rank_samples,
    sample_weights,
    scratch,
    site_columns,
    sparse,
)
from decentral.data.agreement import Summary, spelled
from decentral.data.dataset import (
    SCALES,
    Dataset,
    Raw,
    _encode,
    _held_out,
    _scaled,
    check_intercept,
    divided,
    stored,
    with_ones,
)
from decentral.data.nodes import Nodes, plain
from decentral.data.rank_samples import RankSamples, is_per_rank
from decentral.data.rules import Rules
from decentral.data.site_paths import AGENT, FILE_KEYS, file_of, is_pattern, spellings
from decentral.data.site_summaries import Gather, InBatches, Summarize, without_repeats
from decentral.data.table_migration import rules_of
from decentral.data.table_source import places_of
from decentral.data.typed_table import TRUTH
from decentral.errors import DataError, Notice, Topic, counted, listed, unknown, unknown_key
from decentral.logs import byte_text
from decentral.state import Array

FEWEST_ROWS = 3
"""The default of data.fewest_rows. The mean of one row is that row, and the mean and variance of two reveal both."""
READ = (
    "label",
    "group",
    "drop",
    "missing",
    "totals",
    "regression",
    "size",
    "categorical",
    "numeric",
    "header",
    "sheet",
    "reader",
    "encoding",
    "decimal",
    "comments",
)
"""The keys of [data] that go to the reader of each file."""
KEYS = (
    *READ,
    "name",
    *FILE_KEYS,
    "classes",
    "scale",
    "intercept",
    "sparse",
    "split",
    "weighting",
    "adopt",
    "fallback",
    "fewest_rows",
    sample_weights.KEY,
)
REFUSED = {
    "public": "would share rows of one site with all sites",
    "adopt": "would move the rows of a lost site to the others",
    "rows": "draws from the rows of all sites",
}


class Shares(NamedTuple):
    """What a rank knows about the partition of the data, besides its own rows.

    Attributes:
        agents: A description of each site, in the form of `split.summary`.
        test_rows: The total number of test rows at all sites.
        test_owner: The agent of each local test row.
    """

    agents: list[dict[str, Any]]
    test_rows: int
    test_owner: Array


def is_per_agent(table: Mapping[str, Any]) -> bool:
    """Whether [data] has a pattern in place of a file, or each rank brings its arrays."""
    return is_per_rank(table) or any(is_pattern(table.get(key)) for key in ("path", "test"))


def check(table: Mapping[str, Any], samples: RankSamples | None = None) -> None:
    """Raise DataError if the table [data] has a key or value that is invalid when each agent reads a file of its own."""
    if is_per_rank(table):
        rank_samples.check(table, samples)
    else:
        _check_file_keys(table)
    for key, value in table.items():
        if key in ("sparse", "regression") and not isinstance(value, bool):
            raise DataError(f"data.{key} = {value!r}: give true or false")
    fewest_rows = table.get("fewest_rows", FEWEST_ROWS)
    if isinstance(fewest_rows, bool) or not isinstance(fewest_rows, int) or fewest_rows < 1:
        raise DataError(f"data.fewest_rows = {fewest_rows!r}: give a whole number, at least 1")
    check_intercept(table.get("intercept", False))
    if table.get("scale", "none") not in SCALES:
        raise DataError(unknown("data.scale", table["scale"], SCALES))
    test = table.get("test", 0)
    if not isinstance(test, str) and test != 0 and not (isinstance(test, float) and 0 < test < 1):
        raise DataError(
            f"data.test = {test!r}: with one file per agent give a fraction of each site's rows, such as 0.1, or files, such as "
            f'"clients/{AGENT}-test.csv"'
        )


def _check_file_keys(table: Mapping[str, Any]) -> None:
    if table.get("name") != "file":
        raise DataError(f'data.path with {AGENT} needs data.name = "file"')
    if not is_pattern(table.get("path")):
        raise DataError(
            f"data.test contains {AGENT} but data.path does not: use {AGENT} in both, or give a single test file"
        )
    for samples, labels in (("path", "labels"), ("test", "test_labels")):
        if labels in table and is_pattern(table[labels]) != is_pattern(table.get(samples)):
            raise DataError(f"only one of data.{samples} and data.{labels} contains {AGENT}: use it in both")
    for key, value in table.items():
        if key in REFUSED and value:
            raise DataError(
                f"data.{key} {REFUSED[key]}, and with {AGENT} in data.path no row leaves its site: remove it"
            )
        if key not in KEYS and key not in REFUSED:
            raise DataError(unknown_key('parameter of data "file"', key, KEYS))


def load(
    table: Mapping[str, Any],
    names: Mapping[int, str],
    own: Sequence[int],
    gather: Gather,
    seed: int = 0,
    numbers: bool = False,
    needs_dense: str = "",
    has_other_ranks: bool = False,
    samples: RankSamples | None = None,
) -> tuple[Dataset, Shares]:
    """Read the file of each local agent (a site). The call is collective, and raises DataError on all ranks.

    The result is the data set of the local rows, and a summary of the data of all sites.

    Args:
        table: The table [data].
        names: The name of every agent, in agent order.
        own: The ids of the local agents.
        gather: A function that calls its argument on every rank, and returns the summaries of all sites.
        numbers: Whether the problem treats labels as numbers, so that the sites need not share their distinct labels.
        needs_dense: The name of something that needs dense samples, or "". If it is given, sparse ones are converted.
        has_other_ranks: Whether the summaries leave this process. Only then does data.fewest_rows apply.
        samples: With data.per_rank, what stands for the files of this rank.
    """
    scale = table.get("scale", "none")
    fewest_rows = table.get("fewest_rows", FEWEST_ROWS) if has_other_ranks else 1
    sites = {agent: Site(table, names, agent, fewest_rows, samples) for agent in own}

    each = partial(_each, sites)
    rules = rules_of(table.get("reader"))
    notes = _read(sites, table, gather, rules)
    files = without_repeats(gather, each(Site.describe), "inputs")
    notes += list(dict.fromkeys(note for file in files for note in file["notes"]))
    inputs = agreement.inputs(files, notes, rules.site_meaning)
    if any("mean" in column for column in inputs):
        inputs = agreement.with_means(inputs, gather(each(partial(Site.known_cells, inputs=inputs))))
    _unify_booleans(files, sites.values())
    if encoded := _encoded_columns(inputs):
        notes.append(
            f"{table.get('path', 'the frames of the ranks')}: text columns are one-hot encoded: {', '.join(encoded)}"
        )
    classes: tuple[Any, ...] = ()
    codings = ""
    if not agreement.is_regression(files, numbers and "classes" not in table):
        classes, codings = _classes(gather(each(Site.labels)), table.get("classes"), notes)
    elif "classes" in table:
        raise DataError("data.classes chooses among classes, but this data has regression targets")
    first, width = _index_range(files)
    if scale == "standard":
        needs_dense = needs_dense or 'data.scale = "standard", which centers the columns,'
    is_sparse = _is_sparse(files, width, table.get("sparse"), needs_dense, notes)

    common_unit = pixels.common_unit(file["unit"] for file in files)

    def encode(site: Site) -> Summary:
        site.raw = pixels.in_unit(site.raw, common_unit)
        site.align(inputs, first, width, is_sparse, needs_dense)
        return site.choose(classes, seed)

    parts = gather(each(encode))
    moments = {i: {"rows": len(site.train)} | agreement.moments(site.rows()[0], scale) for i, site in sites.items()}
    batches = InBatches(gather, moments, list(names), width)
    shift, size = agreement.standardization(batches) if scale == "standard" else agreement.scaling(batches, scale)
    agents = [{"agent": i, "samples": p["rows"], "classes": p["classes"]} for i, p in zip(names, parts, strict=True)]
    test_rows = sum(part["test"] for part in parts)
    if table.get("test") and not test_rows:
        raise DataError(
            f"data.test = {table['test']!r} holds out no row at any site: give a larger fraction, or files with rows"
        )
    as_stored = scale == "none" and not table.get("intercept")

    def stack(held: bool) -> _Rows:
        Xs, ys = zip(*(site.rows(held, as_stored) for site in sites.values()), strict=True)
        X = _finished(sparse.stacked(Xs), scale, shift, size, bool(table.get("intercept")))
        if isinstance(X, lazy.Rows) and X.origin == lazy.Origin.TEMPORARY:
            X = scratch.loaded(X)
        return _Rows(X, np.concatenate(ys), np.repeat(own, [*map(len, ys)]))

    train = stack(held=False)
    test = stack(held=True)
    if size is not None:
        size = np.where(size > 0, size, 1.0)
    unit = sites[own[0]].raw.unit
    if unit != 1:  # pixels
        shift = unit * (np.zeros(1) if shift is None else shift)
        size = unit * (np.ones(1) if size is None else size)
    dataset = Dataset(
        X=train.X,
        y=train.y,
        name="file",
        source=_source(table),
        classes=classes,
        owner=train.owner,
        notes=tuple(notes),
        parameters=dict(table),
        test=(test.X, test.y) if test_rows else None,
        unit=unit if as_stored else 1.0,
        shift=shift,
        size=size,
        columns=tuple(encoder.feature_names(inputs)) if files[0]["layout"] == NAMED else (),
        inputs=tuple(inputs) if any(len(c) > 1 for c in inputs) else (),
        codings=codings,
        from_floats=any(file["from floats"] for file in files),
        weights=_training_weights(sites.values()),
    )
    return dataset, Shares(agents, test_rows, test.owner)


def _each(sites: Mapping[int, Site], step: Callable[[Site], Summary]) -> Summarize:
    return lambda: {agent: {"path": site.path} | step(site) for agent, site in sites.items()}


def _read(sites: Mapping[int, Site], table: Mapping[str, Any], gather: Gather, rules: Rules) -> list[str]:
    """Read the files, and agree on their columns before any values are sent. Return the warnings. COLLECTIVE."""
    headers = without_repeats(gather, _each(sites, Site.read), "columns")
    candidates = {agent: site.raw.counters for agent, site in sites.items()}
    left_out, notes = site_columns.row_numbers(candidates, [header["columns"] for header in headers], table, gather)
    if left_out:
        headers = without_repeats(gather, _each(sites, partial(Site.leave_out, names=left_out)), "columns")
    agreement.check_headers(headers)
    if rules.refuses_names and any(header["has text"] for header in headers):
        site_columns.refuse_names({agent: site.raw for agent, site in sites.items()}, table, gather)
    is_partly_named = any(header["named"] for header in headers) and all(header["columns"] for header in headers)
    if is_partly_named or agreement.differ_in_order([header["columns"] for header in headers]):
        for site in sites.values():
            site.name_columns()
    return notes


def _training_weights(sites: Iterable[Site]) -> Array | None:
    parts = [site.raw.weights[site.train] for site in sites if site.raw.weights is not None]
    if not parts:
        return None
    return np.concatenate(parts)


def _source(table: Mapping[str, Any]) -> str:
    if is_per_rank(table):
        return "the arrays of each rank"
    return f"files {table['path']}"


@dataclass(frozen=True)
class _Rows:
    """The training rows or the test rows of a rank, and the agent of each."""

    X: Array
    y: Array
    owner: Array


def _unify_booleans(files: list[Summary], sites: Iterable[Site]) -> None:
    """Give these sites the same labels for False and True as all others."""
    if (truth := agreement.truth(files)) is not None:
        for site in sites:
            site.respell(truth)


def _encoded_columns(inputs: list[dict[str, Any]]) -> list[str]:
    """Return the name and the number of values of each one-hot encoded column."""
    return [f"{json.dumps(c['name'], ensure_ascii=False)} ({len(c['values'])} values)" for c in inputs if "values" in c]


def _classes(labels: list[Summary], wanted: Sequence[Any] | None, notes: list[str]) -> tuple[tuple[Any, ...], str]:
    """Return `Dataset.classes` and `Dataset.codings`, given the labels of all sites and data.classes."""
    classes, _ = _encode(np.array(agreement.labels(labels, notes)), wanted)
    if codings := doubts.codings({site["path"]: [*map(spelled, site["trained"])] for site in labels}):
        notes.append(Notice.of(Topic.LABEL_CODINGS, codings))
    return classes, codings


def _index_range(files: list[Summary]) -> tuple[int, int]:
    """Return the index of the first feature and the number of features, on which sparse files must agree."""
    counts_from_one = files[0]["layout"] == INDEXED and not any(file["from zero"] for file in files)
    first = int(counts_from_one)
    return first, max(max(file["width"] for file in files) - first, 1)


NAMED, UNNAMED, INDEXED, MATRIX = "named columns", "columns without names", "LibSVM text", "a sparse matrix"
"""The layouts of a file."""


def _is_sparse(files: list[Summary], width: int, wanted: bool | None, needs_dense: str, notes: list[str]) -> bool:
    """Whether all sites hold their samples as sparse matrices, by the rule for one file."""
    layout, cells = files[0]["layout"], width * sum(file["rows"] for file in files)
    few = not sparse.suits_dense(cells, sum(file["entries"] for file in files))
    if layout == MATRIX and len({file["width"] for file in files}) > 1:
        widths = [f"{file['path']} has {file['width']}" for file in files]
        raise DataError(f"the sites' matrices differ in their number of features: {listed(widths)}")
    if wanted is not None:
        return wanted
    suits_sparse = layout == MATRIX or (layout == INDEXED and few)
    if suits_sparse and needs_dense:
        notes.append(f"the files are sparse, but {needs_dense} needs dense samples, which take {byte_text(8 * cells)}")
    return suits_sparse and not needs_dense


def _finished(X: Any, scale: str, shift: Array | None, size: Array | None, intercept: bool) -> Any:
    """Apply the common scaling, and append a column of ones if `intercept`. A column of `size` 0 becomes zeros."""
    if sparse.is_sparse(X):
        X = sparse.scaled(X, scale, 0)[0] if size is None else sparse.divided_by_column(X, size)
        return sparse.with_ones(X) if intercept else X
    if size is None:
        X = _scaled(X, scale, 0)[0]
    else:
        X = lazy.applied(X, lambda rows: np.divide(rows - shift, size, out=np.zeros(rows.shape), where=size > 0))
    return with_ones(X) if intercept else X


class Site:
    """The files of one agent. `load` calls the methods in the order below, and shares their summaries with all ranks."""

    raw: Raw

    def __init__(
        self,
        table: Mapping[str, Any],
        names: Mapping[int, str],
        agent: int,
        fewest_rows: int,
        samples: RankSamples | None,
    ):
        self.table, self.names, self.agent = table, names, agent
        self.fewest_rows = fewest_rows
        self.samples = samples
        if samples is not None:
            self.path = rank_samples.name_of_share(names[agent])
        else:
            self.path = str(file_of(table["path"], names[agent]))

    def read(self) -> Summary:
        self.raw = raw = self._read_own_rows()
        self._require_enough_rows(len(raw.labels) - raw.held)
        return self._columns()

    def leave_out(self, names: list[str]) -> Summary:
        for name in names:
            for place in places_of(name, self.raw.columns):
                self.raw = self.raw.without(self.raw.columns[place])
        return self._columns()

    def _columns(self) -> Summary:
        raw = self.raw
        has_text = any("values" in column for column in raw.inputs)
        return {"absent": list(raw.absent), "named": bool(raw.columns), "has text": has_text, "columns": self._header()}

    def _require_enough_rows(self, count: int) -> None:
        if count < self.fewest_rows:
            raise DataError(
                f"{self.path} has {counted(count, 'row')} for training, and data.fewest_rows = {self.fewest_rows}: the "
                f"sums that this site sends would reveal so few rows. Give it more rows, or set data.fewest_rows = {count}"
            )

    def _header(self) -> list[str]:
        """Return the names of the feature columns, also of a frame that numbers them."""
        raw = self.raw
        if raw.columns or self.samples is None:
            return [c["name"] for c in raw.inputs] or [*raw.columns]
        header = self.samples.header()
        return [name for name in header if name != self.table.get(sample_weights.KEY)]

    def name_columns(self) -> None:
        """Have the numbered columns of a frame matched by their numbers, and not by position."""
        if not self.raw.columns:
            self.raw = replace(self.raw, columns=tuple(self._header()))

    def _read_files(self, nodes: Nodes) -> Raw:
        from decentral.data.files import read_file

        table = self.table
        name = self.names[self.agent]
        keys = {key: table[key] for key in READ if key in table}
        keys |= {key: file_of(table[key], name) for key in FILE_KEYS if isinstance(table.get(key), str)}
        if is_pattern(table.get("test")) and keys["test"].is_file() and keys["test"].stat().st_size == 0:
            del keys["test"]  # The site has no test samples.
            keys.pop("test_labels", None)
        return read_file(**keys, nodes=nodes, site=True, on_demand=True)

    def _read_own_rows(self) -> Raw:
        """Read the samples, and check the columns that name an agent."""
        table = self.table
        name = self.names[self.agent]
        own = {plain(name)}
        if self.samples is not None:
            raw = self.samples.read(table, name, Nodes(tuple(self.names.values())))
        else:
            own |= {plain(one) for one in spellings(table["path"], name)}
            raw = self._read_files(Nodes((*self.names.values(), *(own - {*map(plain, self.names.values())}))))
            raw = sample_weights.attached(raw, table.get(sample_weights.KEY), self.path)
        count = len(raw.labels) - raw.held
        if raw.owner is not None:
            values = np.unique(raw.owner[:count]).tolist()
            if others := [v for v in values if plain(v) not in own and v != self.agent]:
                raise DataError(
                    f'{self.path} is the file of agent {name}, but its column "agent" has {listed(others, 3)}: correct it, '
                    "or rename the column if it is a feature"
                )
        if raw.group is not None and not name.isdecimal():
            nodes = Nodes(tuple(other for other in self.names.values() if plain(other) != plain(name)))
            values = np.unique(raw.group[:count])
            if others := values[nodes.find(values.tolist()) >= 0].tolist():
                note = f"{self.path} has rows whose data.group is {listed(others, 3)}; they stay with agent {name}"
                raw = replace(raw, notes=(*raw.notes, note))
        return raw

    def describe(self) -> Summary:
        raw, X = self.raw, cast(Any, self.raw.X)
        is_sparse = sparse.is_sparse(X)
        layout = INDEXED if raw.indexed else MATRIX if is_sparse else NAMED if raw.columns else UNNAMED
        unnamed = [] if is_sparse else [""] * X.shape[1]
        self.inputs = [*raw.inputs] or [{"name": name} for name in raw.columns or unnamed]
        if raw.regression:
            kind = "real"
        elif raw.labels.dtype.kind == "U":
            kind = "text"
        else:
            kind = "many" if len(np.unique(raw.labels)) > 2 else "whole"
        words = np.unique(raw.labels).tolist() if kind == "text" else []
        return {
            "truth": words if all(word.lower() in TRUTH for word in words) else [],
            "layout": layout, "rows": len(raw.labels) - raw.held, "width": raw.X.shape[1], "label kind": kind,
            "inputs": [] if is_sparse else self.inputs,
            "entries": int(X.nnz) if is_sparse else 0, "from zero": raw.indexed and bool((X.indices == 0).any()),
            "notes": list(raw.notes), "unit": raw.unit, "from floats": raw.from_floats,
        }  # fmt: skip

    def _starts(self) -> Array:
        """Return the first feature of each of this site's columns, and then the number of features."""
        # The default "." is a placeholder value, so that a column that is not one-hot encoded takes one feature.
        return np.cumsum([0, *(len(c.get("values", ".")) for c in self.inputs)])

    def known_cells(self, inputs: list[dict[str, Any]]) -> Summary:
        """Return the sum and the number of the values that were not filled, for each common column that has a "mean"."""
        rows = len(self.raw.labels) - self.raw.held
        means = lazy.column_means(lazy.taken(self.raw.X, slice(rows)))  # Filling with its mean has not changed it.
        starts = self._starts()
        sums = []
        counts = []
        for column, own in zip(inputs, agreement.positions(self.inputs, inputs), strict=True):
            if "mean" not in column:
                continue
            count = self.raw.known.get(own, rows)
            if agreement.is_empty(self.inputs[own]):
                count = 0
            sums.append(count * float(means[starts[own]]))
            counts.append(count)
        return {"sums": sums, "counts": counts}

    def respell(self, truth: tuple[Any, Any]) -> None:
        """Write the labels False and True as all sites do."""
        if self.raw.labels.dtype.kind == "U":
            true = np.char.lower(self.raw.labels) == "true"
            self.raw = replace(self.raw, labels=np.array(truth)[true.astype(int)])

    def labels(self) -> Summary:
        labels = self.raw.labels
        return {
            "labels": np.unique(labels).tolist(),
            "trained": np.unique(labels[: len(labels) - self.raw.held]).tolist(),
        }

    def align(self, inputs: list[dict[str, Any]], first: int, width: int, is_sparse: bool, needs_dense: str) -> None:
        """Rearrange X into the common columns. `first` and `width` are the result of `_index_range`."""
        X: Any = self.raw.X
        if sparse.is_sparse(X):
            X = type(X)((X.data, X.indices - first, X.indptr), shape=(X.shape[0], width))
        else:
            X = self._in_common_columns(inputs)
        self.raw = stored(replace(self.raw, X=X, typed_columns=()), is_sparse, needs_dense, self.path)

    def _in_common_columns(self, inputs: list[dict[str, Any]]) -> Any:
        """Return the dense samples with the features of all sites."""
        raw = self.raw
        positions = agreement.positions(self.inputs, inputs)
        is_in_order = positions == sorted(positions)
        if is_in_order and all(
            own.get("values") == one.get("values") for own, one in zip(self.inputs, inputs, strict=True)
        ):
            return raw.X
        if not raw.typed_columns:
            return scratch.loaded(lazy.applied(lazy.in_blocks(raw.X), lambda rows: rows.take(positions, axis=1)))
        return encoder.dense_features((raw.typed_columns[own]() for own in positions), inputs, len(raw.X), self.path)

    def choose(self, classes: tuple[Any, ...], seed: int) -> Summary:
        """Encode the labels, and divide the rows of these classes into training and test rows."""
        raw, test = self.raw, self.table.get("test")
        if classes:
            place = {spelled(c): i for i, c in enumerate(classes)}
            values, inverse = np.unique(raw.labels, return_inverse=True)
            index = np.array([place.get(spelled(value), -1) for value in values.tolist()], np.int64)[inverse]
            self.y: Array = 2.0 * index - 1.0 if len(classes) == 2 else index
            keep = np.flatnonzero(index >= 0)
        else:
            self.y = raw.labels.astype(np.float64)
            keep = np.arange(len(raw.labels))
        self.train, self.held = _held_out(keep, len(self.y) - raw.held, None, seed)
        if not len(self.train):
            raise DataError(f"{self.path} has no row of data.classes = {[*classes]}: every agent needs a row")
        if isinstance(test, float):
            count = min(round(test * len(keep)), len(keep) - 1)
            self.train, self.held = _held_out(keep, len(self.y), count, (seed + self.agent) % 2**64)
        elif isinstance(test, str) and not is_pattern(test):  # all sites have this file, and each takes a part
            self.held = np.array_split(self.held, len(self.names))[[*self.names].index(self.agent)]
        self._require_enough_rows(len(self.train))
        counts = np.bincount(index[self.train], minlength=len(classes)).tolist() if classes else []
        return {
            "rows": len(self.train),
            "test": len(self.held),
            "classes": dict(zip(map(str, classes), counts, strict=True)),
        }

    def rows(self, held: bool = False, as_stored: bool = False) -> tuple[Any, Array]:
        """X and y of the training or test rows. Pixels are divided by their unit, unless `as_stored`."""
        rows = self.held if held else self.train
        X = sparse.taken(lazy.in_blocks(self.raw.X), rows)
        return X if as_stored or self.raw.unit == 1 else divided(X, self.raw.unit), self.y[rows]
