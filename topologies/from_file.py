"""Graphs from files: find a file, and choose its reader by content and extension."""

import os
import re
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from decentral.errors import GraphError, nearest
from decentral.graph import Graph
from decentral.graph.graph import OwnWeights
from decentral.text_files import COMPRESSED, content_name, open_binary, open_text

from .columns import drop_marked
from .contacts import TICKS, add_timing
from .doubts import check_names
from .links import MIXING_MATRIX, Links, Options, assemble, neighbors, refuse_size

__all__ = ["FILES", "READERS", "find", "is_graph_file", "neighbors", "read", "read_matrix"]

FILES = Path(__file__).with_name("files")
"""Small graphs that come with the package; a path that does not exist is looked up here."""
READERS = {
    **dict.fromkeys((".edges", ".edgelist", ".txt", ".csv", ".tsv", ".adjlist", ".el", ".edge", ".ncol"), "a table"),
    ".npy": "NumPy arrays", ".npz": "NumPy arrays", ".graphml": "GraphML", ".json": "JSON", ".gml": "GML", ".gexf": "GEXF",
    ".graph": "a table", ".metis": "a table", ".net": "Pajek", ".paj": "Pajek", ".mtx": "Matrix Market",
}  # fmt: skip
"""The format of each extension, unless the content has the signature of another."""
SIGNATURES = {
    "Matrix Market": r"(?i)\A\s*%+ *MatrixMarket",
    "GraphML": r"(?s)\A\s*(?=<).*?<graphml\b",
    "GEXF": r"(?s)\A\s*(?=<).*?<gexf\b",
    "Pajek": r"(?im)^\*vertices\s+\d",
    "GML": r"(?m)^\s*graph\s*\[",
    "DIMACS": r"(?m)^p [a-z]{2,} +\d+ +\d+\s*$",
    "SNDlib": r"\A\s*\?SNDlib native format",
    "DOT": r"(?m)^\s*(strict +)?(di)?graph\b[^\n{,]*\{\s*(?![\s'}])",
    "JSON": r'\A\s*(\{\s*"|\[\s*\{|\[\s*\[("[^"]*"|[^\]"\'])*\],)',
}
NODE_STARTS = {"GML": r"\bnode\s*\[", "GraphML": r"<node\s", "GEXF": r"<node\s"}
"""What counts the nodes of the formats whose parsers are slow."""
XML_ENCODING = re.compile(rb"""\s*<\?xml[^>]*\sencoding=["']([\w-]+)""")
UNSUPPORTED = (".dot", ".gv", ".g6", ".mat", ".xlsx", ".xls", ".xml", ".pkl", ".gpickle", ".tgz", ".dat")
"""Extensions that get a message about graph files, and not one about configurations or modules."""
LARGEST = 1 << 30
"""The largest allowed size in bytes of a decompressed file."""
QUICKLY_PARSED = 100_000
"""The bytes of a table that takes a fraction of a second to parse."""
CHOICES: dict[str, tuple[Any, ...]] = {
    "component": ("largest",), "symmetrize": (True, False), "order": ("natural", "text", "listed"),
    "format": ("edges", "neighbors", "matrix", "edge-index", "neighbor-rows", "metis"),
    "header": (True, False), "index": (True, False), "separator": ("tab", "semicolon", "comma", "bar", "space"),
    "decimal": ("point", "comma"), "spelling": ("exact",),
}  # fmt: skip
"""The values of each of the `Options`."""
COLUMNS = ("source", "target", "mask", "time")
"""The `Options` that give a column by its name or number."""
PARAMETERS = (*CHOICES, *COLUMNS, "interval", "encoding")
LAYOUT = {
    "a table": ("format", "header", "index", "separator", "decimal", "source", "target"),
    "JSON": ("format",),
    "NumPy arrays": ("format",),
}
"""The `Options` that only some formats take."""
TOML = re.compile(rb"""(?m)^\s*(\[+[A-Za-z_.]+\]|[\w.-]+\s*=\s*[\w"'{\[+-])""")


def is_graph_file(path: str) -> bool:
    """Return whether a path names a graph file. If its extension is not conclusive, the file itself is checked."""
    suffix = Path(path).suffix.lower()
    if suffix in (".net", ".el", ".edge", ".ncol", ".graph", ".metis", *UNSUPPORTED):
        return "/" in path and ":" not in path or Path(path).expanduser().is_file()
    if suffix in READERS or suffix in COMPRESSED:
        return True
    if suffix in (".toml", ".py") or (not suffix and "/" not in path):  # A file named "ring" must not hide that family.
        return False
    with suppress(OSError):  # any other file counts unless it looks like TOML
        if os.path.isfile(file := os.path.expanduser(path)):
            with open(file, "rb") as stream:
                start = stream.read(1 << 16)
            return bool(start.strip()) and not TOML.search(start)
    return False


def name_by_content(content: bytes) -> str:
    """Return the name of the file to which `configure` saves a graph object."""
    return f"graph-{sha256(content).hexdigest()[:16]}.json"


def read(path: str, /, **params: Any) -> Graph:
    """Read a graph from a file.

    Args:
        path: The file, or the name of a graph file that the package includes.
        **params: The fields of `Options`, which docs/graphs.md describes.

    Returns:
        The graph, with the names of its nodes and a description of how the file was read.

    Raises:
        GraphError: The file is missing, invalid, ambiguous or too large, or its format or a parameter is unknown.
    """
    return _graph(path, _options(path, params), [*params])


def read_network(path: str, measured: tuple[str, ...], most_nodes: int, params: dict[str, Any]) -> Graph:
    """Like `read`, for the file of a network. `Options` describes `measured` and `most_nodes`."""
    options = replace(_options(path, params), measured=measured, most_nodes=most_nodes, time=False)
    graph = _graph(path, options, [*params])
    graph.name = f"file:{path}"
    if graph.doubt:  # Reports of stored runs read this file again, so a doubt must not end them.
        graph.note, graph.ignores_weights = graph.doubt, False
    return graph


def _graph(path: str, options: Options, given: list[str]) -> Graph:
    what = f'graph file "{path}"'
    try:
        links = _parsed(path, options, what, given)
        refuse_size(len(links.nodes), options.most_nodes, what)
        drop_marked(links, options, what)
        if links.matrix is None:
            check_names(links, options, what)
        add_timing(links, options, what)
        graph = assemble(links, options, what)
        graph.encoding = options.encoding
        if MIXING_MATRIX in links.notes:
            graph.own_weights = OwnWeights(path, links.matrix)
        return graph
    except MemoryError:
        raise GraphError(f"{what} does not fit into the memory of this process. Give a smaller graph") from None


def is_mixing_matrix(path: str, params: Any) -> bool:
    """Return whether a graph file is a mixing matrix. That is false for a file that `read` refuses."""
    if not isinstance(params, dict):
        return False
    what = f'graph file "{path}"'
    own = {key: value for key, value in params.items() if key in PARAMETERS}
    try:
        if not _may_be_matrix(find(path), what):
            return False
        links = _parsed(path, _options(path, own), what, [*own])
    except GraphError, OSError, MemoryError:
        return False
    return MIXING_MATRIX in links.notes


def _may_be_matrix(file: Path, what: str) -> bool:
    """Rule out large graphs without parsing them. A table of N lines needs more than N² bytes to be a matrix."""
    format = READERS.get(Path(content_name(file, GraphError)).suffix.lower(), "a table")
    if format != "a table":
        return format in ("NumPy arrays", "JSON", "Matrix Market")
    content = _content(file, what)
    lines = content.count(b"\n")
    return len(content) < QUICKLY_PARSED or lines**2 < 4 * len(content) or b"MatrixMarket" in content[:100]


def read_matrix(path: str, encoding: str | None = None) -> tuple[Any, list[str] | None]:
    """Return the dense matrix in a file, in any form of an adjacency matrix, and the names of its rows if it has any.

    Raises:
        GraphError: The file cannot be read, is too large, or holds no matrix.
    """
    from . import memory

    what = f'file "{path}"'
    if not Path(path).is_file():
        raise GraphError(f'cannot read "{path}": there is no such file')
    options = Options(format="matrix", symmetrize=True, encoding=encoding, encoding_key=None)
    try:
        links = _parsed(path, options, what, [])
    except MemoryError:
        raise GraphError(f"{what} does not fit into the memory of this process") from None
    if links.matrix is None:
        raise GraphError(f"{what} holds a graph, not a matrix. A matrix has N rows of N numbers and optional names")
    if isinstance(links.matrix, np.ndarray):
        return links.matrix, links.nodes if links.labeled else None
    memory.require(memory.COPIES * 8 * len(links.nodes) ** 2, f"the matrix of {what}")
    return links.matrix.toarray(), None


def _parsed(path: str, options: Options, what: str, given: list[str]) -> Links:
    """The content of a file. `given` are the parameters that the user has set."""
    from . import memory

    file = find(path)
    format = "a compressed file" if file.suffix.lower() in COMPRESSED else "text"
    try:
        name = content_name(file, GraphError)
        content = _content(file, what)
        suffix = Path(name).suffix.lower()
        binary = READERS.get(suffix) == "NumPy arrays" or content.startswith(b"\x93NUMPY")
        text = ""
        if not binary:
            declaration = XML_ENCODING.match(content)
            encoding = options.encoding or (declaration[1].decode() if declaration else None)
            with open_text(file, encoding, options.encoding_key, GraphError) as stream:
                text = stream.read()
        signed = (format for format, signature in SIGNATURES.items() if re.search(signature, text[:4000]))
        assume_table = options.format or (name != file.name and not suffix)
        by_suffix = READERS.get(suffix, "a table" if assume_table else "")
        format = "NumPy arrays" if binary else next(signed, by_suffix)
        if not format or format == "DOT":
            found = "has no extension"
            if format:
                found = "is in the DOT language"
            elif suffix:
                found = f'has the extension "{suffix}"'
            advice = "" if format else '. If it is a table, set graph.params.format = "edges", "neighbors" or "matrix"'
            raise GraphError(
                f"{what} {found}; known: {', '.join(READERS)}, each also as {', '.join(COMPRESSED)}{advice}"
            )
        if "\0" in text:
            raise GraphError(f"{what} is binary or has another encoding, and is not {format}; save it as UTF-8 text")
        for key in given:
            if key in LAYOUT["a table"] and key not in LAYOUT.get(format, ()):
                raise GraphError(f'{what} is read as {format}, where "{key}" has no effect; leave it out')
        is_saved_object = format == "JSON" and name == name_by_content(content)
        options = _with_implied_format(options, format, suffix, is_saved_object)
        if options.most_nodes and format in NODE_STARTS:
            refuse_size(len(re.findall(NODE_STARTS[format], text)), options.most_nodes, what)
        memory.require(memory.estimate(format, content), what)
        links = _links(format, content, text, file, options)
    except GraphError, MemoryError:
        raise
    except Exception as error:  # the parsing libraries raise many types
        kind = "" if type(error) is ValueError else f"{type(error).__name__}: "
        cause = " ".join(str(error).split()).partition(". If you trust")[0]
        raise GraphError(f'cannot read "{path}" as {format}: {kind}{cause}') from None
    if is_saved_object:
        links.time = None
    if name != file.name:
        links.notes.insert(0, "decompressed")
    return links


def _with_implied_format(options: Options, format: str, suffix: str, is_saved_object: bool) -> Options:
    """Return the options with what the file's name says. The neighbor lists of a saved object may also fit an edge list."""
    if is_saved_object or (suffix == ".adjlist" and options.format is None):
        return replace(options, format="neighbors", is_format_assumed=True)
    if suffix in (".graph", ".metis") and format == "a table" and options.format is None:
        return replace(options, format="metis")
    return options


def _options(path: str, params: dict[str, Any]) -> Options:
    for key, value in params.items():
        if key in COLUMNS:
            is_column = (type(value) is str and value) or (type(value) is int and value > 0)
            if not is_column and not (key in ("mask", "time") and value is False):
                allowed = ["the name of a column", "its number from 1"]
                if key in ("mask", "time"):
                    allowed.append("false")
                raise GraphError(f'graph file "{path}": {key} = {value!r}; allowed: {", ".join(allowed)}')
            continue
        if key == "interval":
            if type(value) not in (int, float) or not 1 / TICKS <= value < np.inf:
                raise GraphError(f'graph file "{path}": interval = {value!r}; give the duration of a round, such as 20')
            continue
        if key == "encoding":
            if not isinstance(value, str) or not value:
                raise GraphError(f'graph file "{path}": encoding = {value!r}; give a name such as "cp1252"')
            continue
        if key not in CHOICES:
            known = f"{', '.join(PARAMETERS)}{nearest(key, PARAMETERS)}"
            raise GraphError(f'unknown parameter "{key}" of graph file "{path}"; it takes {known}')
        if value not in CHOICES[key] or type(value) is not type(CHOICES[key][0]):
            allowed = [str(choice).lower() for choice in CHOICES[key]]
            raise GraphError(
                f'graph file "{path}": {key} = {value!r}; allowed: {", ".join(allowed)}{nearest(str(value), allowed)}'
            )
    if ("source" in params) != ("target" in params):
        raise GraphError(f'graph file "{path}": give both source and target, or neither')
    if "source" in params or params.get("mask") or params.get("time"):
        if params.get("format", "edges") != "edges":
            raise GraphError(
                f'graph file "{path}": source, target, mask and time apply only to edge lists; leave out format'
            )
        return replace(Options(**params), format="edges")
    return Options(**params)


def find(path: str) -> Path:
    """Return the file at `path`, or else the package's graph file of that name. Raise GraphError if neither exists."""
    for file in (Path(path).expanduser(), FILES / path):
        if file.is_file():
            return file
    if given := re.search(r",\s*(\w+)=([\w.-]+)$", path):
        raise GraphError(f'there is no graph file "{path}"; in a configuration, "{given[1]}" belongs in graph.params')
    refuse_misspelled(path)
    known = sorted(file.name for file in FILES.iterdir() if file.suffix in READERS)
    bundled = f"the package includes: {', '.join(known)}{nearest(Path(path).name, known)}"
    raise GraphError(f'there is no graph file "{path}"; {bundled}')


def refuse_misspelled(path: str) -> None:
    """Raise GraphError if the folder of this missing file has a graph file with a similar name."""
    folder, name = os.path.split(os.path.expanduser(path))
    try:
        entries = sorted(os.listdir(folder or "."))
    except OSError, ValueError:
        return
    files = [entry for entry in entries if entry != name and Path(entry).suffix.lower() in READERS]
    completions = [file for file in files if Path(file).stem == name]
    if guess := nearest(name, completions, cutoff=0) or nearest(name, files, cutoff=0.8):
        raise GraphError(f'there is no graph file "{path}"{guess}')


def _content(file: Path, what: str) -> bytes:
    """Return a file's decompressed content, or raise GraphError if it is too large."""
    from . import memory

    length = 0
    with open_binary(file, GraphError) as stream:  # only measured, so that a refusal takes no memory
        while block := stream.read(1 << 20):
            length += len(block)
            if length > LARGEST:
                raise GraphError(f"{what} has more than {LARGEST >> 30} GiB of content. Give a smaller graph")
    memory.require(memory.COPIES * length, what)
    with open_binary(file, GraphError) as stream:
        return stream.read()


def _links(format: str, content: bytes, text: str, file: Path, options: Options) -> Links:
    from . import formats, tables  # every configuration imports this module, and few read a file

    readers: dict[str, Any] = {
        "a table": lambda: tables.table(text, file, options),
        "NumPy arrays": lambda: formats.arrays(content, file, options),
        "JSON": lambda: formats.from_json(text, file, options),
        "Matrix Market": lambda: formats.matrix_market(text, file, options),
        "GraphML": lambda: formats.graphml(text),
        "GEXF": lambda: formats.gexf(text),
        "GML": lambda: formats.gml(text),
        "Pajek": lambda: formats.pajek(text),
        "DIMACS": lambda: formats.dimacs(text),
        "SNDlib": lambda: formats.sndlib(text),
    }
    return readers[format]()  # type: ignore[no-any-return]
