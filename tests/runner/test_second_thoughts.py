"""A user changes their mind about a stored run: its patience, its schedule, its code or its output."""

import math
import sys
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.autotune import search
from decentral.autotune.candidate import Candidate
from decentral.errors import ConfigError, RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import cache
from decentral.registry.sources import code_files
from decentral.runner.running import attempt
from decentral.storage.records import read_best
from tests.runner.histories import JOBS, Mishap, edited, run, write_job

CONVEX = JOBS["convex"][0]
RISING = """
import torch, decentral
import helper

def task():
    model = torch.nn.Linear(1, 1, bias=False).double()
    model.weight.data.zero_()
    rows = [torch.zeros(1)] * 8
    return decentral.torch.Task(
        model,
        rows,
        test=rows,
        loss=lambda model, batch: helper.LOSS_UNIT * (9 - model.weight.sum()) if not model.training else -model.weight.sum(),
        metrics=lambda model, batch: {"score": helper.score(model.weight.sum())},
        maximize=helper.MAXIMIZE,
    )
"""
COUNTER = {
    "rounds": 20,
    "graph": "path:3",
    "problem": {"task": "job.py:task"},
    "record": {"every": 1, "checkpoint": 4, "best": "test_score", "early_stopping": 3},
    "algorithm": {"name": "d-psgd", "step_size": 0.25, "estimator": {"name": "sgd", "batch": 2}},
}
"""With `RISING`, the weight is a quarter of the round."""


@pytest.fixture(autouse=True)
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(attempt, "HEARTBEAT", 0.0)
    write_job()


def write_score(score, maximize=("score",), loss_unit=1):
    """Write a task whose score is this expression of the round k."""
    pytest.importorskip("torch", reason="PyTorch is not installed")
    Path("job.py").write_text(RISING)
    lines = [f"MAXIMIZE = {maximize}", f"LOSS_UNIT = {loss_unit}", "def score(weight):", "    k = 4 * weight"]
    Path("helper.py").write_text("\n".join([*lines, f"    return {score}"]))


def best_round(outcome):
    """Return the round of the best model, after checking that it is the model of that round."""
    best = read_best(outcome.folder)
    assert best == outcome.record["best"]
    assert 4 * np.load(outcome.folder / "best.npz")["x"].item() == pytest.approx(best["round"])
    return best["round"]


# --- patience and the best model ---


@pytest.mark.parametrize(("patience", "first", "last"), [(5, 8, 10), (None, 8, 20), (2, 0, 7)])
def test_another_patience_continues_a_run_unless_it_would_have_stopped_before(patience, first, last):
    write_score("-abs(k - 5)")
    assert run(COUNTER)[0].rounds == 8
    outcome, observer = run(edited(COUNTER, {"record.early_stopping": patience}), resume=True)
    assert (observer.first, outcome.rounds, best_round(outcome)) == (first, last, 5)
    assert "changes" not in outcome.record


def test_a_shorter_run_does_not_get_a_best_model_from_after_its_end():
    write_score("k")
    run(COUNTER, Mishap("crash", 11))
    outcome, observer = run(COUNTER | {"rounds": 6}, resume=True)
    assert (observer.first, best_round(outcome)) == (4, 6)


@pytest.mark.parametrize("has_old_checkpoint", [False, True])
def test_a_longer_run_keeps_the_best_model_of_the_last_round(has_old_checkpoint):
    write_score("-abs(k - 7)")
    table = edited(COUNTER, {"record.every": 5, "rounds": 7})
    first, _ = run(table)
    assert best_round(first) == 7
    if has_old_checkpoint:  # It has the best model among the multiples of record.every.
        path = first.folder / "checkpoint" / "round-7.npz"
        with np.load(path) as file:
            arrays = dict(file)
        np.savez(path, **arrays | {"best.x": [[1.25]], "best.round": 5, "best.value": -2.0})
    else:
        (first.folder / "best.npz").write_bytes(b"damaged")
    outcome, observer = run(table | {"rounds": 15}, resume=True)
    assert (observer.first, best_round(outcome)) == (7, 7)


def test_a_best_model_that_met_a_full_disk_is_written_later():
    write_score("-abs(k - 3)")
    assert best_round(run(edited(COUNTER, {"record.early_stopping": 9}), Mishap("full disk", 2))[0]) == 3


@pytest.mark.parametrize(("edit", "last"), [({}, 11), ({"record.early_stopping": 1}, 9), ({"record.every": 3}, 15)])
def test_the_patience_begins_anew_with_an_accepted_change(edit, last):
    write_score("-abs(k - 4)")
    table = edited(COUNTER, {"record.every": 2, "record.early_stopping": 2})
    assert run(table)[0].rounds == 8
    table = edited(COUNTER, {"schedule.milestones": [99]} | edit)
    outcome, observer = run(table, accept_changes=True)
    assert (observer.first, outcome.rounds, best_round(outcome)) == (8, last, 4)


# --- a repaired metric ---


@pytest.mark.parametrize(
    ("broken", "mishap"),
    [
        ({"score": "100 * k"}, Mishap("crash", 7)),
        ({"score": "100 * k"}, Mishap("stop", 6)),
        ({"score": "100 - abs(k - 2)"}, None),
    ],
)
@pytest.mark.parametrize("new_folder", [False, True])
def test_the_values_of_a_broken_metric_do_not_compete(broken, mishap, new_folder):
    write_score(**broken)
    run(COUNTER, mishap)
    write_score("-abs(k - 12)")
    if new_folder:
        Path("job.py").write_text(RISING + "# repaired")
    _, observer = run(COUNTER, Mishap("crash", 10), accept_changes=True)
    assert 0 < observer.first < 8
    outcome, observer = run(COUNTER, resume=True)
    assert (observer.first, outcome.status, outcome.rounds, best_round(outcome)) == (8, "finished", 15, 12)


@pytest.mark.core
def test_a_repaired_direction_replaces_the_best_model():
    write_score("-abs(k - 2)", maximize=())
    assert best_round(run(COUNTER)[0]) == 0
    write_score("-abs(k - 2)")
    assert best_round(run(COUNTER, accept_changes=True)[0]) == 3


def test_a_loss_in_other_units_has_not_grown():
    write_score("k", loss_unit=1e-6)
    run(COUNTER, Mishap("stop", 6))
    write_score("k")
    assert run(COUNTER, accept_changes=True)[0].status == "finished"


def test_the_old_best_model_stays_if_it_is_still_the_best():
    write_score("100 - abs(k - 5)")
    first, _ = run(COUNTER)
    write_score("-abs(k - 5)")
    outcome, observer = run(edited(COUNTER, {"record.early_stopping": 6}), accept_changes=True)
    assert (observer.first, outcome.rounds, best_round(outcome), outcome.record["best"]["value"]) == (8, 14, 5, 0)
    assert read_best(first.folder)["value"] == 100


@pytest.mark.core
def test_a_metric_of_the_agents_cannot_be_evaluated_again():
    table = edited(COUNTER, {"record.best": "test_score_agents"})
    write_score("100 - abs(k - 2)")
    first, _ = run(table)
    write_score("-abs(k - 9)")
    outcome, observer = run(table, accept_changes=True)
    assert any("chosen among the rounds from 5 on" in text for text in observer.said)
    assert (outcome.rounds, best_round(outcome)) == (12, 9)
    np.testing.assert_array_equal(np.load(outcome.folder / "unused/1/final.npz")["x"], first.x)


@pytest.mark.mpi
def test_all_ranks_evaluate_the_best_model_again(tmp_path):
    ranks = Ranks.start()
    out = ranks.share(lambda: {"out": str(tmp_path / "out")})["out"]
    table = COUNTER | {"graph": f"path:{ranks.size + 1}"}
    write_score("100 - abs(k - 5)")
    run(table, out=out)
    write_score("-abs(k - 5)")
    outcome, _ = run(
        edited(table, {"record.early_stopping": 6, "schedule.milestones": [99]}), out=out, accept_changes=True
    )
    assert outcome.rounds == 14
    if ranks.rank == 0:
        assert (best_round(outcome), outcome.record["best"]["value"]) == (5, 0)


def test_a_change_stays_accepted_until_the_next_one():
    write_score("k")
    run(COUNTER, Mishap("crash", 5))
    Path("job.py").write_text(RISING + "# repaired")
    run(COUNTER, Mishap("crash", 5), accept_changes=True)
    assert run(COUNTER, Mishap("crash", 5), resume=True)[1].first == 4
    Path("helper.py").write_text(Path("helper.py").read_text() + "\n# again")
    assert run(COUNTER, resume=True)[1].first == 0


def test_a_change_applies_from_an_older_checkpoint_if_its_own_is_damaged():
    write_score("100 * k")
    run(COUNTER, Mishap("crash", 9))
    write_score("-abs(k - 6)")
    run(COUNTER, Mishap("crash", 9), accept_changes=True)
    next(Path("used").glob("*/checkpoint/round-8.npz")).write_bytes(b"")
    outcome, observer = run(COUNTER, resume=True)
    assert (observer.first, outcome.record["changes"][0]["round"], best_round(outcome)) == (4, 4, 6)


def test_the_round_of_a_loss_counts_once_for_the_patience():
    write_score("-abs(k - 3)")
    table = edited(COUNTER, {"faults": [{"round": 4, "agents": [2]}], "record.early_stopping": 6})
    assert run(table)[0].rounds == 9


# --- another schedule ---


@pytest.mark.parametrize("mishap", [None, Mishap("stop", 6)])
def test_a_schedule_that_differs_only_in_later_rounds_gives_the_run_from_round_0(mishap):
    run(edited(CONVEX, {"schedule.milestones": [3, 12]}), mishap)
    table = edited(CONVEX, {"schedule.milestones": [3, 15], "rounds": 20})
    outcome, observer = run(table, accept_changes=True)
    assert outcome.record["changes"][0]["what"] == ["schedule.milestones"] and observer.first > 0
    np.testing.assert_array_equal(outcome.x, run(table, out="empty")[0].x)


@pytest.mark.parametrize(
    ("before", "after", "step_size"),
    [
        ({"schedule.a": 1.0, "schedule.b": 4.0}, {"schedule.a": 3.0}, lambda k: 3 / (4 + k)),
        ({"algorithm.step_size": 0.5, "algorithm.decay": 1.0}, {"algorithm.decay": 0.1}, lambda k: 0.5 / (1 + 0.1 * k)),
        ({"algorithm.step_size": 0.5, "schedule.cosine": 4}, {"schedule": None}, lambda k: 0.5),
    ],
)
def test_the_new_schedule_gives_the_next_steps(before, after, step_size):
    write_score("k")
    table = edited(COUNTER, {"rounds": 4, "algorithm.step_size": None} | before)
    first, _ = run(table)
    outcome, _ = run(edited(table, {"rounds": 7} | after), accept_changes=True)
    np.testing.assert_allclose(outcome.x - first.x, sum(map(step_size, range(4, 7))), rtol=1e-12)


@pytest.mark.parametrize("method", ["lt-admm-cc", "nids"])
def test_a_run_at_its_optimum_stays_there_when_the_schedule_jumps(method):
    table = {"rounds": 600, "graph": "star:4", "data": "job.py:data", "algorithm": {"name": method, "step_size": 0.2}}
    first, _ = run(table)
    outcome, _ = run(table | {"rounds": 603, "schedule": {"milestones": [1]}}, accept_changes=True)
    np.testing.assert_allclose(outcome.x, first.x, rtol=0, atol=1e-9)


# --- what the user is told ---


@pytest.mark.core
@pytest.mark.parametrize(("rounds", "warns"), [(10, True), (11, False)])
def test_a_change_without_further_rounds_says_so(rounds, warns):
    run(CONVEX)
    outcome, observer = run(edited(CONVEX, {"schedule.cosine": 20, "rounds": rounds}), accept_changes=True)
    assert (observer.first, outcome.rounds) == (10, rounds)
    assert any("raise rounds or epochs" in text for text in observer.said) == warns


def test_a_changed_run_says_so_wherever_it_is_reused(command):
    pytest.importorskip("pandas", reason="pandas is not installed")
    table = edited(CONVEX, {"name": "lt-admm-cc", "problem": {"name": "torch", "model": "mlp"}, "x0": None})
    table["algorithm"]["step_size"] = 0.1
    pytest.importorskip("torch", reason="PyTorch is not installed")
    run(table, out="results/grid")
    table = edited(table, {"schedule.cosine": 20, "rounds": 14})
    folder = run(table, out="results/grid", accept_changes=True)[0].folder
    notice = "schedule.cosine changed at round 10"

    for again in (table, table | {"rounds": 16}):
        assert any(notice in text for text in run(again, out="results/grid", resume=True)[1].said)
    Path("grid.toml").write_text(decentral.parse(table).toml() + '[study]\nname = "grid"\n')
    for arguments in (["study", "grid.toml"], ["compare", folder], ["compare", folder, "--csv"], ["export", folder]):
        result = command(*arguments)
        assert notice in " ".join((result.out + result.err).split()), arguments
    for reuse in (decentral.results, lambda folder: decentral.predict(folder, [[0, 0, 0]])):
        with pytest.warns(RunWarning, match=notice):
            reuse(folder)


@pytest.mark.parametrize(
    ("edit", "file", "named"),
    [
        ({}, "helper.py", r"the code of record.metrics.1 \(in helper.py\) changed"),
        ({"rounds": 12}, "job.py", r"\(in job.py\) changed"),
        ({}, "rows.csv", "the file rows.csv changed"),
    ],
)
def test_a_refusal_names_the_key_or_file(edit, file, named):
    Path("rows.csv").write_text("a,label\n" + "".join(f"{i / 7},{i % 2}\n" for i in range(30)))
    Path("job.py").write_text("import helper\ndef size(x): return abs(x).sum()\n")
    table = CONVEX | {"data": {"path": "rows.csv"}, "record": {"metrics": ["loss", "job.py:size"]}}
    run(table, Mishap("stop", 4))
    Path(file).write_text(Path(file).read_text() + "\n")
    with pytest.raises(ConfigError, match=f"{named} since .* was stopped after round 5"):
        run(edited(table, edit), resume=True)
    assert run(edited(table, edit), accept_changes=True)[1].first == 5


@pytest.mark.core
def test_less_memory_needs_acceptance():
    write_score("k")
    run(COUNTER, Mishap("crash", 5))
    with pytest.raises(ConfigError, match="^problem.micro_batch changed since .* after round 4"):
        run(edited(COUNTER, {"problem.micro_batch": 1}), resume=True)


def test_a_stopped_run_does_not_block_a_sweep_over_schedules():
    run(CONVEX, Mishap("stop", 4))
    _, observer = run(edited(CONVEX, {"schedule.cosine": 20}), resume=True)
    (warning,) = observer.said
    assert observer.first == 0 and "schedule.cosine changed since" in warning and "--accept-changes" in warning


def test_a_run_that_cannot_be_continued_names_the_key():
    run(CONVEX)
    _, observer = run(edited(CONVEX, {"algorithm.step_size": 0.1, "rounds": 12}), accept_changes=True)
    assert observer.first == 0
    assert any(text.startswith("warning") and "another algorithm.step_size" in text for text in observer.said)


@pytest.mark.core
def test_another_graph_file_cannot_be_accepted():
    Path("net.edges").write_text("a b\nb c\nc d\n")
    table = CONVEX | {"graph": "net.edges"}
    run(table)
    Path("net.edges").write_text("a c\nc b\nb d\n")
    with pytest.raises(ConfigError, match="another graph: file:net.edges has changed"):
        run(table | {"rounds": 12}, accept_changes=True)


def test_another_type_of_the_model_cannot_be_accepted():
    write_score("k")
    run(COUNTER, Mishap("stop", 5))
    Path("job.py").write_text(RISING.replace(".double()", ""))
    with pytest.raises(ConfigError, match="1 parameters in float64, and the model has 1 in float32"):
        run(COUNTER, accept_changes=True)


@pytest.mark.core
def test_a_file_that_has_only_moved_is_no_change():
    Path("rows.csv").write_text("a,label\n" + "".join(f"{i / 7},{i % 2}\n" for i in range(30)))
    table = CONVEX | {"data": {"path": "rows.csv"}, "record": {}}
    run(table)
    Path("rows.csv").rename("moved.csv")
    outcome, observer = run(table | {"data": {"path": "moved.csv"}, "rounds": 12}, resume=True)
    assert observer.first == 10 and "changes" not in outcome.record


# --- the length ---


def test_the_search_plans_for_the_rounds_that_the_epochs_take():
    table = {"graph": "star:4", "data": "job.py:data", "algorithm": "d-psgd", "target": {"grad_norm_sq": 1e-9}}
    by_epochs = decentral.setup(decentral.parse(table | {"epochs": 30}))
    by_rounds = decentral.setup(decentral.parse(table | {"rounds": by_epochs.rounds}))
    by_default = decentral.setup(decentral.parse(table))
    assert by_epochs.parameters == by_rounds.parameters != by_default.parameters


@pytest.mark.parametrize(
    "method", [{"name": "lt-admm-cc", "local_steps": "auto"}, {"name": "scaffnew", "fixed_steps": True}]
)
@pytest.mark.usefixtures("short_search")
def test_epochs_count_the_local_steps_that_auto_chooses(method):
    table = {"graph": "star:4", "data": "job.py:data", "algorithm": method, "epochs": 60, "time": {"t_c": 1e-3}}
    setup = decentral.setup(decentral.parse(table))
    assert setup.method.local_steps != 5 and setup.rounds == math.ceil(60 / setup.method.local_steps)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"rounds": 30}, {"rounds": None, "epochs": 2}),
        ({"faults": [{"round": 8, "agents": [1]}], "record.checkpoint": 11}, {"rounds": 6}),
        ({"algorithm": {"name": "d-psgd"}, "target": {"grad_norm_sq": 1e-9}}, {"rounds": 300}),
    ],
)
def test_a_state_that_a_run_would_not_reach_is_not_continued(first, second):
    table = edited(CONVEX, first)
    run(table, Mishap("crash", 13))
    table = edited(table, second)
    outcome, fresh = run(table, resume=True)[0], run(table, out="empty")[0]
    assert outcome.rounds == fresh.rounds
    np.testing.assert_array_equal(outcome.x, fresh.x)


@pytest.mark.parametrize("every", [1, 5])
def test_a_target_that_the_stored_run_has_passed_is_not_missed(every):
    write_score("-abs(k - 3)")
    table = edited(COUNTER, {"record.every": every, "record.early_stopping": None})
    run(table)
    table = edited(table, {"rounds": 30, "record.every": 1, "target": {"test_score": -0.5}})
    assert run(table, resume=True)[0].rounds == 3


@pytest.mark.core
def test_round_0_of_a_warm_start_is_evaluated_at_x0():
    write_score("k")
    table = edited(COUNTER, {"algorithm.name": "cedas", "algorithm.warm_start": True, "target": {"test_score": 0.5}})
    run(table | {"rounds": 0})
    assert run(table, resume=True)[0].rounds == 1


@pytest.mark.parametrize(("rounds", "first"), [(17, 0), (22, 20)])
def test_a_restart_that_a_shorter_run_may_not_make_is_not_continued(rounds, first, monkeypatch):
    monkeypatch.setattr(search, "search", lambda *_: Candidate({"step_size": 40.0}, 20.0, None))
    monkeypatch.setattr(cache, "_last", cache.Cache())
    table = {"graph": "star:4", "problem": "quadratic", "algorithm": "nids", "record": {"checkpoint": 5}}
    run(table | {"rounds": 40}, Mishap("crash", 23))  # The third attempt has failed in round 20.
    assert run(table | {"rounds": rounds}, resume=True)[1].first == first


# --- what is written ---


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_stored_mean_does_not_stand_for_the_agents(has_checkpoint):
    mean, _ = run(edited(CONVEX, {"record.final": "mean"}))
    if not has_checkpoint:
        (mean.folder / "checkpoint" / "round-10.npz").unlink()
    outcome, observer = run(CONVEX)
    assert observer.first == 10 * has_checkpoint
    assert any(Path("used").glob(".outdated/*/1/final.npz")) != has_checkpoint
    np.testing.assert_array_equal(outcome.x, run(CONVEX, out="empty")[0].x)


@pytest.mark.core
def test_the_stored_agents_give_their_mean():
    agents, _ = run(CONVEX)
    mean, _ = run(edited(CONVEX, {"record.final": "mean"}))
    assert mean.again
    np.testing.assert_allclose(mean.x, agents.x.mean(axis=0, keepdims=True), rtol=1e-14, strict=True)


def test_a_stored_trace_with_fewer_rows_says_so():
    run(edited(CONVEX, {"record.every": 5}))
    run(CONVEX | {"rounds": 12}, resume=True)
    outcome, observer = run(edited(CONVEX, {"rounds": 12, "record.every": 1}))
    assert outcome.again and any("fewer rows than record.every = 1" in text for text in observer.said)


def test_events_are_completed_after_a_resume_without_them():
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    watched = edited(CONVEX, {"record.tensorboard": True})
    run(watched, Mishap("stop", 4))
    run(CONVEX, resume=True)
    events = EventAccumulator(str(run(watched)[0].folder / "tensorboard")).Reload()
    assert [scalar.step for scalar in events.Scalars("test_loss")] == list(range(11))


# --- libraries ---


@pytest.mark.core
def test_a_library_outside_site_packages_is_not_the_users_code(monkeypatch):
    for name in ("sklearn_like/__init__.py", "plain.py", "mine.py", "scikit_like-1.0.dist-info/RECORD"):
        Path("extra", name).parent.mkdir(parents=True, exist_ok=True)
        Path("extra", name).touch()
    Path("extra/plain-2.0.dist-info").mkdir()
    Path("extra/scikit_like-1.0.dist-info/RECORD").write_text("sklearn_like/__init__.py,sha256=0,0\n")
    Path("job.py").write_text("import helper, mine, plain, sklearn_like\n")
    monkeypatch.setattr(sys, "path", [str(Path("extra").absolute()), *sys.path])
    assert [path.name for path in code_files("job.py:task")] == ["job.py", "helper.py", "mine.py"]


def test_a_refused_run_keeps_its_label():
    table = JOBS["convex"][0]
    stopped, _ = run(edited(table, {"algorithm.label": "Ours"}), Mishap("stop", 4))
    with pytest.raises(ConfigError, match="was stopped before its end"):
        run(table)
    assert decentral.load(stopped.folder / "config.toml").label == "Ours"
    assert decentral.load(run(table, resume=True)[0].folder / "config.toml").label is None
