"""Data from a user-defined function or a folder of images."""

import sys
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

from decentral import experiment
from decentral.data import load, numbers
from decentral.errors import ConfigError, DataError

pytestmark = pytest.mark.core

TEXT = """
import numpy as np

class Samples:  # as a torch.utils.data.Dataset has them
    def __init__(self, count, classes=3):
        self.count, self.classes = count, classes

    def __len__(self):
        return self.count

    def __getitem__(self, i):
        if i >= self.count:
            raise IndexError(i)
        return np.full((1, 2, 2), i, np.float32), i % self.classes

def images(count=12):
    return Samples(count)

def both():
    return Samples(12), Samples(5)

def arrays():
    return np.arange(12.0).reshape(6, 2), np.arange(6) / 4

def text():
    characters = np.arange(40).reshape(10, 4) % 7
    return characters, (characters + 1) % 7

def nothing():
    return 3

def broken():
    raise OSError("no such disk")
"""


@pytest.fixture
def module(tmp_path: Path) -> str:
    (tmp_path / "my_data.py").write_text(TEXT)
    return str(tmp_path / "my_data.py")


def test_what_a_function_may_return(module: str) -> None:
    images, both, arrays, text = (load(f"{module}:{name}") for name in ("images", "both", "arrays", "text"))
    assert images.X.shape == (12, 4) and images.X.dtype == np.float32 and (images.X[:, 0] == np.arange(12)).all()
    assert images.classes == (0, 1, 2) and images.y.tolist() == [0, 1, 2] * 4 and images.test is None
    assert (
        both.test is not None
        and (len(both.X), len(both.test[0])) == (12, 5)
        and both.test[1].tolist() == [0, 1, 2, 0, 1]
    )
    assert arrays.classes == () and arrays.y.tolist() == [0, 0.25, 0.5, 0.75, 1, 1.25]
    assert text.text and len(text.classes) == 7 and text.y.shape == (10, 4)
    assert len(load(f"{module}:images", params={"count": 6}, test=2).X) == 4


@pytest.mark.parametrize(
    ("name", "params", "message"),
    [
        ("nothing", {}, "returned int: return a Dataset with __len__"),
        ("broken", {}, "failed: OSError: no such disk"),
        ("images", {"cuont": 3}, "failed: TypeError.*cuont"),
        ("imags", {}, 'has no function "imags" .did you mean "images"'),
    ],
)
def test_bad_functions(module: str, name: str, params: dict, message: str) -> None:
    with pytest.raises((DataError, ConfigError), match=message) as caught:
        load(f"{module}:{name}", params=params)
    assert "\n" not in str(caught.value)


def test_a_folder_for_each_class(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    for name, colour in (("cat", (255, 0, 0)), ("dog", (0, 0, 51))):
        (tmp_path / "pets" / name).mkdir(parents=True)
        for i in range(3):
            image.new("RGB", (20 + i, 10), colour).save(tmp_path / "pets" / name / f"{i}.png")
    dataset = load("file", path=tmp_path / "pets", size=4)
    assert dataset.classes == ("cat", "dog") and dataset.y.tolist() == [-1, -1, -1, 1, 1, 1]
    found = numbers(dataset.X, dataset.unit, "float64").reshape(6, 3, 16)
    assert (found[:3] == np.array([1, 0, 0])[:, None]).all() and found[3:].max() == found[3:, 2].min() == 0.2

    def digest() -> str:
        table = {"algorithm": {"name": "lead"}, "data": {"name": "file", "path": str(tmp_path / "pets")}}
        return experiment.parse(table).digest

    before = digest()
    (tmp_path / "pets" / "dog" / "2.png").rename(tmp_path / "pets" / "cat" / "3.png")
    assert digest() != before
    (tmp_path / "pets" / "dog" / "1.png").write_bytes(b"no image")
    with pytest.raises(DataError, match="1.png cannot be read"):
        load("file", path=tmp_path / "pets")


class Table:
    """A stand-in for `datasets.Dataset`, which is too large a dependency for one test. It has what the loader reads."""

    def __init__(self, **columns: object) -> None:
        self.columns, self.column_names = {name: np.array(column) for name, column in columns.items()}, list(columns)
        self.features = {name: type("Image" if name == "image" else "Value", (), {})() for name in columns}

    def __len__(self) -> int:
        return len(self.columns[self.column_names[0]])

    def with_format(self, kind: str) -> Table:
        assert kind == "numpy"
        return self

    def __getitem__(self, rows: slice) -> dict[str, np.ndarray]:
        return {name: column[rows] for name, column in self.columns.items()}


class Splits(dict):
    """A stand-in for `datasets.DatasetDict`."""

    @property
    def column_names(self) -> dict[str, list[str]]:
        return {name: table.column_names for name, table in self.items()}


def test_data_sets_of_hugging_face(monkeypatch: pytest.MonkeyPatch) -> None:
    colours = [(255, 0, 0), (0, 0, 51), (0, 255, 0)]
    images = np.array([np.full((4, 4, 3), colour, np.uint8) for colour in colours])
    numbers = {"age": [1, 2], "size": [[0.5, 1], [2, 3]]}
    saved = {
        "pictures": Splits(train=Table(image=images, label=[0, 1, 2]), test=Table(image=images[1:2], label=[1])),
        "rows": Table(**numbers, label=[0.5, 2]),
        "named": Table(**numbers, label=[0.5, 2], name=["a", "b"]),
        "bare": Table(**numbers),
    }

    def load_from_disk(dataset_path: str) -> Table | Splits:
        if dataset_path not in saved:
            raise FileNotFoundError(f"Directory {dataset_path} not found")
        return saved[dataset_path]

    datasets = ModuleType("datasets")
    datasets.load_from_disk, load_from_disk.__module__ = load_from_disk, "datasets"
    monkeypatch.setitem(sys.modules, "datasets", datasets)
    monkeypatch.setenv("DECENTRAL_TRUST", "datasets")
    found = load("datasets:load_from_disk", params={"dataset_path": "pictures"})
    np.testing.assert_array_equal(found.X.reshape(3, 3, 16)[:, :, 5], np.float32(colours) / np.float32(255))
    assert found.y.tolist() == [0, 1, 2] and found.test is not None and found.test[1].tolist() == [1]

    found = load("datasets:load_from_disk", params={"dataset_path": "rows"})
    assert found.X.tolist() == [[1, 0.5, 1], [2, 2, 3]] and found.y.tolist() == [0.5, 2]
    bad = {"named": 'column "name" is not numeric', "bare": 'must be a column "label"', "none": "not found"}
    for folder, message in bad.items():
        with pytest.raises(DataError, match=message):
            load("datasets:load_from_disk", params={"dataset_path": folder})
