"""Every row of the trace reaches the watch and TensorBoard."""

import sys

import numpy as np
import pytest

import decentral
from decentral.runner import Silent
from tests.support.tensorboard import scalars


def configured(tmp_path, rounds=20, **record):
    method = {"name": "nids", "step_size": 0.1}
    table = {"problem": "quadratic", "graph": "star:4", "algorithm": method, "record": record}
    return decentral.parse(table | {"rounds": rounds, "out": str(tmp_path)})


@pytest.mark.core
def test_the_watch_gets_every_row(tmp_path):
    class Rows(Silent):
        seen = {}

        def progress(self, k, row):
            if row:
                self.seen[row["round"]] = row["gap"]

    outcome = decentral.run(configured(tmp_path), watch=Rows())
    assert Rows.seen == dict(zip(range(21), outcome.trace["gap"], strict=True))


def test_events_equal_the_trace_while_it_grows_and_after_a_resume(tmp_path):
    e = configured(tmp_path, 100, tensorboard=True, checkpoint=30)

    class Crash(Silent):
        def progress(self, k, row):
            if row.get("round") == 70:
                assert scalars(e.folder)["gap"][-1].step >= 70
                raise MemoryError

    with pytest.raises(MemoryError):
        decentral.run(e, watch=Crash())
    outcome = decentral.run(e, resume=True)
    found = scalars(e.folder)
    assert found.keys() == outcome.trace.keys() - {"round"}
    assert [event.step for event in found["gap"]] == list(range(101))
    np.testing.assert_allclose([event.value for event in found["gap"]], outcome.trace["gap"], rtol=1e-6)


def test_a_stored_run_gets_its_events_later(tmp_path):
    decentral.run(configured(tmp_path))
    outcome = decentral.run(configured(tmp_path, tensorboard=True))
    assert outcome.again and len(scalars(outcome.folder)["gap"]) == 21


@pytest.mark.core
def test_a_missing_library_is_named_before_the_run(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "tensorboard.summary.writer.event_file_writer", None)
    with pytest.raises(decentral.DecentralError, match="needs tensorboard.*install tensorboard"):
        decentral.run(configured(tmp_path, tensorboard=True))
    assert not list(tmp_path.iterdir())
