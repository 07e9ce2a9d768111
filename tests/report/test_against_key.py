"""A figure can have any varied number on its axis."""

from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

import decentral
from decentral.errors import ConfigError
from decentral.report import draw, read_runs, report

LOSSES = [0, 0.001, 0.01, 0.3]
KEYS = {"graph": "ring:4", "problem": "quadratic", "rounds": 30, "record": {"metrics": ["gap"]}}


def studied(folder, vary, seeds=1, **keys):
    config = KEYS | keys | {"out": str(folder), "study": {"seeds": seeds, "vary": vary}}
    return read_runs(decentral.run_study(config, workers=1, quiet=True).attrs["folder"])


@pytest.fixture(scope="module")
def lossy(tmp_path_factory):
    """Two methods without a target, at a loss of 0 and at others that span decades."""
    vary = {"algorithm.name": ["d-psgd", "atc-tracking"], "network.loss": LOSSES}
    return studied(tmp_path_factory.mktemp("lossy"), vary, seeds=3, algorithm={"step_size": 0.02})


@pytest.fixture(scope="module")
def steps(tmp_path_factory):
    """One method on two graphs. Its longest step diverges."""
    vary = {"algorithm.step_size": [0.01, 0.02, 0.04, 50.0], "graph": ["ring:4", "star:4"]}
    return studied(tmp_path_factory.mktemp("steps"), vary, algorithm="nids", rounds=2000, target={"gap": 1e-3})


def curves(panel):
    return {line.get_label(): line.get_xydata() for line in panel.lines if not line.get_label().startswith("_")}


def drawn(figure, runs, panels=1, **options):
    axes = Figure().subplots(1, panels, squeeze=False)[0]
    return *axes, " ".join(draw(figure, runs, axes, **options))


def matching(runs, **settings):
    return [run for run in runs if all(run.settings.get(key, 0) == value for key, value in settings.items())]


@pytest.mark.parametrize(("at", "row"), [(None, 30), ("rounds=10", 10)])
def test_each_method_has_a_curve_of_its_median_errors(lossy, at, row):
    panel, notes = drawn("gap:network.loss", lossy, at=at)
    assert len(curves(panel)) == 2 and "medians of 3 seeds" in notes
    for name, points in zip(["d-psgd", "atc-tracking"], curves(panel).values(), strict=True):
        seeds = [matching(lossy, **{"algorithm.name": name, "network.loss": loss}) for loss in LOSSES]
        assert points[:, 0].tolist() == LOSSES
        assert points[:, 1] == pytest.approx([np.median([run.trace["gap"][row] for run in same]) for same in seeds])


@pytest.mark.parametrize(("xscale", "ticks"), [(None, ["0", "0.001", "0.01", "0.3"]), ("linear", ["0", "0.3"])])
def test_zero_has_its_place_beside_values_that_span_decades(lossy, xscale, ticks):
    panel, _ = drawn("gap:network.loss", lossy, xscale=xscale)
    assert [label.get_text() for label in panel.get_xticklabels()] == ticks
    assert panel.get_xlim()[0] < 0 and panel.get_xlim()[1] > 0.3


def test_a_cost_has_a_panel_for_each_graph_and_names_what_diverged(steps):
    ring, star, notes = drawn("rounds:algorithm.step_size", steps, panels=2)
    assert (ring.get_title(), star.get_title()) == ("ring", "star") and ring.get_xscale() == "log"
    (points,) = curves(ring).values()
    on_ring = sorted(matching(steps, **{"graph.topology": "ring"}), key=lambda run: run.settings["algorithm.step_size"])
    assert points[:3, 1].tolist() == [run.rounds for run in on_ring[:3]]
    assert np.isnan(points[3, 1]) and "(diverged)" in notes


def test_a_metric_of_runs_with_a_target_is_read_at_their_end(steps):
    ring, star, notes = drawn("gap:algorithm.step_size", steps, panels=2)
    (points,) = curves(ring).values()
    assert (
        (points[:3, 1] <= 1e-3).all() and np.isnan(points[3, 1]) and ring.get_ylim() == pytest.approx(star.get_ylim())
    )
    assert "ended there" in notes and "(diverged)" in notes


@pytest.mark.parametrize(("least", "scale"), [(1e-30, "log"), (0.0, "symlog"), (-1e-17, "symlog"), (-0.5, "linear")])
def test_an_error_of_about_zero_keeps_the_axis_logarithmic(lossy, least, scale):
    runs = read_runs(lossy[0].folder.parent)
    for run in runs:
        run.trace["gap"][-1] = run.settings.get("network.loss") or least
    panel, _ = drawn("gap:network.loss", runs)
    assert panel.get_yscale() == scale and panel.get_ylim()[0] < least


def changed(runs, key, values):
    """Return fresh copies of these runs, as if each loss of `LOSSES` had come with a value of another key."""
    copies = read_runs(runs[0].folder.parent)
    for run in copies:
        run.settings[key] = values[LOSSES.index(run.settings.get("network.loss", 0))]
    return copies


def test_ranges_are_spaced_evenly_and_a_key_that_follows_splits_no_curve(lossy):
    panel, notes = drawn("gap:network.delay", changed(lossy, "network.delay", [0, [0, 8], 2, [0, 2]]))
    assert [label.get_text() for label in panel.get_xticklabels()] == ["0", "0/2", "2", "0/8"]
    assert [points[:, 0].tolist() for points in curves(panel).values()] == [[0, 1, 2, 3]] * 2
    assert "also differ in network.loss" in notes


def test_a_method_that_lacks_the_key_is_named(tmp_path):
    methods = [{"name": "lead", "compressor": f"quantize:{bits}"} for bits in (2, 4, 8)] + [{"name": "nids"}]
    runs = [
        decentral.run(KEYS | {"algorithm": method, "rounds": 2, "step_size": 0.02, "out": tmp_path})
        for method in methods
    ]
    panel, notes = drawn("gap:algorithm.compressor.bits", runs)
    assert curves(panel)["LEAD"][:, 0].tolist() == [2, 4, 8] and panel.get_xscale() == "linear"
    assert "NIDS (no number for this key)" in notes


def test_the_command_and_a_report_for_a_paper_write_the_figure(command, lossy, tmp_path):
    result = command("report", lossy[0].folder.parent, "--figure", "gap:network.loss", "--out", tmp_path / "page")
    assert result.status == 0 and (tmp_path / "page" / "gap-network-loss.png").exists()
    report(lossy, tmp_path / "paper", figure="gap:network.loss", width="column")
    assert "after 30 rounds, against the network loss" in Path(tmp_path, "paper", "gap-network-loss.tex").read_text()


@pytest.mark.parametrize(
    ("figure", "message"),
    [
        ("gap:network.los", 'did you mean "network.loss"'),
        ("gap:algorithm.name", "not a number that these runs vary.*they vary network.loss"),
        ("gab:network.loss", 'did you mean "gap"'),
        ("gap:loss", "needs its full name"),
        ("rounds:network.loss", "give one with --to"),
    ],
)
def test_a_wrong_choice_is_refused(lossy, figure, message):
    with pytest.raises(ConfigError, match=message):
        drawn(figure, lossy)
