"""Comparisons at a budget: pandas on the files trace.csv is the oracle of each view."""

import io
import json
import re
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console

import decentral
from decentral.cli import main
from decentral.errors import ConfigError
from decentral.report.html import page_of
from decentral.report.tables.compare import print_comparison
from decentral.report.tables.comparison import compared
from decentral.report.tables.latex import latex_table

pytestmark = pytest.mark.core
AGENTS, SAMPLES = 4, 20
SIGNS = {"test_loss": 1, "test_f1": -1}
BUDGETS = st.sampled_from(
    ["end", "rounds=6", "rounds=11", "rounds=20", "epochs=2", "gradients=45", "bytes=100", "bytes=240", "bits=800"]
)
ENDINGS = st.sampled_from([("finished", 20)] * 4 + [("finished", 10), ("target", 8), ("diverged", 10), ("running", 12)])
RUNS = st.tuples(ENDINGS, st.sampled_from([1, 2]), st.sampled_from([2, 5]), st.sampled_from([8, 12]))


def write(folder, method, seed, ending=("finished", 20), every=1, batch=5, sent=8, configured=20):
    """Write a run whose test_f1 is maximized, has either sign, and is only in every second row."""
    status, last = ending
    rounds = np.arange(0, last + 1, every)
    random = np.random.default_rng([ord(method), seed])
    trace = pd.DataFrame({"round": rounds, "gradients": batch * rounds, "wire_bytes": AGENTS * sent * rounds})
    trace = trace.assign(modelled_seconds=rounds, seconds=rounds, test_loss=random.uniform(0.1, 2, len(rounds)))
    trace["test_f1"] = np.where(trace.index % 2 == 0, random.normal(size=len(rounds)), np.nan)
    record = {"status": status, "label": method, "maximize": ["test_f1"], "graph": {"agents": AGENTS, "edges": 4}}
    record |= {"cost": {"samples_per_round": batch}, "data": {"agents": [{"samples": SAMPLES}] * AGENTS}}
    folder = Path(folder, f"{method}-{seed}")
    folder.mkdir()
    trace.round(6).to_csv(folder / "trace.csv", index=False)
    (folder / "run.json").write_text(json.dumps(record))
    (folder / "config.toml").write_text(f'seed = {seed}\nrounds = {configured}\nalgorithm.name = "{method}"\n')


def value_by_pandas(folder, at, metric):
    """The value at the budget: NaN if the run did not get that far, and very bad if it diverged before.

    It is also NaN if the last row lacks the metric, because in these short runs no earlier row is recent.
    """
    trace = pd.read_csv(folder / "trace.csv")
    status = json.loads((folder / "run.json").read_text())["status"]
    arrived = status in ("finished", "target")
    if at != "end":
        cost, amount = at.split("=")
        sent = trace["wire_bytes"] / AGENTS
        costs = {"rounds": trace["round"], "gradients": trace["gradients"], "epochs": trace["gradients"] / SAMPLES}
        spent = (costs | {"bytes": sent, "bits": 8 * sent})[cost]
        arrived = spent.max() > float(amount) or (spent.max() == float(amount) and status != "diverged")
        trace = trace[spent <= float(amount)]
    if arrived:
        return trace[metric].iloc[-1]
    if status == "diverged":
        return SIGNS[metric] * 1e30
    return np.nan


def terminal(comparison, **options):
    out = io.StringIO()
    print_comparison(comparison, Console(file=out, width=300), **options)
    return out.getvalue()


@pytest.mark.slow
@settings(max_examples=30, derandomize=True, deadline=None, database=None)
@given(st.lists(st.lists(RUNS, min_size=1, max_size=4), min_size=2, max_size=3), BUDGETS, st.sampled_from(list(SIGNS)))
def test_each_view_at_a_budget_equals_pandas(methods, at, metric):
    with tempfile.TemporaryDirectory() as place:
        for method, runs in zip("ABC", methods, strict=False):
            for seed, run in enumerate(runs):
                write(place, method, seed, *run)
        frame = decentral.results(place, at=at)
        values = pd.Series([value_by_pandas(Path(folder), at, metric) for folder in frame["folder"]])
        arrived = pd.Series([value_by_pandas(Path(folder), at, "test_loss") < 1e20 for folder in frame["folder"]])
        comparison = compared(place, at=at, metrics=[metric])
        page = page_of(comparison, [])

    np.testing.assert_array_equal(frame[metric].astype(float), values.where(arrived))
    assert frame["reached"].equals(arrived)
    assert frame["why"].fillna("").str.contains("did not get that far").equals(~arrived)

    spread = values.groupby(frame["method"]).quantile([0.25, 0.5, 0.75]).unstack()
    medians = spread[0.5].where(spread[0.5].abs() < 1e20)
    cells = comparison.columns[0].cells
    np.testing.assert_allclose(np.array([cell.value for cell in cells], dtype=float), medians, rtol=1e-12)
    for cell, (low, median, high) in zip(cells, spread.to_numpy(), strict=True):
        if abs(median) < 1e20 and low != high:
            ends = [float(end.replace("∞", "inf")) for end in re.split("–| to ", cell.quartiles)]
            assert ends == pytest.approx([end if abs(end) < 1e20 else end * np.inf for end in (low, high)], rel=5e-3)
    winners = []
    if spread[0.5].notna().all() and medians.notna().any():
        winners = [(SIGNS[metric] * medians).idxmin()]
    bold = [method for method, cell in zip(medians.index, cells, strict=True) if cell.is_best]
    may_skip_the_budget = at != "end" and any(every > 1 for runs in methods for _, every, *_ in runs)
    assert bold == winners or (may_skip_the_budget and not bold)
    assert re.findall(r"([A-C]) has the", comparison.verdict()) == bold

    text, tex = terminal(comparison, columns=[metric]), latex_table(comparison, [metric], "rows")
    on_page = dict(re.findall(r"<th>([A-C])[^<]*</th><td data-value[^>]*>([^<]+)", page))
    assert list(on_page) == list((SIGNS[metric] * medians).sort_values(kind="stable").index)
    for printed in (
        re.findall(r"(?m)^ [A-C] (?:\(\S+\))? +(\S+) *$", text.partition("settings that differ")[0]),
        re.findall(r"(?m)^[A-C](?: \(\S+\))? & (?:\\textbf\{)?(-?\d[\d.e-]*|--)", tex.partition("bottomrule")[0]),
        [on_page[method] for method in medians.index],
    ):
        np.testing.assert_allclose(pd.to_numeric(printed, errors="coerce"), medians, rtol=5e-3)
    typeset = tex.partition("\\noindent")[2]
    for view in (text, typeset, page):
        assert ("did not get that far" in view) == (not arrived.all())


@pytest.fixture
def two(tmp_path):
    write(tmp_path, "A", 0, every=5)
    write(tmp_path, "B", 0, ("diverged", 10))
    return tmp_path


def test_runs_without_a_target_are_compared_at_their_end(two, capsys):
    assert main(["compare", str(two), "--json"]) == 0
    content = json.loads(capsys.readouterr().out)
    assert content["at"] == "end" and content["target"] == {}
    assert [row["test_loss"] for row in content["rows"]] == [value_by_pandas(two / "A-0", "end", "test_loss"), None]
    assert "B did not get that far: diverged after 10 rounds" in [note["text"] for note in content["remarks"]]


@pytest.mark.parametrize("at", ["end", "epochs=1", "bytes=10"])
def test_a_run_that_failed_in_its_set_up_has_no_value(two, at):
    (two / "B-0" / "trace.csv").unlink()
    (two / "B-0" / "run.json").write_text(json.dumps({"status": "failed", "label": "B", "why": "KeyError: 3"}))
    assert decentral.results(two, at=at)["reached"].tolist() == [True, False]
    assert "B: crashed (KeyError: 3)" in terminal(compared(two, at=at))


def test_an_earlier_record_and_a_later_divergence_get_notes(two):
    assert decentral.results(two, at="rounds=9", metrics=["test_loss"])["why"].tolist() == [
        "had the last measurement after 5 rounds",
        "got that far, but diverged after 10 rounds",
    ]


def test_methods_of_different_lengths_are_uneven_only_at_the_end(tmp_path):
    write(tmp_path, "A", 0)
    write(tmp_path, "B", 0, ("finished", 10), configured=10)
    assert "different numbers of rounds" in terminal(compared(tmp_path))
    assert "different numbers of rounds" not in terminal(compared(tmp_path, at="rounds=10"))


def test_the_metric_of_tuning_comes_first_and_sorts_the_rows(tmp_path):
    for method in "ABC":
        write(tmp_path, method, 0)
    assert compared(tmp_path).metrics == ("test_f1", "test_loss")
    for metric, sign in SIGNS.items():
        (tmp_path / "study.json").write_text(json.dumps({"tuned_for": metric}))
        comparison = compared(tmp_path, sort=None)
        best_first = sorted("ABC", key=lambda method: sign * value_by_pandas(tmp_path / f"{method}-0", "end", metric))
        assert comparison.metrics[0] == metric and [row.label for row in comparison.rows] == best_first


def test_epochs_end_where_the_key_epochs_ends_a_run(tmp_path):
    algorithm = {"name": "d-psgd", "step_size": 0.1, "estimator": {"name": "sgd", "batch": 7, "replacement": False}}
    common = {
        "algorithm": algorithm,
        "graph": "ring:3",
        "data": {"name": "synthetic", "test": 0.2},
        "out": str(tmp_path),
    }
    common["record"] = {"every": 1, "metrics": ["test_error", "loss"]}
    short, long = (
        decentral.run(decentral.configure(**common, **length)) for length in ({"epochs": 1}, {"rounds": 200})
    )
    ended = decentral.results(short.folder).iloc[0]
    for outcome in (short, long):
        cut = decentral.results(outcome.folder, at="epochs=1", metrics=["loss", "test_accuracy"]).iloc[0]
        assert (cut["rounds"], cut["loss"], cut["test_accuracy"]) == (
            ended["rounds"],
            ended["loss"],
            1 - ended["test_error"],
        )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"at": "round=5"}, 'did you mean "rounds"'),
        ({"at": "500"}, "unknown budget"),
        ({"at": 500}, "is not a text"),
        ({"at": "rounds"}, "needs one number above 0"),
        ({"at": "rounds=nan"}, "needs one number above 0"),
        ({"at": "bytes=-1"}, "needs one number above 0"),
        ({"metrics": ["test_los"]}, 'did you mean "test_loss"'),
        ({"at": "end", "to": {"test_loss": 1}}, "either a target"),
    ],
)
def test_a_bad_budget_is_refused(two, options, message):
    with pytest.raises(ConfigError, match=message):
        decentral.results(two, **options)
