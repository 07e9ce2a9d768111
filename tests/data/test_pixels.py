"""Images whose pixels are not 8-bit integers."""

import struct
import zlib
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.data import lazy, load
from decentral.data.split import numbers
from decentral.errors import DataError

Image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(path, value, dtype):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.full((6, 6), value, dtype)).save(path)


def levels(X, unit):
    found = numbers(X, unit, "float64")
    assert (found == found[:, :1]).all()
    return found[:, 0].tolist()


@pytest.mark.parametrize("size", [6, 4])
@pytest.mark.parametrize("on_demand", [False, True])
@pytest.mark.parametrize(
    ("suffix", "dtype", "values", "white"),
    [
        ("png", "uint16", [1000, 40000], 65535),
        ("tif", ">u2", [4094, 4095], 65535),
        ("pgm", "uint16", [300, 65535], 65535),
        ("tif", "int32", [-1000, 100_000], 1),
        ("tif", "float32", [0.25, 0.75], 1),
        ("png", "bool", [0, 1], 1),
    ],
)
def test_pixels_keep_their_depth(suffix, dtype, values, white, on_demand, size, monkeypatch):
    monkeypatch.setattr(lazy, "SMALL", 0)
    for name, value in zip("ab", values, strict=True):
        save(f"scans/{name}/0.{suffix}", value, dtype)
    found = load("file", path="scans", size=size, on_demand=on_demand)
    assert isinstance(found.X, lazy.Rows) == on_demand
    assert levels(found.X, found.unit) == [value / white for value in values]
    assert any("no fixed range" in note for note in found.notes) == (dtype in ("int32", "float32"))


def test_white_is_the_same_in_all_files_and_in_the_test_set():
    save("train/a/0.png", 51, "uint8")
    save("train/b/0.png", 255, "uint8")
    save("test/a/0.png", 51, "uint8")
    save("test/b/0.png", 1000, "uint16")
    found = load("file", path="train", test="test", size=4)
    assert levels(found.X, found.unit) == [0.2, 1.0]
    assert levels(found.test[0], found.unit) == [0.2, 1000 / 65535]


@pytest.mark.core
def test_sites_of_different_depth_agree_and_predict_takes_16_bits():
    for site, dtype, white in ((0, "uint8", 255), (1, "uint16", 65535)):
        save(f"site{site}/dark/0.png", white // 5, dtype)
        save(f"site{site}/light/0.png", white, dtype)
    data = {"path": "site{agent}", "size": 2, "intercept": True}
    e = decentral.parse({"graph": "path:2", "data": data, "algorithm": "nids", "rounds": 200, "problem": {"l2": 0.001}})
    assert decentral.setup(e).data.dataset.X[:, 0].tolist() == [0.2, 1.0, 0.2, 1.0]
    rows = [[13000] * 12, [65000] * 12]
    assert decentral.predict(decentral.run(e), rows).tolist() == ["dark", "light"]


@pytest.mark.core
def test_unusable_images_are_refused():
    save("scans/a/0.png", 1, "uint8")
    save("scans/b/0.png", 1000, "uint16")
    Path("scans/b/0.png").rename("scans/b/0.jpg")
    with pytest.raises(DataError, match="0.jpg cannot be read: it is a PNG file with more than 8 bits"):
        load("file", path="scans")
    save("scans/a/1.tif", np.nan, "float32")
    with pytest.raises(DataError, match="1.tif cannot be read: it has pixels that are not finite"):
        load("file", path="scans")


def test_16_bit_colors_get_their_upper_bits_and_a_note():
    from PIL.PngImagePlugin import putchunk

    save("scans/b/0.png", 255, "uint8")
    Path("scans/a").mkdir()
    with open("scans/a/0.png", "wb") as file:  # Pillow cannot write such a file.
        file.write(b"\x89PNG\r\n\x1a\n")
        putchunk(file, b"IHDR", struct.pack(">IIBBBBB", 1, 1, 16, 2, 0, 0, 0))
        putchunk(file, b"IDAT", zlib.compress(b"\0" + b"\x33\x07" * 3))
        putchunk(file, b"IEND", b"")
    found = load("file", path="scans", size=1)
    assert levels(found.X, found.unit) == [0.2, 1.0]
    assert "upper 8 bits" in found.notes[0]
