"""Identify the columns of an edge table: the two endpoints, and an optional mask that marks rows as non-edges."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, compress

import numpy as np

from decentral.errors import GraphError, counted, listed_with_last, nearest
from decentral.graph.numbering import natural

from .cells import MISSING, numeric
from .links import Links, Options, components, whole_numbers

CLEAR_ENDS = (
    ("source", "target"), ("from", "to"), ("src", "dst"), ("src", "dest"), ("src", "tgt"), ("src", "trg"), ("source", "destination"),
    ("source", "dest"), ("origin", "destination"), ("tail", "head"), ("sender", "receiver"), ("parent", "child"),
)  # fmt: skip
"""Names of the two columns of an edge list, without words such as "node" and "id"."""
ENDS = (*CLEAR_ENDS, ("1", "2"), ("a", "b"), ("u", "v"), ("i", "j"), ("start", "end"))
"""`CLEAR_ENDS`, and less specific names that other columns may also have."""
QUANTITY = re.compile(
    r"(?i)(^|[\W_])(w|weights?|value|cost|length|dist|distance|km|miles|capacity|bandwidth|latency|delay|count|time|timestamp|year)($|[\W_])"
)
PRESENCE = re.compile(r"(?i)(is|has)?[\W_]?(connected|connection|linked|link|adjacent|adjacency|edge|exists|present)")
STATE = re.compile(
    r"(?i)(^|[\W_]|is)(up|on|ok|active|alive|available|enabled|online|open|state|status|used|valid)($|[\W_])"
)
WEIGHT = re.compile(r"(?i)w|weights?|value")
COUNTER = re.compile(r"(?i)(round|iteration|snapshot)s?([\W_]?(id|no|nr|number|index))?")
TIME = re.compile(
    rf"(?i){COUNTER.pattern.removeprefix('(?i)')}|t|ts|step|tick|frame|slot|epoch|day|hour|minute|seconds?|date"
    r"|(date|unix|sim|contact)?[\W_]?time[\W_]?(stamp|step|slot)?([\W_]+(s|sec|seconds|ms|min|h|utc)\W?)?"
)
"""The names of a column that may say when a link exists."""
TRUTH = {"false": 0.0, "no": 0.0, "f": 0.0, "n": 0.0, "true": 1.0, "yes": 1.0, "t": 1.0, "y": 1.0}
MOST_ODD_CELLS = 3
"""A column with more different words holds text, and is no flag."""
COMPARED = 8
"""The number of leading columns that are checked as alternative endpoints."""


def named_ends(header: list[str], names: Sequence[tuple[str, str]] = ENDS) -> tuple[int, int] | None:
    """Return the columns that a header calls source and target, or the like."""
    words = [re.sub(r"[\W_]|node|vertex|agent|name|id|^v(?=\d)", "", cell.lower()) for cell in header]
    words = [word if not numeric([cell]) else "" for word, cell in zip(words, header, strict=True)]
    return next(((words.index(a), words.index(b)) for a, b in names if a in words and b in words), None)


def position(key: str, column: str | int, header: list[str] | None, width: int, what: str) -> int:
    """Return the index of the column that the parameter `key` gives by name, or by its number from 1."""
    names = header or []
    if isinstance(column, int) and 1 <= column <= width:
        return column - 1
    if isinstance(column, str) and names.count(column) == 1 and names.index(column) < width:
        return names.index(column)
    allowed = f"a number from 1 to {width}"
    if names:
        quoted = [f'"{name}"' for name in names]
        allowed += f", or one of {listed_with_last(quoted, 12)}"
    raise GraphError(
        f"{what}: {key} = {column!r} does not identify exactly one column; allowed: {allowed}{nearest(str(column), names)}"
    )


def label(column: int, header: list[str] | None) -> str:
    """Return a column as a user would write it in a parameter: its name in quotes, or its number from 1."""
    return f'"{header[column]}"' if header and column < len(header) and header[column] else str(column + 1)


def refuse_other_ends(columns: list[list[str]], ends: tuple[int, int], header: list[str] | None, what: str) -> None:
    """Raise GraphError if two other columns may be the ends of the edges as well as `ends`."""
    if header and named_ends(header, CLEAR_ENDS):
        return
    names = header or []
    excluded = {i for i, name in enumerate(names) if QUANTITY.search(name) or TIME.fullmatch(name)}
    if ends == (1, 2) and not named_ends(names):  # the first column is an index
        excluded.add(0)
    kinds = {i: _kind(column) for i, column in enumerate(columns[:COMPARED]) if i not in excluded}
    chosen = columns[ends[0]], columns[ends[1]]
    for i, j in combinations(kinds, 2):
        if {i, j} == {*ends} or not kinds[i] or kinds[i] != kinds[j]:
            continue
        other = columns[i], columns[j]
        if named_ends(names) or _are_twins(names, ends):
            doubtful = not {i, j} & {*ends} and _overlap(*other) > _overlap(*chosen) and _is_simple(*other)
        elif header:
            doubtful = 4 * _loops(*other) <= len(other[0]) and (
                2 * _overlap(*other) >= _overlap(*chosen) or _loops(*chosen) > 0
            )
        else:
            doubtful = _fits_better(other, chosen)
        if doubtful:
            choices = [f"{{ source = {label(a, header)}, target = {label(b, header)} }}" for a, b in (ends, (i, j))]
            raise GraphError(
                f"{what} is ambiguous: two pairs of columns may hold the endpoints of its edges. "
                f"Set graph.params = {choices[0]} or {choices[1]}. "
                'If a row lists a node and its neighbors, set graph.params.format = "neighbors"'
            )


def column_of_times(columns: list[list[str]]) -> int | None:
    """Return the number of the first or third of some unnamed columns, if it ascends while the pairs of the other two recur."""
    first, second, third = columns[:3]
    candidates = {3: (third, first, second)}
    if _overlap(second, third) > max(0.5, 2 * _overlap(first, second)):
        candidates[1] = (first, second, third)
    for number, (cells, *ends) in candidates.items():
        times = _values(cells)
        recurs = len(set(zip(cells, *ends, strict=True))) > len(set(zip(*ends, strict=True)))
        if recurs and times is not None and (np.diff(times) >= 0).all():
            return number
    return None


def _are_twins(header: list[str], ends: tuple[int, int]) -> bool:
    """Return whether these two columns, and no others, share a name up to an affix, as "site1" and "site2" do."""
    stems = [re.sub(r"\d+$|[\W_][a-z]$|^(from|to|source|target)|(from|to)$", "", name.lower()) for name in header]
    return max(ends) < len(stems) and stems[ends[0]] == stems[ends[1]] and stems.count(stems[ends[0]]) == 2


def _kind(column: list[str]) -> str:
    """Return "numbers" or "names" for a column that can hold nodes, and "" for another."""
    values = [*set(column)]
    if not all(values):
        return ""
    if whole_numbers(values):
        return "numbers"
    return "" if numeric(values) else "names"


def _overlap(tails: list[str], heads: list[str]) -> float:
    """Return the fraction of the values of two columns that are in both."""
    first, second = set(tails), set(heads)
    return len(first & second) / len(first | second)


def _loops(tails: list[str], heads: list[str]) -> int:
    return sum(tail == head for tail, head in zip(tails, heads, strict=True))


def _is_simple(tails: list[str], heads: list[str]) -> bool:
    pairs = {pair for pair in zip(tails, heads, strict=True) if pair[0] != pair[1]}
    return len(pairs) == len(tails)


def _is_connected(tails: list[str], heads: list[str]) -> bool:
    links = Links.between("", zip(tails, heads, strict=True))
    return not components(len(links.nodes), links.pairs).any()


def _fits_better(other: tuple[list[str], list[str]], chosen: tuple[list[str], list[str]]) -> bool:
    """Whether two columns without names look more like edges than the chosen ones."""
    shared = _overlap(*chosen)
    if _kind(other[0]) == "names":
        one_pair = len(set(chosen[0])) == len(set(chosen[1])) == 1 < len(set(other[1]))
        return one_pair or _overlap(*other) > shared and 4 * _loops(*other) <= len(other[0])
    if _kind(chosen[0]) == _kind(chosen[1]) == "names":
        return False
    if _kind(chosen[0]) != "numbers":
        return _is_simple(*other) and _is_connected(*other)
    # Integer weights often look like nodes, so they win only if the chosen columns form an implausible graph.
    if _overlap(*other) <= shared or not _is_simple(*other) or not _is_connected(*other):
        return False
    is_star = _is_simple(*chosen) and 1 in (len(set(chosen[0])), len(set(chosen[1])))
    is_index = chosen[0] == sorted(set(chosen[0]), key=natural)
    return (shared == 0 and is_index and not is_star) or not _is_simple(*chosen) or not _is_connected(*chosen)


@dataclass(frozen=True)
class _Coverage:
    """Which pairs of nodes the rows of a table list. A table of all pairs needs a mask column.

    Attributes:
        between: For each row, whether it has two different nodes.
        all_arcs: Whether every pair of different nodes is listed in both directions.
        all_edges: Whether every such pair is listed in at least one direction.
    """

    between: np.ndarray
    all_arcs: bool
    all_edges: bool

    @classmethod
    def of(cls, links: Links) -> _Coverage:
        n = len(links.nodes)
        between = links.pairs[:, 0] != links.pairs[:, 1]
        pairs = links.pairs[between]
        all_arcs = n > 2 and len(np.unique(pairs, axis=0)) == n * (n - 1)
        all_edges = n > 3 and len(np.unique(np.sort(pairs), axis=0)) == n * (n - 1) // 2
        return cls(between, all_arcs, all_edges)


def drop_marked(links: Links, options: Options, what: str) -> None:
    """Call `drop_absent` with the attribute that `options.mask` names, or else with the weights. This serves every format."""
    cells = {name: [*map(str, column)] for name, column in links.edge_data.items() if name not in options.measured}
    if options.mask is None:
        weights = {f'"{name}"': column for name, column in cells.items() if WEIGHT.fullmatch(name)}
        if weights and not links.is_masked:
            drop_absent(links, weights, None, what)
    elif options.mask and not links.is_masked:
        if options.mask not in cells:
            raise GraphError(
                f"{what}: mask = {options.mask!r} is no attribute of its edges; they have {', '.join(cells) or 'none'}"
            )
        drop_absent(links, {f'"{options.mask}"': cells[str(options.mask)]}, f'"{options.mask}"', what)


def drop_absent(links: Links, attributes: Mapping[str, list[str]], mask: str | None, what: str) -> None:
    """Remove the links that a further column marks as absent, by 0, false or no.

    Args:
        links: One link for each row.
        attributes: The further columns, each under its `label`.
        mask: The label of the column that marks them, or None to infer it.
        what: How error messages refer to the file.

    Raises:
        GraphError: The mask has other values, or a column may be a mask as well as an attribute.
    """
    if mask is None:
        attributes = {name: column for name, column in attributes.items() if not TIME.fullmatch(name.strip('"'))}
    if not attributes:
        return
    coverage = _Coverage.of(links)
    empty_is_absent = mask is not None or coverage.all_arcs
    mask = mask or _find_mask(links, attributes, coverage, what)
    if mask is None:
        return
    values = _values(attributes[mask])
    if values is None:
        cell = next(cell for cell in attributes[mask] if _values([cell]) is None)
        raise GraphError(
            f'{what}: column {mask} marks which rows are edges, but contains "{cell:.30}". Use numbers, true and false, '
            "or yes and no; or set graph.params.mask = false if every row is an edge"
        )
    absent = (values == 0) | np.isnan(values) & empty_is_absent
    links.pairs = links.pairs[~absent]
    links.unmasked = links.unmasked or links.edge_data
    links.edge_data = {name: [*compress(column, ~absent)] for name, column in links.edge_data.items()}
    links.directed = links.directed or coverage.all_arcs
    links.is_masked = True
    links.notes.append(f"{counted(int(absent.sum()), 'row')} without an edge, by column {mask}")


def _find_mask(links: Links, attributes: Mapping[str, list[str]], coverage: _Coverage, what: str) -> str | None:
    """Return the label of the first column that is clearly a mask, or None.

    A weight or a state with zeros might be one, and raises GraphError. Any other flag of the edges sets `links.doubt`.
    """
    alone = len(attributes) == 1
    is_matrix = coverage.all_arcs and alone and not coverage.between.all()  # one row for each entry, diagonal included
    mask = None
    are_edges = coverage.between
    for name, column in attributes.items():
        if not coverage.all_arcs and (odd := _odd_cells_of_flag([*compress(column, are_edges)])):
            links.doubt = links.doubt or (
                f'{what}: column {name} has zeros and ones, but also "{odd[0]:.30}". If it marks which rows are edges, '
                f"correct that cell and set graph.params.mask = {name}. If every row is an edge, set mask = false"
            )
        values = _values(column)
        if values is None:
            if is_matrix and "0" in column:
                return name
            continue
        absent = (values == 0) | np.isnan(values) & coverage.all_arcs
        is_named_weight = bool(WEIGHT.fullmatch(name.strip('"')))
        counts_rows = len(values) > 2 and not is_named_weight and (np.sort(values) == np.arange(len(values))).all()
        if not absent[are_edges].any() or absent.all() or counts_rows:
            continue
        binary = np.isin(values[~absent], 1).all()
        if mask is None and (is_matrix or (binary and PRESENCE.fullmatch(name.strip('"')))):
            mask = name
            are_edges = are_edges & ~absent
            continue
        advice = (
            f"{what}: column {name} is 0 or false in {absent.sum()} of {len(absent)} rows. Set graph.params.mask = {name} "
            "if these rows are not edges, or to false if every row is an edge"
        )
        if mask is not None:
            advice = (
                f"{what}: column {name} is 0 or false in some rows that column {mask} marks as edges. "
                f"Remove these rows if they are not edges, or set graph.params.mask = {mask} if they are"
            )
        all_pairs = coverage.all_arcs or coverage.all_edges
        is_state = binary and (all_pairs or name.isdecimal() or STATE.search(name))
        has_repeats = all_pairs and alone and len(set(values)) < len(values)
        if mask is None and (is_named_weight or name == "3" or is_state or has_repeats):
            raise GraphError(advice)
        if binary:
            links.doubt = links.doubt or advice
    return mask


def _odd_cells_of_flag(column: list[str]) -> list[str]:
    """Return the cells without a number, if most cells of a column are zeros and ones, and it has no other numbers."""
    flags = set()
    odd = set()
    for cell in set(column):
        value = _values([cell])
        if value is None or not np.isfinite(value[0]):
            odd.add(cell)
        elif value[0] in (0, 1):
            flags.add(float(value[0]))
        else:
            return []
        if len(odd) > MOST_ODD_CELLS:
            return []
    cells = [cell for cell in column if cell in odd]
    return cells if flags == {0, 1} and 2 * len(cells) < len(column) else []


def _values(column: list[str]) -> np.ndarray | None:
    """Return a column as numbers, with NaN for an empty cell; None if it holds other text."""
    known = {}
    for cell in set(column):
        if cell.lower() in MISSING:
            known[cell] = np.nan
        elif cell.lower() in TRUTH:
            known[cell] = TRUTH[cell.lower()]
        elif numeric([cell]):
            known[cell] = float(cell.replace(",", "."))
        else:
            return None
    return np.array([known[cell] for cell in column])
