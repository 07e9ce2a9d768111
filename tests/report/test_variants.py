"""The report of a user's variant: how it differs from its parent, its grid over two factors, and its own objects."""

import re
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.colors import to_hex

import decentral
from decentral.algorithms import LEAD, LTADMMCC, NIDS, FedAvg, NoCommunication
from decentral.compressors import Quantize
from decentral.report import Run, groups, heat_map, read_runs, report
from decentral.report.drawing import grid_maps, heat_cells
from decentral.report.drawing.choice import caption_notes
from decentral.report.paragraph import paragraph
from decentral.report.tables.comparison import compared
from decentral.report.tables.differences import differing_values
from decentral.report.tables.tidy import by_run

pytestmark = pytest.mark.usefixtures("no_search")
BASE = {"graph": "ring:4", "problem": "quadratic", "rounds": 2}
TARGET = {"rounds": 300, "target": {"grad_norm_sq_worst": 1e-6}}


@dataclass(frozen=True)
class Idea(LTADMMCC):
    pass


@dataclass(frozen=True)
class Bolder(LTADMMCC):
    boost: float = 2.0

    def tuned(self, facts):
        return replace(super().tuned(facts), step_size=0.0123)


@dataclass(frozen=True)
class Coarse(Quantize):
    pass


def make(agents, seed):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(10 * agents + seed, 3))
    return X, np.sign(X[:, 0] + rng.normal(size=len(X))), np.arange(len(X)) % agents


def dual_size(state, hood):
    return (hood.total(state.z) ** 2).sum(axis=1)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ran(method, config=None, **keys):
    return Run.read(decentral.run(BASE | (config or {}) | {"algorithm": {"name": method, **keys}}).folder)


def studied(vary, seeds=1, **config):
    frame = decentral.run_study(BASE | config | {"study": {"seeds": seeds, "vary": vary}}, workers=1, quiet=True)
    return read_runs(frame.attrs["folder"])


def differing(*runs):
    return {key: list(values.values()) for key, values in differing_values(groups(runs)).items()}


def test_an_empty_subclass_has_its_own_row_and_no_differences():
    runs = [ran(method, {"published": True}) for method in (LTADMMCC, Idea)]
    assert [group.label for group in groups(runs)] == ["LT-ADMM-CC†", "Idea"] and not differing(*runs)


def test_the_form_that_published_has_set_is_shown():
    found = differing(ran(LTADMMCC, {"published": True}), ran(Idea))
    assert found["algorithm.form"] == ["A", "E"] and found["published"] == ["yes", "no"]


def test_own_keys_and_automatic_step_sizes_are_shown():
    runs = ran(LTADMMCC), ran(Bolder), ran(LEAD)
    found, step = differing(*runs), runs[0].record["parameters"]["step_size"]
    assert found["algorithm.step_size"] == [f"{step:.4g}", "0.0123", "-"] and found["algorithm.boost"] == [
        "-",
        "2",
        "-",
    ]
    assert "Boost: 2 for Bolder." in caption_notes(compared(runs))


@pytest.mark.parametrize(
    ("parent", "words"),
    [(FedAvg, "a server coordinates"), (NoCommunication, "not sent"), (NIDS, "Messages are uncompressed")],
)
def test_a_subclass_is_described_like_its_parent(parent, words):
    subclass = dataclass(frozen=True)(type("Mine", (parent,), {}))
    assert words in paragraph(compared(ran(subclass)))


def test_weights_are_named_only_for_the_methods_that_use_them():
    runs = ran(LTADMMCC), ran(Idea), ran(LEAD)
    assert not re.search("Metropolis|spectral gap", paragraph(compared(runs[:2])))
    assert "The mixing matrix of LEAD has Metropolis weights" in paragraph(compared(runs))


def test_the_frame_has_what_the_run_used():
    table = by_run(compared([ran(LTADMMCC, {"published": True}, compressor="quantize:8"), ran(Idea, form="C")]))
    assert table["chosen.relaxation"][0] is None and table["chosen.relaxation"][1] > 0
    assert table["chosen.edge_update"] == ["zero-sum", None] and table["restarts"] == [0, 0]


@pytest.mark.parametrize(
    ("first", "words"),
    [({"form": "A"}, "restarted with form=E"), ({"step_size": 9.0}, "restarted with other step sizes")],
)
def test_a_restart_is_counted_and_says_what_has_changed(first, words):
    run = ran(LTADMMCC)
    run = replace(run, record=run.record | {"attempts": [{"restart": 0, "parameters": first}, {"restart": 1}]})
    comparison = compared(run)
    assert by_run(comparison)["restarts"] == [1] and any(words in note.text for note in comparison.notes)


def test_a_heat_map_over_two_factors_has_the_cost_or_the_instability_of_each_cell():
    factors = {"algorithm.factors.dual_step": [1, 30], "algorithm.factors.step_size": [0.5, 1, 100]}
    runs = studied({"algorithm.name": [LTADMMCC, Idea], **factors}, published=True, **TARGET)
    *panels, _ = heat_map(runs).axes
    assert [panel.get_title() for panel in panels] == ["LT-ADMM-CC†", "Idea"]
    assert (panels[0].get_xlabel(), panels[0].get_ylabel()) == ("step size factor", "dual step factor")
    assert {run.status for run in runs} == {"target", "diverged"}
    for panel, method in zip(panels, ("LT-ADMM-CC", "Idea"), strict=True):
        across, down = (
            [float(tick.get_text()) for tick in ticks] for ticks in (panel.get_xticklabels(), panel.get_yticklabels())
        )
        cells = {
            (across[text.get_position()[0]], down[text.get_position()[1]]): text.get_text() for text in panel.texts
        }
        expected = {
            (run.settings["algorithm.factors.step_size"], run.settings["algorithm.factors.dual_step"]): (
                "unstable" if run.status == "diverged" else str(run.rounds)
            )
            for run in runs
            if run.label == method
        }
        red = [patch for patch in panel.patches if to_hex(patch.get_facecolor()) == heat_cells.MISS_COLORS["unstable"]]
        assert cells == expected and len(red) == list(expected.values()).count("unstable")
    comparison = compared(runs)
    assert "Idea (dual_step×1, step_size×0.5)" in [row.group.label for row in comparison.rows]
    assert not comparison.differences.lines and any("Idea in 4 of 6 settings" in note.text for note in comparison.notes)
    along_a_diagonal = [row for row in comparison.rows if tuple(row.group.own.values()) in ((1, 1), (30, 100))]
    assert len(along_a_diagonal) == 4 and not grid_maps.grids_of(along_a_diagonal)


@pytest.mark.usefixtures("blank_figures")
def test_a_study_of_objects_has_medians_under_their_names():
    config = {"data": make, "problem": "logistic", "graph": {"topology": "ring", "agents": 3}, "published": True}
    config |= {"algorithm": {"name": Idea, "compressor": Coarse}, "target": {"grad_norm_sq_worst": 1e-3}, "rounds": 300}
    runs = studied({"graph.agents": [3, 4]}, seeds=3, record={"metrics": [dual_size, "compression_error"]}, **config)
    comparison = compared(runs)
    assert [(row.group.label, row.reached) for row in comparison.rows] == [
        ("Idea (agents=3)", 3),
        ("Idea (agents=4)", 3),
    ]
    folder = report(runs, "paper", width="column").parent
    assert {"agents", "compression_error", "metric-dual_size"} <= {path.stem for path in folder.glob("*.pdf")}
    text = Path("paper/setup.tex").read_text()
    assert "The data set is make (30 to 42 training" in text and "compressed by Coarse" in text


def test_two_functions_of_one_name_stay_apart():
    def source(shift):
        def make(agents, seed):
            X = np.arange(24.0).reshape(12, 2) + shift
            return X, np.sign(np.cos(X[:, 0]))

        return make

    runs = [ran(NIDS, {"data": data, "problem": "logistic"}) for data in (source(0), source(1), make)]
    assert len({group.label for group in groups(runs)}) == 3
    of_two_names = groups([runs[0], ran(NIDS, {"data": "breast-cancer", "problem": "logistic"})])
    assert of_two_names[0].own["data.name"] == "make"
