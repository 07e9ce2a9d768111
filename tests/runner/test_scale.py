"""What a run costs one rank does not grow with the number of ranks."""

import json
import pickle
from contextlib import chdir
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import decentral
from decentral.metrics import objective, shared_models
from decentral.neighborhood import launched
from decentral.storage import final
from decentral.transport.watchdog import Watchdog
from tests.support.mpirun import MPIRUN, mpirun

MODEL = 8 * 50_000
pytestmark = pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun")


@pytest.fixture(scope="module")
def costs(tmp_path_factory):
    found = {}
    for ranks in (4, 7):
        with chdir(tmp_path_factory.mktemp("ranks")):
            status, _, err = mpirun(ranks, "-m", "mpi4py", "-m", "tests.runner.measured_ranks", seconds=300)
            assert status == 0, err
            found[ranks] = [json.loads(Path(f"costs-{rank}.json").read_text()) for rank in range(ranks)]
    return found


@pytest.mark.parametrize(
    ("what", "slack"),
    [
        ("memory", MODEL / 2),
        ("bytes", MODEL / 10),
        ("largest message", 0),
        ("messages", 0),
        ("files", 0),
        *((f"memory of {option}", MODEL / 2) for option in ("search", "scaling", "x0", "sparseloco")),
        ("memory of columns", MODEL / 6),
    ],
)
def test_no_cost_of_a_rank_grows(costs, what, slack):
    """The slack is for what has some bytes per agent, such as the graph."""
    for group in (slice(0, 1), slice(1, None)):
        few, many = (max(rank[what] for rank in costs[ranks][group]) for ranks in (4, 7))
        assert 0 < many <= few + slack


def test_the_bytes_of_metrics_are_counted_and_can_be_avoided(costs):
    straight, resumed, scalar = (costs[7][0][name] for name in ("straight", "resumed", "scalar"))
    sent = straight["overhead_bytes"]
    all_reduce = 2 * MODEL * 6
    assert sent["metrics"] == pytest.approx(4 * all_reduce, rel=1e-3)  # a mean and a gradient in each of two rows
    assert sent["storage"] == pytest.approx(6 * MODEL, rel=0.02)
    assert 0 < sent["control"] < 20_000
    assert resumed["overhead_bytes"]["metrics"] == sent["metrics"]
    assert scalar["overhead_bytes"]["metrics"] == 2 * 8 * (2 * 8 * 6)  # two rows of eight numbers


def test_a_waiting_rank_asks_few_for_a_heartbeat():
    watch = Watchdog()
    watch.comm = SimpleNamespace(rank=500, size=1024)
    asked = []
    watch._send = lambda rank, *_: asked.append(rank)
    watch._ask({17: "17→500"}, now=0.0)
    assert asked == [0, 17, 499]


@pytest.mark.core
def test_large_models_give_the_same_metrics_and_are_read_on_first_use(tmp_path, monkeypatch):
    names = ["grad_norm_sq", "grad_norm_sq_worst", "loss", "distance_sq"]
    keys = {"graph": "star:5", "problem": "quadratic", "algorithm": "nids", "step_size": 0.01, "x0": "random"}
    experiment = decentral.configure(rounds=3, record={"metrics": names}, out=str(tmp_path), **keys)
    whole = decentral.run(experiment)
    monkeypatch.setattr(objective, "COLUMNS", 3)
    monkeypatch.setattr(shared_models, "COLUMNS", 3)
    monkeypatch.setattr(final, "SMALL", 0)
    stored = decentral.run(experiment)
    assert isinstance(vars(stored)["x"], final.Unread)
    in_pieces = decentral.run(experiment, force=True)
    for name in names:
        assert in_pieces.row[name] == pytest.approx(whole.row[name], rel=1e-12)
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(stored)).x, whole.x)
    np.testing.assert_array_equal(stored.x, whole.x)


BATCHES = """
import decentral, numpy as np
from decentral.neighborhood import mpi_neighborhood
from decentral.storage import final

for compressor in ("quantize:4", "top-k:3", {"name": "hard-threshold", "threshold": 0.02}):
    experiment = decentral.configure(
        graph="complete:7", data="breast-cancer", rounds=5, transport={"placement": [2, 0, 1, 1, 0, 2, 1]},
        algorithm={"name": "fedavg", "step_size": 0.1, "compressor": compressor, "clients": 5},
    )
    mpi_neighborhood.DECODED = final.SMALL = 1 << 20
    whole = decentral.run(experiment)
    for limit in (0, 750):
        mpi_neighborhood.DECODED = final.SMALL = limit
        batched = decentral.run(experiment, force=True)
        np.testing.assert_array_equal(batched.x, whole.x)
        assert batched.record.get("transport_bytes") == whole.record.get("transport_bytes")
"""


def test_a_compressed_mean_in_batches_has_the_same_bits(tmp_path):
    with chdir(tmp_path):
        status, _, err = mpirun(3, "-m", "mpi4py", "-c", BATCHES)
    assert status == 0, err
