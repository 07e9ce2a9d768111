"""Derive common columns, categories, classes and scaling for sites that each have their own data file.

The functions take the summaries of all sites in agent order, so that all ranks compute identical results.
"""

import json
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from typing import Any

import numpy as np

from decentral.data import encoder, lazy, sparse
from decentral.data.columns import gist
from decentral.data.dataset import is_rounding
from decentral.data.encoder import GAP
from decentral.data.table_source import folded
from decentral.data.typed_table import TRUTH
from decentral.errors import DataError, listed, nearest
from decentral.state import Array

Summary = dict[str, Any]
"""JSON values and arrays that describe a site; "path" is its file."""


def check_headers(sites: Sequence[Summary]) -> None:
    """Reject mismatched columns before any site sends the values of its text columns."""
    for name in sites[0]["absent"]:
        if all(name in site["absent"] for site in sites):
            raise DataError(f'data.drop: no site has a column "{name}"{nearest(name, sites[0]["columns"])}')
    if all(site["named"] for site in sites):
        check_names(sites, [site["columns"] for site in sites])


def differ_in_order(headers: Sequence[list[str]]) -> bool:
    """Whether the sites have the same columns, and not all in the same order."""
    first = headers[0]
    if len(set(first)) < len(first) or all(header == first for header in headers):
        return False
    return all(sorted(header) == sorted(first) for header in headers)


def inputs(
    sites: Sequence[Summary], notes: list[str], key: Callable[[str], str] = encoder.meaning, advises_keys: bool = True
) -> list[dict[str, Any]]:
    """Return the common columns in the form of `Dataset.inputs`, in the order of the first site.

    Values with the same `key` are one category. Without `advises_keys`, an error names no configuration key.
    The "mean" of a numeric column that has gaps at any site is None, until `with_means` sets it.

    Raises:
        DataError: If the sites' columns are incompatible. One message covers the faulty columns.
    """
    first = sites[0]
    for site in sites:
        if site["layout"] != first["layout"]:
            raise DataError(
                f"{first['path']} has {first['layout']} and {site['path']} has {site['layout']}: use one layout at all sites"
            )
    if not first["inputs"]:
        return []
    are_plain_numbers = all(len(column) == 1 for column in first["inputs"])
    if are_plain_numbers and all(site["inputs"] == first["inputs"] for site in sites):
        return list(first["inputs"])
    if all(site["inputs"] is first["inputs"] for site in sites):
        sites = sites[:2]  # The others would add nothing.
    check_names(sites, [[one["name"] for one in site["inputs"]] for site in sites], advises_keys)
    places = [positions(site["inputs"], first["inputs"]) for site in sites]
    agreed = []
    faults = []
    for c, column in enumerate(first["inputs"]):
        forms = [site["inputs"][place[c]] for site, place in zip(sites, places, strict=True)]
        name = json.dumps(column["name"], ensure_ascii=False) if column["name"] else f"number {c} among the features"
        force = f"data.categorical = [{name}]" if column["name"] else "data.categorical"
        remedy = f"set {force}" if advises_keys else 'give it the dtype "category"'
        if all(map(is_empty, forms)):
            faults.append(f"column {name} has no value at any site to fill its cells with: list it in data.drop")
            continue
        forms = _with_boolean_gaps(forms)
        kinds: dict[str, list[str]] = {}
        for site, form in zip(sites, forms, strict=True):
            if spelled(form["name"]) != spelled(column["name"]):
                notes.append(f'{site["path"]}: column "{form["name"]}" is read as {name}')
            if not is_empty(form):
                kinds.setdefault("text" if "values" in form else "numbers", []).append(site["path"])
        if len(kinds) > 1:
            words = [value for form in forms for value in form.get("values", ())]
            text = min(words, key=lambda word: (word == GAP, word.lower() in TRUTH))
            faults.append(
                f"column {name} has numbers or True/False in {listed(kinds['numbers'], 3)}, and text such as "
                f'"{text}" in {listed(kinds["text"], 3)}: use the same type at all sites, or if these are categories {remedy}'
            )
        elif "text" in kinds:
            values = _categories(f"column {name}", forms, sites, notes, key)
            agreed.append({"name": column["name"], "values": values})
        elif any("mean" in form or is_empty(form) for form in forms):
            agreed.append({"name": column["name"], "mean": None})
        else:  # True and False count as 1 and 0 if another site has numbers.
            agreed.append({"name": column["name"]} | ({"boolean": True} if all("boolean" in f for f in forms) else {}))
    if faults:
        raise DataError(listed(faults, 8, "; "))
    return agreed


def _categories(
    what: str, forms: list[dict[str, Any]], sites: Sequence[Summary], notes: list[str], key: Callable[[str], str]
) -> list[str]:
    """Return the values that a text column has at any site, sorted, and warn of doubtful spellings."""
    values = encoder.common_values([form["values"] for form in forms], key)
    common = encoder.common_spellings((value for form in forms for value in form["values"]), key)
    filled = [i for i, form in enumerate(forms) if not is_empty(form)]
    lists = [[common[value] for value in forms[i]["values"]] for i in filled]
    _note_spellings(what, lists, [sites[i] for i in filled], notes)
    return values


def is_empty(column: dict[str, Any]) -> bool:
    """Whether data.missing = "fill" has found no value in this column of a site."""
    return column.get("values") == [GAP]


def _with_boolean_gaps(forms: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the forms of a column at all sites. As in one file, True and False are text if any cell was filled."""
    words = {value for form in forms for value in form.get("values", ())}
    if GAP not in words or any(word.lower() not in TRUTH for word in words - {GAP}):
        return forms
    if any("boolean" not in form and "values" not in form for form in forms):
        return forms
    spelling = {word.lower(): word for word in sorted(words)}
    values = [spelling.get("false", "False"), spelling.get("true", "True")]
    return [{"values": values} | form for form in forms]


def with_means(inputs: list[dict[str, Any]], sites: Sequence[Summary]) -> list[dict[str, Any]]:
    """Give each column that has a "mean" that of the known cells of all sites, from their "sums" and "counts"."""
    sums = np.sum([site["sums"] for site in sites], axis=0)
    counts = np.sum([site["counts"] for site in sites], axis=0)
    means = iter((sums / counts).tolist())
    completed = []
    for column in inputs:
        if "mean" in column:
            column = column | {"mean": next(means)}
        completed.append(column)
    return completed


def _keys(names: Sequence[str]) -> list[str]:
    """Return a key for each column name. Case is ignored unless two names differ only in it."""
    counts = Counter(map(folded, names))
    return [folded(name) if counts[folded(name)] == 1 else f" {name}" for name in names]


def check_names(sites: Sequence[Summary], names: list[list[str]], advises_keys: bool = True) -> None:
    """Raise DataError unless all sites have the same column names, in any order."""
    if all(own == names[0] for own in names):
        return
    keys = [dict(zip(_keys(own), own, strict=True)) for own in names]
    every = {key: name for own in reversed(keys) for key, name in own.items()}
    faults = []
    lacking: dict[str, None] = {}
    for site, own, known in zip(sites, names, keys, strict=True):
        if not any(every.values()) and len(own) != len(names[0]):
            raise DataError(f"{site['path']} has {len(own)} features, and {sites[0]['path']} has {len(names[0])}")
        if any(every.values()) and len({*own}) < len(own):
            raise DataError(f"{site['path']} has columns of the same name, and the sites' columns differ: rename them")
        if absent := [name for key, name in every.items() if key not in known]:
            unusual = [name for key, name in known.items() if any(key not in other for other in keys)]
            shown = [f'"{name}"{nearest(name, unusual)}' if name else "a column without a name" for name in absent]
            faults.append(f"{site['path']} lacks {listed(shown)}")
            lacking |= dict.fromkeys(absent)
    if faults:
        message = f"the sites' columns differ: {listed(faults, 8, '; ')}. Give all sites the same columns"
        if advises_keys:
            message += f", or leave these out by data.drop = {json.dumps([*lacking], ensure_ascii=False)}"
        raise DataError(message)


def positions(own: Sequence[dict[str, Any]], agreed: Sequence[dict[str, Any]]) -> list[int]:
    """Return the index in `own` of each column of `agreed`."""
    names, wanted = ([one["name"] for one in columns] for columns in (own, agreed))
    if names == wanted:
        return [*range(len(names))]
    place = {key: i for i, key in enumerate(_keys(names))}
    return [place[key] for key in _keys(wanted)]


def spelled(value: Any) -> Any:
    """Normalize the Unicode form of a string, because macOS stores accents as separate characters."""
    return unicodedata.normalize("NFKC", value) if isinstance(value, str) else value


def _union(lists: Iterable[list[Any]]) -> list[Any]:
    return sorted({spelled(value): value for values in reversed([*lists]) for value in values}.values())


def other_spelling(what: str, lists: list[list[Any]], sites: Sequence[Summary]) -> str:
    """Return a warning if two sites spell one of their values differently, or ""."""
    seen: dict[str, tuple[str, str]] = {}
    for site, values in zip(sites, lists, strict=True):
        for value in map(str, values):
            other, path = seen.setdefault(gist(spelled(value)), (value, site["path"]))
            if spelled(other) != spelled(value) and path != site["path"]:
                return f'{what} has "{other}" in {path} and "{value}" in {site["path"]}, which count as different'
    return ""


def _note_spellings(what: str, lists: list[list[Any]], sites: Sequence[Summary], notes: list[str]) -> None:
    """Warn if sites spell a value differently, or if one site shares none of its values with the others."""
    if doubt := other_spelling(what, lists, sites):
        notes.append(doubt)
        return
    counts = Counter(spelled(value) for values in lists for value in values)
    alone = [i for i, values in enumerate(lists) if len(values) > 1 and all(counts[spelled(v)] == 1 for v in values)]
    if alone and isinstance(lists[0][0], str) and (len(alone) < len(sites) or len(sites) == 2):
        notes.append(
            f"{what} has {listed(lists[alone[-1]], 3)} in {sites[alone[-1]]['path']}, and no other site has any of "
            "its values: if they mean the same as the other sites' values, spell them the same way"
        )


def truth(sites: Sequence[Summary]) -> tuple[Any, Any] | None:
    """Return common labels for False and True if the sites write them differently, and otherwise None."""
    words = {word for site in sites for word in site["truth"]}
    if not words or any(site["label kind"] == "text" and not site["truth"] for site in sites):
        return None
    if not all(site["truth"] for site in sites):
        return 0, 1
    return ("False", "True") if len({*map(str.lower, words)}) < len(words) else None


def is_regression(sites: Sequence[Summary], numbers: bool) -> bool:
    """Return whether the labels are regression targets. With `numbers`, more than two integer labels count as such."""
    textual = [site["path"] for site in sites if site["label kind"] == "text"]
    numeric = [site["path"] for site in sites if site["label kind"] != "text"]
    if textual and numeric and truth(sites) != (0, 1):
        raise DataError(
            f"the labels are numbers in {listed(numeric, 3)} and text in {listed(textual, 3)}: "
            "use the same type at all sites, or list the label in data.categorical"
        )
    return any(site["label kind"] in (("real", "many") if numbers else ("real",)) for site in sites)


def labels(sites: Sequence[Summary], notes: list[str]) -> list[Any]:
    """The labels that occur at any site, sorted."""
    lists = [site["labels"] for site in sites]
    _note_spellings("the label", lists, sites, notes)
    trained = {spelled(label) for site in sites for label in site["trained"]}
    if new := [label for label in _union(lists) if spelled(label) not in trained]:
        notes.append(f"the test files have labels that no site has for training: {listed(new, 5)}")
    return _union(lists)


def moments(X: Any, scale: str) -> Summary:
    """Return the statistics that `scaling` needs of a site's training rows. X may be sparse unless `scale` is "standard"."""
    if scale == "maxabs":
        is_sparse = sparse.is_sparse(X)
        return {"largest": sparse.largest_by_column(X) if is_sparse else np.abs(lazy.column_range(X)).max(axis=0)}
    if scale != "standard":
        return {}
    low, high = lazy.column_range(X)
    mean = np.where(is_rounding(high - low, high), X[0], lazy.column_means(X))  # exact for a constant column
    return {"mean": mean, "squares": lazy.column_sums(lazy.applied(X, lambda rows: np.square(rows - mean)))}


def scaling(sites: Iterable[Summary], scale: str) -> tuple[Array | None, Array | None]:
    """Combine the `moments` of all sites into `Dataset.shift` and `Dataset.size`. It iterates several times."""
    if scale == "maxabs":
        size = reduce(np.maximum, (site["largest"] for site in sites))
        return np.zeros(1), np.where(size > 0, size, 1.0)
    if scale != "standard":
        return None, None
    mean, deviation = standardization(sites)
    return mean, np.where(deviation > 0, deviation, 1.0)


def standardization(sites: Iterable[Summary]) -> tuple[Array, Array]:
    """Return the mean and the deviation of each column. That of a column which varies only by rounding is 0."""
    origin = next(iter(sites))["mean"]
    rows = 0
    total = 0
    for site in sites:
        rows += site["rows"]
        total += site["rows"] * (site["mean"] - origin)
    mean = origin + total / rows
    squares: Any = sum(site["squares"] + site["rows"] * (site["mean"] - mean) ** 2 for site in sites)
    deviation = np.sqrt(squares / rows)
    return mean, np.where(is_rounding(deviation, mean), 0.0, deviation)
