"""A run that is extended and changed follows a plain PyTorch loop that makes the same changes at the same steps.

It computes no gradient twice, and keeps its rows and its best model. DECENTRAL_HISTORIES=COUNT:SEED draws COUNT histories.
"""

import os
import tempfile
from contextlib import chdir
from dataclasses import dataclass
from functools import cache

import numpy as np
import pytest
from hypothesis import event, example, given, seed, settings
from hypothesis import strategies as st

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

import decentral  # noqa: E402
from decentral.experiment import spacing  # noqa: E402
from decentral.runner.running import attempt  # noqa: E402
from tests.runner import plain_loop  # noqa: E402
from tests.runner.histories import Mishap, edited  # noqa: E402
from tests.runner.plain_loop import AGENTS, BATCH, ROUNDS_PER_EPOCH, TABLE, PlainLoop  # noqa: E402
from tests.support.histories import COUNT, SEED, SETTINGS, arrays  # noqa: E402
from tests.support.watching import run_or_stop  # noqa: E402

LONGEST = 60
BEST = {"best": "test_loss"}
PATIENT = BEST | {"early_stopping": 2}


@dataclass(frozen=True)
class Step:
    """One start of a run: its length in rounds, what the user has changed, and the round in which it is stopped."""

    length: int
    change: str = ""
    stop_at: int = LONGEST + 1


@dataclass(frozen=True)
class History:
    """`unit` is "rounds" or "epochs". With `has_shares`, each extension is a change of the schedule."""

    unit: str
    record: dict
    steps: list
    has_shares: bool = False


@st.composite
def histories(draw):
    record = draw(st.sampled_from([PATIENT, BEST, {}])) | draw(st.sampled_from([{}, {"every": 4}, {"every": 3}]))
    steps = []
    length = 0
    for _ in range(draw(st.sampled_from([3, 2]))):
        length += draw(st.sampled_from([7, 20, 5, 13, 2]))
        change = draw(st.sampled_from(["schedule", "", "code", "", "micro_batch"]))
        stop_at = draw(st.sampled_from([LONGEST + 1, LONGEST + 1, length - 1]))
        steps.append(Step(length, change, stop_at))
    return History(draw(st.sampled_from(["epochs", "rounds"])), record, steps, draw(st.booleans()))


@pytest.fixture(autouse=True)
def short_runs(monkeypatch):
    """The default of record.every is 2, from 16 rounds on 4, and from 32 on 8, or with epochs 5."""
    monkeypatch.setattr(spacing, "LEAST_FOR_TASK", 2)
    of_network = spacing._of_network
    monkeypatch.setattr(spacing, "_of_network", lambda e, rounds: of_network(e, 8 * rounds))
    monkeypatch.setattr(attempt, "HEARTBEAT", 0.0)
    monkeypatch.setattr(os, "fsync", lambda file: None)


def run(table, mishap, **flags):
    observer = plain_loop.CountingObserver(mishap)
    return run_or_stop(decentral.parse(table), watch=observer, try_remedies=False, **flags)


@cache
def batches():
    """Return the samples of all agents in each round of an uninterrupted run."""
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        plain_loop.write_task(goal=1.0)
        run(TABLE | {"rounds": LONGEST}, Mishap())
    return torch.cat(plain_loop.trained_on).reshape(LONGEST, AGENTS * BATCH, -1)


def rows_waited(rows, losses, changed_at):
    """Return the number of rows since the best one, or since the last change if that is later."""
    best = min(rows, key=lambda k: losses[k])
    return sum(k > max(best, changed_at) for k in rows)


def check_patience(found, rows, losses, first, changed_at):
    patience = PATIENT["early_stopping"]
    for count, k in enumerate(rows, 1):
        if first < k < found.rounds:
            assert rows_waited(rows[:count], losses, changed_at) < patience
    assert ("stopped early" in (found.why or "")) == (rows_waited(rows, losses, changed_at) >= patience)


def check_history(history):
    table = TABLE | {"record": history.record}
    if history.has_shares:
        table["schedule"] = {"linear": "100%"}
    loop = PlainLoop(batches())
    goal = 1.0
    changed_at = 0
    rows = []
    evaluated = set()
    for number, step in enumerate(history.steps):
        before = table
        # No key returns to an earlier value, so the last run is the one to continue.
        if step.change == "code":
            goal -= 0.05
        elif step.change == "micro_batch":
            table = edited(table, {"problem.micro_batch": 1})
        elif step.change == "schedule" and history.has_shares:
            table = edited(table, {"schedule.milestones": [step.length - 1]})
        elif step.change == "schedule":
            table = edited(table, {"schedule.cosine": step.length})
        has_changed = number > 0 and (table != before or step.change == "code" or history.has_shares)
        first = loop.round
        if has_changed:
            changed_at = first
        plain_loop.write_task(goal)
        length = {"rounds": step.length}
        if history.unit == "epochs":
            length = {"epochs": step.length / ROUNDS_PER_EPOCH}

        found = run(table | length, Mishap("stop", step.stop_at), resume=True, accept_changes=has_changed)

        assert sum(map(len, plain_loop.trained_on)) == (found.rounds - first) * AGENTS * BATCH
        assert found.rounds > first or not has_changed
        assert found.rounds == step.length or found.why
        loop.train(found.rounds, table.get("schedule", {}), step.length, goal)
        if found.status != "interrupted":
            assert found.status == "finished"
            np.testing.assert_allclose(found.x, loop.weights[-1].repeat(AGENTS, axis=0), rtol=1e-9)

        earlier_rows = [k for k in rows if k < first]
        rows = found.trace["round"].astype(int).tolist()
        assert [k for k in rows if k < first] in (earlier_rows, list(range(0, first, found.record["every"])))
        np.testing.assert_allclose(found.trace["test_loss"], [loop.test_losses[k] for k in rows], rtol=1e-6)
        evaluated.update(rows)
        if "best" in history.record:
            best = arrays(found.folder, "best.npz")
            assert best["round"] == min(evaluated, key=lambda k: loop.test_losses[k])
            np.testing.assert_allclose(best["x"], loop.weights[best["round"]], rtol=1e-9)
        if "early_stopping" in history.record:
            check_patience(found, rows, loop.test_losses, first, changed_at)
        event(f"{'changed' if has_changed else 'unchanged'}, {found.status}{' before its end' if found.why else ''}")


@seed(SEED)
@settings(SETTINGS, max_examples=COUNT)
@given(history=histories())
@example(history=History("rounds", BEST | {"every": 4}, [Step(7), Step(14)]))  # The last round is the best.
@example(history=History("epochs", BEST | {"every": 4}, [Step(7), Step(14, "schedule")]))
@example(history=History("epochs", PATIENT, [Step(16), Step(35)]))  # The default of record.every moves from 4 to 5.
@example(history=History("epochs", {}, [Step(20), Step(35), Step(40, "code")]))
@example(history=History("rounds", PATIENT | {"every": 3}, [Step(20), Step(30, "schedule"), Step(40)]))
def test_a_changed_run_follows_a_plain_loop(history):
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        check_history(history)
