"""A large share of a rank is converted to float64 block by block, with the same result as all at once."""

import tracemalloc

import numpy as np
import pytest

from decentral.data import arrays, lazy, sites
from decentral.data.rank_samples import RankSamples
from decentral.errors import DataError

pytestmark = pytest.mark.core


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(lazy, "SMALL", 1 << 12)
    monkeypatch.setattr(lazy, "BLOCK", 1 << 12)


def share(dtype="f4", order="C"):
    X = np.random.default_rng(0).normal(scale=9, size=(2000, 200)).astype(dtype, order=order)
    return RankSamples(X, np.arange(len(X)) % 2)


def load(samples, **keys):
    table = {"name": "file", "per_rank": True, **keys}
    return sites.load(table, {0: "0"}, [0], lambda summarize: list(summarize().values()), samples=samples)[0]


@pytest.mark.parametrize(("dtype", "order"), [("f4", "C"), ("f4", "F"), ("i2", "C"), ("f8", "F")])
def test_a_share_is_not_copied_into_memory(dtype, order):
    samples = share(dtype, order)
    converted = arrays.checked_samples({"X": samples.X, "y": samples.y})
    assert samples.digest({}, "0") == arrays.digest(arrays.by_name(converted))
    load(samples)  # imports
    tracemalloc.start()
    try:
        samples.digest({}, "0")
        load(samples, scale="standard")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < converted.X.nbytes / 4


@pytest.mark.parametrize("scale", ["none", "standard", "maxabs", "unit"])
def test_blocks_give_the_bits_of_the_whole(scale, monkeypatch):
    keys = {"scale": scale, "intercept": True, "test": 0.1}
    in_blocks = load(share(order="F"), **keys)
    monkeypatch.setattr(lazy, "SMALL", 1 << 30)
    whole = load(share(), **keys)
    assert in_blocks.X.tobytes() == whole.X.tobytes()
    assert in_blocks.test[0].tobytes() == whole.test[0].tobytes()


def test_a_missing_value_is_located():
    samples = share()
    samples.X[1500, 7] = np.nan
    with pytest.raises(DataError, match=r"X\[1500, 7\] is nan"):
        samples.read({}, "0")
