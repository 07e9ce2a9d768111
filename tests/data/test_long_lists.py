"""A message that cuts a list says so, and a list of columns or classes keeps its last entry."""

import zipfile

import pytest

import decentral
from decentral.errors import DecentralError
from topologies.columns import position

pytestmark = pytest.mark.core

COLUMNS = [*(f"sensor{j}" for j in range(30)), "diagnosis"]


@pytest.mark.parametrize(("data", "message"), [
    ({"path": "wide.csv"}, r"sensor18, … \(11 more\), diagnosis"),
    ({"path": "wide.csv", "label": "diagnosis", "classes": ["kind10", "kind49x"]}, r'mean "kind49".*\(10 more\), kind49'),
    ({"path": "many.zip"}, "and 26 more"),
])  # fmt: skip
def test_data_files(data, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [f"{i / 7}," * 30 + f"kind{i}" for i in range(10, 50)]
    (tmp_path / "wide.csv").write_text("\n".join([",".join(COLUMNS), *rows * 4]))
    with zipfile.ZipFile("many.zip", "w") as archive:
        for name in COLUMNS:
            archive.writestr(name, "1")
    with pytest.raises(DecentralError, match=message):
        decentral.run({"graph": "ring:3", "algorithm": "lead", "data": data})


def test_the_columns_of_a_graph_file():
    with pytest.raises(DecentralError, match=r'\(19 more\), "diagnosis"'):
        position("source", "x", COLUMNS, len(COLUMNS), "edges.csv")


def test_the_configurations_beside_a_missing_one(tmp_path):
    for name in COLUMNS:
        (tmp_path / f"{name}.toml").touch()
    with pytest.raises(DecentralError, match="and 25 more"):
        decentral.load(tmp_path / "job.toml")
