"""`train` runs judged rounds without a file, and one class writes run.json."""

import builtins
import io
import os
import re
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.trace import metrics_of
from decentral.runner.driver import run_as_requested
from decentral.runner.judging.judge import Judge
from decentral.runner.resuming.checkpoint_choice import Request
from decentral.runner.running.attempt import train
from decentral.runner.running.ledger import Ledger
from decentral.runner.running.sink import Sink
from decentral.storage.checkpoint import checkpoints
from decentral.storage.records import read_run_record
from decentral.storage.run_record import AttemptEntry
from tests.support.settling import settled

pytestmark = pytest.mark.core


def job(out, **keys):
    table = {"graph": "ring:4", "problem": "quadratic", "rounds": 200, "target": {"gap": 1e-8}, "out": str(out)}
    return decentral.parse(table | {"algorithm": {"name": "nids", "step_size": 0.1}} | keys)


def trained(e, monkeypatch, sinks=()):
    settings, setup = settled(e)
    ledger = Ledger(settings, setup, metrics_of(e, setup, Ranks()), Ranks(), None, [AttemptEntry()])
    judge = Judge(setup, ledger)
    with monkeypatch.context() as patch:
        for module in (builtins, io, os):
            patch.setattr(module, "open", lambda name, *rest, **more: pytest.fail(f"{name} was opened"))
        return train(setup, judge, sinks)


@pytest.mark.parametrize(("rounds", "status"), [(2000, "target"), (3, "finished")])
def test_rounds_without_a_sink_open_no_file_and_end_as_a_run_does(rounds, status, tmp_path, monkeypatch):
    e = job(tmp_path, rounds=rounds)
    outcome = decentral.run(e, try_remedies=False)
    result = trained(e, monkeypatch)
    assert (result.status, result.ending.round) == (status, outcome.rounds)
    np.testing.assert_array_equal(result.models, outcome.x)


def test_a_sink_gets_each_row_and_the_result(tmp_path, monkeypatch):
    class Collecting(Sink):
        def __init__(self):
            self.got = []

        def rows(self, rows, training):
            self.got += [row["round"] for row in rows]

        def end(self, result):
            self.got.append(result.status)

    sink = Collecting()
    trained(job(tmp_path, rounds=6, record={"every": 2}), monkeypatch, [sink])
    assert sink.got == [0, 2, 4, 6, "finished"]


@pytest.mark.parametrize(
    ("rounds", "quick_seconds", "has_checkpoint"),
    [(2000, 60, False), (2000, 1e-9, True), (2000, 0, True), (3, 60, True)],
)
def test_a_quick_run_writes_no_last_checkpoint_unless_it_misses(rounds, quick_seconds, has_checkpoint, tmp_path):
    outcome = run_as_requested(job(tmp_path, rounds=rounds), Request(quick_seconds=quick_seconds), None, Ranks(), False)
    assert bool(checkpoints(outcome.folder)) == has_checkpoint


def test_only_the_recorder_writes_the_record():
    package = Path(decentral.__file__).parent
    writes = re.compile(r'(write\w*|replaced)\(.*"run\.json"|"run\.json"\)\.(write|open)')
    assert [path.name for path in package.rglob("*.py") if writes.search(path.read_text())] == ["recorder.py"]


@pytest.mark.parametrize(("quick_seconds", "most_syncs"), [(0, 11), (60, 6)])
def test_a_checkpoint_or_a_result_reaches_the_disk_after_all_other_files(
    quick_seconds, most_syncs, tmp_path, monkeypatch
):
    e = job(tmp_path, rounds=2000, record={"every": 1})
    synced, checked = [], []
    rename = os.replace

    def identity(status):
        return status.st_ino, status.st_size

    def checked_rename(source, target):
        rename(source, target)
        if target.parent.name == "checkpoint" or (target.name == "run.json" and read_run_record(e.folder).end):
            checked.append(target.name)
            assert [path.name for path in e.folder.rglob("[!.]*.*") if identity(path.stat()) not in synced] == []

    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(identity(os.fstat(descriptor))))
    monkeypatch.setattr(os, "replace", checked_rename)
    run_as_requested(e, Request(quick_seconds=quick_seconds), None, Ranks(), False)
    assert len(checked) == (1 if quick_seconds else 2) and len(synced) <= most_syncs
