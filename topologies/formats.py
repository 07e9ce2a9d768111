"""Readers of the graph formats that declare their structure. Each returns the `Links` of a file."""

import io
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import numpy as np

from decentral.errors import GraphError
from decentral.graph.graph import columns_of
from decentral.graph.weights import is_mixing

from . import layouts, measured, memory, rounds
from .columns import drop_absent
from .links import ENTRIES, MEASURED_MATRIX, MIXING_MATRIX, WEIGHTS_IGNORED, Links, Options, of_matrix
from .readings import Reading, choose, is_consistent, reversed_share

ISOLATED = 1_000_000
"""A file that declares more isolated nodes than this is rejected before memory is allocated for them."""
ENDS = (("source", "target"), ("from", "to"), ("src", "dst"), ("u", "v"))
NO_ATTRIBUTES = {"key", "id", "index", *(end for pair in ENDS for end in pair)}  # NetworkX and d3 number the edges
GML_ENTRY = re.compile(r'"[^"]*"|#.*|\b([A-Za-z]\w*)[ \t]+([^\s"#\[\]]+)')
"""A string, a comment, or a key with a value that is not quoted."""
GEXF_TYPES = {
    **dict.fromkeys(("byte", "short", "int", "integer", "long", "biginteger"), "long"),
    **dict.fromkeys(("float", "double", "bigdecimal"), "double"),
    "boolean": "boolean",
}
"""What NetworkX calls the types of GEXF's attributes. The others, such as lists, are read as text."""
PAJEK_SECTIONS = ("edges", "arcs", "edgeslist", "arcslist", "matrix")


def _declared(
    format: str, nodes: Mapping[Any, Mapping[str, Any]], edges: Any, by_id: bool = False, **more: Any
) -> Links:
    """Build links from nodes with attributes and from pairs of node ids. If all ids are numbers, labels become the names.

    With `by_id`, the agents are numbered in the order of their ids rather than their names.
    """
    index = {node: i for i, node in enumerate(nodes)}
    if stray := [end for edge in edges for end in edge if end not in index]:
        raise ValueError(f"an edge ends at {stray[0]!r}, which is not among the nodes")
    ids = names = [str(node) for node in nodes]
    notes = []
    if all(re.fullmatch(r"n?-?\d+", node) for node in ids):
        labels = [one.get("label", one.get("name")) for one in nodes.values()]
        names = [node if label is None else str(label).strip() or node for node, label in zip(ids, labels, strict=True)]
    if repeated := {name for name, count in Counter(names).items() if count > 1}:
        names = [f"{name} ({node})" if name in repeated else name for name, node in zip(names, ids, strict=True)]
        notes.append("ids appended to labels that several nodes have")
    if by_id and names != ids:
        notes.append("agents in the order of the node ids")
    pairs = np.array([(index[a], index[b]) for a, b in edges], np.int64).reshape(-1, 2)
    node_data = columns_of([*nodes.values()])
    return Links(format, ids if by_id else names, pairs, names, notes=notes, node_data=node_data, ids=ids, **more)


def _of_networkx(format: str, graph: Any, by_id: bool = False) -> Links:
    nodes = {node: graph.graph.get("node_default", {}) | data for node, data in graph.nodes(data=True)}
    links = _declared(format, nodes, [*graph.edges()], by_id, directed=graph.is_directed())
    links.edge_data = columns_of([graph.graph.get("edge_default", {}) | data for *_, data in graph.edges(data=True)])
    if any(weight != 1 for *_, weight in graph.edges(data="weight", default=1)):
        links.notes.append(WEIGHTS_IGNORED)
    return links


def gml(text: str) -> Links:
    import networkx as nx

    # NetworkX accepts only ASCII, and parallel links only after "multigraph 1", which Topology Zoo files lack.
    text = re.sub(r"(?m)^\s*multigraph\s+\d", "", text).encode("ascii", "xmlcharrefreplace").decode()
    text = re.sub(r"(?m)^([^\"#\n]*\bgraph\s*\[)", r"\1 multigraph 1 ", text, count=1)
    return _of_networkx("GML", nx.parse_gml(GML_ENTRY.sub(_standard_entry, text), label=None))


def _standard_entry(entry: re.Match[str]) -> str:
    """Spell a value such as Inf, NA, TRUE or 1e-05 as NetworkX needs it."""
    key, value = entry.groups()
    if key is None or key in ("id", "source", "target", "label") or re.fullmatch(r"[+-]?\d+", value):
        return entry[0]
    if value.lower() in ("true", "false"):
        return f"{key} {int(value.lower() == 'true')}"
    try:
        return f"{key} {float(value):.17E}"
    except ValueError:
        return f'{key} "{value}"'


def _xml(text: str, namespace: str) -> ElementTree.Element:
    """Parse a document, and move its own elements into the namespace that NetworkX knows. Other programs write others."""
    root = ElementTree.fromstring(text.lstrip())
    own = root.tag.rpartition("}")[0]
    for element in root.iter():
        found, _, name = element.tag.rpartition("}")
        if found == own:
            element.tag = f"{{{namespace}}}{name}"
    return root


def graphml(text: str) -> Links:
    import networkx as nx

    root = _xml(text, "http://graphml.graphdrawing.org/xmlns")
    if (count := len(root.findall(".//{*}graph"))) > 1:
        raise ValueError(f"it has {count} graphs or nested groups; save one flat graph")
    for key in root.findall("{*}key"):
        if key.get("for", "all") == "all":  # NetworkX applies a default only if its key is for nodes or for edges.
            key.set("for", "node")
            twin = deepcopy(key)
            twin.attrib |= {"for": "edge", "id": f"{key.get('id')} for edges"}
            root.append(twin)
    graph = nx.read_graphml(io.BytesIO(ElementTree.tostring(root)), force_multigraph=True)
    return _of_networkx("GraphML", graph, by_id=True)


def gexf(text: str) -> Links:
    import networkx as nx

    root = _xml(text, "http://www.gexf.net/1.2draft")  # The versions do not differ in nodes and edges.
    for attribute in root.iterfind(".//{*}attribute"):
        attribute.set("type", GEXF_TYPES.get(attribute.get("type", ""), "string"))
    return _of_networkx("GEXF", nx.read_gexf(io.BytesIO(ElementTree.tostring(root))))


class _PajekLink(NamedTuple):
    tail: int
    head: int
    one_way: bool
    weight: str | None = None


def pajek(text: str) -> Links:
    """Read a Pajek file. NetworkX would merge vertices with equal labels, and skip lists and a second section of links."""
    nodes: dict[int, dict[str, str]] = {}
    links: list[_PajekLink] = []
    section = ""
    row = 0
    for line in text.splitlines():
        words = [word.strip('"') for word in re.findall(r'"[^"]*"|\S+', line)]
        if not words or words[0].startswith(("%", "#")):
            continue
        if words[0].startswith("*"):
            section = words[0][1:].lower()
            row = 0
            if section == "vertices" and not nodes:
                _check_size(int(words[1]), len(text))
                nodes = {i + 1: {} for i in range(int(words[1]))}
            elif section in ("partition", "vector"):  # properties of the vertices follow
                break
            elif nodes and section not in PAJEK_SECTIONS:  # Before the vertices, lines such as *Date describe the file.
                raise ValueError(f'"{line.strip():.40}" is an unknown section, or starts a second network')
        elif section == "vertices":
            if int(words[0]) not in nodes:
                raise ValueError(f"vertex {words[0]} is not between 1 and {len(nodes)}")
            nodes[int(words[0])] = {"label": words[1]} if words[1:] else {}
        elif nodes or section in PAJEK_SECTIONS:
            row += 1
            links += _pajek_links(section, words, row, len(nodes))
    directed = any(link.one_way for link in links)
    if directed:
        both_ways = [link for link in links if not link.one_way and link.tail != link.head]
        links += [link._replace(tail=link.head, head=link.tail) for link in both_ways]
    found = _declared("Pajek", nodes, [(link.tail, link.head) for link in links], directed=directed)
    found.edge_data = columns_of([{"weight": link.weight} if link.weight else {} for link in links])
    return found


def _pajek_links(section: str, words: list[str], row: int, n_nodes: int) -> list[_PajekLink]:
    """Return the links in one line of a Pajek file. `row` counts the lines of its section from 1."""
    if section == "matrix":
        if len(words) != n_nodes:
            raise ValueError(f"row {row} of its matrix has {len(words)} entries, not {n_nodes}")
        return [_PajekLink(row, column, True) for column, word in enumerate(words, 1) if float(word)]
    one_way = section.startswith("arcs")
    if section.endswith("list"):
        return [_PajekLink(int(words[0]), int(other), one_way) for other in words[1:]]
    return [_PajekLink(int(words[0]), int(words[1]), one_way, *words[2:3])]


def dimacs(text: str) -> Links:
    """The line "p edge N E", and a line "e i j" for each edge."""
    lines = [words for line in text.splitlines() if (words := line.split())]
    n = int(next(words for words in lines if words[0] == "p")[-2])
    _check_size(n, len(lines))
    edges = [(int(words[1]), int(words[2])) for words in lines if words[0] in ("e", "a")]
    edges += [(int(words[0]), int(words[1])) for words in lines if words[0].isdecimal()]  # as PACE writes them
    return _declared("DIMACS", {i + 1: {} for i in range(n)}, edges, directed=any(words[0] == "a" for words in lines))


def sndlib(text: str) -> Links:
    """Read SNDlib's native format: "name ( longitude latitude )" and "name ( source target ) capacity …"."""
    sections = dict(re.findall(r"(?ms)^(NODES|LINKS) *\((.*?)^\)", re.sub(r"#.*", "", text)))
    if len(sections) < 2:
        raise ValueError("it needs the sections NODES and LINKS")
    rows = {}
    for name, section in sections.items():
        rows[name] = [re.findall(r"[^\s()]+", line) for line in section.splitlines() if line.strip()]
    nodes = {row[0]: dict(zip(("longitude", "latitude"), map(float, row[1:]), strict=False)) for row in rows["NODES"]}
    links = _declared("SNDlib", nodes, [row[1:3] for row in rows["LINKS"]])
    links.edge_data = {"capacity": [row[3] for row in rows["LINKS"]]}
    return links


def _check_size(nodes: int, entries: int) -> None:
    if nodes > 2 * entries + ISOLATED:
        raise ValueError(f"it declares {nodes:,} nodes, but has edges for only a few of them")


def _as_scipy_reads_it(text: str) -> str:
    """Return a Matrix Market file in the one spelling that SciPy reads correctly. Its lines keep their numbers."""
    lines = text.replace("\xa0", " ").splitlines()
    comments = takewhile(lambda line: line.lstrip()[:1] in ("", "%"), lines)
    banner = re.search(r"(?im)^\s*%+ *MatrixMarket[ \t]+(\w+(?:[ \t]+[\w-]+){3})", "\n".join(comments))
    if banner is None:
        raise ValueError('it must begin with a line such as "%%MatrixMarket matrix coordinate pattern symmetric"')
    # SciPy drops the rest of a number silently, so 0.5 among integers, or 0,5, would remove an edge.
    kind = banner[1].lower().replace("unsigned-", "").replace("integer", "real")
    cleaned = []
    for line in lines:
        if line.lstrip().startswith("%"):
            cleaned.append("")
        else:
            cleaned.append(re.sub(r"(?<![\d,.])(\d+),(\d\S*\s*)$", r"\1.\2", line))
    cleaned[0] = f"%%MatrixMarket {kind}"
    return "\n".join(cleaned) + "\n"


def matrix_market(text: str, file: Path, options: Options) -> Links:
    from scipy.io import mminfo, mmread

    content = _as_scipy_reads_it(text).encode()
    rows, columns, entries, layout, *_ = mminfo(io.BytesIO(content))
    if rows != columns:
        raise ValueError(f"its matrix has shape ({rows}, {columns}); an adjacency matrix has shape (N, N)")
    if entries > len(content):
        raise ValueError(f"it declares {entries:,} entries, but the file is too short to hold them")
    _check_size(rows, entries)
    a: Any = mmread(io.BytesIO(content), spmatrix=False)
    links = of_matrix(a, file, options) if layout == "array" else _sparse(a)
    if links.format != MEASURED_MATRIX:
        links.format = "Matrix Market"
    links.nodes = [str(i + 1) for i in range(rows)]
    return links


def _sparse(matrix: Any) -> Links:
    a = matrix.tocoo()
    if a.ndim != 2 or a.shape[0] != a.shape[1]:
        raise ValueError(f"its matrix has shape {a.shape}; an adjacency matrix has shape (N, N)")
    if not np.isfinite(a.data).all():
        raise ValueError("its matrix has NaN or infinity: give 0 where there is no edge")
    _check_size(a.shape[0], a.nnz)
    pairs = np.stack([a.row, a.col], axis=1).astype(np.int64)[a.data != 0]
    notes = []
    if not np.isin(a.data, (0, 1)).all():
        notes.append(MIXING_MATRIX if is_mixing(a) else WEIGHTS_IGNORED)
    nodes = [*map(str, range(a.shape[0]))]
    return Links("sparse matrix", nodes, pairs, directed=True, twice=True, ordered=True, notes=notes, matrix=a)


def arrays(content: bytes, file: Path, options: Options) -> Links:
    """A .npy or .npz file: a dense or sparse adjacency matrix, edges of shape (E, 2) or (2, E), or rounds."""
    found = np.load(io.BytesIO(content), allow_pickle=False)
    if not isinstance(found, np.ndarray):
        with found as archive:
            if {"format", "shape", "data"} <= set(archive):
                from scipy.sparse import load_npz

                return _sparse(load_npz(io.BytesIO(content)))
            if len(archive.files) != 1:
                raise ValueError(
                    f"it has the arrays {', '.join(archive.files)}; save one, or use scipy.sparse.save_npz"
                )
            found = archive[archive.files[0]]
    if found.ndim == 3 and found.size:
        is_square = found.shape[1] == found.shape[2] > 3 and options.format is None
        return rounds.of_lists(found if is_square else _loaded(json.dumps(found.tolist())), options, "NumPy")
    if found.shape == (3, 3) or options.format in ("edge-index", "neighbor-rows", "metis"):
        return _rows(_loaded(json.dumps(found.tolist())), file, options, "NumPy")
    matrix = options.format == "matrix" or (found.shape == (2, 2) and np.isin(found, (0, 1)).all())
    if found.ndim == 2 and 2 in found.shape and found.dtype.kind in "iuU" and found.size and not matrix:
        memory.require(memory.PER_END * found.size, f'graph file "{file}"')
        return Links.between("array of edges", (found if found.shape[1] == 2 else found.T).astype(str).tolist())
    return of_matrix(found, file, options)


def _loaded(text: str) -> Any:
    """Parse JSON, with 1.0 as the integer 1."""
    return json.loads(
        text, parse_float=lambda word: int(x) if (x := float(word)).is_integer() and abs(x) < 2**53 else x
    )


def from_json(text: str, file: Path, options: Options) -> Links:
    """Read any JSON layout of docs/file-formats.md."""
    data = _loaded(text)
    while isinstance(data, dict) and (key := _wrapper(data)):
        data = data[key]
    if isinstance(data, dict) and "nodes" in data and "adjacency" in data:
        lists = zip(data["nodes"], data["adjacency"], strict=True)
        edges = [{"source": node["id"], "target": other["id"]} for node, others in lists for other in others]
        links = _node_link(data, edges, by_id=True)
        links.edge_data = columns_of([_attributes(other) for others in data["adjacency"] for other in others])
        links.format, links.twice = "JSON adjacency data", True
        return links
    if isinstance(data, dict) and (keys := [key for key in ("links", "edges") if isinstance(data.get(key), list)]):
        records = [edge for key in keys for edge in data[key]]
        has_two_rows = len(records) == 2 and all(isinstance(row, list) and len(row) > 2 for row in records)
        if has_two_rows and _rows(records, file, options).format == "edge index":
            records = [[*edge] for edge in zip(*records, strict=True)]
        return _masked(_node_link(data, records), records, file, options)
    if isinstance(data, dict) and isinstance(data.get("nodes"), list) and isinstance(data.get("matrix"), list):
        return _named_matrix(data, file, options)
    if isinstance(data, dict):
        return _mapping(data, file, options)
    if not isinstance(data, list) or not all(isinstance(row, list | dict) for row in data):
        raise ValueError("it holds neither an object nor a list of edges or of neighbor lists")
    if any(isinstance(edge, list) for row in data if isinstance(row, list) for edge in row) or _are_neighbor_lists(
        data
    ):
        return rounds.of_lists(data, options)
    if any(isinstance(row, dict) for row in data):
        return _masked(_node_link({}, data), data, file, options)
    return _rows(data, file, options)


def _are_neighbor_lists(data: list[Any]) -> bool:
    """Whether each item is an object with a list for each node."""
    if not all(isinstance(one, dict) for one in data):
        return False
    return any(data) and all(isinstance(others, list) for one in data for others in one.values())


def _named_matrix(data: dict[str, Any], file: Path, options: Options) -> Links:
    """Read a "matrix" whose rows and columns are the "nodes", in their order."""
    nodes = _node_link(data, [])
    rows, count = data["matrix"], len(nodes.nodes)
    if not rows or len(rows) != count or any(not isinstance(row, list) or len(row) != count for row in rows):
        raise ValueError(f'it has {count} "nodes", so its "matrix" needs {count} rows of {count} numbers')
    links = of_matrix(np.array(rows, object if ENTRIES in options.measured else None), file, options, nodes.names)
    links.ids = nodes.ids
    return links


def _mapping(data: dict[str, Any], file: Path, options: Options) -> Links:
    """Read an object that holds the columns of an edge table or of a matrix, or the neighbors of each node."""
    if invalid := [key for key, others in data.items() if not isinstance(others, list | dict)]:
        raise ValueError(f'"{invalid[0]}" has no list of neighbors; give neighbor lists, or "nodes" and "links"')
    if links := _nested_matrix(data, file, options):
        return links
    ends = next((pair for pair in ENDS if {*pair} <= {*data}), None)
    arcs = [(node, _name(other)) for node, others in data.items() for other in others]
    neighbors = {other for _, other in arcs}
    if ends and not neighbors & {*data}:
        return _edge_columns(data, ends, file, options)
    if any(isinstance(others, dict) for others in data.values()) and (stray := neighbors - {*data}):
        raise ValueError(
            f'the neighbor "{min(stray)}" is not among the nodes; give neighbor lists, or "nodes" and "links"'
        )
    if options.format is None:
        layouts.refuse_columns({node: [*map(str, others)] for node, others in data.items()}, f'graph file "{file}"')
    links = Links.between("JSON neighbor lists", arcs, data, twice=True)
    if all(isinstance(others, dict) for others in data.values()):
        links.edge_data = columns_of([_attributes(one) for others in data.values() for one in others.values()])
    return links


def _nested_matrix(data: dict[str, Any], file: Path, options: Options) -> Links | None:
    """Read a matrix as pandas writes it, an object of objects with the same keys. Return None for anything else."""
    if not data or not all(isinstance(row, dict) and row.keys() == data.keys() for row in data.values()):
        return None
    a = np.array([[row[name] for name in data] for row in data.values()])
    if a.dtype.kind not in "biuf":
        return None
    links = of_matrix(a, file, options, [*data])
    links.ordered = False  # the keys of an object have no order
    return links


def _edge_columns(data: dict[str, Any], ends: tuple[str, str], file: Path, options: Options) -> Links:
    """Read the columns of an edge table. Each is a list or, as pandas writes it, an object keyed by row."""
    columns = {key: cells if isinstance(cells, dict) else dict(enumerate(cells)) for key, cells in data.items()}
    rows = columns[ends[0]] | columns[ends[1]]
    records = [{key: cells.get(i) for key, cells in columns.items()} for i in rows]
    links = Links.between("JSON edge list", ([_name(record[end]) for end in ends] for record in records))
    return _masked(links, records, file, options)


def _masked(links: Links, records: list[Any], file: Path, options: Options) -> Links:
    """The links without those that a further field of their records marks as absent."""
    links.edge_data = columns_of([_attributes(record) for record in records])
    if options.mask is False:
        return links
    if all(isinstance(record, dict) for record in records):
        keys = dict.fromkeys(key for record in records for key in record if key.lower() not in NO_ATTRIBUTES)
        fields = {
            f'"{key}"': [str(record.get(key)) for record in records] for key in keys if key not in options.measured
        }
    elif all(isinstance(record, list) and len(record) == 3 for record in records):
        fields = {"3": [str(record[2]) for record in records]}
    else:
        fields = {}
    mask = None if options.mask is None else json.dumps(options.mask, ensure_ascii=False)
    if mask is not None and mask not in fields:
        if options.mask in links.edge_data:  # a nested field, which `drop_marked` finds
            return links
        raise ValueError(
            f"mask = {mask} is not a field of its edges; they have {', '.join(fields) or 'only endpoints'}"
        )
    if fields:
        drop_absent(links, fields, mask, f'graph file "{file}"')
    return links


def _attributes(edge: Any) -> dict[str, Any]:
    """Return the named fields of an edge other than its ends. Cytoscape keeps them under "data"."""
    fields = edge[-1] if isinstance(edge, list) and edge else edge
    if not isinstance(fields, dict):
        return {}
    if isinstance(fields.get("data"), dict):
        fields = fields["data"]
    return {key: value for key, value in fields.items() if key.lower() not in NO_ATTRIBUTES}


def _wrapper(data: dict[str, Any]) -> str | None:
    """Return the key under which the graph is nested, as in Cytoscape files and the JSON Graph Format, or None."""
    if not {"nodes", "links", "edges"} & {*data}:
        for key in ("elements", "graph"):
            if isinstance(data.get(key), dict) and {"links", "edges"} & {*data[key]}:
                return key
        tables = [key for key, value in data.items() if isinstance(value, dict | list)]
        if len(tables) == 1 and _lists_own_keys(data[tables[0]]) and tables[0] not in data[tables[0]]:
            return tables[0]
    return None


def _lists_own_keys(data: Any) -> bool:
    """Whether this is an object of objects whose keys are among its own, as in a matrix of pings."""
    if not isinstance(data, dict) or not all(isinstance(row, dict) for row in data.values()):
        return False
    return any(row.keys() & data.keys() for row in data.values())


def _name(value: Any) -> str:
    if value is None or isinstance(value, list | dict | bool):
        raise ValueError(f"{json.dumps(value):.40} is not a valid node name; use a string or a number")
    return str(value)


def _ends(edge: Any) -> list[Any]:
    if isinstance(edge, list) and len(edge) in (2, 3):
        return edge[:2]
    if isinstance(edge, dict):
        for record in (edge, edge.get("data")):
            keys = {key.lower(): value for key, value in record.items()} if isinstance(record, dict) else {}
            if ends := next((pair for pair in ENDS if {*pair} <= {*keys}), None):
                return [keys[end] for end in ends]
    raise ValueError(f'{json.dumps(edge):.60} is not an edge: give "source" and "target"')


def _node_link(data: dict[str, Any], records: list[Any], by_id: bool = False) -> Links:
    """Read node-link JSON, whose links name the ids of the nodes or, as in d3, their positions in the list."""
    edges = [_ends(edge) for edge in records]
    directed = data.get("directed") is True
    nodes = _node_records(data, edges)
    if not nodes:
        return Links.between("JSON edge list", ([*map(_name, edge)] for edge in edges), directed=directed)
    key = next((key for key in ("id", "key", "name", "label") if all(key in one for one in nodes)), None)
    ids = [one[key] for one in nodes] if key else [*range(len(nodes))]
    by_position = _links_by_position(edges, ids, key)
    if len({*map(str, ids)}) < len(ids):
        if not by_position:
            raise ValueError(f"several nodes are called {Counter(map(str, ids)).most_common(1)[0][0]!r}")
        nodes = [{"label": one} for one in ids]
        ids = [*range(len(ids))]
    pairs = [[str(ids[end] if by_position else end) for end in edge] for edge in edges]
    format = "node-link JSON, links by position" if by_position else "node-link JSON"
    links = _declared(format, dict(zip(map(str, ids), nodes, strict=True)), pairs, by_id, directed=directed)
    links.ordered = by_id and len({isinstance(one, str) for one in ids}) > 1  # numbers and text have no common order
    if all(isinstance(one.get("pos"), list) and len(one["pos"]) == 2 for one in nodes):
        links.positions = [one["pos"] for one in nodes]
    return links


def _node_records(data: dict[str, Any], edges: list[list[Any]]) -> list[dict[str, Any]]:
    """Return the attributes of each node. "nodes" may be a count, a list of ids or of objects, or an object keyed by id."""
    listed = data.get("nodes")
    if isinstance(listed, int):
        _check_size(listed, len(edges))
        first = int(not any(0 in edge for edge in edges) and any(listed in edge for edge in edges))
        listed = [*range(first, first + listed)]
    if isinstance(listed, dict):
        listed = [{**one, "id": key} for key, one in listed.items()]
    nodes = [one if isinstance(one, dict) else {"id": one} for one in listed or ()]
    return [one["data"] if "id" not in one and isinstance(one.get("data"), dict) else one for one in nodes]


def _links_by_position(edges: list[list[Any]], ids: list[Any], key: str | None) -> bool:
    """Return whether the endpoints are positions in the list of nodes. `key` is the attribute that holds the `ids`."""
    ends = [end for edge in edges for end in edge]
    if not all(type(end) is int and 0 <= end < len(ids) for end in ends):
        return False
    if key == "id" and any(type(one) is int for one in ids):
        return False  # `_declared` reports an endpoint that is not an id
    has_names = key not in ("id", None) and isinstance(ids[0], str)
    return has_names or not {*map(str, ends)} <= {*map(str, ids)}


def _rows(rows: list[list[Any]], file: Path, options: Options, kind: str = "JSON") -> Links:
    """Read a list of lists, which is a matrix, the neighbors of each agent, or edges."""
    what = f'graph file "{file}"'
    widths = {len(row) for row in rows}
    if options.format == "matrix":
        return of_matrix(np.array(rows), file, options)
    if ENTRIES in options.measured and options.format is None and widths == {len(rows)}:
        measured.refuse_doubtful_diagonal([[*map(str, row)] for row in rows], what)
        return of_matrix(np.array(rows, object), file, options)
    cells = [[*map(str, row)] for row in rows]
    readings = []
    if not options.format and widths == {len(rows)} and np.array(rows).dtype.kind in "biuf":
        reading = layouts.matrix(np.array(rows, np.float64), file, options)
        readings += [reading] if reading.exact or len(rows) > 3 else []
    readings += _neighbor_readings(cells, options)
    has_ends = all(type(end) in (int, str) for row in rows for end in row[:2])
    if options.format == "edges" or (not options.format and widths <= {2, 3} and (has_ends or not readings)):
        links = Links.between(f"{kind} edge list", ([*map(_name, _ends(row))] for row in rows))
        reading = Reading('format = "edges"', links, len(widths) == 1 and is_consistent(links))
        try:
            _masked(links, rows, file, options)
        except GraphError as error:
            reading.objection = str(error)
        readings.append(reading)
    readings += layouts.edge_index(cells, options)
    if not readings:
        raise GraphError(f"{what} is not {layouts.SHAPES.get(options.format, layouts.SHAPES[None])}")
    return choose(readings, options, what)


def _neighbor_readings(rows: list[list[str]], options: Options) -> Iterator[Reading]:
    """Read row i as neighbors of agent i. Lists that count from 0 need to have each edge at only one of its ends."""
    if options.format not in (None, "neighbors", "neighbor-rows"):
        return
    for reading in layouts.neighbor_rows(rows, 1, "JSON neighbor lists, counted from 1"):
        if reading.exact or (not all(rows) and any(str(len(rows)) in row for row in rows)):
            yield reading
            return
    if options.format:
        arcs = [(str(i), other) for i, row in enumerate(rows) for other in row]
        yield Reading("", Links.between("JSON neighbor lists", arcs, map(str, range(len(rows))), twice=True), True)
        return
    for reading in layouts.neighbor_rows(rows, 0, "JSON neighbor lists"):
        if reversed_share(reading.links) == 1 or not any(str(i) in row for i, row in enumerate(rows)):
            yield replace(reading, exact=is_consistent(reading.links))
