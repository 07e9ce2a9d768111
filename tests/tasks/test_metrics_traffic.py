"""The bytes and the collective calls of a task's metrics."""

import pytest
import torch

from decentral.neighborhood.ranks import Ranks
from decentral.torch import Task
from decentral.transport import collectives
from tests.all_cases import long
from tests.tasks import jobs

METHOD = {"name": "lt-admm-cc-inner", "step_size": 1e-3, "compressor": "eden:2", "local_steps": 1}


def make(width=900, normalized=False, scored=False):
    model = torch.nn.Sequential(torch.nn.Linear(5, width), torch.nn.Linear(width, 3))
    if normalized:
        model.insert(1, torch.nn.BatchNorm1d(width))
    keys = {"test": jobs.points(8)}
    if scored:
        keys = {
            "test": jobs.points(500),
            "predict": lambda model, batch: (model(batch[0]), batch[1]),
            "scores": {"largest": lambda outputs, labels: outputs.max()},
        }
    return Task(model, jobs.points(40), loss=jobs.cross_entropy, **keys)


def run(folder, params=None, method=METHOD, **keys):
    ranks = Ranks.start()
    problem = {"task": f"{__file__}:make", "params": params or {}}
    out = ranks.all_gather(str(folder))[0]
    return jobs.run(problem=problem, algorithm=method, graph=f"path:{max(2, ranks.size)}", out=out, **keys)


@pytest.mark.mpi
@pytest.mark.parametrize(
    "params", [{"width": 8}, long({}), {"normalized": True}, {"width": 300, "scored": True}], ids=str
)
def test_default_metrics_send_at_most_a_quarter_of_the_method(params, tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.experiment.spacing.HORIZON", 250)
    record = run(tmp_path, params, rounds=250).record
    if record:
        assert 0.05 < record["overhead_bytes"]["metrics"] / record["transport_bytes"] <= 0.25


def test_parts_keep_a_few_evaluations(tmp_path):
    assert run(tmp_path, method=METHOD | {"parts": 16}, rounds=90).trace["round"].tolist() == [0, 32, 64, 90]


def test_a_run_with_denser_rows_is_reused_and_extended(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("decentral.experiment.spacing.SHARE", 100)
        run(tmp_path, rounds=32)
    assert run(tmp_path, rounds=32, resume=True).again
    longer = run(tmp_path, rounds=64, resume=True)
    assert longer.trace["round"].tolist() == [0, 16, 32, 64]
    assert (longer.x == run(tmp_path / "fresh", rounds=64).x).all()


@pytest.mark.mpi
@pytest.mark.parametrize(("smallest_compressed", "expected"), [(10**9, 2), (0, 5)], ids=["exact", "two passes"])
def test_an_evaluation_makes_few_all_reduces(smallest_compressed, expected, tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.metrics.mean_model.SMALLEST_COMPRESSED", smallest_compressed)
    monkeypatch.setattr("decentral.metrics.mean_model.TOLERANCE", 1e9)
    calls = []
    all_reduce = collectives.all_reduce
    monkeypatch.setattr(collectives, "all_reduce", lambda *arguments: calls.append(1) or all_reduce(*arguments))
    counts = []
    for rounds in (1, 20, 30):  # The first run fills the caches.
        calls.clear()
        record = {"every": 1, "log_every": 1, "checkpoint": 100, "metrics": ["test", "loss", "consensus"]}
        run(tmp_path / str(rounds), rounds=rounds, record=record)
        counts.append(len(calls))
    assert counts[2] - counts[1] == expected * 10
