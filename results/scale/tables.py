"""The tables of README.md, from the CSV files that the scripts of this folder write."""

import csv

from results.build import RESULTS, markdown

PARAMETERS = {"11 M": 11_253_110, "82 M": 81_912_576}


def read(name: str) -> list[dict[str, str]]:
    return list(csv.DictReader((RESULTS / "scale" / name).read_text().splitlines()))


def memory() -> str:
    measured = read("memory.csv")
    baselines = {row["model"]: row for row in measured if row["way"] == "plain PyTorch"}
    rows = []
    for row in measured:
        plain = baselines[row["model"]]
        peak = float(row["peak_bytes"])
        copies = (peak - float(plain["peak_bytes"])) / (4 * PARAMETERS[row["model"]])
        rows.append([row["model"], row["way"], f"{peak / 1e6:,.0f}", f"{copies:.1f}"])
    return markdown(["parameters", "training", "peak MB", "extra copies"], rows, text_columns=2)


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


def main_job() -> str:
    rows = []
    for row in read("ranks.csv"):
        work = row["local_steps"], f"{int(row['rounds']):,}"
        set_up = f"{float(row['setup_cpu']):.1f}", f"{float(row['setup_bytes']) / 1e6:.2f}"
        per_round = f"{1e3 * float(row['round_cpu']):.1f}", f"{float(row['round_bytes']) / 1e3:.2f}"
        rows.append([row["ranks"], row["rank"], *work, *set_up, *per_round, f"{float(row['peak']) / 1e6:.0f}"])
    costs = ["set-up: CPU s", "set-up: MB sent", "round: CPU ms", "round: kB sent", "peak MB"]
    return markdown(["ranks", "rank", "local steps", "rounds", *costs], rows, text_columns=2)


def latency() -> str:
    measured = read("latency.csv")
    least = float(measured[-1]["round_wall"])
    rows = [
        [row["every"], f"{float(row['round_wall']) / least:.2f}", f"{float(row['round_bytes']) / 1e3:.1f}"]
        for row in measured
    ]
    return markdown(["`record.every`", "relative time of a round", "kB sent per rank and round"], rows)
