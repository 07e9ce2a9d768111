"""Large arrays and folders of images stay on disk: a rank gets the same bits, and holds only its share."""

import hashlib
import tempfile
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import data
from decentral.data import lazy, scratch, sparse
from decentral.errors import DecentralError
from decentral.experiment.assembly import Data
from decentral.experiment.own_data import as_benchmark
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import sites

PAIR = {"path": "X0.npy", "labels": "y0.npy"}
SOURCES = {
    "npz": {"path": "0.npz", "test": 0.2, "public": 5},
    "npy": PAIR | {"test": "X1.npy", "test_labels": "y1.npy", "classes": [2, 0]},
    "function": {"name": "mapped.py:samples", "test": 0.2},
    "compressed": {"path": "compressed.npz", "test": 0.2},
    "dataset": {"name": "mapped.py:Items", "test": 0.2},
    "npz per agent": {"path": "{agent}.npz", "test": 0.2},
    "npy per agent": {"path": "X{agent}.npy", "labels": "y{agent}.npy", "test": 0.2},
    "images": {"path": "images", "size": 4, "test": 0.2},
}
FUNCTIONS = """
from numpy import load

def samples():
    return load("X0.npy", "r"), load("y0.npy")

class Items:
    def __init__(self):
        self.X, self.y = samples()

    def __len__(self):
        return len(self.y)

    def __getitem__(self, i):
        return self.X[i].copy(), self.y[i]
"""


def write(rows, features):
    rng = np.random.default_rng(0)
    for i, (dtype, order) in enumerate([("f4", "C"), (">f8", "F"), ("i2", "C")]):
        X = rng.normal(3, 9, (rows, features)).astype(dtype, order=order)
        X[:, 1] = 0.1
        y = np.arange(rows) % 3
        np.savez(f"{i}.npz", y=y, X=X)
        np.save(f"X{i}.npy", X)
        np.save(f"y{i}.npy", y)
    np.savez_compressed("compressed.npz", X=np.asfortranarray(X), y=y)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lazy, "SMALL", 0)
    monkeypatch.setattr(lazy, "BLOCK", 500)
    Path("mapped.py").write_text(FUNCTIONS)
    write(101, 37)


def experiment(table):
    return decentral.parse(
        {
            "rounds": 2,
            "data": table,
            "graph": {"topology": "ring:3"},
            "problem": {"name": "softmax", "precondition": False},
            "algorithm": {"name": "d-psgd", "step_size": 1e-3},
            "record": {"metrics": ["loss"]},
        }
    )


@pytest.mark.parametrize("scale", data.SCALES)
@pytest.mark.parametrize("source", SOURCES)
def test_the_bits_are_those_of_arrays_in_memory(source, scale, monkeypatch):
    if source == "images":
        image = pytest.importorskip("PIL.Image")
        for i, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (30, 5, 5, 3), np.uint8)):
            Path(f"images/{i % 3}").mkdir(parents=True, exist_ok=True)
            image.fromarray(pixels).save(f"images/{i % 3}/{i}.png")
    monkeypatch.setattr("decentral.preparation.prepare.MAX_DATA", -1)  # no reuse
    table = SOURCES[source] | {"scale": scale, "intercept": scale == "maxabs"}
    found = decentral.setup(experiment(table))
    monkeypatch.setattr(lazy, "SMALL", 1 << 30)
    expected = decentral.setup(experiment(table))
    assert isinstance(found.data.dataset.X, lazy.Rows) and isinstance(expected.data.dataset.X, np.ndarray)
    np.testing.assert_array_equal(found.problem.X, expected.problem.X, strict=True)
    np.testing.assert_equal(found.problem.public, expected.problem.public)
    np.testing.assert_array_equal(found.data.dataset.test[0][::-2], expected.data.dataset.test[0][::-2], strict=True)


@pytest.mark.parametrize("scale", ["unit", "standard"])
def test_long_rows_keep_their_bits(scale):
    write(7, 20_001)
    found, expected = (data.load("file", path="0.npz", scale=scale, on_demand=flag).X for flag in (True, False))
    np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("source", ["npz", "npy", "function", "compressed", "dataset"])
def test_memory_grows_with_the_share(source, monkeypatch):
    monkeypatch.setattr(lazy, "BLOCK", 10_000)
    sizes = []
    for rows in (200, 200, 2000, 2000):  # The first pass imports modules.
        write(rows, 500)
        e = as_benchmark(experiment(SOURCES[source] | {"scale": "standard", "intercept": "free"}))
        tracemalloc.start()
        assert e.digest
        share = Data.load(e, 8).problem(e, np.array([5])).X
        sizes.append(np.array([tracemalloc.get_traced_memory()[1], share.nbytes]))
        tracemalloc.stop()
    # In one pass, the interpreter may resize a table of its own, such as that of interned strings.
    peak_growth, share_growth = np.minimum(sizes[2], sizes[3]) - sizes[1]
    assert peak_growth < 2 * share_growth


@pytest.mark.parametrize("source", ["npy", "npy per agent"])
def test_the_digest_covers_the_labels(source):
    before = experiment(SOURCES[source]).digest
    np.save("y1.npy", np.arange(101) % 2)
    assert experiment(SOURCES[source]).digest != before


@pytest.mark.core
@pytest.mark.parametrize(
    "table, message",
    [
        ({"path": "X0.npy"}, "name its labels, as in data.labels"),
        (PAIR | {"test": "X1.npy"}, "data.test_labels"),
        (PAIR | {"labels": "X1.npy"}, "one label for each row"),
        (PAIR | {"labels": "0.npz"}, "0.npz cannot be read"),
        (PAIR | {"path": "0.npz"}, "is for an .npy file"),
        (PAIR | {"path": "X{agent}.npy"}, "use it in both"),
        (PAIR | {"path": "nan.npy"}, r"X\[90, 3\] is nan"),
        ({"path": "damaged.npz"}, "checksum"),
    ],
)
def test_bad_input(table, message):
    X = np.load("X0.npy")
    X[90, 3] = np.nan
    np.save("nan.npy", X)
    content = bytearray(Path("0.npz").read_bytes())
    content[9000] ^= 1
    Path("damaged.npz").write_bytes(content)
    with pytest.raises(DecentralError, match=message):
        decentral.setup(experiment(table))


@pytest.mark.mpi
@pytest.mark.parametrize("is_shared", [True, False])
def test_only_rank_zero_hashes_and_needs_the_file(is_shared, monkeypatch):
    ranks = Ranks.start()
    if is_shared:
        monkeypatch.chdir(ranks.share(lambda: {"folder": str(Path.cwd())})["folder"])
    elif ranks.rank:
        Path("empty").mkdir()
        monkeypatch.chdir("empty")
    hashed = []
    digest = hashlib.file_digest
    monkeypatch.setattr(hashlib, "file_digest", lambda file, name: hashed.append(file.name) or digest(file, name))
    e = experiment({"path": "0.npz"})
    setup = decentral.setup(e)
    assert len(hashed) == (ranks.rank == 0)
    assert len(set(ranks.all_gather(sites.agreed(e, ranks).digest))) == 1
    assert isinstance(setup.data.dataset.X, lazy.Rows) == is_shared


@pytest.mark.mpi
def test_the_search_reads_only_a_subsample_of_a_mapped_file(tmp_path, monkeypatch):
    from decentral.autotune import searches, surrogate
    from decentral.neighborhood.ranks import Ranks

    ranks = Ranks.start()
    X = np.random.default_rng(0).normal(size=(900, 4))
    np.savez(tmp_path / "rows.npz", X=X, y=X[:, 0] > 0)
    path = ranks.all_gather(str(tmp_path / "rows.npz"))[0]
    monkeypatch.setattr("decentral.data.lazy.SMALL", 0)
    for module in (searches, surrogate):
        monkeypatch.setattr(module, "MAX_DATA_ENTRIES", 1000)
    monkeypatch.setattr("decentral.autotune.plan.GRADIENT_SECONDS", 0)
    monkeypatch.setattr("decentral.autotune.plan.LEAST_ROUNDS", 10**9)
    e = decentral.configure(algorithm="nids", estimator="full", l2=0.3, graph=f"path:{ranks.size}", data={"path": path})
    alone = decentral.setup(e, ranks=Ranks(), optimum=False)
    held = []
    losses = searches.Searches.losses
    monkeypatch.setattr(searches.Searches, "losses", lambda *arguments: held.append(losses(*arguments)) or held[-1])
    shared = decentral.setup(e, optimum=False)
    shared.close()
    assert held or ranks.rank > 0
    assert all(problem.sizes.sum() <= 450 for problem in held)
    assert shared.method.step_size == pytest.approx(alone.method.step_size)


@pytest.mark.mpi
@pytest.mark.parametrize("disk", ["shared", "two hosts", "none on rank 0"])
@pytest.mark.parametrize(
    "table",
    [
        SOURCES["dataset"] | {"scale": "standard"},
        {"path": "table.csv", "test": 0.2, "public": 5},
        {"path": "0.npz", "sparse": True, "test": 0.2},
        {"name": "digits", "scale": "unit", "test": 0.2},
    ],
    ids=["dataset", "table", "sparse", "named"],
)
def test_other_sources_are_in_one_temporary_file_per_host(table, disk, tmp_path, monkeypatch):
    ranks = Ranks.start()
    rows = np.column_stack((np.load("X0.npy")[:, 2:4], np.load("y0.npy")))
    np.savetxt("table.csv", rows, delimiter=",", header="a,b,label", comments="")
    monkeypatch.chdir(ranks.all_gather(str(tmp_path))[0])
    expected = Data.load(experiment(table), 3, on_demand=False).dataset
    has_disk = disk != "none on rank 0" or ranks.rank > 0
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path if has_disk else tmp_path / "absent"))
    monkeypatch.setattr("decentral.storage.npz.PIECE", 99)
    if disk == "two hosts":
        monkeypatch.setattr(Ranks, "hosts", lambda self: [str(rank % 2) for rank in range(self.size)])
    said = []
    setup = decentral.setup(experiment(table), say=said.append)
    setup.close()
    found = setup.data.dataset
    assert all(map(sparse.equal, (found.X, found.y, *found.test), (expected.X, expected.y, *expected.test)))
    for X in (found.X, found.test[0]):
        assert (scratch.map_of(sparse.arrays(X)[0]) is not None) == has_disk
    assert ("set TMPDIR" in str(said)) != has_disk
    assert not list(tmp_path.glob("decentral-*"))
    if has_disk and Path("/proc/self/maps").exists():
        is_owner = {"shared": ranks.rank == 0, "two hosts": ranks.rank < 2, "none on rank 0": True}[disk]
        assert (f"{tmp_path}/decentral-" in Path("/proc/self/maps").read_text()) == is_owner


@pytest.mark.mpi
def test_a_small_test_set_does_not_keep_all_samples_on_rank_zero(monkeypatch):
    monkeypatch.setattr(lazy, "SMALL", 1 << 30)
    table = {"name": "synthetic", "samples": 2000, "features": 100, "test": 3}
    decentral.setup(experiment(table | {"samples": 9})).close()  # imports what a set-up needs
    tracemalloc.start()
    setup = decentral.setup(experiment(table))
    held = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    setup.close()
    assert held < setup.data.dataset.X.nbytes
