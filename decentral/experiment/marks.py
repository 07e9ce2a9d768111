"""The marks that tell a published method from a variant, from a reconstruction, and from an unpublished method.

A `title` spells the mark out: "LEAD (variant: 5 local steps)". Tables and figures use the `short` form "LEAD*",
and explain the symbol below.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, replace
from typing import Any

from decentral import algorithms, compressors
from decentral.algorithms.base import compressor_of
from decentral.algorithms.checks import is_edgewise
from decentral.errors import ConfigError
from decentral.storage.run_record import RunRecord

NUMBER = re.compile(r"(?<![\w.])\d+(?:\.\d+)?(?:e[-+]?\d+)?(?![\w.])")
KEYS = ("origin", "variant", "compressor_reading", "retransmits")
"""The keys of run.json that a mark is made from."""
VARIANT, RECONSTRUCTED, UNPUBLISHED = "variant", "reconstructed", "unpublished"
RETRANSMITS = "retransmits"
ORIGINS = {"paper": "as published", "reading": RECONSTRUCTED, "ours": UNPUBLISHED}
"""Each origin in words."""
SYMBOLS = {VARIANT: "*", RECONSTRUCTED: "†", UNPUBLISHED: "‡", RETRANSMITS: "§"}
MEANINGS = {
    VARIANT: "Variant of the published method.",
    RECONSTRUCTED: "Reconstructed without the full text of its paper.",
    UNPUBLISHED: "Unpublished method of the decentral package.",
    RETRANSMITS: "Sends lost messages again; its costs count every attempt.",
}


def origin_of(component: Any) -> str:
    """The origin of a built-in method or compressor, or of its class; "" for a user's class, whatever it inherits."""
    kind = component if isinstance(component, type) else type(component)
    built_in = kind.__module__.startswith(("decentral.algorithms.", "decentral.compressors."))
    return getattr(component, "origin", "") if built_in else ""


def described(method: Any, topology: str = "", edges_fail: bool = False) -> dict[str, Any]:
    """The `KEYS` and the form of a method. One with the attribute `published_on` is a variant on any other `topology`.

    One with the attribute `edgewise` is a variant where edges fail or change.
    """
    origin, compressor = origin_of(method), compressor_of(method)
    elsewhere = f"on {topology}" if topology and method.published_on not in ("", topology) else ""
    by_edge = "on changing edges" if edges_fail and is_edgewise(method) else ""
    return RunRecord(
        origin=origin,
        variant=", ".join(filter(None, [method.departure, elsewhere, by_edge])) if origin else "",
        compressor_reading=compressor.name if origin_of(compressor) == "reading" else "",
        parameters={"form": getattr(method, "form", "A")},
    ).content


def of_record(record: RunRecord) -> dict[str, Any]:
    """The `KEYS` and the form of a run."""
    values = (record.origin, record.variant, record.compressor_reading, record.retransmits)
    form = {"form": record.parameters.get("form", "A")}
    return {key: value or "" for key, value in zip(KEYS, values, strict=True)} | {"parameters": form}


def default_variant(name: str) -> str:
    """Where the defaults of a built-in method depart from its paper."""
    method = algorithms.build({"name": name})
    return "" if method.origin == "ours" else str(method.departure)


def rebuilt(table: Mapping[str, Any]) -> Any:
    """The built-in method of a stored [algorithm] table, or None. It never loads a user's file."""
    if table.get("name") not in algorithms.NAMES:
        return None
    known = {field.name for field in fields(algorithms.load(table["name"])) if field.init} - {"compressor"}
    try:
        method = algorithms.build({key: value for key, value in table.items() if key in (*known, "name")})
        compressor = table.get("compressor")
        if (
            isinstance(compressor, dict)
            and compressor.get("name") in compressors.NAMES
            and hasattr(method, "compressor")
        ):
            method = replace(method, compressor=compressors.build(compressor))
    except ConfigError:
        return None
    return method


def mark(descriptions: Iterable[Mapping[str, Any]]) -> str:
    """The mark of one or more runs of a method, from their `KEYS`; "" for a published method and for a user's."""
    records = [RunRecord.of({key: value or None for key, value in one.items()}) for one in descriptions]
    origins = {record.origin for record in records}
    variants = [record.variant for record in records]
    # Another form of LT-ADMM-CC is a variant whatever the paper says.
    parts = []
    if "reading" in origins and any(record.parameters.get("form", "A") in ("A", "auto") for record in records):
        parts.append(RECONSTRUCTED)
    if any(variants):
        parts.append(f"{VARIANT}: {_merged(variants)}")
    if "ours" in origins:
        parts = [UNPUBLISHED]
    if readings := sorted({name.upper() for record in records if (name := record.compressor_reading)}):
        parts.append(f"{RECONSTRUCTED}: compressor {', '.join(readings)}")
    if any(record.retransmits for record in records):
        parts.append(RETRANSMITS)
    return "; ".join(parts)


def title(label: str, *remarks: str) -> str:
    """A label followed by those remarks that are not empty, such as its mark."""
    text = "; ".join(filter(None, remarks))
    return f"{label} ({text})" if text else label


def details(mark: str) -> dict[str, str]:
    """The kinds of a mark with their details, e.g. {"reconstructed": "", "variant": "5 local steps"}."""
    found: dict[str, str] = {}
    for part in filter(None, mark.split("; ")):
        kind, _, detail = part.partition(": ")
        found[kind] = f"method and {detail}" if kind in found else detail
    return found


def short(name: str, mark: str, settings: str = "") -> str:
    """A name with the symbols of its mark, and the settings that tell it from others: "LEAD* (bits=4)"."""
    kinds = details(mark)
    return title(name + "".join(symbol for kind, symbol in SYMBOLS.items() if kind in kinds), settings)


def footnotes(marked: Iterable[tuple[str, str]]) -> list[str]:
    """One line for each symbol that occurs among (name, mark) pairs, with the details of each name."""
    found = [(name, details(mark)) for name, mark in dict.fromkeys(marked)]
    lines = []
    for kind, symbol in SYMBOLS.items():
        if having := [(name, kinds[kind]) for name, kinds in found if kind in kinds]:
            unsaid = [(name, _not_in_name(name, detail)) for name, detail in having]
            explained = dict.fromkeys(f"{name}: {detail}." for name, detail in unsaid if detail)
            lines.append(" ".join([symbol, MEANINGS[kind], *explained]))
    return lines


def _not_in_name(name: str, detail: str) -> str:
    """Return a detail without the part that ends the name, such as "form E" for "LT-ADMM-CC form E"."""
    return ", ".join(part for part in detail.split(", ") if not name.endswith(f" {part}"))


def _merged(variants: Sequence[str]) -> str:
    """One text for runs in which "auto" chose different numbers, e.g. "form E, relaxation 0.7 to 1"."""
    found: dict[str, list[str]] = {}
    for variant in variants:
        for part in filter(None, variant.split(", ")):
            found.setdefault(NUMBER.sub("#", part, count=1), []).append(part)
    texts = []
    for parts in found.values():
        numbers = sorted({match[0] for part in parts if (match := NUMBER.search(part))}, key=float)
        text = NUMBER.sub(f"{numbers[0]} to {numbers[-1]}", parts[0], count=1) if numbers[1:] else parts[0]
        texts.append(f"{text} in some runs" if len(parts) < len(variants) else text)
    return ", ".join(texts)
