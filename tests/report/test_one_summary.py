"""The summary of generated runs equals that of pandas, in any order of the runs, and each view shows the same."""

import io
import json
import re
import warnings
from contextlib import redirect_stderr, redirect_stdout
from html import unescape
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console

from decentral.cli.comparing import _print_csv
from decentral.report import Run, heat_map, html, show, summary, table
from decentral.report.escaping import for_latex
from decentral.report.tables.compare import number, print_comparison
from decentral.report.tables.comparison import compared
from decentral.report.tables.latex import latex_table
from decentral.report.tables.tidy import frame_of, to_json
from tests.all_cases import repetitions

pytestmark = pytest.mark.core
TO = {"gap": 1e-6}
METHODS, GRAPHS = "ABCD", ("ring", "star", "torus")
LIMIT = 60
# 20 ties with itself, and 40 with 41.
OUTCOMES = st.sampled_from([5, 20, 20, 20, 30, 40, 41, 55, "finished", "diverged"])


def examples(count):
    return settings(max_examples=count, derandomize=True, deadline=None, database=None)


@st.composite
def studies(draw, graphs=(1, 3)):
    """A frame with a row per run. `outcome` is the rounds to the target, or how the run missed it."""
    names = [METHODS[: draw(st.integers(2, 4))], GRAPHS[: draw(st.integers(*graphs))], range(draw(st.integers(1, 4)))]
    frame = pd.MultiIndex.from_product([list(n) for n in names], names=["method", "graph", "seed"]).to_frame(
        index=False
    )
    frame["outcome"] = pd.Series([draw(OUTCOMES) for _ in frame.index], dtype=object)
    frame["bytes_per_round"] = [draw(st.sampled_from([8, 8, 12, 16])) for _ in frame.index]
    frame["rounds"] = pd.to_numeric(frame["outcome"], errors="coerce").fillna(1e30)
    frame["bytes_per_agent"] = frame["rounds"] * frame["bytes_per_round"]
    return frame


def run_of(line):
    status = "target" if isinstance(line.outcome, int) else line.outcome
    rounds = np.arange(1.0 + {"target": line.outcome, "finished": LIMIT, "diverged": 3}[status])
    gap = {"target": 0.99e-6, "finished": 1e-3, "diverged": 1e9}[status] ** (rounds / rounds[-1])
    trace = {"round": rounds, "gradients": rounds, "modelled_seconds": rounds, "seconds": rounds, "gap": gap}
    trace["wire_bytes"] = 4 * line.bytes_per_round * rounds
    config = f'seed = {line.seed}\nalgorithm.name = "{line.method}"\ngraph.topology = "{line.graph}"\n'
    record = {"status": status, "label": line.method, "target": TO, "graph": {"agents": 4, "edges": 4}}
    return Run(Path(f"{line.method}-{line.graph}-{line.seed}"), config, record, trace)


def runs_of(frame):
    return [run_of(line) for line in frame.itertuples()]


def expected(frame, cost):
    """The median, the count of successes, the median of what was spent so far, and the winners, by graph and method."""
    by_cell = frame.groupby(["graph", "method"])[cost]
    cells = pd.DataFrame({"median": by_cell.median(), "reached": by_cell.agg(lambda costs: (costs < 1e29).sum())})
    cells["median"] = cells["median"].where(cells["median"] < 1e20)
    spent = LIMIT * frame["bytes_per_round"] ** (cost != "rounds")
    least = frame[cost].mask(frame["outcome"] == "finished", spent).groupby([frame["graph"], frame["method"]]).median()
    cells["least"] = least.where(least < 1e20, np.inf)
    cells["wins"] = False
    for (graph, method), median in cells["median"].dropna().items():
        rivals = cells.loc[graph].drop(method)
        is_tie = rivals["median"].notna() & (median < 1.05 * rivals["least"])
        cells.loc[(graph, method), "wins"] = ((median <= rivals["least"]) | is_tie).all()
    return cells


def text_of(median, least):
    if np.isnan(median) and least < np.inf:
        return f"> {number(least)}"
    return number(median)


def key_of(row):
    return row.group.runs[0].settings["graph.topology"], row.group.method


@pytest.mark.slow
@examples(repetitions(25, 60))
@given(studies(), st.randoms(use_true_random=False))
def test_the_summary_equals_pandas_in_any_order(frame, random):
    runs = runs_of(frame)
    shuffled = random.sample(runs, len(runs))
    for cost in "rounds", "bytes_per_agent":
        cells = expected(frame, cost)
        for rows in table(runs), table(shuffled, sort="study"):
            assert len(rows) == len(cells)
            for row in rows:
                median, reached, _, wins = cells.loc[key_of(row)]
                assert row.median(cost) == (None if np.isnan(median) else median)
                assert (row.reached, row.wins(cost)) == (reached, wins)
    assert summary(table(runs), TO) == summary(table(shuffled, sort="study"), TO)


@pytest.mark.slow
@examples(60)
@given(studies())
def test_the_verdict_has_the_winners_and_the_factor_of_the_table(frame):
    said = summary(table(runs_of(frame)), TO)
    claim = re.match(r"([A-D, and]+) needs? ([\d.]+) times fewer bytes than ([A-D])", said)
    if claim is None:
        assert "times fewer bytes" not in said
        return
    cells = expected(frame, "bytes_per_agent")
    leaders = re.findall("[A-D]", claim[1])
    medians = cells["median"].unstack().fillna(np.inf)
    with np.errstate(divide="ignore"):  # a leader may miss the target on some graphs
        factor = np.exp(np.log(medians[claim[3]] / medians[leaders[0]]).median())
    assert claim[2] in {f"{factor * (1 + error):.2g}" for error in (-1e-12, 1e-12)}  # 11.5 may round either way
    if len(medians) == 1:
        assert set(leaders) == {method for _, method in cells.index[cells["wins"]]}


@pytest.mark.slow
@examples(15)
@given(studies(graphs=(2, 3)))
def test_each_view_shows_the_summary(frame):
    runs, cells = runs_of(frame), expected(frame, "rounds")
    rows, seeds = table(runs, sort="study"), frame["seed"].nunique()
    assert [key_of(row) for row in rows] == list(cells.index)
    texts = [text_of(median, least) for median, least in zip(cells["median"], cells["least"], strict=True)]
    counts = [f"({reached}/{seeds})" if 0 < reached < seeds else "" for reached in cells["reached"]]
    wins = cells["wins"].tolist()

    terminal = io.StringIO()
    show(rows, TO, Console(file=terminal, width=80), columns=["rounds"], remarks=False)
    printed = re.findall(r"(?m)^ [A-D] +(\(\S+\))? +((?:> )?\S+) *$", terminal.getvalue())
    assert printed == list(zip(counts, texts, strict=True))

    lines = re.findall(
        r"& [A-D] ?(\(\S+\))? & (\\textbf\{)?((?:> )?[\d.]+|-)",
        latex_table(compared(runs), ["rounds"], "rows").replace(r"\textgreater{}", ">"),
    )
    assert [(count, bool(bold), text) for count, bold, text in lines] == list(zip(counts, wins, texts, strict=True))

    page = html.page_of(compared(runs), [])
    lines = re.findall(r'<th>[A-D] ?(\(\S+\))?</th><td data-value="[^"]*"( class="least")?>([^<]+)', page)
    ranked = [(counts[index], wins[index], texts[index]) for index in compared(runs).best_first()]
    assert [(count, bool(bold), unescape(text)) for count, bold, text in lines] == ranked
    plotted = json.loads(re.search(r'id="data">(.*?)</script>', page)[1])["groups"]
    for group, median in zip(plotted, cells["median"].dropna().reindex(cells.index), strict=True):
        x = group["x"]["rounds"]
        assert np.isnan(median) or (x[-1] if isinstance(x, list) else x * group["rounds"][-1]) == pytest.approx(
            median, rel=1e-3
        )

    if cells["median"].notna().any():
        drawn = heat_map(runs, "rounds").axes[0].texts
        assert [text.get_fontweight() == "bold" for text in drawn] == wins
        for cell, text, count in zip(drawn, texts, counts, strict=True):
            assert cell.get_text().endswith(count) and (text == "-" or cell.get_text().startswith(text))


EVENTS = {
    "lost 2 agents": {"lost": [{"round": 1, "agents": [4, 5], "edges": 6}]},
    "restarted with other step sizes": {"attempts": [{"restart": 0}, {"restart": 1}]},
    "warm-up changed at round 2": {"changes": [{"round": 2, "what": ["warm-up"]}]},
}


@pytest.mark.slow
@examples(20)
@given(studies(graphs=(1, 2)), st.sampled_from([None, "end", "rounds=25"]), st.data())
def test_each_view_has_every_note(frame, at, data):
    runs, happened = runs_of(frame), {}
    for event in data.draw(st.lists(st.sampled_from(list(EVENTS)), unique=True)):
        index = data.draw(st.integers(0, len(runs) - 1))
        run = runs[index]
        runs[index] = Run(run.folder, run.config, run.record | EVENTS[event], run.trace)
        happened[event] = run.label
    comparison = compared(runs, at=at)

    terminal, beside_csv = io.StringIO(), io.StringIO()
    print_comparison(comparison, Console(file=terminal, width=1000))
    with redirect_stdout(io.StringIO()), redirect_stderr(beside_csv):
        _print_csv([comparison])
    with warnings.catch_warnings(action="ignore"):
        in_frame = frame_of(comparison, None).attrs["notes"]
    paragraphs = re.findall(r"(?m)^<p[^>]*>(.*)</p>$", html.page_of(comparison, []))
    views = {
        "terminal": terminal.getvalue().splitlines(),
        "page": [unescape(re.sub("</?b>", "", paragraph)) for paragraph in paragraphs],
        "json": [note["text"] for note in to_json(comparison)["remarks"]],
        "csv": beside_csv.getvalue().splitlines(),
        "frame": in_frame,
    }
    comments, _, typeset = latex_table(comparison).partition("\\noindent")
    for note in comparison.notes:
        assert [name for name, lines in views.items() if note.line not in lines] == []
        assert note.line in comments or for_latex(note.text) in typeset
        assert note.for_paper or for_latex(note.finding) not in typeset
    for lines in (*views.values(), typeset.splitlines()):
        for event in EVENTS:
            named = [line.removeprefix("Note: ")[0] for line in lines if event in line]
            assert named == list(happened.get(event, ""))


@pytest.mark.slow
@examples(40)
@given(studies())
def test_a_curve_ends_on_the_target_at_the_median_cost(frame):
    for row in table(runs_of(frame)):
        for cost in "rounds", "bytes_per_agent":
            if median := row.median(cost):
                assert row.group.along(cost)[-1] == pytest.approx(median)
                assert row.group.quartiles("gap")[1, -1] == pytest.approx(1e-6, rel=0.02)
