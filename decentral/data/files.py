"""The user's own data: a table, .npz, .npy, or LibSVM text."""

import re
import zipfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import text_files
from decentral.data import byte_strings, doubts, lazy, libsvm, limits, npz, pixels, table_files
from decentral.data.columns import Roles, check_missing, samples
from decentral.data.dataset import Raw
from decentral.data.nodes import Nodes
from decentral.data.rules import Rules
from decentral.data.sparse import checked as checked_sparse
from decentral.data.sparse import is_sparse, stacked
from decentral.data.table import lines
from decentral.data.table_migration import refuse_totals_in_copy, rules_of
from decentral.data.table_source import Source, TypedTable, as_list, places_of
from decentral.data.text_columns import Dialect
from decentral.data.totals import check_totals
from decentral.errors import DataError, listed, nearest
from decentral.state import Array

LIBSVM = re.compile(r"\s*[-+]?[\d.,]+([eE][-+]?\d+)?(\s+[^\s:,;]+:[^\s:,;]+)+\s*")
FOREIGN = {
    rb"\x89HDF": "an HDF5 file",
    rb"MATLAB \d": "a MATLAB file",
    rb"ARROW1": "a Feather file",
    rb"\x80[\x02-\x05]": "a pickle",
    rb"%PDF": "a PDF file",
    rb"(?s).{257}ustar": "a tar archive",
    rb"\x28\xb5\x2f\xfd": "compressed with Zstandard",
    rb"(?i)\s*<(!doctype|html|\?xml)": "HTML or XML",
    rb'\s*(\[\s*[\[{]|\{\s*")': "JSON",
    rb"(?is)(%[^\n]*\n|\s)*@relation": "an ARFF file",
    rb"version https://git-lfs": "a Git LFS pointer, whose content `git lfs pull` fetches",
}
"""The signatures of unsupported formats, with their descriptions for error messages."""
SIGNATURES = {".gz": rb"\x1f\x8b", ".bz2": rb"BZh\d1AY&SY", ".xz": rb"\xfd7zXZ", ".zip": rb"PK\x03\x04"}
"""How a compressed file begins, by its suffix."""


def read_file(
    path: str | Path,
    label: str | int | None = None,
    group: str | int | None = None,
    regression: bool = False,
    drop: list[str | int] | None = None,
    missing: str = "refuse",
    size: int | None = None,
    categorical: list[str | int] | None = None,
    header: bool | None = None,
    test: str | Path | None = None,
    sparse: bool | None = None,
    nodes: Nodes | None = None,
    site: bool = False,
    sheet: str | int | None = None,
    reader: str | None = None,
    labels: str | Path | None = None,
    test_labels: str | Path | None = None,
    on_demand: bool = False,
    numeric: list[str | int] | None = None,
    encoding: str | None = None,
    decimal: str | None = None,
    comments: bool | None = None,
    totals: str = "refuse",
) -> Raw:
    """Read a table, an .npz or .npy file, LibSVM text or a folder of images. The content determines the format.

    An .npz file holds X (rows, features) and y (rows,), and optionally agent (rows,) and group (rows,).
    The columns of a table are given by name or by number.

    Args:
        path: The file, or a folder that has a folder of images for each class.
        label: The column of labels. The default is the column "label".
        group: The column that holds the group of each row.
        regression: Whether integer labels are regression targets. By default they are classes.
        drop: The columns to leave out.
        missing: What happens to rows with empty cells: "refuse", "drop" or "fill".
        size: The width and height, in pixels, to which images are resized.
        categorical: The columns to one-hot encode even if they hold numbers.
        header: Whether the first row names the columns. By default this is inferred.
        test: A second file of the same format, whose rows are appended as the test set.
        sparse: Whether LibSVM text becomes a sparse matrix. By default a large one with few entries does.
        nodes: The nodes that a column "agent" may name.
        site: Whether each agent has a file of its own. Then the file may lack columns of `drop`, and
            LibSVM text keeps its indices.
        sheet: The sheet of a workbook.
        reader: An earlier version, to read tables and folders as that version did.
        labels, test_labels: If `path` and `test` are .npy files, those with their labels.
        on_demand: Whether large dense arrays and folders of images become `lazy.Rows`.
        numeric: The columns that are features even if they look like identifiers.
        encoding: The encoding of a text file. The default is UTF-8.
        decimal, comments: As in `Dialect`.
        totals: What happens to rows that only look like totals: "refuse", "drop" or "keep".

    Returns:
        The samples, their labels, and the warnings.

    Raises:
        DataError: If an argument is invalid, or a file cannot be read.
    """
    paths = [_existing(path, "path"), *([] if test is None else [_existing(test, "test")])]
    _check_keys(regression, header, sheet)
    _check_text_keys(encoding, decimal, comments)
    if size is not None and not paths[0].is_dir():
        raise DataError(f"{paths[0]}: data.size is for a folder of images, and this is a file")
    keys = _TableKeys(
        label,
        group,
        as_list(drop),
        as_list(categorical),
        as_list(numeric),
        missing,
        totals,
        rules_of(reader),
        header,
        sheet,
        encoding,
        decimal,
        comments,
    )
    files = _Files(paths, keys, on_demand)
    try:
        kinds = files.kinds()
        files.find_labels(kinds[0], labels, test_labels)
        if kinds[0] == "images":
            return files.images(32 if size is None else size, regression, site)
        tabular = _is_tabular(kinds[0])
        raw = files.tables(kinds, regression, nodes, site) if tabular else files.arrays(kinds[0], sparse, site)
    except DataError as error:
        if files.choices:
            raise DataError(f"{error}. {files.choices[0]}") from None
        raise
    except Exception as error:  # a damaged archive raises whatever its decompressor raises
        reason = str(error).splitlines()[0] if str(error) else error
        raise DataError(f"{files.current} cannot be read: {reason!r}") from error
    if reader is None:
        refuse_totals_in_copy(raw, paths[0])
    raw = _with_targets(raw, regression, paths[0])
    if test is not None and not raw.held:
        raise DataError(f"{paths[1]}: all of its rows have empty cells, so the test set is empty")
    raw = replace(raw, notes=tuple(files.notes))
    return raw if site or raw.regression else _with_doubtful_labels(raw, paths)


@dataclass(frozen=True)
class _TableKeys:
    """The arguments of `read_file` that apply only to tables."""

    label: str | int | None
    group: str | int | None
    drop: list[str | int]
    categorical: list[str | int]
    numeric: list[str | int]
    missing: str
    totals: str
    rules: Rules
    header: bool | None = None
    sheet: str | int | None = None
    encoding: str | None = None
    decimal: str | None = None
    comments: bool | None = None

    def __post_init__(self) -> None:
        check_missing(self.missing)
        check_totals(self.totals)

    def given(self) -> list[str]:
        """Return the names of the keys about columns and cells that differ from their defaults."""
        defaults: dict[str, object] = {
            "label": None,
            "group": None,
            "drop": [],
            "categorical": [],
            "numeric": [],
            "header": None,
            "decimal": None,
            "comments": None,
            "missing": "refuse",
            "totals": "refuse",
        }
        return [f"data.{key}" for key, default in defaults.items() if getattr(self, key) != default]

    def names(self) -> list[str]:
        """Return the columns that are given by name, the label first."""
        label = "label" if self.label is None else self.label
        return [
            one for one in (label, self.group, *self.drop, *self.categorical, *self.numeric) if isinstance(one, str)
        ]


class _Files:
    """Reads a data file and its optional test file.

    Attributes:
        current: The file that an unexpected error is attributed to.
        notes: The warnings so far.
        choices: For each workbook whose sheet was chosen by default, a message that says so.
    """

    def __init__(self, paths: list[Path], keys: _TableKeys, on_demand: bool):
        self.on_demand = on_demand
        self.label_paths: list[Path] = []
        self.paths = paths
        self.keys = keys
        self.current = paths[0]
        self.notes: list[str] = []
        self.choices: list[str] = []

    def kinds(self) -> list[str]:
        """Return the format of each file. Raises DataError if they do not suit each other or data.sheet."""
        paths = self.paths
        kinds = []
        for path in paths:
            self.current = path
            kinds.append(_kind(path, self.keys.label is not None, self.keys.encoding))
        if kinds[0] != kinds[-1] and not all(map(_is_tabular, kinds)):
            raise DataError(f"{paths[0]} is read as {kinds[0]} and {paths[1]} as {kinds[1]}: give both in one format")
        if self.keys.sheet is not None and not any(kind in table_files.WORKBOOKS for kind in kinds):
            raise DataError(f"data.sheet is for a workbook, and {paths[0]} is read as {kinds[0]}: remove the key")
        return kinds

    def find_labels(self, kind: str, labels: str | Path | None, test_labels: str | Path | None) -> None:
        """Set `label_paths`. Raises DataError unless exactly the .npy files have one."""
        for i, (key, given) in enumerate({"labels": labels, "test_labels": test_labels}.items()):
            if kind == ".npy" and i < len(self.paths):
                if given is None:
                    raise DataError(f'{self.paths[i]} is one NumPy array: name its labels, as in data.{key} = "y.npy"')
                self.label_paths.append(_existing(given, key))
            elif given is not None:
                raise DataError(
                    f"data.{key} is for an .npy file in data.{'test' if i else 'path'}: remove it. "
                    "For the column of a table, set data.label"
                )

    def images(self, size: int, regression: bool, site: bool) -> Raw:
        """Read folders of images, with a warning for each key that does not apply to them."""
        from decentral.data.own import pictures

        ignored = self.keys.given()
        if regression:
            ignored.append("data.regression")
        parts = [pictures(path, self.keys.rules, size, self.on_demand and not site) for path in self.paths]
        unit = pixels.common_unit(part.unit for part in parts)
        raw = _joined([pixels.in_unit(part, unit) for part in parts], self.paths)
        notes = [note for part in parts for note in part.notes]
        notes += [f"{key} has no effect on a folder of images" for key in ignored]
        return replace(raw, notes=tuple(notes))

    def tables(self, kinds: list[str], regression: bool, nodes: Nodes | None, site: bool) -> Raw:
        """Read and encode tables."""
        tables = [self._open_table(path, kind, site) for path, kind in zip(self.paths, kinds, strict=True)]
        return _encoded(tables, self.keys, regression, nodes)

    def _open_table(self, path: Path, kind: str, site: bool) -> Source:
        self.current = path
        keys = self.keys
        dialect = Dialect(keys.header, keys.decimal, keys.comments)
        if kind == "table":
            limits.require_text(path, 8)
            source = keys.rules.text(path, keys.encoding, keys.names(), dialect, self.notes)
        elif kind in table_files.WORKBOOKS:
            cells, choice = table_files.sheet(path, kind, None if keys.sheet is None else str(keys.sheet))
            if choice:
                self.choices.append(choice)
                self.notes.append(f"{path}: {choice[0].lower()}{choice[1:]}")
            source = keys.rules.sheet(path, cells, keys.names(), dialect, self.notes)
        else:
            source = keys.rules.parquet(path) if kind == "Parquet" else table_files.copy(path)
            source.notes = self.notes
        source.is_site = site
        return source

    def arrays(self, kind: str, sparse: bool | None, site: bool) -> Raw:
        """Read .npz files, .npy files or LibSVM text."""
        if given := ", ".join(self.keys.given()):
            raise DataError(
                f"{self.paths[0]} is read as {kind}, and these keys are for a .csv file or another table: {given}"
            )
        if kind == "LibSVM text":
            return _libsvm(self.paths, self.notes, sparse, site, self.keys.encoding)
        parts = []
        for i, path in enumerate(self.paths):
            self.current = path
            labels = self.label_paths[i] if kind == ".npy" else None
            raw = npz.read_pair(path, labels, self.on_demand) if labels else npz.read(path, self.on_demand)
            from_floats = raw.labels.dtype.kind == "f"
            parts.append(checked(raw, path))
        return replace(_joined(parts, self.paths), from_floats=from_floats)


def _encoded(
    sources: list[Source], keys: _TableKeys, regression: bool, nodes: Nodes | None, may_name_agents: bool = True
) -> Raw:
    """Encode a table and its optional test table."""
    absent: tuple[str, ...] = ()
    if sources[0].is_site:
        for source in sources:
            source.respell(keys.names())
        absent = _absent(sources[0], keys.drop)
    roles = _roles(sources[0], keys, [one for one in keys.drop if one not in absent], may_name_agents)
    table = _typed(sources, roles, keys)
    keys.rules.convert(table, roles.label)
    return replace(samples(table, roles, keys.missing, regression, nodes, keys.rules), absent=absent)


def read_site_table(source: Source, table: Mapping[str, Any], nodes: Nodes | None, may_name_agents: bool) -> Raw:
    """Read a frame with the keys of [data], as `read_file` reads the file of a site. Raises DataError."""
    drop, categorical, numeric = (table.get(key, []) for key in ("drop", "categorical", "numeric"))
    missing, totals = (table.get(key, "refuse") for key in ("missing", "totals"))
    keys = _TableKeys(table["label"], None, drop, categorical, numeric, missing, totals, rules_of(table.get("reader")))
    regression = table.get("regression", False)
    source.is_site = True
    raw = _with_targets(_encoded([source], keys, regression, nodes, may_name_agents), regression, source.path)
    return replace(raw, notes=tuple(source.notes))


def _is_tabular(kind: str) -> bool:
    return kind == "table" or kind in table_files.KINDS


def _with_targets(raw: Raw, regression: bool, path: Path | str) -> Raw:
    """Validate the samples, and decide whether their labels are classes or regression targets."""
    if regression and raw.labels.dtype.kind == "U":
        with suppress(ValueError):
            raw.labels = raw.labels.astype(np.float64)
    raw = checked(raw, path)
    raw.regression = regression or raw.labels.dtype.kind == "f"
    if raw.regression and raw.labels.dtype.kind not in "iuf":
        raise DataError(f"{path}: regression needs numbers as labels, and found {raw.labels[0]!r}")
    return raw


def _check_keys(regression: Any, header: Any, sheet: Any) -> None:
    for key, value in (("regression", regression), ("header", False if header is None else header)):
        if not isinstance(value, bool):
            raise DataError(f"data.{key} = {value!r}: give true or false")
    if isinstance(sheet, bool) or not isinstance(sheet, str | int | None):
        raise DataError(f"data.sheet = {sheet!r}: give the name of a sheet")


def _check_text_keys(encoding: Any, decimal: Any, comments: Any) -> None:
    if not isinstance(encoding, str | None):
        raise DataError(f'data.encoding = {encoding!r}: give its name, such as "cp1252"')
    if decimal not in (None, ".", ","):
        raise DataError(f'data.decimal = {decimal!r}: give "." or ","')
    if not isinstance(comments, bool | None):
        raise DataError(f"data.comments = {comments!r}: give true or false")


def _with_doubtful_labels(raw: Raw, paths: list[Path]) -> Raw:
    """Add the warnings about classes that only the test file has, and about sites that write the classes differently."""
    notes = [*raw.notes]
    if raw.held and len(new := np.setdiff1d(raw.labels[-raw.held :], raw.labels[: -raw.held])):
        more = ", …" if len(new) > 5 else ""
        notes.append(f"{paths[1]} has labels that {paths[0]} lacks: {', '.join(map(str, new[:5]))}{more}")
    if codings := _codings(raw):
        notes.append(f"{paths[0]}: {codings}")
    return replace(raw, notes=tuple(notes), codings=codings)


def _codings(raw: Raw) -> str:
    """Return `doubts.codings` of the agents or groups that one file names."""
    kind, sites = ("group", raw.group) if raw.owner is None else ("agent", raw.owner)
    if sites is None:
        return ""
    count = len(raw.labels) - raw.held
    labels: dict[str, list[Any]] = {}
    for site, label in sorted(set(zip(sites[:count].tolist(), raw.labels[:count].tolist(), strict=True))):
        labels.setdefault(f"{kind} {site}", []).append(label)
    return doubts.codings(labels) if labels else ""


def _existing(path: Any, key: str) -> Path:
    if not isinstance(path, (str, Path)):
        raise DataError(f"data.{key} = {path!r}: give the path of a file")
    found = Path(path).expanduser()
    near: list[str] = []
    with suppress(OSError):
        if found.is_dir() or found.is_file():
            return found
        near = [one.name for one in found.parent.iterdir()]
    if re.search(r"[\b\t\n\f\r]", str(path)):
        raise DataError(
            f"data.{key}: there is no file {str(path)!r}. A backslash between double quotes begins an escape: write /"
        )
    raise DataError(f"data.{key}: there is no file {found}{nearest(found.name, near)}")


def is_libsvm(path: Any, labeled: bool) -> bool:
    """Whether a file is LibSVM text. `labeled` is whether data.label is set."""
    with suppress(Exception):  # Reading the file reports what is wrong with it.
        return _kind(_existing(path, "path"), labeled) == "LibSVM text"
    return False


def _kind(path: Path, labeled: bool, encoding: str | None = None) -> str:
    """Return the format: "images", ".npz", ".npy", "LibSVM text", "table", or one of `table_files.KINDS`.

    `labeled` is whether data.label is set.
    """
    if path.is_dir():
        return "images"
    suffixes = {suffix.lower() for suffix in path.suffixes}
    if path.suffix.lower() == ".npz":
        return ".npz"
    if table_files.is_parquet(path):
        return "Parquet"
    with text_files.open_binary(path) as file:
        start = file.read(1 << 14)
        if start.startswith(b"PK\x03\x04"):
            names = zipfile.ZipFile(file).namelist()
            for kind, member in (
                (table_files.COPY, f"{table_files.COPY_HEADER}.npy"),
                (".npz", "X.npy"),
                (".npz", "format.npy"),
                ("xlsx", "xl/workbook.xml"),
                ("ods", "content.xml"),
            ):
                if member in names:
                    return kind
            raise DataError(f"{path} is a zip archive of {listed(names, 5)}: unpack it, and give one file")
    if start.startswith(b"\x93NUMPY"):
        return ".npy"
    if start.startswith(b"PAR1") and b"\0" in start:
        return "Parquet"
    if start.startswith(b"\xd0\xcf\x11\xe0"):
        return "xls"
    for suffix, signature in SIGNATURES.items():
        if re.match(signature, start):
            raise DataError(f"{path} is compressed: add {suffix} to its name")
    for pattern, what in FOREIGN.items():
        if re.match(pattern, start):
            raise DataError(f"{path} is {what}: give CSV, Parquet, xlsx, LibSVM text, or an .npz file with X and y")
    if labeled and suffixes & {".csv", ".tsv"}:
        return "table"
    uncommented = (line.partition("#")[0] for line in islice(lines(path, encoding), 10_000))
    sparse = any(map(LIBSVM.fullmatch, islice((line for line in uncommented if len(line.split()) > 1), 20)))
    return "LibSVM text" if sparse or path.suffix.lower() in (".svm", ".libsvm") else "table"


def _absent(table: Source, drop: list[str | int]) -> tuple[str, ...]:
    """Return the names in `drop` that a site's table lacks, each of which gets a warning."""
    absent = tuple(one for one in drop if isinstance(one, str) and not places_of(one, table.first))
    for name in absent:
        table.note(f'there is no column "{name}"{nearest(name, table.first)} for data.drop to leave out')
    return absent


def _roles(source: Source, keys: _TableKeys, drop: list[str | int], may_name_agents: bool) -> Roles:
    """Return the roles that the keys of [data] give to the columns. An index that no key names is left out."""
    label = source.default_label() if keys.label is None else source.number(keys.label, "label")
    group = None if keys.group is None else source.number(keys.group, "group")
    dropped = {source.number(column, "drop") for column in drop} - {label, group}
    categorical = {source.number(column, "categorical") for column in keys.categorical}
    numeric = {source.number(column, "numeric") for column in keys.numeric}
    for column in sorted(categorical & dropped):
        source.note(f"data.categorical has no effect on column {source.name(column)}, which data.drop leaves out")
    index = keys.rules.index(source) - {label, group, *dropped, *categorical, *numeric}
    for column in sorted(index):
        if source.first[column] != "agent" or not may_name_agents:
            dropped.add(column)
            name = source.name(column)
            source.note(
                f"column {name} is the index of a data frame and is left out; if it is a feature, set data.numeric = [{name}]"
            )
    return Roles(label, group, dropped, categorical - dropped, numeric, may_name_agents)


def _typed(sources: list[Source], roles: Roles, keys: _TableKeys) -> TypedTable:
    """Read a table, and append its test table. Their columns are matched by name if both have names."""
    source = sources[0]
    chosen = [c for c in range(len(source.first)) if c not in roles.dropped]
    spelled = {*roles.categorical, *([] if roles.group is None else [roles.group])}
    table = source.read(chosen, spelled)
    keys.rules.clean(table, keys.totals, spelled)
    for test in sources[1:]:
        positions = chosen
        if source.header and test.header and source.first != test.first:
            if lacking := [source.name(c) for c in chosen if not places_of(source.first[c], test.first)]:
                raise DataError(f"{test.path} lacks columns of {source.path}: {', '.join(lacking)}")
            positions = [test.number(source.first[c], "test") for c in chosen]
        elif len(test.first) != len(source.first):
            raise DataError(f"{test.path} has {len(test.first)} columns, and {source.path} has {len(source.first)}")
        test_spelled = {position for own, position in zip(chosen, positions, strict=True) if own in spelled}
        test_table = test.read(positions, test_spelled)
        keys.rules.clean(test_table, keys.totals, test_spelled)
        table.append_test(test_table, positions)
    return table


def _joined(parts: list[Raw], paths: list[Path]) -> Raw:
    """The rows for training, followed by those of the test file if there is one."""
    if len(parts) == 1:
        return parts[0]
    raw, test = parts
    if raw.X.shape[1] != test.X.shape[1] or raw.columns and test.columns and raw.columns != test.columns:
        raise DataError(
            f"{paths[1]} has {test.X.shape[1]} features and {paths[0]} has {raw.X.shape[1]}: give the same ones in the same order"
        )
    held = len(test.labels)
    owner, group = (a if a is None else np.concatenate((a, a[:1].repeat(held))) for a in (raw.owner, raw.group))
    X, labels = stacked((raw.X, test.X)), np.concatenate((raw.labels, test.labels))
    weights = raw.weights
    if weights is not None:  # Test rows are not weighted.
        weights = np.append(weights, np.ones(held))
    return replace(raw, X=X, labels=labels, owner=owner, group=group, held=held, weights=weights)


def _libsvm(paths: list[Path], notes: list[str], sparse: bool | None, site: bool, encoding: str | None) -> Raw:
    """Both files are parsed as one, so that they agree on the first index and on the number of features."""
    for path in paths:
        limits.require_text(path, 6)
    found = libsvm.read([(str(path), lines(path, encoding)) for path in paths], notes, from_zero=site)
    if site:
        return Raw(found.matrix(), found.labels, held=sum(found.rows[1:]), indexed=True)
    dense = found.suits_dense if sparse is None else not sparse
    return Raw(found.array(str(paths[0])) if dense else found.matrix(), found.labels, held=sum(found.rows[1:]))


def checked(raw: Raw, path: Path | str) -> Raw:
    """Validate `raw`, and return it with X as float64 and integer-valued labels as int64.

    Raises:
        DataError: If a shape, type or value is invalid. The message starts with `path`.
    """
    X, labels = raw.X, raw.labels
    if X.ndim != 2 or 0 in X.shape or X.dtype.kind not in "iufb":
        raise DataError(
            f"{path}: X has shape {X.shape} and type {X.dtype}; it must be a non-empty numeric array of shape (rows, features)"
        )
    rows = X.shape[0]
    for name, array in {"y": labels, "agent": raw.owner, "group": raw.group}.items():
        if array is not None and array.shape != (rows,):
            raise DataError(f"{path}: {name} has shape {array.shape}; X has {rows} rows, so it must be ({rows},)")
    X = (
        checked_sparse(X, path)
        if is_sparse(X)
        else lazy.applied(X, lambda rows: np.ascontiguousarray(rows, np.float64))
    )
    if not is_sparse(X) and (place := lazy.first_not_finite(X)):
        row, column = place
        raise DataError(
            f"{path}: X[{row}, {column}] is {X[row][column]}; all features must be finite: fill it, or leave out the row"
        )
    labels = byte_strings.decoded(labels, f"{path}: y")
    if labels.dtype.kind == "f":
        if not np.isfinite(labels).all():
            row = int(np.argmin(np.isfinite(labels)))
            raise DataError(f"{path}: the label of row {row} is {labels[row]}; all labels must be finite")
        if (labels == np.rint(labels)).all():
            labels = labels.astype(np.int64)
    elif labels.dtype.kind == "U" and (labels == "").any():
        raise DataError(f"{path}: row {int(np.argmin(labels != ''))} has no label")
    elif labels.dtype.kind not in "iuU":
        if labels.dtype.kind != "b":
            raise DataError(f"{path}: labels of type {labels.dtype}; they must be numbers or text")
        labels = labels.astype(np.int64)
    owner = raw.owner
    if owner is not None and owner.dtype.kind in "US":
        owner = np.char.decode(owner, "utf-8", "replace") if owner.dtype.kind == "S" else owner
    elif owner is not None:
        if owner.dtype.kind not in "iuf" or not ((owner >= 0) & (owner < 2**53) & (np.floor(owner) == owner)).all():
            raise DataError(f"{path}: agent must hold the node of each row: its name, or an integer from 0")
        owner = owner.astype(np.int64)
    return replace(raw, X=X, labels=labels, regression=False, owner=owner)


def parse_libsvm(text: str, name: str, features: int | None = None) -> tuple[Array, Array]:
    """X (rows, features) float64 and labels (rows,) of lines ``label index:value ...``; what follows # is ignored.

    Indices count from 1, or from 0 where a 0 occurs. Raises DataError.
    """
    found = libsvm.read([(name, text.splitlines())], [], features or 0)
    return found.array(name), found.labels
