"""A study that asks for more rows than its stored runs have repeats them, as a single run does."""

import json

import numpy as np
import pytest

import decentral
from decentral.experiment import spacing

X = np.random.default_rng(0).normal(size=(2000, 4))
METHOD = {"name": "d-psgd", "step_size": 0.1, "estimator": {"name": "sgd", "batch": 4}}
STUDY = {"name": "one", "graph": "ring:4", "rounds": 100, "algorithm": METHOD, "study": {"seeds": 1}}


@pytest.mark.parametrize("status", ["finished", "interrupted"])
def test_a_thinned_run_is_repeated_only_for_more_rows(tmp_path, monkeypatch, status):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(spacing, "CHEAP_SECONDS", 0.0)
    monkeypatch.setattr("decentral.study.workers.QUICK", 0.0)  # The run keeps its checkpoint.
    np.savez("table.npz", X=X, y=X[:, 0] > 0)

    def stored_rows(**keys):
        decentral.run_study(STUDY | {"data": {"path": "table.npz"}} | keys, workers=1, quiet=True)
        (trace,) = tmp_path.glob("results/one/[!.]*/trace.csv")
        return len(trace.read_text().splitlines()) - 1

    assert stored_rows() == stored_rows() < 101
    assert not (tmp_path / "results/one/.outdated").exists()
    (record,) = tmp_path.glob("results/one/*/run.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"status": status}))
    assert stored_rows(record={"every": 1}) == stored_rows() == 101
    assert len(list(tmp_path.glob("results/one/.outdated/*/*"))) == 1
