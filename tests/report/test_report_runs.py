"""Run folders are found and read, including incomplete ones."""

import json

import numpy as np
import pytest

import decentral
from decentral.errors import BEGAN_AGAIN, ConfigError
from decentral.report import Run, groups, read_runs, report
from decentral.report.drawing import plots
from decentral.report.reading.modelled_time import Network, in_words, timed
from decentral.report.reading.targets import first_row

pytestmark = pytest.mark.core


def labels(runs):
    return [group.label for group in groups(runs)]


def write_trace(folder, text):
    (folder / "trace.csv").write_text(text)
    return folder


def test_a_run_is_read(write_run, tmp_path):
    run = Run.read(write_run(tmp_path / "a", "LT-ADMM-CC"))
    assert (run.label, run.status, run.rounds) == ("LT-ADMM-CC", "target", run.rows - 1)
    assert run.trace["grad_norm_sq"][-1] <= 1e-10 < run.trace["grad_norm_sq"][-2]
    np.testing.assert_array_equal(run.along("bytes_per_arc"), run.trace["round"] * 286)
    np.testing.assert_array_equal(run.along("bytes_per_agent"), run.trace["round"] * 572)
    assert run.fact("graph", "nothing", "below", default=3) == 3
    assert 'name = "lt-admm-cc"' in run.config


def test_a_line_that_is_still_being_written_is_left_out(write_run, tmp_path):
    folder = write_run(tmp_path / "a")
    whole = Run.read(folder)
    text = (folder / "trace.csv").read_text()
    for cut in (1, 3, 40):
        run = Run.read(write_trace(folder, text[:-cut]))
        assert run.rows == whole.rows - 1
        np.testing.assert_array_equal(run.trace["seconds"], whole.trace["seconds"][:-1])


@pytest.mark.parametrize("text", ["", "round,gradi", "round,gradients,grad_norm_sq\n"])
def test_a_run_that_has_recorded_nothing_is_read(write_run, tmp_path, text):
    run = Run.read(write_trace(write_run(tmp_path / "a", edit={"status": "running"}), text))
    assert (run.rows, run.rounds, run.status) == (0, 0, "running")


def test_columns_of_other_people_are_kept_and_text_in_them_is_no_error(write_run, tmp_path):
    text = "round,grad_norm_sq,mine,word\n0,1,7,a\n1,,8,b\n"
    run = Run.read(write_trace(write_run(tmp_path / "a"), text))
    assert set(run.trace) == {"round", "grad_norm_sq", "mine"}
    np.testing.assert_array_equal(run.trace["mine"], [7, 8])
    np.testing.assert_array_equal(run.trace["grad_norm_sq"], [1, np.nan])


@pytest.mark.parametrize(
    ("file", "text", "says"),
    [
        ("trace.csv", "round,gap\n0,1\n1\n2,1\n", "row 2: 1 cells under 2 headings"),
        ("trace.csv", "round,gap\n0,one\n", "column gap"),
        ("trace.csv", "gap\n1\n", 'no column "round"'),
        ("run.json", "{", "cannot be read"),
        ("run.json", "[]", "not a JSON object"),
    ],
)
def test_a_damaged_file_is_named(write_run, tmp_path, file, text, says):
    folder = write_run(tmp_path / "a")
    (folder / file).write_text(text)
    with pytest.raises(ConfigError, match=says) as caught:
        Run.read(folder)
    assert str(folder) in str(caught.value)


def test_what_is_no_run_folder_is_refused_with_the_runs_nearby(nine, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # which runs are nearby depends on where one stands
    with pytest.raises(ConfigError, match="it has no run") as caught:
        Run.read(nine)
    assert "ring-lead-0123abcd" in str(caught.value)
    with pytest.raises(ConfigError, match=r'does not exist.*did you mean "ring-lead-0123abcd"'):
        Run.read(nine / "ring-laed-0123abcd")
    with pytest.raises(ConfigError, match="no run below"):
        read_runs(nine / "nowhere" / "at" / "all")
    with pytest.raises(ConfigError, match="does not exist"):
        read_runs(str(nine / "x*"))


def test_parents_and_patterns_stand_for_the_runs_below_each_once(nine):
    below = read_runs(nine.parent)
    assert [run.label for run in below[:3]] == ["LT-ADMM-CC", "LT-ADMM", "LEAD"]  # as they were started
    assert len(below) == 9
    some = read_runs(nine / "ring-nids-0123abcd", str(nine / "ring-l*"), nine)
    assert [run.label for run in some[:4]] == ["NIDS", "LT-ADMM-CC", "LT-ADMM", "LEAD"]
    assert len(some) == 9


def test_a_report_among_runs_is_passed_over(write_run, tmp_path, monkeypatch):
    """`report folder/*/` writes there, and the next `compare folder/*/` names it too."""
    monkeypatch.setattr(plots, "pictures", lambda *how: [])
    for name in "ab":
        write_run(tmp_path / name)
    written = report(read_runs(*tmp_path.iterdir())).parent
    assert written in list(tmp_path.iterdir()) and len(read_runs(*tmp_path.iterdir())) == 2
    with pytest.raises(ConfigError, match="is not a run folder"):
        read_runs(written)


def test_folders_below_a_run_or_hidden_ones_are_no_runs(write_run, tmp_path):
    write_run(tmp_path / "a")
    write_run(tmp_path / "a" / "checkpoint" / "b")
    write_run(tmp_path / ".trash" / "c")
    assert [run.folder.name for run in read_runs(tmp_path)] == ["a"]


def test_modelled_time_follows_from_gradients_and_exchanges(write_run, tmp_path):
    run = Run.read(write_run(tmp_path / "a", "LT-ADMM-CC"))
    recorded = run.trace["modelled_seconds"]
    assert timed(run) is run
    np.testing.assert_allclose(timed(run, 0.1, 1.0).along("modelled"), recorded, rtol=1e-14)
    np.testing.assert_allclose(timed(run, t_g=0.1).along("modelled"), recorded, rtol=1e-14)
    np.testing.assert_allclose(timed(run, 0.0, 3.0).along("modelled"), 2 * 3.0 * run.trace["round"])
    run.record["cost"] |= {"t_g": 5.0, "t_c": 7.0}
    assert in_words(timed(run, t_c=2.0)) == "$t_g$ = 5, $t_c$ = 2"
    run.trace["vectors"] = run.trace["round"] // 4  # one that does not communicate in every round
    np.testing.assert_allclose(timed(run, 0.0, 3.0).along("modelled"), 3.0 * (run.trace["round"] // 4))
    for wrong in (-1.0, float("nan"), float("inf")):
        with pytest.raises(ConfigError, match="t_c = "):
            timed(run, t_c=wrong)


@pytest.mark.slow
def test_the_time_on_a_network_is_that_of_its_busiest_agent(tmp_path):
    """The center of a star sends to all others, one after the other; a ring does not get slower with its size."""
    each = []
    for graph in ("ring:5", "star:5", "star:9"):
        outcome = decentral.run(
            decentral.configure(algorithm="nids", problem="quadratic", graph=graph, rounds=10, out=str(tmp_path))
        )
        run = timed(Run.read(outcome.folder), t_g=0.0, network=Network.parse("8mbit, 5 ms"))
        message = outcome.row["wire_bytes"] / 10 / run.fact("graph", "edges") / 2
        each.append((run.along("modelled")[-1] / 10 - 5e-3) * 1e6 / message)  # 1 MB a second
    np.testing.assert_allclose(each, [2, 4, 8])
    for wrong in ("200", "0mbit", "fast", "1mbit,3"):
        with pytest.raises(ConfigError, match="200mbit,1ms"):
            Network.parse(wrong)


def test_the_first_row_that_reaches_a_level_counts(write_run, tmp_path):
    text = "round,gap\n0,nan\n5,3\n6,1\n7,2\n8,0.5\n"
    run = Run.read(write_trace(write_run(tmp_path / "a"), text))
    assert [first_row(run, {"gap": level}) for level in (1, 0.5, 0.4)] == [2, 4, None]


def test_namesakes_are_told_apart_by_what_differs(write_run, tmp_path):
    folders = [write_run(tmp_path / name, "LEAD") for name in "abc"] + [write_run(tmp_path / "d", "NIDS")]
    for k, folder in enumerate(folders[:3]):
        text = (folder / "config.toml").read_text().replace("bits = 8", f"bits = {2 * (k // 2) + 2}")
        (folder / "config.toml").write_text(text.replace("seed = 7", f"seed = {k % 2}"))
    runs = [Run.read(folder) for folder in folders]
    assert labels(runs) == ["LEAD (bits=2)", "LEAD (bits=4)", "NIDS"]
    assert labels(runs[:2]) == ["LEAD"]  # two seeds
    assert labels(runs[1:3]) == ["LEAD (bits=2)", "LEAD (bits=4)"]
    (folders[0] / "config.toml").write_text("not = [toml")
    assert labels([Run.read(folder) for folder in folders[:2]]) == ["LEAD (a)", "LEAD (b)"]


def test_what_the_method_is_tells_namesakes_apart_before_how_long_it_ran(write_run, tmp_path):
    folders = [write_run(tmp_path / name, "LEAD") for name in "ab"]
    text = (folders[1] / "config.toml").read_text().replace("rounds = 1500", "rounds = 60")
    (folders[1] / "config.toml").write_text(text.replace('"quantize"', '"qsgd"') + '[data]\nsplit = "iid"\n')
    assert labels([Run.read(folder) for folder in folders]) == [
        "LEAD (quantize, bits=8, rounds=1500)",
        "LEAD (qsgd, bits=8, split=iid, rounds=60)",
    ]
    (folders[1] / "config.toml").write_text(text + '[data]\nsplit = "iid"\n')
    assert labels([Run.read(folder) for folder in folders]) == [
        "LEAD (split=default, rounds=1500)",
        "LEAD (split=iid, rounds=60)",
    ]


def test_facts_that_are_null_are_missing(write_run, tmp_path):
    folder = write_run(tmp_path / "a", edit={"label": None, "graph": None})
    assert json.loads((folder / "run.json").read_text())["label"] is None
    run = Run.read(folder)
    assert run.label == "lead"
    assert np.isnan(run.along("bytes_per_arc")).all()  # the total would be mistaken for the bytes of one arc
    run.record["graph"] = {"agents": 1, "edges": 0}
    assert np.isfinite(run.along("bytes_per_arc")).all()


def test_files_beside_the_runs_are_passed_over(write_run, tmp_path):
    """As results/demo/* names them; alone they hold no run."""
    folder, picture = write_run(tmp_path / "a"), tmp_path / "rounds.png"
    picture.write_bytes(b"")
    assert [run.folder for run in read_runs(folder, picture)] == [folder]
    for wrong in ([picture], [folder, folder / "trace.csv"]):
        with pytest.raises(ConfigError, match="is not a run folder"):
            read_runs(*wrong)


@pytest.mark.parametrize(
    ("edit", "restarted"),
    [
        ({"attempts": [{"restart": 0}, {"restart": 1}]}, True),
        ({"attempts": [{"restart": 0}, {"restart": 0}], "warnings": [BEGAN_AGAIN]}, False),
        ({"warnings": [f"{BEGAN_AGAIN}, with shorter steps"]}, True),
        ({"warnings": ["another warning"]}, False),
    ],
    ids=["restart", "lost agents", "old folder with restart", "old folder"],
)
def test_restarts_are_read_from_the_attempts_or_else_from_the_warnings(write_run, tmp_path, edit, restarted):
    assert Run.read(write_run(tmp_path / "a", edit=edit)).began_again is restarted


def test_equal_runs_in_folders_of_one_name_are_told_apart_by_their_paths(write_run, tmp_path):
    folders = [write_run(tmp_path / parent / "run", "LEAD") for parent in "ab"]
    assert labels([Run.read(folder) for folder in folders]) == [f"LEAD ({folder})" for folder in folders]
