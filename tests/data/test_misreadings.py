"""Ordinary tables that could be taken for other data."""

import json
import re
import zipfile
from pathlib import Path

import numpy as np
import pandas
import pytest

import decentral
from decentral.data import encoder, load, typed_columns
from decentral.errors import DataError
from decentral.experiment.named_run import NamedRun
from decentral.runner.resuming import checkpoint_choice
from decentral.runner.running import attempt
from tests.compat.stored_examples import StopAfter, Stopped
from tests.support.checkpoints import latest

pytestmark = pytest.mark.core

RUN = {"rounds": 40, "graph": "ring:3", "algorithm": {"name": "nids", "step_size": 0.2}}
SHUFFLED = np.random.default_rng(0).permutation(30)
NOISE = np.random.default_rng(1).normal(size=30).round(2)
FRAME = pandas.DataFrame({"noise": NOISE, "label": (SHUFFLED < 15).astype(int)}, index=SHUFFLED)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(text, **keys):
    Path("mine.csv").write_text(text, encoding="utf-8")
    return load("file", path="mine.csv", **keys)


def notes(dataset):
    return "\n".join(dataset.notes)


@pytest.mark.parametrize(
    "text",
    [
        FRAME.to_csv(),
        FRAME.to_csv(sep=";", decimal=","),
        FRAME.to_csv(index_label="Unnamed: 0"),
        FRAME.reset_index(names="Unnamed: 0").to_csv(),
        FRAME.set_index([SHUFFLED, SHUFFLED % 2]).to_csv(),
        FRAME.set_index(SHUFFLED % 7).to_csv(),
        FRAME.rename(index="p{}".format).to_csv(),
        FRAME.assign(__index_level_0__=SHUFFLED).to_csv(index=False),
    ],
    ids=["shuffled", "semicolons", "renamed", "saved twice", "two levels", "repeated", "text", "Arrow"],
)
def test_the_index_of_a_frame_is_no_feature(text):
    Path("test.csv").write_text(FRAME[:4].to_csv(index=False))
    found = read(text, test="test.csv")
    assert found.columns == ("noise",) and found.X[:, 0].tolist() == NOISE.tolist()
    assert found.test[0][:, 0].tolist() == NOISE[:4].tolist()
    assert "is the index of a data frame and is left out" in notes(found)


def test_a_key_may_name_the_index():
    assert read(FRAME.to_csv(), label=0, regression=True).y.tolist() == SHUFFLED.tolist()
    assert read(FRAME.to_csv(), categorical=[0]).X.shape == (30, 31)
    assert not read(FRAME.to_csv(), drop=[0]).notes


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("year", SHUFFLED + 1990),
        ("area", np.arange(30) ** 2),
        ("age", SHUFFLED + 20),
        ("has_id", SHUFFLED % 2),
        ("id", NOISE),
    ],
)
def test_quantities_are_no_identifiers(name, values):
    found = read(FRAME.assign(**{name: values}).to_csv(index=False))
    assert found.columns == ("noise", name) and not found.notes


def test_an_index_that_is_not_first():
    assert read("a,,label\n0.5,1,0\n1.5,2,1\n2.5,0,0\n").columns == ("a",)
    with pytest.raises(DataError, match=r'data.drop = \["Unnamed: 0_y"\]'):
        read(FRAME.assign(**{"Unnamed: 0_y": SHUFFLED * 37}).to_csv(index=False))


def test_codes_with_leading_zeros_get_a_warning():
    assert '"01234" looks like a code' in notes(read("zip,label\n75001,0\n01234,1\n"))
    assert not read("x,label\n0,0\n0.5,1\n1.05,1\n").notes


@pytest.mark.parametrize("first", ["2019,2020,2021", "2010,2015,2016", "400.5,410,432", "0.25,0.5,0.75", "1,5,10"])
def test_a_header_of_numbers_is_no_sample_in_silence(first):
    rows = pandas.DataFrame(NOISE.reshape(10, 3) + 5).to_csv(index=False, header=False)
    assert "set data.header = true" in notes(read(f"{first}\n{rows}", label=-1))
    assert len(read(f"{first}\n{rows}", label=-1, header=True).y) == 10
    assert not read(rows, label=-1).notes


def test_years_beside_a_text_column_get_a_warning():
    assert "set data.header = true" in notes(read("land,2019,2020\na,1.5,2\nb,3,4.5\n", label=-1))


def write_sites(*codings):
    pooled = "x,agent,label\n"
    for site, labels in enumerate(codings):
        Path(f"{site}.csv").write_text("x,label\n" + "".join(f"{i}.5,{label}\n" for i, label in enumerate(labels)))
        pooled += "".join(f"{i}.5,{site},{label}\n" for i, label in enumerate(labels))
    Path("pooled.csv").write_text(pooled)


@pytest.mark.parametrize(
    ("path", "named"),
    [
        ("{agent}.csv", "-1, 1 in 0.csv; 0, 1 in 1.csv, 2.csv"),
        ("pooled.csv", "-1, 1 in agent 0; 0, 1 in agent 1, agent 2"),
    ],
)
def test_sites_with_other_codings_are_named(path, named):
    write_sites([-1, 1], [0, 1], [0, 1])
    with pytest.raises(DataError, match=named) as caught:
        decentral.setup(decentral.parse(RUN | {"data": {"path": path}}))
    assert "data.classes" not in str(caught.value)
    setup = decentral.setup(decentral.parse(RUN | {"data": {"path": path, "classes": [0, 1]}}))
    assert named in notes(setup.data.dataset)


@pytest.mark.parametrize(
    ("codings", "warned"),
    [
        ([[0, 1, 2], [1, 2, 3], [0, 1]], True),
        ([["n", "y"], ["no", "y"], ["y"]], True),
        ([[0, 1, 2], [1, 2], [0]], False),
        ([[0, 1], [2, 3], [4, 5]], False),
    ],
)
def test_sites_may_lack_classes(codings, warned):
    write_sites(*codings)
    setup = decentral.setup(decentral.parse(RUN | {"problem": "softmax", "data": {"path": "{agent}.csv"}}))
    assert ("the sites have different labels" in notes(setup.data.dataset)) == warned


@pytest.fixture
def parquet():
    pytest.importorskip("pyarrow", reason="pyarrow is not installed")

    def read_frame(frame, **keys):
        frame.to_parquet("mine.parquet")
        return load("file", path="mine.parquet", **keys)

    return read_frame


@pytest.mark.slow
def test_the_types_of_a_parquet_file_hold(parquet):
    columns = {"zip": ["01234", "75001"], "region": pandas.Categorical([20, 10]), "age": [3, 4], "label": [0, 1]}
    frame = pandas.DataFrame(columns, index=pandas.Index([507, 112], name="patient"))
    found = parquet(frame)
    assert found.columns == ("zip=01234", "zip=75001", "region=10", "region=20", "age")
    assert found.X.tolist() == [[1, 0, 0, 1, 3], [0, 1, 1, 0, 4]]
    assert parquet(frame, reader="0.2.0").X.tolist() == [[507, 1234, 20, 3], [112, 75001, 10, 4]]
    assert parquet(frame.set_index("label")).y.tolist() == [-1, 1]
    assert parquet(frame.set_index(pandas.Index([1, 0], name="agent"))).owner.tolist() == [1, 0]
    with pytest.raises(DataError, match="30 distinct values in 30 rows.*give the column a numeric type"):
        parquet(FRAME.assign(noise=SHUFFLED.astype(str)))


def test_a_key_chooses_the_sheet(monkeypatch):
    with zipfile.ZipFile("book.xlsx", "w") as book:
        for name in ("xl/workbook.xml", "[Content_Types].xml"):
            book.writestr(name, "")
    cells = {"Info": [["About"], ["see next"]], "2020": [["a", "label"], [5, 0], [3, 1]], "Blank": []}
    monkeypatch.setattr(pandas, "read_excel", lambda *_, **__: {name: pandas.DataFrame(cells[name]) for name in cells})
    for sheet in ("2020", 2020):
        found = load("file", path="book.xlsx", sheet=sheet)
        assert found.X.tolist() == [[5], [3]] and not found.notes
    refusals = {
        None: 'sheets "Info", "2020".*data.sheet = "2020"',
        "Inf": 'did you mean "Info"',
        "Blank": "is empty",
        1.5: "name",
    }
    for sheet, message in refusals.items():
        with pytest.raises(DataError, match=message):
            load("file", path="book.xlsx", sheet=sheet)
    with pytest.raises(DataError, match="data.sheet is for a workbook"):
        read("a,label\n5,0\n3,1\n", sheet="Info")


@pytest.mark.parametrize(
    ("cell", "kind"),
    [
        *((cell, "a date or a time") for cell in ("2024-01-05", "5.1.2024", "1/5/24 10:30", "05-Jan-2024", "10:30")),
        *((cell, "a range") for cell in ("<30", ">=50", "65+", "(10, 20]", "1.5-2.5", "10 to 19", "$10k-$20k")),
        ("1. Basic", "a numbered category"),
        ("5 kg", "not a finite number"),
    ],
)
def test_one_list_of_categories_makes_the_table_readable(cell, kind):
    text = f'zip,a,b,label\n7,"{cell}",<5,0\n8,"{cell}",5+,1\n'
    with pytest.raises(DataError, match=re.escape(f'"{cell}" is {kind}')) as caught:
        read(text, categorical=["zip"])
    (pasted,) = re.findall(r"data.categorical = (\[.*?\])", str(caught.value))
    assert read(text, categorical=json.loads(pasted)).columns == ("zip=7", "zip=8", f"a={cell}", "b=5+", "b=<5")


def test_empty_cells_can_be_filled():
    text = "age,deck,label\n20,A,0\n,B,1\n40,,0\nNA,?,1\n90,A,\n"
    assert 'data.missing = "fill"' in notes(read(text.replace(",B", "1,B"), missing="drop"))
    Path("test.csv").write_text("age,deck,label\n,,0\n99,A,1\n")
    found = read(text, missing="fill", test="test.csv")
    assert found.columns == ("age", "deck=(missing)", "deck=A", "deck=B")
    assert found.X.tolist() == [[20, 0, 1, 0], [30, 0, 0, 1], [40, 1, 0, 0], [30, 1, 0, 0]]
    assert found.test[0].tolist() == [[30, 1, 0, 0], [99, 0, 1, 0]]
    new = [typed_columns.column_of(cells, "rows") for cells in ([None, 5], [np.nan, "B"])]
    assert encoder.dense_features(new, found.inputs, 2, "rows").tolist() == [[30, 1, 0, 0], [5, 0, 0, 1]]
    with pytest.raises(DataError, match='column "b" has no value'):
        read("a,b,label\n5,,0\n3,,1\n", missing="fill")


def test_each_site_fills_with_its_own_mean():
    for site in range(3):
        Path(f"{site}.csv").write_text(f"x,deck,label\n{site},A,0\n,{'B' * site},1\n")
    found = decentral.setup(decentral.parse(RUN | {"data": {"path": "{agent}.csv", "missing": "fill"}})).data.dataset
    assert found.X[:, 0].tolist() == [0, 0, 1, 1, 2, 2]
    assert found.columns == ("x", "deck=(missing)", "deck=A", "deck=B", "deck=BB")


@pytest.mark.slow
@pytest.mark.parametrize("path", ["0.csv", "{agent}.csv"])
def test_a_run_of_the_second_release_keeps_its_features(path, monkeypatch):
    """The checkpoint is made into one of version 0.2.0, and the run is stopped once more after it has resumed."""
    monkeypatch.setattr(attempt, "HEARTBEAT", 0)
    for site in range(3):
        FRAME[site:].to_csv(f"{site}.csv")
    data = {"path": path, "scale": "standard"}
    table = RUN | {"record": {"checkpoint": 10}, "faults": [{"round": 35, "agents": [1]}]}
    experiment = decentral.parse(table | {"data": data})
    older = decentral.parse(table | {"data": data | {"reader": "0.2.0"}, "out": "older"})
    with pytest.raises(Stopped):
        decentral.run(older, watch=StopAfter(11))
    arrays = dict(np.load(latest(older).path))
    facts = json.loads(str(arrays["facts"])) | {
        "version": "0.2.0",
        "origin": checkpoint_choice.origin(NamedRun(experiment)),
    }
    del facts["reader"], facts["first_reader"]
    (experiment.folder / "checkpoint").mkdir(parents=True)
    np.savez(experiment.folder / "checkpoint" / "round-10.npz", **arrays | {"facts": json.dumps(facts)})

    with pytest.raises(Stopped):
        decentral.run(experiment, resume=True, watch=StopAfter(21))
    assert latest(experiment).round == 20
    resumed = decentral.run(experiment, resume=True)
    assert resumed.record["data"]["columns"] == ["", "noise"]
    assert resumed.x.tolist() == decentral.run(older, force=True).x.tolist()
    assert decentral.run(experiment, force=True).record["data"]["columns"] == ["noise"]


@pytest.mark.parametrize("labels_apart", [False, True])
def test_a_frames_numbered_categories_stay_categories(labels_apart):
    frame = FRAME.assign(region=pandas.Categorical(np.arange(30) % 3 * 10))
    data = {"X": frame.drop(columns="label"), "y": frame["label"]} if labels_apart else {"X": frame, "label": "label"}
    assert decentral.setup(decentral.configure(data=data, **RUN)).data.dataset.columns[1:4] == (
        "region=0",
        "region=10",
        "region=20",
    )
