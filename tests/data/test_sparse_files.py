"""Sparse samples from files, and the limits of all files."""

import bz2
import gzip
import lzma
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import scipy.sparse as sp

import decentral
from decentral import data
from decentral.data import libsvm, limits, own, sparse
from decentral.data.files import read_file
from decentral.errors import ConfigError, DataError

pytestmark = pytest.mark.core

X = np.random.default_rng(0).normal(size=(40, 30)) * (np.random.default_rng(1).random((40, 30)) < 0.2)
X[3], X[:, 5], X[0, -1] = 0, 0, 1
Y = np.arange(40) % 3
TEXT = "".join(
    f"{y} " + " ".join(f"{j + 1}:{v!r}" for j, v in enumerate(row) if v) + "\n"
    for row, y in zip(X.tolist(), Y, strict=True)
)


def written(folder: Path, text: str = TEXT, name: str = "rows.svm") -> Path:
    (folder / name).write_text(text)
    return folder / name


@pytest.mark.parametrize(
    ("compress", "name"),
    [(bytes, "rows"), (gzip.compress, "rows.gz"), (bz2.compress, "rows.bz2"), (lzma.compress, "rows.xz")],
)
def test_the_reader_gives_what_was_written(
    tmp_path: Path, compress: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libsvm, "CHUNK", 500)
    (tmp_path / name).write_bytes(compress(("\ufeff# a comment\n\n" + TEXT).replace("\n", " \r\n").encode()))
    found = read_file(tmp_path / name, sparse=True)
    assert isinstance(found.X, sp.csr_array) and found.X.indices.dtype == np.int32 and found.X.has_canonical_format
    assert np.array_equal(found.X.toarray(), X) and np.array_equal(found.labels, Y)
    assert read_file(tmp_path / name).X.tobytes() == (X + 0.0).tobytes()


def test_a_wide_file_is_sparse_and_its_test_file_agrees(tmp_path: Path) -> None:
    train, test = written(tmp_path, "1 3:1 1:2 3:4\n-1 2:1\n" * 20), written(tmp_path, "1 0:5 999999:6\n", "test.svm")
    found = data.load("file", path=train, test=test)
    assert (
        found.X.shape == (40, 10**6) and found.X[[0]].indices.tolist() == [1, 3] and found.X.data[:2].tolist() == [2, 4]
    )
    assert found.test is not None and found.test[0].indices.tolist() == [0, 999999]
    assert found.notes == (f"{train}, line 1 repeats index 3: the last value counts",)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("1 2 3:4:5", "is not"), ("1 2: 3:4", "is not"), ("2:3 4:5", "no label"), ("1 2:3:", "is not"), ("1 2:1 qid:3", "follow the label"),
        ("1,2 3:4", "one label"), ("1 -2:3", "integer"), ("1 inf:3", "integer"), ("1 2:é", "is not"),
        ("1 99999999999:1", "99,999,999,999 features.*limit is"),
    ],
)  # fmt: skip
def test_a_bad_line_is_named(tmp_path: Path, line: str, cause: str) -> None:
    with pytest.raises(DataError, match=f"rows.svm, line 3: .*{cause}"):
        read_file(written(tmp_path, f"1 1:1\n\n{line}\n-1 2:1\n"))


@pytest.mark.parametrize("scale", ["none", "unit", "maxabs"])
def test_preprocessing_agrees_with_the_dense_one(tmp_path: Path, scale: str) -> None:
    keys: dict[str, Any] = {
        "path": written(tmp_path),
        "scale": scale,
        "intercept": True,
        "classes": [2, 0],
        "test": 4,
        "public": 3,
        "rows": 15,
    }
    ours, dense = data.load("file", sparse=True, **keys), data.load("file", **keys)
    for name in ("test", "public"):
        np.testing.assert_allclose(getattr(ours, name)[0].toarray(), getattr(dense, name)[0], rtol=1e-14)
    np.testing.assert_allclose(ours.X.toarray(), dense.X, rtol=1e-14)
    assert np.array_equal(ours.y, dense.y) and np.array_equal(ours.size, dense.size)


@pytest.mark.parametrize("form", ["csr", "csc", "coo"])
def test_scipys_file_with_labels(tmp_path: Path, form: str) -> None:
    sp.save_npz(tmp_path / "X.npz", sp.csr_matrix(X).asformat(form))
    with pytest.raises(DataError, match="no labels: add them with"):
        read_file(tmp_path / "X.npz")
    with np.load(tmp_path / "X.npz") as arrays:
        np.savez(tmp_path / "rows.npz", y=Y, **arrays)
    assert sparse.equal(read_file(tmp_path / "rows.npz").X, sparse.canonical(X))
    centered = data.load("file", path=tmp_path / "rows.npz", scale="standard")
    assert np.allclose(centered.X.mean(axis=0), 0) and "needs dense samples" in centered.notes[0]
    with pytest.raises(DataError, match="data.sparse = true, but data.scale"):
        data.load("file", path=tmp_path / "rows.npz", scale="standard", sparse=True)


def test_an_index_beyond_the_shape_is_refused(tmp_path: Path) -> None:
    np.savez(
        tmp_path / "rows.npz", y=[0, 1], format="csr", shape=[2, 3], data=[1.0, 1], indices=[0, 7], indptr=[0, 1, 2]
    )
    with pytest.raises(DataError, match="cannot be read"):
        read_file(tmp_path / "rows.npz")


def test_a_function_returns_sparse_matrices(tmp_path: Path) -> None:
    code = "import scipy.sparse as sp\ndef f(): return (sp.eye(4, dtype=int), [0, 1, 0, 1]), (sp.eye(1, 4), [1])\n"
    found = own.own(f"{written(tmp_path, code, 'sparse_rows.py')}:f", {})
    assert found.held == 1 and sparse.equal(found.X, sparse.canonical(np.eye(4)[[0, 1, 2, 3, 0]]))


def test_an_array_is_refused_by_its_header(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "rows.npz", "w") as archive:
        for name in ("X.npy", "y.npy"):
            with archive.open(name, "w") as member:
                np.lib.format.write_array_header_1_0(
                    member, {"descr": "|u1", "fortran_order": False, "shape": (10**5, 10**5)}
                )
    with pytest.raises(DataError, match=r"about 90 GB, and the limit is .*16 GiB"):
        read_file(tmp_path / "rows.npz")


@pytest.mark.slow
@pytest.mark.parametrize("text", [b"1,2,3,4\n", b"1 2:3 4:5\n"])
def test_a_compressed_text_is_refused_by_its_beginning(
    tmp_path: Path, text: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "rows.gz").write_bytes(gzip.compress(text * 10**6) * 20)
    monkeypatch.setattr(limits, "available_memory", lambda: 10**8)
    with pytest.raises(DataError, match=r"about [12]\d\d MB of text, does not fit.* has 100 MB"):
        read_file(tmp_path / "rows.gz")


def test_a_line_has_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.data.table.LONGEST_LINE", 20)
    with pytest.raises(DataError, match="line 1: it is longer than the limit of 20"):
        read_file(written(tmp_path))


def test_queries_are_ignored_with_a_warning(tmp_path: Path) -> None:
    found = read_file(written(tmp_path, "2 qid:1 1:3 2:4 # first\n0\tqid:10\t2:5\n1 qid:10\n"))
    assert found.X.tolist() == [[3, 4], [0, 5], [0, 0]] and found.labels.tolist() == [2, 0, 1]
    assert len(found.notes) == 1 and "qid" in found.notes[0]


def test_repeated_first_rows_do_not_inflate_the_estimate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rest = np.random.default_rng(0).bytes(1 << 21).hex().encode()
    (tmp_path / "rows.gz").write_bytes(gzip.compress(b"0,0,0,0\n" * 10**6) + gzip.compress(rest, 1))
    monkeypatch.setattr(limits, "available_memory", lambda: 2 * 10**8)
    limits.require_text(tmp_path / "rows.gz", 8)


def test_a_large_sparse_frame_stays_sparse(monkeypatch: pytest.MonkeyPatch) -> None:
    import pandas as pd

    frame = pd.DataFrame(X).astype(pd.SparseDtype(float, 0.0))
    frame[5], frame[6] = np.arange(40), pd.arrays.SparseArray(np.ones(40), fill_value=1.0)
    frame[7] = pd.arrays.SparseArray(X[:, 7] > 0)
    assert sparse.of_frame(frame) is frame
    monkeypatch.setattr(sparse, "MAX_DENSE_CELLS", 100)
    monkeypatch.setattr(sparse, "FULL", 0.5)
    assert np.array_equal(
        own.arrays((frame, Y))[0].toarray(), np.transpose([np.asarray(frame[c], float) for c in frame])
    )
    plain = pd.DataFrame(X)
    assert sparse.of_frame(plain) is plain


def test_a_run_takes_a_sparse_frame(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import pandas as pd

    monkeypatch.setattr(sparse, "MAX_DENSE_CELLS", 100)
    frame = pd.DataFrame(X).astype(pd.SparseDtype(float, 0.0))
    keys: dict[str, Any] = {
        "graph": "ring:3",
        "algorithm": {"name": "d-psgd", "step_size": 0.1},
        "rounds": 2,
        "out": str(tmp_path),
    }
    e = decentral.configure(data=(frame, Y % 2), **keys)
    assert sparse.equal(read_file(e.data["path"]).X, sparse.canonical(X))
    labeled = {"X": frame.assign(y=Y % 2, id="a"), "label": "y", "drop": ["id"]}
    assert decentral.configure(data=labeled, **keys).data == e.data
    outcome = decentral.run(e)
    assert np.array_equal(decentral.predict(outcome, frame), decentral.predict(outcome, X))
    with pytest.raises(ConfigError, match=r"rows.resize\(\(40, 30\)\)"):
        decentral.predict(outcome, sp.csr_array(X[:, :-1]))
