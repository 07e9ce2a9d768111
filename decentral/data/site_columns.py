"""Apply the rules for row numbers and names to the tables of all sites together. The functions are COLLECTIVE."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from decentral.data import counters, names
from decentral.data.counters import Candidate, Verdict
from decentral.data.dataset import Raw
from decentral.data.rank_samples import is_per_rank
from decentral.data.site_summaries import Gather
from decentral.data.table_source import as_list
from decentral.errors import DataError

UNNAMED = "column number "


def row_numbers(
    own: Mapping[int, Sequence[Candidate]], headers: Sequence[list[str]], table: Mapping[str, Any], gather: Gather
) -> tuple[list[str], list[str]]:
    """Return the names of the columns to leave out, and a warning for each. Raises DataError for a doubtful one."""
    judged = counters.among_sites(own, headers, gather)
    left_out = [column for column, verdict in judged if verdict is Verdict.ROW_NUMBERS][: len(headers[0]) - 1]
    if refused := [column for column, verdict in judged if verdict is not Verdict.FEATURE and column not in left_out]:
        shown = [column.shown for column in refused]
        raise DataError(
            f"{'; '.join(map(counters.fault, refused))}. To leave out columns, set {_extended(table, 'drop', shown)}. "
            f"To keep the numbers, set {_extended(table, 'numeric', shown)}"
        )
    return [column.name or "" for column in left_out], [*map(counters.note, left_out)]


def refuse_names(own: Mapping[int, Raw], table: Mapping[str, Any], gather: Gather) -> None:
    """Raise DataError if a text column holds names, before any site sends its values."""
    refusal = names.among_sites({agent: _texts(raw) for agent, raw in own.items()}, gather)
    if refusal is None:
        return
    if refusal.column.startswith(UNNAMED):
        raise DataError(f"{refusal.column}: it {refusal.reason}. List it in data.drop or in data.categorical")
    shown = [json.dumps(refusal.column, ensure_ascii=False)]
    numbers = "; if they are numbers, give the column a numeric type" if is_per_rank(table) else ""
    raise DataError(
        f"column {shown[0]}: it {refusal.reason}{numbers}. To leave out columns, set {_extended(table, 'drop', shown)}. "
        f"To one-hot encode the values, set {_extended(table, 'categorical', shown)}"
    )


def _texts(raw: Raw) -> names.Texts:
    values = {}
    declared = set()
    for place, (column, load) in enumerate(zip(raw.inputs, raw.typed_columns, strict=False)):
        if "values" in column:
            name = column["name"] or f"{UNNAMED}{place} among the features"
            values[name] = column["values"]
            if load().is_categorical:
                declared.add(name)
    return names.Texts(len(raw.labels), values, declared)


def _extended(table: Mapping[str, Any], key: str, shown: list[str]) -> str:
    """Write a key with its current columns and further ones, so that it can be pasted."""
    current = [json.dumps(column, ensure_ascii=False) for column in as_list(table.get(key))]
    return f"data.{key} = [{', '.join(current + shown)}]"
