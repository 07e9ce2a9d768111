"""Copies of a data file on the hosts' own disks are used where they lie, unless they differ."""

import os

import numpy as np
import pytest

import decentral
from decentral.data import lazy, scratch
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import common_data

pytestmark = pytest.mark.mpi


@pytest.mark.parametrize("is_missing", [False, True])
def test_only_a_missing_copy_is_sent_and_a_full_host_is_named(is_missing, tmp_path, monkeypatch):
    ranks = Ranks.start()
    out = ranks.share(lambda: {"out": str(tmp_path)})["out"]
    monkeypatch.chdir(tmp_path)
    X = np.random.default_rng(0).normal(size=(90, 4))
    np.save("X.npy", X)
    np.save("y.npy", np.arange(90) % 2)
    os.utime("X.npy", (1e9, 1e9 + 60 * ranks.rank))
    if is_missing and ranks.rank == 1:
        os.remove("X.npy")

    def require_space(size):
        if ranks.rank == 1:
            raise OSError("too little free space")

    sent = []
    send = common_data._on_each_host
    monkeypatch.setattr(common_data, "_on_each_host", lambda *arguments: sent.append(1) or send(*arguments))
    monkeypatch.setattr(scratch, "require_space", require_space)
    monkeypatch.setattr(lazy, "SMALL", 1000)
    monkeypatch.setattr(Ranks, "hosts", lambda _: [f"node{rank}" for rank in range(ranks.size)])
    said = []
    table = {"data": {"path": "X.npy", "labels": "y.npy"}, "graph": "path:9", "algorithm": "d-psgd", "out": out}
    decentral.setup(decentral.parse(table), say=said.append, formulas=True, optimum=False).close()
    assert bool(sent) == is_missing
    if ranks.rank == 0:
        assert any("stay in memory on" in text and "node1" in text for text in said) == is_missing
