"""Each order that a comparison prints holds however its cut-off runs go on, and each clear order is printed.

The runs are made up. The oracle computes with pandas from the numbers that they were made of.
"""

import io
import json
import re
from collections import Counter

import numpy as np
import pandas as pd
import pytest
from rich.console import Console

from decentral.report import heat_map
from decentral.report.tables.compare import print_comparison
from decentral.report.tables.comparison import compared
from decentral.report.tables.tidy import by_run
from tests.all_cases import repetitions

METHODS, GRAPHS = ["A", "B", "C"], ["ring", "star", "torus"]
NAMES = r"((?:[A-C]|ring|star|torus)(?:(?:, | and )(?:[A-C]|ring|star|torus)\b)*)"
SHARE = r"(?: (?:on|for) (?:(all)|(?:at least )?(\d) of \d) (?:graphs|methods))?"
AGENTS = 4
TIMES = [{"t_g": 0.1, "t_c": 1.0}, {"t_g": 2.0, "t_c": 1.0}, {"t_g": 2.0, "t_c": 1.0, "network": "1gbit,1ms"}]
"""The default times, and two ways to describe others."""


def drawn(seed):
    """Return a frame with a row per run, and the times. A run would reach the target in the round `needed`."""
    rng = np.random.default_rng(seed)
    methods, graphs, seeds = METHODS[: rng.integers(2, 4)], GRAPHS[: rng.integers(1, 4)], rng.integers(1, 4)
    times = TIMES[rng.integers(3)]
    lines = []
    for graph in graphs:
        for method in methods:
            price = {"rounds": 1, "bytes": rng.choice([8, 8, 24]), "gradients": rng.choice([1, 1, 5])}
            price["time"] = times["t_g"] * price["gradients"] + times["t_c"]
            usual, every = rng.choice([20, 40, 40, 41, 90]), rng.choice([1, 1, 1, 1, 10])
            for run_seed in range(seeds):
                needed = rng.choice([usual, usual, usual + 13])
                status = rng.choice(["target", "finished", "interrupted", "diverged"], p=[0.7, 0.17, 0.05, 0.08])
                end = every * int(np.ceil(needed / every))
                if status != "target":
                    end = every * rng.integers(1, end // every)
                facts = {"graph": graph, "method": method, "seed": run_seed, "status": status}
                lines.append(facts | price | {"needed": needed, "end": end, "every": every})
    return pd.DataFrame(lines), times


def write(frame, times, folder):
    for run in frame.itertuples():
        rounds = np.arange(0, run.end + 1, run.every)
        columns = {"round": rounds, "gradients": run.gradients * rounds, "wire_bytes": AGENTS * run.bytes * rounds}
        columns |= {"modelled_seconds": run.time * rounds, "seconds": rounds}
        columns["gap"] = np.where(rounds < run.needed, 1.0, 1e-9)
        record = {"status": run.status, "label": run.method, "target": {"gap": 1e-6}, "cost": times}
        record["graph"] = {"agents": AGENTS, "edges": AGENTS}
        place = folder / f"{run.graph}-{run.method}-{run.seed}"
        place.mkdir(parents=True)
        np.savetxt(
            place / "trace.csv",
            np.column_stack(list(columns.values())),
            "%g",
            ",",
            header=",".join(columns),
            comments="",
        )
        (place / "run.json").write_text(json.dumps(record))
        config = f'seed = {run.seed}\nalgorithm.name = "{run.method}"\ngraph.topology = "{run.graph}"\n'
        (place / "config.toml").write_text(config)


def medians(frame):
    """Return for each cost a frame of medians by graph and method: the true ones, and the least and most that they may be."""
    has_reached, has_diverged = frame["status"] == "target", frame["status"] == "diverged"
    rounds = frame[["needed"]].astype(float).rename(columns={"needed": "true"})
    rounds["least"] = (frame["end"] - frame["every"] + 1.0).where(has_reached, frame["end"])
    rounds["most"] = frame["end"].where(has_reached, np.inf)
    rounds[has_diverged] = np.inf
    cells = [frame["graph"], frame["method"]]
    costs = ("time", "bytes", "rounds", "gradients")
    return {cost: rounds.mul(frame[cost], axis=0).groupby(cells).median() for cost in costs}


def sure_winners(cells):
    """Return the rows that are at most 5 % above each finished rival, and not above any other, in the least favorable case.

    There are none if a further row is that good in its most favorable case.
    """
    names = []
    for name, most in zip(cells.index, cells["most"], strict=True):
        is_close = np.isfinite(cells["most"].to_numpy()) & (most < 1.05 * cells["least"].to_numpy())
        is_fine = is_close | (most <= cells["least"].to_numpy()) | (cells.index == name)
        if np.isfinite(most) and is_fine.all():
            names.append(name)
    return names if (cells["least"] < 1.05 * cells["most"].min()).sum() == len(names) else []


def contests(cells, level):
    return [cells.xs(name, level=level) for name in cells.index.unique(level)]


def check_lead(claim, among):
    """Check a claim, which is None or (names, wins), against the contests that it is about."""
    wins = Counter(name for cells in among for name in sure_winners(cells) if len(sure_winners(cells)) == 1)
    undecided = sum(not sure_winners(cells) and np.isfinite(cells["most"]).any() for cells in among)
    *_, second, most = sorted([0, 0, *wins.values()])
    may_be_caught = undecided and most <= second + undecided
    if not wins or may_be_caught or most < max(ties_in(among).values(), default=0) + undecided:
        assert claim is None
        return
    assert claim == (sorted(name for name in wins if wins[name] == most), most)
    for name in claim[0]:
        assert sum(cells["true"][name] < 1.05 * cells["true"].min() for cells in among) >= most


def ties_in(among):
    return Counter(tuple(sorted(winners)) for winners in map(sure_winners, among) if len(winners) > 1)


def check_ties(claim, among):
    if ties := ties_in(among):
        assert ties[tuple(claim[0])] == claim[1] == max(ties.values())
    else:
        assert claim is None


def claim_of(names, is_all, count, among):
    wins = int(count or 1)
    if is_all:
        wins = len(among)
    return sorted(re.split(", | and ", names)), wins


def check_methods(text, truth, costs, seen):
    claims, ties = {}, {}
    for names, words, is_all, count, *tie in re.findall(
        rf"{NAMES} (?:each )?((?:needs?|tie for) the (?:least|fewest) [a-z, ]+?){SHARE}\.(?: {NAMES} tie{SHARE}\.)?",
        text,
    ):
        for cost in re.findall("time|bytes|rounds|gradients", words):
            among = contests(truth[cost], "graph")
            (ties if words.startswith("tie") else claims)[cost] = claim_of(names, is_all, count, among)
            if tie[0]:
                ties[cost] = claim_of(*tie, among)
    assert set(claims) <= set(costs)
    for cost in costs:
        check_lead(claims.get(cost), contests(truth[cost], "graph"))
        check_ties(ties.get(cost), contests(truth[cost], "graph"))
    seen["tie"] += bool(ties)
    if factor := re.search(r"([A-C]) needs (at least )?([\d.]+) times as (?:long|many)", text):
        (cells,) = contests(truth[costs[0]], "graph")
        ratio = cells["true"][factor[1]] / cells["true"].min()
        assert ratio >= float(factor[3]) - 1e-9 if factor[2] else ratio == pytest.approx(float(factor[3]), rel=0.1)
        seen[f"{factor[2] or ''}factor"] += 1
    for names in re.findall(rf"By [a-z, ]*{costs[0]}[a-z, ]*, the runs do not decide between {NAMES}", text):
        for cells in contests(truth[costs[0]], "graph"):
            assert np.isinf(cells["true"].min()) or cells["true"].idxmin() in names
        seen["undecided"] += 1


def check_graphs(text, truth, costs, seen):
    openings = "the best graph|the runs do not decide between the graphs|[a-z, ]+ tie as best"
    assert re.findall(rf"By (\w+), (?:{openings})", text) == costs[:2]
    for cost in costs[:2]:
        among, claim = contests(truth[cost], "method"), None
        if found := re.search(rf"By {cost}, the best graphs? (?:is|are) {NAMES}(?:, each)?{SHARE}", text):
            claim = claim_of(*found.groups(), among)
        check_lead(claim, among)
        tie = re.search(rf"By {cost}, (?:the best [^.]*? methods, and )?{NAMES} tie as best{SHARE}", text)
        check_ties(tie and claim_of(*tie.groups(), among), among)
        seen["graph"] += bool(claim)
    among, worst = contests(truth[costs[0]], "method"), []
    if found := re.search(rf"the worst is {NAMES}", text):
        worst = re.split(", | and ", found[1])
        seen["worst"] += 1
    for graph in among[0].index:
        is_clear = all(1.05 * cells["most"].drop(graph).max() < cells["least"][graph] < np.inf for cells in among)
        assert graph in worst or not is_clear
        assert graph not in worst or all(1.05 * cells["true"][graph] > cells["true"].max() for cells in among)


def check_fastest(text, cells):
    said = re.search(r"Fastest of all: (.*?)\.", text)
    named = []
    if said:
        for methods, graph in re.findall(r"([^;]+) on (\w+)", said[1]):
            named += [(graph, method) for method in re.findall(r"[A-C]", methods)]
    winners = sure_winners(cells.set_axis([" ".join(key) for key in cells.index]))
    assert ("in a tie" in text) == (len(winners) > 1)
    assert {" ".join(key) for key in named} <= set(winners) and len(named) >= min(len(winners), 3)


def check_heat_map(folder, cells):
    panel = heat_map(folder).axes[0]
    graphs = [label.get_text() for label in panel.get_yticklabels()]
    methods = [label.get_text() for label in panel.get_xticklabels()]
    for text in panel.texts:
        x, y = text.get_position()
        own = cells.loc[graphs[y], methods[x]]
        assert (text.get_fontweight() == "bold") == (methods[x] in sure_winners(cells.xs(graphs[y])))
        assert text.get_text().startswith(">") == (np.isfinite(own["least"]) and np.isinf(own["most"]))


def check_table(comparison, frame, truth):
    column = next(column for column in comparison.columns if column.key == "rounds")
    for row, cell in zip(comparison.rows, column.cells, strict=True):
        cells = truth["rounds"].xs(row.group.middle.settings["graph.topology"])
        own = cells.loc[row.group.method]
        assert cell.is_best == (row.group.method in sure_winners(cells))
        if np.isfinite(own["least"]) and np.isinf(own["most"]):
            assert cell.text == f"> {own['least']:g}"
    assert pd.Series(by_run(comparison)["rounds"]).count() == (frame["status"] == "target").sum()


def test_printed_orders_hold_and_clear_ones_are_printed(tmp_path):
    seen = Counter()
    for seed in range(repetitions(40, 300)):
        frame, times = drawn(seed)
        if (frame["status"] != "target").all():
            continue
        write(frame, times, tmp_path / str(seed))
        truth, comparison = medians(frame), compared(tmp_path / str(seed))
        terminal = io.StringIO()
        print_comparison(comparison, Console(file=terminal, width=1000), columns=["rounds"])
        text, costs = terminal.getvalue(), ["bytes", "rounds", "gradients"]
        if times != TIMES[0]:
            costs.insert(0, "time")
        check_table(comparison, frame, truth)
        check_methods(text, truth, costs, seen)
        if frame["graph"].nunique() > 1 and np.isfinite(truth["rounds"]["most"]).any():
            check_graphs(text, truth, costs, seen)
            if "time" in costs:
                check_fastest(text, truth["time"])
            if seed % 4 == 0:
                check_heat_map(tmp_path / str(seed), truth[costs[0]])
    assert set(+seen) == {"tie", "factor", "at least factor", "undecided", "graph", "worst"}
