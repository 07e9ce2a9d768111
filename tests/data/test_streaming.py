"""Data that must be parsed, generated or converted pass through temporary files, and keep their bits."""

import errno
import os
import re
import tracemalloc
from pathlib import Path

import numpy as np
import pandas
import pytest
from scipy.sparse import csr_array

import decentral
from decentral import data
from decentral.cli.preview import preview
from decentral.data import lazy, libsvm, npz, scratch, sparse, spool
from decentral.experiment.assembly import Data
from decentral.experiment.own_data import as_benchmark
from decentral.random import Key

SOURCES = {
    "table": {"path": "0.csv"},
    "filled": {"path": "gaps.csv", "missing": "fill"},
    "dropped": {"path": "gaps.csv", "missing": "drop", "test": "0.csv"},
    "dense text": {"path": "0.svm"},
    "sparse text": {"path": "0.svm", "sparse": True},
    "sparse arrays": {"path": "sparse.npz", "test": "sparse.npz"},
    "made dense": {"path": "sparse.npz", "sparse": False},
    "made sparse": {"path": "0.csv", "sparse": True},
    "synthetic": {"name": "synthetic", "features": 200},
}
FURTHER = {
    "tables of sites": {"path": "{agent}.csv"},
    "texts of sites": {"path": "{agent}.svm", "sparse": True},
    "named": {"name": "digits"},
}


@pytest.fixture(autouse=True)
def small_limits(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lazy, "SMALL", 3000)
    monkeypatch.setattr(lazy, "BLOCK", 500)
    monkeypatch.setattr(libsvm, "CHUNK", 4000)
    monkeypatch.setattr("decentral.data.limits.SAMPLE", 4000)
    monkeypatch.setattr("decentral.preparation.prepare.MAX_DATA", -1)  # no reuse


def write(rows, features):
    X = np.random.default_rng(0).normal(1, 3, (rows, features)).round(4).clip(0)
    X[[0, -1]] = 0
    y = np.arange(rows) % 3
    frame = pandas.DataFrame(X).add_prefix("x").assign(color=np.resize(["red", "blue"], rows), label=y)
    frame.to_csv("0.csv", index=False)
    frame.iloc[:90, ::-1].to_csv("1.csv", index=False)
    frame.iloc[7, :-1] = None
    frame.to_csv("gaps.csv", index=False)
    np.savez("sparse.npz", y=y, **npz.arrays_of(csr_array(X.astype("f4"))))
    lines = [f"{y[i]} " + " ".join(f"{j + 1}:{row[j]}" for j in row.nonzero()[0]) for i, row in enumerate(X)]
    Path("0.svm").write_text("\n".join(lines))
    Path("1.svm").write_text("\n".join(lines[:90]))


def experiment(table):
    keys = {"graph": "path:2", "problem": "softmax", "algorithm": "d-psgd", "step_size": 1e-3, "precondition": False}
    return decentral.configure(data={"test": 0.2} | table, record={"metrics": ["loss"]}, **keys)


@pytest.mark.parametrize("scale", ["none", "unit", "maxabs"])
@pytest.mark.parametrize("source", SOURCES | FURTHER)
def test_the_bits_are_those_of_arrays_in_memory(source, scale, monkeypatch):
    write(301, 23)
    e = experiment((SOURCES | FURTHER)[source] | {"scale": scale, "intercept": scale == "unit"})
    found = decentral.setup(e).data.dataset
    monkeypatch.setattr(lazy, "SMALL", 1 << 30)
    monkeypatch.setattr(lazy, "BLOCK", 1 << 30)
    expected = decentral.setup(e).data.dataset
    assert scratch.map_of(sparse.arrays(found.X)[0]) is not None
    assert all(map(sparse.equal, (found.X, found.y, *found.test), (expected.X, expected.y, *expected.test)))
    assert (found.notes, found.inputs) == (expected.notes, expected.inputs)


@pytest.mark.parametrize("source", SOURCES)
def test_memory_grows_with_the_share(source):
    """One agent of four takes its share, and rank 0 takes all samples for a search."""
    sizes = []
    for rows in (30, 210, 630):  # The first pass imports modules. The layout of a table is inferred from 200 rows.
        write(rows, 100)
        count = {"samples": 6 * rows} if source == "synthetic" else {}
        e = as_benchmark(experiment(SOURCES[source] | {"scale": "maxabs"} | count))
        tracemalloc.start()
        loaded = Data.load(e, 4)
        loaded.problem(e, np.arange(4), in_file=True)
        share = loaded.problem(e, np.array([2])).X
        sizes.append(np.array([tracemalloc.get_traced_memory()[1], sparse.nbytes(share)]))
        tracemalloc.stop()
    peak_growth, share_growth = sizes[2] - sizes[1]
    assert peak_growth < 2 * share_growth


@pytest.mark.core
def test_a_disk_that_fills_up_loses_nothing(monkeypatch):
    write_at = os.pwrite

    def limited(descriptor, content, first):
        if first >= 9000:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write_at(descriptor, content[: 9000 - first], first)

    monkeypatch.setattr(os, "pwrite", limited)
    vector = spool.Vector()
    for piece in np.arange(3000).reshape(30, 100):
        vector.append(piece)
    np.testing.assert_array_equal(vector.array(int), np.arange(3000))


@pytest.mark.skipif(not Path("/proc/self/smaps").exists(), reason="needs Linux")
def test_a_rank_releases_the_pages_of_all_samples():
    e = experiment(SOURCES["synthetic"])
    loaded = Data.load(e, 2)
    loaded.problem(e, np.array([0]))
    name = re.escape(scratch.map_of(loaded.dataset.X).filename)
    assert re.search(rf"(?s){name}.*?Rss: +(\d+)", Path("/proc/self/smaps").read_text())[1] == "0"


def test_changes_to_a_copy_on_write_map_are_kept():
    np.save("X.npy", np.zeros(5000))
    X = np.load("X.npy", "c")
    X += 1
    scratch.release_pages(X[5:])
    assert X.all()


def test_a_named_set_is_scaled_once_and_not_by_each_rank():
    plain, scaled = (experiment({"name": "digits", "test": 0, "scale": scale}) for scale in ("none", "unit"))
    assert Data.load(plain, 2).is_on_disk and not Data.load(scaled, 2).is_on_disk
    assert not data.load("digits", scale="unit").X.flags.writeable


def test_long_rows_of_normal_numbers_follow_the_formula():
    key = Key(3, 1, 0, np.arange(2))
    u = key.uniform(300_002)
    expected = np.sqrt(-2 * np.log1p(-u[:, ::2])) * np.cos(2 * np.pi * u[:, 1::2])
    np.testing.assert_array_equal(key.normal(150_001), expected)


def test_show_counts_the_largest_share_and_names_the_shared_file():
    X = np.random.default_rng(0).normal(size=(1000, 250))
    np.savez_compressed("uneven.npz", X=X, y=np.arange(1000) % 3, agent=np.repeat([0, 1], [250, 750]))
    text = preview(experiment({"path": "uneven.npz", "test": 0, "intercept": False}), 2)
    assert float(re.search(r"data ([\d.]+) MB", text)[1]) == pytest.approx(1.5, abs=0.02)
    assert "not counting about 2 MB" in text
