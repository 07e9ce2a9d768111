"""What a rank holds for a large model, and what `decentral show` predicts."""

import re
import tracemalloc

import numpy as np
import pytest

import decentral
from decentral import algorithms, kernels
from decentral.cli.preview import preview
from decentral.compressors import eden
from decentral.neighborhood.ranks import Ranks
from decentral.random import Key
from tests.all_cases import long
from tests.tasks import jobs

UNITS = {"kB": 1e3, "MB": 1e6, "GB": 1e9}


def predicted(text, before):
    number, unit = re.search(rf"{before} +([\d.,]+) (\w+)", text).groups()
    return float(number.replace(",", "")) * UNITS[unit]


@pytest.mark.core
@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("d", [1024, 1025, 1279, 1280, 1400])
def test_eden_decodes_pieces_to_the_same_bits(bits, d, monkeypatch):
    monkeypatch.setattr(eden, "PIECE", 512)
    monkeypatch.setattr(kernels, "threads", 1)
    compressor = eden.Eden(bits)
    x, u = np.random.default_rng(0).standard_normal((2, 3, d), "float32")
    payload = compressor.encode(x, Key(1, 1, 0, np.arange(3)))
    reference = u.copy()
    pieces = [piece for _, piece in compressor.advance_in_pieces(((0, payload[:1]), (1, payload[1:])), u, 0.7)]
    assert len(pieces) > 1
    np.testing.assert_array_equal(np.hstack(pieces), compressor.advance(payload, reference, 0.7))
    np.testing.assert_array_equal(u, reference)


@pytest.mark.mpi
@pytest.mark.parametrize("name", ["lt-admm-cc", long("lead")])
def test_a_rank_holds_its_state_and_two_more_copies(name, tmp_path):
    """tracemalloc sees NumPy's arrays. Of these, plain PyTorch has the gradient too."""
    ranks = Ranks.start()
    algorithm = {"name": name, "step_size": 0.01, "local_steps": 2, "compressor": "eden:2", "estimator": {"batch": 2}}
    keys = {"graph": f"path:{ranks.size}", "algorithm": algorithm, "transport": {"threads": 1}}
    out = ranks.all_gather(str(tmp_path / "shared"))[0]
    jobs.run("plain", out=out, **keys)  # imports what a run needs
    tracemalloc.start()
    try:
        jobs.run("wide", rounds=1, out=out, **keys)
        outcome = jobs.run("wide", rounds=2, out=out, resume=True, **keys)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert max(ranks.all_gather(peak)) < 9 * 4 * 4e6 or kernels.c is None
    if ranks.rank == 0:
        e = jobs.configured("wide", rounds=2, **keys)
        np.testing.assert_array_equal(outcome.x, decentral.run(e, ranks=Ranks()).x)
        text = preview(e, ranks.size)
        per_arc = outcome.record["transport_bytes"] / 2 / (2 * ranks.size - 2)
        assert predicted(text, "traffic") == pytest.approx(per_arc * min(2, ranks.size - 1), rel=0.05)
        stored = sum(path.stat().st_size for path in (outcome.folder / "checkpoint").iterdir())
        assert predicted(text, "per rank and") == pytest.approx(stored, rel=0.05)


def test_show_does_not_hold_all_agents():
    e = jobs.configured("wide", ["algorithm.compressor=eden:2"], graph="torus:16x16")
    tracemalloc.start()
    try:
        text = preview(e, 256)
        assert tracemalloc.get_traced_memory()[1] < 4 * 16e6
    finally:
        tracemalloc.stop()
    assert predicted(text, "state") == pytest.approx(8 * 16e6, rel=0.05)  # x, λ, p and five references
    assert predicted(text, "rank 0 writes") == pytest.approx(256 * 16e6, rel=0.05)


@pytest.mark.parametrize("name", sorted(set(algorithms.NAMES) - {"kta"}))
def test_show_knows_every_method(name):
    assert "per rank and round" in preview(jobs.configured(algorithm=name), 2)


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("name", "compressor"),
    [("fedavg", "identity"), ("fedavg", "quantize:4"), ("sparseloco", "top-k:900"), ("lt-admm-cc", "eden:2")],
)
def test_show_predicts_the_traffic_of_means_and_of_different_starts(name, compressor, tmp_path):
    ranks = Ranks.start()
    e = decentral.configure(
        algorithm={"name": name, "compressor": compressor, "step_size": 0.1},
        problem={"name": "consensus", "d": 20_000},
        graph=f"complete:{2 * ranks.size}",
        rounds=3,
        out=ranks.all_gather(str(tmp_path))[0],
    )
    record = decentral.run(e).record
    if ranks.rank == 0:
        text = preview(e, ranks.size)
        assert ranks.size * predicted(text, "and round,") == pytest.approx(record["transport_bytes"], rel=0.05)
        assert ranks.size * predicted(text, "and about") == pytest.approx(record["overhead_bytes"]["metrics"], rel=0.05)
