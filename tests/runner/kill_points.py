"""The states in which a kill may leave a run folder, and what a resume must make of each.

A kill loses what a process has not handed to the system. So a copy of the folder, taken before each write, rename and
deletion, is what a kill at that moment leaves.
"""

import os
import shutil
import sys
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from unittest import mock

import numpy as np

import decentral
from decentral.runner import Silent
from decentral.storage.checkpoint import Checkpoint, checkpoints
from decentral.storage.recorder import Recorder
from decentral.storage.records import read_best, read_record, read_trace

EVENTS = {"os.rename", "os.remove", "os.mkdir", "os.rmdir", "open"}
_listeners = []


def _audit(event, arguments):
    if _listeners and event in EVENTS and (event != "open" or arguments[2] & (os.O_WRONLY | os.O_RDWR)):
        _listeners[0](str(arguments[0]))


@cache
def _install_hook():
    """The hook cannot be removed, and slows down all later tests of this process."""
    sys.addaudithook(_audit)


@contextmanager
def copies_before_each_change(out, place):
    """Give a list that receives a copy of the folder `out` for each change that this process makes in it."""
    _install_hook()
    copies = []

    def copy(path):
        if not path.startswith(str(out)) or not out.exists():
            return
        listener = _listeners.pop()
        copies.append(place / f"kill-{os.getpid()}-{len(copies)}")
        with suppress(shutil.Error):  # Another rank renames its temporary file.
            shutil.copytree(out, copies[-1])
        _listeners.append(listener)

    append = Recorder.rows

    def append_and_tear(recorder, rows, training):
        copy(str(out))
        append(recorder, rows, training)
        if rows:
            copy(str(out))
            trace = copies[-1] / recorder.folder.name / "trace.csv"
            if int(rows[-1]["round"]) > last_checkpoint(copies[-1] / recorder.folder.name):
                os.truncate(trace, trace.stat().st_size - 5)

    _listeners.append(copy)
    try:
        with mock.patch.object(Recorder, "rows", append_and_tear):
            yield copies
    finally:
        _listeners.clear()


def without_repeats(copies):
    """Return one copy for each state, since many changes leave the files as they are. Temporary files count by their names."""
    by_state = {}
    for copy in copies:
        paths = sorted(Path(copy).rglob("*"))
        names = tuple(path.relative_to(copy) for path in paths)
        contents = tuple(path.read_bytes() for path in paths if path.is_file() and not path.name.startswith("."))
        by_state[names, contents] = copy
    return list(by_state.values())


def last_checkpoint(folder):
    return max((Checkpoint.load(path, check=False).round for path in checkpoints(folder)), default=0)


class Starts(Silent):
    def __init__(self):
        self.starts = []
        self.warnings = []

    def start(self, record, first, rounds):
        self.starts.append((record["attempts"][-1]["restart"], first))

    def say(self, sentence):
        if "damaged" in sentence or "lacks rows" in sentence or "not used" in sentence:
            self.warnings.append(sentence)


def progress_of(out, name):
    """Return the latest restart and round that a copy has stored."""
    found = [(0, 0)]
    for path in checkpoints(out, "*/"):
        checkpoint = Checkpoint.load(path, check=False)
        found.append((checkpoint.restart, checkpoint.round))
    for attempt in (read_record(out / name) or {}).get("attempts", []):
        found.append((attempt["restart"] + (attempt["reason"] in ("blow_up", "non_finite", "metric_grew")), 0))
    return max(found)


def check_resume(copy, experiment, expected, ranks):
    """Resume a copy, and compare it with the outcome of the uninterrupted run. COLLECTIVE."""
    e = decentral.parse(experiment.table() | {"out": str(copy)})
    stored = progress_of(Path(copy), e.folder.name) if ranks.rank == 0 else None
    watch = Starts()
    outcome = decentral.run(e, resume=True, watch=watch, ranks=ranks, try_remedies=False)
    if ranks.rank:
        return
    assert not watch.warnings
    assert outcome.again or watch.starts[0] >= stored, copy
    assert (outcome.status, outcome.rounds) == (expected.status, expected.rounds), copy
    assert [a["restart"] for a in outcome.record["attempts"]] == [a["restart"] for a in expected.record["attempts"]]
    np.testing.assert_array_equal(outcome.x, expected.x)
    np.testing.assert_equal(
        read_trace(e.folder / "trace.csv") | {"seconds": 0}, read_trace(expected.folder / "trace.csv") | {"seconds": 0}
    )
    assert read_best(e.folder) == read_best(expected.folder) == outcome.record.get("best")
