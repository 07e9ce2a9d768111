"""The tables of README.md, from the CSV files that the scripts of this folder write."""

from __future__ import annotations

import csv

from results.build import RESULTS, markdown

PARAMETERS = {"1 M": 1_015_210, "11 M": 11_253_110, "82 M": 81_912_576}


def read(name: str) -> list[dict[str, str]]:
    return list(csv.DictReader((RESULTS / "scale" / name).read_text().splitlines()))


def costs() -> str:
    measured = read("costs.csv")
    baselines = {row["model"]: row for row in measured if row["way"] == "plain PyTorch"}
    rows = []
    for row in measured:
        plain = baselines[row["model"]]
        peak = float(row["peak_bytes"])
        copies = (peak - float(plain["peak_bytes"])) / (4 * PARAMETERS[row["model"]])
        slowdown = float(row["seconds_per_step"]) / float(plain["seconds_per_step"])
        rows.append([row["model"], row["way"], f"{peak / 1e6:,.0f}", f"{copies:.1f}", f"{slowdown:.1f}"])
    return markdown(["parameters", "training", "peak MB", "extra copies", "time per step"], rows, text_columns=2)


def data() -> str:
    by_source: dict[str, list[dict[str, str]]] = {}
    for row in read("data.csv"):
        by_source.setdefault(row.pop("source"), []).append(row)
    rows = []
    for source, (small, large) in by_source.items():
        growth = {name: float(large[name]) - float(small[name]) for name in small}
        share = growth.pop("share_bytes")
        rows.append([source, *(f"{grown / share:.1f}" for grown in growth.values())])
    return markdown(["source", "peak of other ranks", "peak of rank 0", "rank 0 at the end"], rows)


def network() -> str:
    measured = read("network.csv")
    alone = float(measured[0]["seconds"])
    rows = []
    for row in measured:
        rows.append([row["way"], f"{float(row['seconds']) / alone:.1f}", f"{100 * float(row['test_error']):.1f}"])
    return markdown(["training", "time of the job", "% wrong"], rows)
