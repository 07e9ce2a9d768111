"""The table of README.md, from the CSV file that finetune.py writes."""

from __future__ import annotations

import csv

from results.build import RESULTS, markdown

METHODS = {
    "all-reduce": "all-reduce",
    "compress:4": "`compress`, 4 bits (ours)",
    "compress:2": "`compress`, 2 bits (ours)",
    "primal-dual": "`primal-dual`, ring (ours)",
    "pairs": "`pairs` (ours)",
}
PLAIN = {"beta2": "0.999", "warm_up": "10", "dual_step": "auto"}
"""The settings of a row that names no change."""
CHANGES = {"beta2": "β₂ = {}", "warm_up": "warm-up of {} steps", "dual_step": "`dual_step={}`"}

Row = dict[str, str]


def changes(row: Row) -> str:
    """The settings in which a run differs from the plain one."""
    changed = [CHANGES[key].format(row[key]) for key, plain in PLAIN.items() if row[key] != plain]
    return ", ".join(changed)


def position(row: Row) -> tuple[str, str, str, int]:
    """Runs with the same settings stand together, with all-reduce first."""
    return row["split"], row["batch_norm"], changes(row), list(METHODS).index(row["method"])


def cells(row: Row) -> list[str]:
    error = f"{float(row['error']):.1f}"
    bits = f"{float(row['bits']):.1f}" if row["bits"] else "–"
    return [METHODS[row["method"]], row["split"], row["batch_norm"], changes(row) or "none", error, bits]


def errors() -> str:
    with (RESULTS / "pretrained/finetune.csv").open(encoding="utf-8", newline="") as file:
        rows = sorted(csv.DictReader(file), key=position)
    header = ["method", "data", "BatchNorm", "change", "test error (%)", "bits per parameter and step"]
    return markdown(header, map(cells, rows), text_columns=4)
