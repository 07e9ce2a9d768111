"""The table says what a method spent until the target, and why it did not reach it."""

import io
from dataclasses import replace

import numpy as np
import pytest
from rich.console import Console

from decentral.errors import ConfigError
from decentral.report import Run, common_target, parse_target, read_runs, show, table
from decentral.report.note import Kind
from decentral.report.reading.modelled_time import timed
from decentral.report.tables.comparison import of_rows
from decentral.report.tables.latex import latex_table
from decentral.report.tables.notes import notes_on

pytestmark = pytest.mark.core

TO = {"grad_norm_sq": 1e-10}


def sentences(rows, to):
    return [note.parts for note in notes_on(rows, to) if note.kind in (Kind.MISS, Kind.OUTCOME)]


def trace(folder, values, gap=None):
    """In round k: 10 k gradients, 32 k bytes, a modelled time of 100 k, k/4 seconds, the k-th value."""
    gap = values if gap is None else gap
    pairs = enumerate(zip(values, gap, strict=True))
    rows = [f"{k},{10 * k},{32 * k},0,{100 * k},{k / 4},{v:g},0,{g:g}" for k, (v, g) in pairs]
    head = "round,gradients,wire_bytes,ideal_bits,modelled_seconds,seconds,grad_norm_sq,consensus,gap"
    (folder / "trace.csv").write_text("\n".join([head, *rows]) + "\n")
    return Run.read(folder)


def test_costs_are_those_of_the_first_row_at_the_target(write_run, tmp_path):
    (row,) = table([trace(write_run(tmp_path / "a"), [1, 1e-3, 1e-11, 1e-9, 1e-12])], TO)
    assert row.reached and not sentences([row], TO)
    costs = ("rounds", "gradients", "bytes_per_agent", "bytes_per_arc", "modelled", "seconds")
    assert [row.median(cost) for cost in costs] == [2, 20, 8, 4, 200, 0.5]
    assert (row.best, row.ratio) == (1e-12, 1)


def test_modelled_time_can_be_asked_for_another_machine(write_run, tmp_path):
    run = trace(write_run(tmp_path / "a", "LT-ADMM-CC"), [1, 1e-3, 1e-11])
    (row,) = table([timed(run, t_g=2, t_c=3)], TO)
    assert row.median("modelled") == 2 * 20 + 3 * 2 * 2


def test_all_metrics_of_a_target_must_be_reached_in_the_same_row(write_run, tmp_path):
    run = trace(write_run(tmp_path / "a"), [1, 0.1, 1, 0.1], gap=[1, 1, 0.1, 0.1])
    (row,) = table([run], {"gap": 0.1, "grad_norm_sq": 0.1})
    assert row.median("rounds") == 3


@pytest.mark.parametrize(
    ("values", "edit", "outcome"),
    [
        (np.full(50, 3.6e-5), {"exact": False, "status": "finished"}, "not reached in 49 rounds: best 3.6e-05"),
        (0.5 ** np.arange(20), {"status": "finished"}, "not reached in 19 rounds: best 1.9e-06"),
        ([1, 1e9], {"status": "diverged", "why": "agent 3, round 2"}, "diverged after 1 round: agent 3, round 2"),
        ([1, 0.5], {"status": "running"}, "still running, 1 round so far: best 0.5"),
        ([1, 0.5], {"status": "interrupted"}, "interrupted after 1 round: best 0.5"),
        (
            [1, 0.5],
            {"status": "target", "target": {"grad_norm_sq": 0.6}},
            "not reached: stopped after 1 round at its own target, grad_norm_sq ≤ 0.6",
        ),
        ([np.nan, np.nan], {"status": "finished"}, "grad_norm_sq was never finite"),
        ([], {"status": "running"}, "no round recorded"),
    ],
)
def test_the_outcome_says_why_not(write_run, tmp_path, values, edit, outcome):
    (row,) = table([trace(write_run(tmp_path / "a", edit={"floor_reason": "a bias"} | edit), values)], TO)
    assert sentences([row], TO) == [("LEAD:", outcome)]
    assert not row.reached and row.median("rounds") is row.median("seconds") is None


def test_a_run_that_failed_after_reaching_the_target_is_counted_with_a_note(write_run, tmp_path):
    failed = {"status": "failed", "why": "no space left on device"}
    rows = table([trace(write_run(tmp_path / "a", edit=failed), [1, 1e-11, 1e-12])], TO)
    note = "LEAD: reached the target, then crashed (no space left on device)"
    assert rows[0].median("rounds") == 1
    out = io.StringIO()
    show(rows, TO, Console(file=out, width=200))
    assert note in out.getvalue() and note in latex_table(of_rows(rows, TO))


def test_the_note_on_a_missed_target_names_the_graph(write_run, tmp_path):
    runs = []
    for graph, labels in {"ring": ("LEAD", "NIDS"), "star": ("LEAD", "D-PSGD"), "path": ("LEAD", "D-PSGD")}.items():
        for label in labels:
            folder = write_run(tmp_path / f"{graph}-{label}", label)
            (folder / "config.toml").write_text(
                (folder / "config.toml").read_text() + f'[graph]\ntopology = "{graph}"\n'
            )
            runs.append(Run.read(folder))
    runs.append(replace(runs[1], config=runs[1].config.replace("nids", "d-psgd"), record=runs[3].record))  # on the ring
    ((label, sentence),) = sentences(table(runs, TO), TO)
    assert label == "D-PSGD on star and path:" and sentence.startswith("not reached in 1,500 rounds")


def test_the_cheapest_comes_first_and_the_unreached_last(nine):
    runs = read_runs(nine)
    by_rounds = [row.group.method for row in table(runs)]
    assert by_rounds[:2] == ["LT-ADMM", "LT-ADMM-CC"] and set(by_rounds[-2:]) == {"D-PSGD", "CHOCO-SGD"}
    by_bytes = table(runs, sort="bytes")
    assert by_bytes[0].group.method == "LT-ADMM-CC" and by_bytes[0].ratio == 1
    lt_admm = next(row for row in by_bytes if row.group.label == "LT-ADMM")
    assert lt_admm.ratio == pytest.approx(984 * lt_admm.median("rounds") / by_bytes[0].median("bytes_per_arc"))
    reached = [row.median("bytes_per_arc") for row in by_bytes if row.reached]
    assert len(reached) == 7 and reached == sorted(reached)
    assert [row.best for row in by_bytes[-2:]] == sorted(row.best for row in by_bytes[-2:])


def test_the_target_is_the_runs_own_the_loosest_where_they_differ(write_run, tmp_path):
    runs = [
        Run.read(write_run(tmp_path / name, edit={"target": target}))
        for name, target in (("a", {"gap": 1e-3, "grad_norm_sq": 1e-8}), ("b", {"grad_norm_sq": 1e-6}))
    ]
    assert common_target(runs) == {"grad_norm_sq": 1e-6}
    runs[1].record["target"] = {"gap": 1e-4}
    assert common_target(runs) == {"gap": 1e-3}
    runs[0].record["target"] = runs[1].record["target"] = None
    assert common_target(runs) == TO


def test_without_a_target_it_is_what_all_runs_reach_of_what_they_recorded(write_run, tmp_path):
    runs = [Run.read(write_run(tmp_path / name, edit={"target": None})) for name in "ab"]
    for run, last in zip(runs, (0.013, 0.0421), strict=True):
        lost = np.full(run.rows, np.nan)
        run.trace.update(
            {"grad_norm_sq": lost, "gap": lost, "loss": lost, "error_rate": np.linspace(0.9, last, run.rows)}
        )
    assert common_target(runs) == {"error_rate": 0.05}
    runs[1].trace["loss"] = np.ones(runs[1].rows)  # the other has none
    assert common_target(runs) == {"error_rate": 0.05}
    runs[0].trace["loss"] = np.full(runs[0].rows, 3.0)
    assert common_target(runs) == {"loss": 3.0}
    runs[0].trace["grad_norm_sq"] = np.ones(runs[0].rows)
    assert common_target(runs) == TO


def test_invalid_arguments_get_an_error_message(nine):
    runs = read_runs(nine)
    with pytest.raises(ConfigError, match=r'unknown metric "grad_norm".*did you mean "grad_norm_sq"'):
        table(runs, {"grad_norm": 1.0})
    with pytest.raises(ConfigError, match=r'unknown sort "byte".*did you mean "bytes"'):
        table(runs, sort="byte")
    with pytest.raises(ConfigError, match="no run to compare"):
        table([])


def test_a_metric_that_only_one_run_recorded(write_run, tmp_path):
    runs = [Run.read(write_run(tmp_path / "a", "LEAD")), Run.read(write_run(tmp_path / "b", "NIDS"))]
    runs[0].trace["mine"] = runs[0].trace["gap"]
    assert sentences(table(runs, {"mine": 1e-3}), {"mine": 1e-3}) == [("NIDS:", "mine was not recorded")]


def test_targets_are_parsed():
    assert parse_target("grad_norm_sq=1e-10") == TO
    assert parse_target("gap=1e-3, consensus=2") == {"gap": 1e-3, "consensus": 2.0}
    for wrong in ("gap", "gap=", "gap=x", "=1", "gap=0", "gap=-1", "gap=nan", "gap=1,"):
        with pytest.raises(ConfigError, match="METRIC=LEVEL"):
            parse_target(wrong)


@pytest.mark.slow
def test_the_printed_table_is_whole_at_eighty_columns_and_says_why_not(nine):
    out = io.StringIO()
    show(table(read_runs(nine)), TO, Console(file=out, width=80))
    text = out.getvalue()
    assert "…" not in text and max(map(len, text.splitlines())) <= 80
    (line,) = [line for line in text.splitlines() if line.startswith(" LT-ADMM-CC")]
    assert line.split() == ["LT-ADMM-CC*", "154", "3,133,900", "88.1", "kB", "1", "313,698", "8.8e-11"]
    assert "not reached in 1,500 rounds" in " ".join(text.split()) and "floor" not in text
    show(table(read_runs(nine)), TO, Console(file=out, width=40))
    assert "…" not in out.getvalue()


def test_markup_in_a_label_is_text(write_run, tmp_path):
    out = io.StringIO()
    runs = [Run.read(write_run(tmp_path / "a", edit={"label": "[red]LEAD[/]"}))]
    show(table(runs), TO, Console(file=out, width=80))
    assert "[red]LEAD[/]" in out.getvalue()


def test_runs_that_lost_agents_say_how_many(write_run, tmp_path):
    loss = {"round": 5, "agents": [3], "ranks": [], "edges": 8}
    out = io.StringIO()
    show(table([Run.read(write_run(tmp_path / "a", edit={"lost": [loss]}))]), TO, Console(file=out, width=80))
    assert "LEAD: lost 1 agent, and continued" in out.getvalue()
