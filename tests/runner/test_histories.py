"""Whatever happened in a folder before, a run ends as in an empty folder, says what was changed, or is refused.

DECENTRAL_HISTORIES=COUNT:SEED draws COUNT histories of a task, and three times as many of a convex run.
`--hypothesis-show-statistics` says what they met. test_changed_histories.py judges the runs that take another course.
"""

import os
import shutil
import tempfile
from collections import Counter
from contextlib import chdir
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import get_args, get_type_hints

import numpy as np
import pytest
from hypothesis import event, given, seed, settings
from hypothesis import strategies as st
from msgspec import Struct

import decentral
from decentral import loop
from decentral.networks.task_problem import TaskKeys
from decentral.roles import Role
from decentral.runner.running import attempt
from tests.runner.histories import EDITS, JOBS, NOT_EDITED, Mishap, edited, run, write_job
from tests.support.histories import COUNT, SEED, SETTINGS, arrays

pytestmark = pytest.mark.core
ROLES = [*3 * [Role.STOPPING, Role.OUTPUT], Role.FROM_NOW_ON, Role.EXECUTION, Role.FROM_THE_START]
"""Each role, as often as it should be drawn."""
gradients = Counter()
"""The sample gradients that were computed, by round."""


def counted_rounds(setup, *arguments, **keywords):
    before = None
    for k, state in loop.rounds(setup, *arguments, **keywords):
        total = setup.oracle.evaluations.sum()
        if before is not None:
            gradients[k] += total - before
        before = total
        yield k, state


@pytest.fixture(autouse=True)
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(attempt, "HEARTBEAT", 0.0)
    monkeypatch.setattr(attempt, "rounds", counted_rounds)
    monkeypatch.setattr(os, "fsync", lambda file: None)  # No machine is lost here.
    write_job()


@pytest.fixture(params=JOBS)
def kind(request):
    if request.param == "task":
        pytest.importorskip("torch", reason="PyTorch is not installed")
    return request.param


def editable_keys(table):
    """Return the roles of the keys of a job that have edits."""
    roles = decentral.parse(table).roles
    return {key: roles.of(key) for key in sorted(roles) if key not in NOT_EDITED}


def keys_without_role(table, prefix=""):
    for name, hint in get_type_hints(table, include_extras=True).items():
        if isinstance(hint, type) and issubclass(hint, Struct):
            yield from keys_without_role(hint, f"{prefix}{name}.")
        elif not any(isinstance(mark, Role) for mark in get_args(hint)):
            yield prefix + name


def test_every_key_has_a_role():
    no_keys = ["sources", "samples"]
    assert [*keys_without_role(decentral.Experiment), *keys_without_role(TaskKeys, "problem.")] == no_keys


def test_every_key_with_a_role_has_edits():
    keys = {key for tables in JOBS.values() for table in tables for key in editable_keys(table)}
    assert keys == EDITS.keys()


# --- one key at a time ---


@pytest.mark.slow
def test_each_key_does_to_a_stored_run_what_its_role_says(kind):
    table = JOBS[kind][0] | {"rounds": 2}
    run(table)
    for key, role in editable_keys(table).items():
        if key in (
            "graph.params",
            "max_rounds",
            "network.sleep",
            "newton_finish",
            "problem",
            "schedule.a",
            "transport.patience",
        ):  # The job refuses these.
            continue
        if kind == "task" and key in ("network.attackers", "network.delay", "network.noise"):  # Its method does so.
            continue
        needs_acceptance = role is Role.FROM_NOW_ON
        longer = edited(table | {"rounds": 3}, EDITS[key][0])
        shutil.copytree("used", key)
        gradients.clear()
        _, observer = run(longer, Mishap("crash", 1), out=key, resume=True, accept_changes=needs_acceptance)
        assert (gradients[1] > 0) == (role is Role.FROM_THE_START), key
        assert (observer.first == 2) == (role is not Role.FROM_THE_START), (key, observer.said)
        assert any(key in text and "changed at round 2" in text for text in observer.said) == needs_acceptance, key


@pytest.mark.slow
def test_no_key_of_execution_or_output_changes_the_models(kind):
    table = JOBS[kind][0] | {"rounds": 3}
    Path("logger.py").write_text("def log(row): row.clear()")
    edits = {key: values[0] for key, values in EDITS.items()}
    for key, value in {"name": "other", "transport.on_loss": "continue", "record.log": "logger.py:log"}.items():
        edits[key] = {key: value}
    edits["record.tensorboard"] = {"record.tensorboard": bool(find_spec("tensorboard"))}
    edits["out"] = {}  # Each of these runs has another one.
    expected = run(table)[0].x
    roles = decentral.parse(table).roles
    for key in sorted(roles.keys() - {"device", "data.encoding", "data.fewest_rows"}):  # See NOT_EDITED.
        if roles.of(key) not in (Role.EXECUTION, Role.OUTPUT):
            continue
        found = run(edited(table, edits[key]), out=key)[0].x
        if key == "record.final":
            np.testing.assert_allclose(found[0], expected.mean(axis=0), rtol=0, atol=4 * np.finfo(found.dtype).eps)
        else:
            np.testing.assert_array_equal(found, expected, err_msg=key, strict=True)


# --- histories ---


@dataclass(frozen=True)
class Step:
    """One start of a run. Before it, the user edits some keys, and adds a comment to a file."""

    edits: list
    comment_in: str
    flag: str
    mishap: Mishap


@st.composite
def histories(draw, kind):
    """A history sets a few keys, and then changes these, so that each meets stored work with another value."""
    table = draw(st.sampled_from(JOBS[kind]))
    roles = editable_keys(table)
    keys = [draw(st.sampled_from(["rounds", "rounds", "epochs"]))]
    for role in draw(st.lists(st.sampled_from(ROLES), min_size=3, max_size=4)):
        own = [key for key in roles if roles[key] is role]
        keys.append(draw(st.sampled_from([key for key in own for _ in EDITS[key]])))
    changing = [key for key in keys for _ in range(ROLES.count(roles[key]))]

    steps = []
    count = draw(st.sampled_from([3, 2, 4]))
    for number in range(count):
        chosen = keys
        if number:
            chosen = [draw(st.sampled_from(changing)) for _ in range(draw(st.sampled_from([1, 2, 1, 0])))]
        edits = [draw(st.sampled_from(EDITS[key])) for key in chosen]
        mishaps = ["nothing", "stop", "crash", "full disk"]
        if number == count - 1:
            mishaps = ["nothing", "nothing", "full disk"]
        comment_in = draw(st.sampled_from(["", "", "", "", "job.py", "helper.py"]))
        flag = draw(st.sampled_from(["resume", "accept_changes", "resume", "accept_changes", "resume", ""]))
        mishap = Mishap(draw(st.sampled_from(mishaps)), draw(st.sampled_from([7, 4, 2, 5, 9, 12])))
        steps.append(Step(edits, comment_in, flag, mishap))
    return table, steps


def stored_files():
    return {path: path.read_bytes() for path in Path("used").rglob("*") if path.is_file() and path.name != ".lock"}


def assert_same_result(found, fresh, has_same_rows, earlier_ends):
    assert (found.status, found.rounds, found.why) == (fresh.status, fresh.rounds, fresh.why)
    if found.status == "diverged":
        return
    final, fresh_final = arrays(found.folder, "final.npz"), arrays(fresh.folder, "final.npz")
    if len(final["x"]) == len(fresh_final["x"]):
        np.testing.assert_equal(final, fresh_final)
        np.testing.assert_array_equal(found.x, fresh.x, strict=True)
    else:  # The mean is taken of the stored models, in another order.
        np.testing.assert_allclose(found.x, fresh.x, rtol=0, atol=4 * np.finfo(fresh.x.dtype).eps, strict=True)

    best, fresh_best = arrays(found.folder, "best.npz"), arrays(fresh.folder, "best.npz")
    assert best.keys() == fresh_best.keys()
    if best:
        assert found.record["best"] == {name: best[name].item() for name in ("metric", "round", "value")}
        assert best["round"] <= found.rounds
    if not has_same_rows:
        return
    np.testing.assert_array_equal(found.trace["round"], fresh.trace["round"])
    np.testing.assert_array_equal(found.trace["wire_bytes"], fresh.trace["wire_bytes"])
    if best and best["round"] not in fresh.trace["round"]:  # A shorter run has evaluated its last round.
        assert best["round"].item() in earlier_ends and best["value"] <= fresh_best["value"]
    else:
        np.testing.assert_allclose(best.pop("value", 0), fresh_best.pop("value", 0), rtol=1e-6)
        np.testing.assert_equal(best, fresh_best)


def is_valid(table):
    """Whether a run can start with this configuration."""
    try:
        decentral.setup(decentral.parse(table), formulas=True, optimum=False).close()
    except decentral.DecentralError:
        return False
    return True


def must_continue(stored, asked, step):
    """Whether a run has no reason to repeat a round of the only stored run, which it does not end before."""
    if not step.flag or asked.faults:
        return False
    differing = {key for key, _ in settings_of(stored) ^ settings_of(asked)}
    roles = {asked.roles.of(key) for key in differing}
    if step.flag == "resume" and (step.comment_in or Role.FROM_NOW_ON in roles):
        return False
    if (asked.target or asked.record.early_stopping) and not differing <= {"rounds", "epochs"}:
        return False
    if "auto" in asked.algorithm.values() and stored.target != asked.target:
        return False
    return Role.FROM_THE_START not in roles


def settings_of(experiment):
    return {(key, repr(value)) for key, value in experiment.by_key.items()}


def check_history(table, steps):
    first_run = first_rounds = None
    has_accepted = False
    spacings = set()
    ends = set()
    for number, step in enumerate(steps):
        for edit in step.edits:
            if is_valid(edited(table, edit)):
                table = edited(table, edit)
        if step.comment_in:
            with open(step.comment_in, "a") as file:
                print("# a comment", file=file)
        has_accepted |= step.flag == "accept_changes"

        experiment = decentral.parse(table)
        gradients.clear()
        before = stored_files()
        try:
            found, observer = run(table, step.mishap, **{flag: True for flag in [step.flag] if flag})
        except decentral.DecentralError as error:
            if step.mishap.what == "full disk" and "cannot write" in str(error):  # at a restart, or a loss of agents
                continue
            assert "--force" in str(error) and stored_files() == before
            event("refused")
            continue
        spacings.add(observer.every)
        ends.add(observer.end)
        if found is None or found.status in ("interrupted", "failed"):
            assert step.mishap.what != "nothing"
            continue
        if not before and step.mishap.what == "nothing":
            if found.status != "diverged" and found.expected is None:  # A search may depend on the length.
                first_run, first_rounds = experiment, found.rounds
            continue
        if number == 1 and first_run and found.rounds >= first_rounds and must_continue(first_run, experiment, step):
            assert sum(gradients[k] for k in range(first_rounds + 1)) == 0, observer.said
            event("had to continue")

        changed = {what for change in found.record.get("changes", []) for what in change["what"]}
        if changed:
            assert has_accepted and any("changed at round" in text for text in observer.said)
        if any(not what.startswith(("the code of", "record.metrics")) for what in changed):
            event("continued on another course")
            continue
        has_same_rows = len(spacings - {None}) == 1
        may_end_early = experiment.target or experiment.record.early_stopping
        if may_end_early and (changed or (experiment.record.adaptive and not has_same_rows)):
            event("other rows decide its end")
            continue
        fresh, _ = run(table, out=f"empty-{number}")
        assert_same_result(found, fresh, has_same_rows, ends)
        event(f"{'reused' if found.again else 'continued' if observer.first else 'began anew'}")
        event(f"ended: {found.status}{' early' if found.why else ''}")


def check_drawn(history):
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_job()
        check_history(*history)


@pytest.mark.slow
@seed(SEED)
@settings(SETTINGS, max_examples=3 * COUNT)
@given(histories("convex"))
def test_the_history_of_a_convex_run(history):
    check_drawn(history)


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("torch"), reason="PyTorch is not installed")
@seed(SEED)
@settings(SETTINGS, max_examples=COUNT)
@given(histories("task"))
def test_the_history_of_a_task(history):
    check_drawn(history)
