"""Many runs are one tidy table, repeats over seeds are one row and one curve, and 600 fit a page."""

import csv
import io
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

import decentral
from decentral.errors import ConfigError
from decentral.logs import byte_text
from decentral.report import Group, Row, Run, groups, read_runs, report, show, summary, table
from decentral.report.drawing import cost_plots
from decentral.report.drawing.choice import at_their_best
from decentral.report.drawing.figures import Picture, looks_of
from decentral.report.drawing.plots import convergence, pictures
from decentral.report.html import page_of
from decentral.report.tables.comparison import compared, of_rows
from decentral.report.tables.differences import uneven
from decentral.report.tables.latex import latex_table
from decentral.report.tables.recorded import recorded_notes
from decentral.report.tables.tidy import by_run, to_csv

SEEDS = (1, 2, 3)


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> list[Run]:
    """Two methods on two graphs with three seeds each, really run."""
    out = str(tmp_path_factory.mktemp("study"))
    lead = {"name": "lead", "compressor": "quantize", "step_size": 0.5, "mixing_step": 1.0}
    for algorithm in (lead, {"name": "nids", "step_size": 0.6, "mixing_step": 1.0}):
        for graph in ("ring:6", "complete:6"):
            for seed in SEEDS:
                keys = {"problem": "quadratic", "rounds": 60, "target": {"gap": 1e-3}, "out": out}
                decentral.run(decentral.configure(algorithm=algorithm, graph=graph, seed=seed, **keys))
    return read_runs(out)


def test_the_tidy_table_has_what_varied_and_what_it_cost(study: list[Run]) -> None:
    columns = by_run(compared(study))
    # not the step, which follows from the method
    assert list(columns)[:4] == ["method", "seed", "graph.topology", "status"]
    assert {len(column) for column in columns.values()} == {12}
    for k, run in enumerate(study):
        row = {name: column[k] for name, column in columns.items()}
        assert row["reached"] and row["why"] is None and row["rounds"] == run.rounds
        assert row["bytes_per_agent"] == pytest.approx(row["bytes_per_arc"] * 2 * row["edges"] / row["agents"])
    (first, *_) = csv.DictReader(io.StringIO(to_csv(columns)))
    assert float(first["seconds"]) == columns["seconds"][0] and first["why"] == ""
    never = by_run(compared(study, {"gap": 1e-300}))
    assert set(never["rounds"]) == {None} and never["why"][0] is not None


def test_the_tidy_table_has_the_values_of_what_was_on_auto(study: list[Run]) -> None:
    columns = by_run(compared(study))
    assert "chosen.step_size" not in columns
    assert columns["chosen.reference_step"] == [
        run.fact("parameters", "reference_step") if run.label == "LEAD" else None for run in study
    ]


def test_tables_have_the_spectral_gap_and_how_far_a_miss_came(
    study: list[Run], capsys: pytest.CaptureFixture[str]
) -> None:
    never = {"gap": 1e-300}
    show(rows := table(study, never), never)
    assert "spectral gap 0.33" in capsys.readouterr().out
    assert f" & {rows[0].best:.1e} " in latex_table(of_rows(rows, never), methods="rows", width="page")
    assert "& best" not in latex_table(of_rows(table(study), {"gap": 1e-3}))
    mixed = [replace(row, group=replace(row.group, place={"graph.agents": k % 2})) for k, row in enumerate(rows)]
    mixed.sort(key=lambda row: row.group.where)  # two graphs below each heading
    show(mixed, never)
    assert "spectral gap" not in capsys.readouterr().out + latex_table(of_rows(mixed, never))


def test_the_axis_of_gaps_names_the_weights_that_all_runs_share(study: list[Run]) -> None:
    rings = [
        replace(run, config=run.config.replace('"ring"', '"path"'))
        for run in study
        if run.settings["graph.topology"] == "ring"
    ]
    drawn = {picture.name: picture.figure for picture in pictures([*study, *rings])}
    assert "properties" not in drawn  # it would show the same
    assert drawn["gap"].axes[1].get_xlabel() == "spectral gap (weights: metropolis)"


def test_results_are_a_frame(study: list[Run]) -> None:
    frame = decentral.results(Path(study[0].folder).parent)
    assert len(frame) == len(study) and frame.groupby("method")["rounds"].median().notna().any()


def test_without_pandas_the_error_says_what_to_do(study: list[Run], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigError, match=r"pip install pandas.*study\.csv"):
        decentral.results(Path(study[0].folder).parent)


def test_seeds_are_one_group_with_median_and_quartiles(study: list[Run]) -> None:
    found = groups(study)
    labels = {(label, where) for where in ("ring", "complete") for label in ("LEAD", "NIDS")}
    assert len(found) == 4 and {(group.label, group.where) for group in found} == labels
    for row in table(study):
        rounds = [run.rounds for run in row.group.runs]
        assert row.spread["rounds"] == pytest.approx(np.quantile(rounds, (0.25, 0.5, 0.75)))
        assert row.group.middle.rounds == np.median(rounds)
        assert row.group.quartiles("gap")[1, 0] == pytest.approx(
            np.median([run.trace["gap"][0] for run in row.group.runs])
        )


def test_the_figure_of_costs_says_what_it_shows_and_who_missed_the_target(study: list[Run]) -> None:
    def drawn(runs: list[Run], to: dict[str, float]) -> Figure:
        found = cost_plots.figure(table(runs, to), looks_of(groups(runs)), to)
        assert found is not None
        return found

    runs = []
    for run in study:  # on the ring one seed of LEAD ends early, on the complete graph all of NIDS do
        early = run.label == "LEAD" and run.fact("graph", "name") == "ring:6" and run.settings["seed"] == SEEDS[0]
        early |= run.label == "NIDS" and run.fact("graph", "name") == "complete:6"
        runs.append(
            Run(
                run.folder,
                run.config,
                run.record,
                {key: column[: 2 if early else None] for key, column in run.trace.items()},
            )
        )
    figure = drawn(runs, {"gap": 1e-3})
    said = cost_plots.caption(table(runs, {"gap": 1e-3}))
    assert "10^{\N{MINUS SIGN}3}" in figure.get_suptitle() and "3 seeds" in said and "open if a run missed" in said
    rows = {(row.group.label, row.group.where): row for row in table(runs, {"gap": 1e-3})}
    graphs = [label.get_text().split("\n")[0] for label in figure.axes[1].get_xticklabels()]
    for panel, cost in zip(figure.axes, ("bytes_per_agent", "rounds"), strict=True):
        colors = {line.get_color(): line.get_label() for line in panel.lines if line.zorder == 3}
        points = {
            (colors[line.get_color()], graphs[round(line.get_xdata()[0])]): (line.get_ydata()[0], line.get_markerfacecolor() == "white")
            for line in panel.lines if line.zorder == 3
        }  # fmt: skip
        assert points == {
            ("LEAD", "ring"): (rows["LEAD", "ring"].median(cost), True),
            ("LEAD", "complete"): (rows["LEAD", "complete"].median(cost), False),
            ("NIDS", "ring"): (rows["NIDS", "ring"].median(cost), False),
            ("NIDS", "complete"): (rows["NIDS", "complete"].lower_bound(cost), True),
        }
    single = table([run for run in study if run.settings["seed"] == SEEDS[0]], {"gap": 1e-2})
    assert cost_plots.caption(single) == "Each point is one run."


@pytest.mark.core
def test_rounds_over_the_gap_of_many_graphs() -> None:
    rows = []
    for k, gap in enumerate(np.geomspace(1e-4, 0.09, 30)):
        for label, needed in ("A", round(300 / gap)), ("B", round(5000 / gap**0.5)):
            run = Run(Path(label), "", {"status": "finished", "graph": {"gap": float(gap)}}, {})
            group = Group(label, label, {}, {"graph.topology": f"g{k}"}, (run,), (0,))
            rows.append(Row(group, ({"rounds": needed, "bytes_per_agent": needed},), None))
    looks = looks_of([row.group for row in rows])
    figure = cost_plots.over_gap(rows, looks, {"gap": 1e-3})
    assert figure is not None
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["A", "B"]
    assert cost_plots.over_gap(rows[:40], looks, {"gap": 1e-3}) is None


def fabricate(rounds: dict[str, list[int | None]]) -> list[Row]:
    """Return rows of methods that need these rounds with each seed, at ten bytes per round. None is a missed target."""
    return [
        Row(
            Group(label, label, {}, {}, tuple(Run(Path(label), "", {"status": "finished"}, {}) for _ in needed), tuple(range(len(needed)))),
            tuple({"rounds": k, "gradients": 1 + 500 // k, "bytes_per_agent": 10 * k} if k else {} for k in needed), None,
        )
        for label, needed in rounds.items()
    ]  # fmt: skip


def test_the_summary_compares_the_medians() -> None:
    rows = fabricate({"A": [10, 20, 30], "B": [30, 50, 60]})
    expected = "A needs the fewest bytes and rounds. B needs 2.5 times as many bytes. B needs the fewest gradients."
    assert summary(rows) == expected
    assert summary(rows, first="gradients").startswith("B needs the fewest gradients. A needs 2.4 times")
    (row,) = fabricate({"C": [1, None, None]})
    assert row.reached == 1 and row.spread["rounds"] == (None, None, None)
    assert "do not decide between A and B" in summary(fabricate({"A": [10], "B": [None]}))  # B has recorded nothing.


def test_a_method_of_ones_own_is_held_against_the_best() -> None:
    rows = fabricate({"A": [10], "B": [26], "Mine": [40]})
    assert "Mine needs 4 times" not in summary(rows)
    rows[2].group.runs[0].record["files"] = {"algorithm": "12345678"}
    assert "Mine needs 4 times as many bytes" in summary(rows)


def test_the_table_and_the_summary_have_the_same_ratio(study: list[Run]) -> None:
    first, second, *_ = table([run for run in study if run.settings["graph.topology"] == "ring"])
    least, most = sorted([first, second], key=lambda row: row.ratio or np.inf)
    assert least.ratio == 1 and most.ratio is not None
    said = f"{most.group.label} needs {most.ratio:.2g} times as many bytes"
    assert said in summary([first, second])


def test_a_method_whose_file_has_changed_is_another_curve(tmp_path: Path) -> None:
    own = tmp_path / "mine.py"
    keys = {
        "algorithm": {"name": f"{own}:Mine", "step_size": 0.1},
        "problem": "quadratic",
        "graph": "ring:3",
        "rounds": 5,
    }
    for line in ("", "# another\n"):
        own.write_text(f"from decentral.algorithms.exact_diffusion import NIDS\n{line}class Mine(NIDS): pass\n")
        for seed in SEEDS:
            decentral.run(decentral.configure(**keys, seed=seed, out=str(tmp_path / "runs")))
    assert [len(group.runs) for group in groups(read_runs(tmp_path / "runs"))] == [3, 3]


def test_runs_that_failed_before_their_first_round_have_a_row_and_no_panel(study: list[Run]) -> None:
    failed = [
        Run(run.folder / "failed", run.config.replace('"ring"', '"hypercube"'), {"label": run.label, "status": "failed"},
            {name: np.empty(0) for name in run.trace})
        for run in study if '"ring"' in run.config
    ]  # fmt: skip
    rows = table([*study, *failed])
    assert [row.group.where for row in rows if not row.reached] == ["hypercube"] * 2
    assert summary(rows) == summary(table(study)) != ""
    shown = [panel.get_title() for panel in convergence(groups([*study, *failed])).axes]
    assert sorted(shown) == ["complete", "ring"]
    assert "hypercube" in page_of(compared([*study, *failed], {"gap": 1e-3}), [])


def test_a_page_of_600_runs_is_small(study: list[Run]) -> None:
    runs = []
    for k in range(600):  # none is a repetition of another
        like = study[k % len(study)]
        trace = {
            name: np.interp(np.linspace(0, 1, 2000), np.linspace(0, 1, like.rows), column)
            for name, column in like.trace.items()
        }
        runs.append(
            Run(like.folder / str(k), like.config.replace("mu = 0.1", f"mu = {0.1 + 0.001 * k}"), like.record, trace)
        )
    text = page_of(compared(runs, {"gap": 1e-3}), [])
    assert len(groups(runs)) == 600 and len(text) < 3e6


def test_a_run_that_diverges_after_the_target_gets_a_note(study: list[Run]) -> None:
    later = [
        replace(run, record=run.record | {"status": "diverged"} if run is study[0] else run.record) for run in study
    ]
    (said,) = [note for note in recorded_notes(table(later), {"gap": 1e-3}) if "then diverged" in note.finding]
    assert said.who == f"{study[0].label} on ring (1 of 3 runs):"


def test_an_error_that_grows_again_is_no_floor(study: list[Run]) -> None:
    falls, grows = np.geomspace(1, 1e-6, 30), np.geomspace(1e-6, 1, 70)
    trace = {name: np.arange(100.0) for name in study[0].trace} | {"gap": np.concatenate([falls, grows])}
    rows = [
        replace(
            study[0],
            record=study[0].record | {"status": "finished", "exact": False, "floor_reason": "a bias"},
            trace=trace,
        )
    ]
    missed, left = (str(recorded_notes(table(rows, to), to)) for to in ({"gap": 1e-9}, {"gap": 1e-5}))
    assert "not reached in 99 rounds: best 1e-06" in missed and "bias" not in missed and "left it again" in left


def test_tuned_steps_are_compared_for_their_own_target_with_tuned_ones(study: list[Run]) -> None:
    own = study[0].record["target"]
    tuned = [
        replace(
            run,
            config=run.config.replace("step_size = 0.", "step_size = 0.1"),
            record=run.record | {"name": f"{run.name}-tuned"},
        )
        for run in study
    ]
    rows = table([*study, *tuned], own)
    assert "Step sizes were tuned" not in summary(rows, own)
    assert summary(rows, {"gap": 1e-2}).endswith("Step sizes were tuned for gap ≤ 0.001.")


@pytest.mark.core
def test_a_few_graphs_stand_at_their_spectral_gap() -> None:
    """With their names above; two of the same gap share a tick."""
    rows = []
    for name, gap, rounds in (("torus", 0.4, 20), ("ring", 0.05, 90), ("hypercube", 0.4, 22), ("star", 0.1, 0)):
        run = Run(Path(name), "", {"status": "finished", "graph": {"gap": gap}}, {"round": np.arange(501)})
        group = Group("LEAD", "LEAD", {}, {"graph.topology": name}, (run,), (0,))
        rows.append(Row(group, ({"rounds": rounds, "bytes_per_agent": 8 * rounds} if rounds else {},), 1.0))
    figure = cost_plots.along_gap(rows, {"LEAD": {}}, {"gap": 1e-3})
    upper, lower = figure.axes
    points = [tuple(line.get_xydata()[0]) for line in lower.lines if line.get_marker() != "None"]
    assert points == [(0.05, 90), (0.4, 22), (0.4, 20)]  # The star has no recorded cost.
    assert all(len(set(line.get_xdata())) <= 1 for line in (*upper.lines, *lower.lines))  # none joins two graphs
    assert [text.get_text() for text in upper.child_axes[0].get_xticklabels()] == ["ring", "star", "hypercube, torus"]
    assert "within 500 rounds" in figure.get_suptitle()
    assert cost_plots.along_gap(rows[:2], {"LEAD": {}}, {"gap": 1e-3}) is None


def made_up(name: str, method: str, rounds: tuple[int, ...]) -> Row:
    """A row with a run for each of the rounds; 0: it missed the target."""
    runs = tuple(Run(Path(name), "", {"status": "finished", "name": name}, {"round": np.arange(9)}) for _ in rounds)
    costs = tuple(dict.fromkeys(("rounds", "gradients", "bytes_per_agent"), k) if k else {} for k in rounds)
    return Row(Group(method, name, {}, {}, runs, tuple(range(len(rounds)))), costs, 1.0)


def test_a_method_has_the_same_color_in_every_figure() -> None:
    one, two = (
        looks_of([made_up(name, name, (1,)).group for name in names])
        for names in (["LEAD", "NIDS"], ["A", "B", "NIDS", "LEAD"])
    )
    assert all(one[name][key] == two[name][key] for name in one for key in ("color", "marker"))
    assert len({look["color"] for look in two.values()}) == 4


def test_agents_that_disagree_at_the_target_get_a_note(tmp_path: Path) -> None:
    def said(graph: str, **more: float) -> str:
        keys = {"problem": "quadratic", "rounds": 200, "target": {"grad_norm_sq": 1e-2, **more}, "out": str(tmp_path)}
        run = Run.read(decentral.run(decentral.configure(algorithm="atc", step_size=0.2, graph=graph, **keys)).folder)
        to = run.record["target"]
        return " ".join([*(note.finding for note in recorded_notes(table([run]), to)), *uneven(groups([run]))])

    assert "only the mean model met the target" in said("ring:16") and not said("complete:16")
    assert "consensus ends at" in said("ring:16", consensus=1e-9)  # the metric that has missed its level


def test_a_compressor_without_bits_has_none_in_its_label(tmp_path: Path) -> None:
    keys = {"algorithm": "lead", "graph": "ring:4", "problem": "quadratic", "rounds": 2, "out": str(tmp_path)}
    for compressor in ("identity", "quantize:4", "quantize:8"):
        decentral.run(decentral.configure(compressor=compressor, mixing_step=1.0, **keys))
    assert "LEAD (identity)" in [group.label for group in groups(read_runs(tmp_path))]


def test_the_page_tells_of_each_problem_by_itself(study: list[Run]) -> None:
    other = study[0].record | {
        "problem": {"name": "logistic", "d": 7},
        "graph": study[0].record["graph"] | {"agents": 4},
    }
    text = page_of(compared([replace(study[0], record=other), *study[1:]], {"gap": 1e-3}), [])
    assert "The problem is logistic (7 parameters) or " in text and "(4 to 6 agents, " in text


def test_files_of_figures_may_leave_their_titles_to_a_caption(
    study: list[Run], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    figure = Figure()
    figure.suptitle("a title")
    monkeypatch.setattr("decentral.report.drawing.plots.pictures", lambda *_: [Picture("gap", figure, "")])
    for titles in (True, False):
        report(study, tmp_path, formats=["svg"], titles=titles)
        assert ("a title" in (tmp_path / "gap.svg").read_text()) == titles


def test_the_summary_names_the_best_row_for_each_cost() -> None:
    rows = [
        replace(made_up(name, name[0], (1,)), costs=({"rounds": 10, "gradients": gradients, "bytes_per_agent": sent},))
        for name, gradients, sent in (("A4", 300, 10), ("A8", 200, 20), ("B", 100, 40))
    ]
    assert summary(rows).startswith("A4 needs the fewest bytes.")
    assert summary(rows).endswith("A4, A8 and B tie for the fewest rounds. B needs the fewest gradients.")


@pytest.mark.core
def test_the_axis_names_the_key_that_varies() -> None:
    rows = [made_up(f"A ({bits})", "A", (100 // bits,)) for bits in (2, 4)]
    rows = [
        replace(row, group=replace(row.group, own={"algorithm.compressor.bits": 2 + 2 * k}))
        for k, row in enumerate(rows)
    ]
    assert (
        cost_plots.figure(rows, looks_of([row.group for row in rows]), {"gap": 1e-3}).axes[1].get_xlabel()
        == "compressor bits"
    )


def test_studies_with_the_same_settings_are_both_drawn() -> None:
    row = made_up("A", "A", (10,))
    rows = [
        replace(row, group=replace(row.group, label=f"A ({n}, {folder})", own={"graph.agents": n}, folder=Path(folder)))
        for folder in ("before", "after") for n in (4, 8)
    ]  # fmt: skip
    figure = cost_plots.figure(rows, looks_of([row.group for row in rows]), {"gap": 1e-3})
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["A (before)", "A (after)"]


@pytest.mark.core
def test_the_expected_rate_falls_on_a_logarithmic_axis_too(study: list[Run]) -> None:
    """A line with only two points, the first at round 0, would be horizontal on such an axis."""
    with_forecast = [replace(run, record=run.record | {"expected_rounds": 200.0}) for run in study]
    figure = convergence(groups(with_forecast), to={"grad_norm_sq": 1e-8})
    dashed = [
        line
        for line in figure.axes[0].lines
        if line.get_linewidth() == 0.7 and line.get_alpha() and len(line.get_xdata())
    ]
    for line in dashed:
        x, y = line.get_data()
        assert 1 < x[50] < x[-1] / 3 and y[50] == pytest.approx(y[0] * 1e-10 ** (x[50] / x[-1]))
    assert dashed


def test_two_settings_are_rows_and_columns(study: list[Run]) -> None:
    names = ("ring", "torus", "star", "path")
    together = [
        replace(groups(study)[0], place={"graph.topology": name, "graph.agents": n}) for name in names for n in (16, 64)
    ]
    assert [panel.get_title() for panel in convergence(together).axes] == [
        f"{name}, {n} agents" for n in (16, 64) for name in names
    ]


def test_the_size_of_a_compressor_is_named_where_compressors_vary(write_run, tmp_path: Path) -> None:
    write_run(tmp_path / "a")
    config = write_run(tmp_path / "b") / "config.toml"
    config.write_text(config.read_text().replace('"quantize"\nbits = 8', '"top-k"\nk = 3'))
    runs = read_runs(tmp_path)
    assert [group.label for group in groups(runs)] == ["LEAD (quantize, bits=8)", "LEAD (top-k, k=3)"]
    assert by_run(compared(runs))["algorithm.compressor.k"] == [None, 3]


@pytest.mark.core
def test_a_curve_says_how_many_seeds_reached_the_target(write_run, tmp_path: Path) -> None:
    for seed, rounds in enumerate((1500, 1500, 50)):
        config = write_run(tmp_path / str(seed), rounds=rounds) / "config.toml"
        config.write_text(f'seed = {seed}\n[algorithm]\nname = "lead"\n')
    overview = pictures(read_runs(tmp_path), {"grad_norm_sq": 1e-10})[0].figure
    assert [text.get_text() for text in overview.legends[0].get_texts()] == ["LEAD (2/3)", "target $10^{-10}$"]


@pytest.mark.parametrize(
    "tuned, drawn", [([20, 20, 20], ["B-tuned"]), ([40, 40, 40], ["B"]), ([20, 20, None], ["B-tuned", "B"])]
)
def test_figures_have_the_steps_that_count_at_their_best(tuned: list[int | None], drawn: list[str]) -> None:
    rows = fabricate({"A-tuned": [10, 10, 10], "B-tuned": tuned, "B": [30, 30, 30]})
    rows = [replace(row, group=replace(row.group, method=row.group.label[0])) for row in rows]
    rows = [
        replace(row, costs=tuple(spent and spent | {"gradients": spent["rounds"]} for spent in row.costs))
        for row in rows
    ]
    assert [row.group.label for row in at_their_best(rows)] == ["A-tuned", *drawn]
    fewer = tuple(spent and spent | {"gradients": 1} for spent in rows[1].costs)
    assert "B-tuned" in [row.group.label for row in at_their_best([rows[0], replace(rows[1], costs=fewer), rows[2]])]


def test_quartiles_have_the_unit_of_their_median() -> None:
    assert byte_text(993e3, 1.1e6, like=1.02e6) == "0.993–1.1 MB"
