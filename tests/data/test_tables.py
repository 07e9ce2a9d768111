"""Tables and configurations as people, Windows and spreadsheets save them."""

import bz2
import gzip
import lzma
import sys
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest

import decentral
from decentral import experiment
from decentral.data import Dataset, load
from decentral.errors import ConfigError, DataError
from decentral.experiment.assembly import Data

pytestmark = pytest.mark.core

PLAIN = "a,b,label\n1.5,-2,0.5\n2.25,4,1.5\n3,8,-1\n"
GERMAN = PLAIN.replace(",", ";").replace(".", ",")
BARE = PLAIN.partition("\n")[2]
PEOPLE = "age,sex,adult,label\n30,m,True,1\n12,f,FALSE,0\n45, f ,true,1\n9,m,False,0\n"


def read(folder: Path, content: str | bytes, name: str = "mine.csv", **keys: Any) -> Dataset:
    (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return load("file", path=folder / name, say=lambda _: None, **keys)


SAME: dict[str, str | bytes] = {
    "decimal commas": GERMAN,
    "tabs and decimal commas": GERMAN.replace(";", "\t"),
    "quoted decimal commas": 'a,b,label\n"1,5",-2,"0,5"\n"2,25",4,"1,5"\n3,8,-1\n',
    "no header": BARE,
    "no header and decimal commas": GERMAN.partition("\n")[2],
    "numbered header": "0,1,2\n" + BARE,
    "header as a comment": "# " + PLAIN,
    "spaces": PLAIN.replace(",", "  "),
    "R's row names without quotes": "a\tb\tlabel\nu\t1.5\t-2\t0.5\nv\t2.25\t4\t1.5\nw\t3\t8\t-1\n",
    "bars": PLAIN.replace(",", " | "),
    "sep line": "sep=;\n" + GERMAN,
    "title": "Survey, 2020\n\n" + PLAIN,
    "padded title": "Survey;;\n;;\n" + GERMAN,
    "comments": '# one, "two\n' + PLAIN.replace("3,8", "# checked\n# 7,7,7\n3,8"),
    "blank rows": PLAIN.replace("\n", "\n,,\n \n"),
    "repeated header": PLAIN.replace("3,8", "a,b,label\n3,8"),
    "trailing delimiters": "a,b,label\n" + BARE.replace("\n", ",\n"),
    "minus sign": PLAIN.replace("-", "−"),
    "old line ends": PLAIN.replace("\n", "\r"),
    "UTF-8 mark": PLAIN.replace("\n", "\r\n").encode("utf-8-sig"),
}


@pytest.mark.parametrize("how", SAME)
def test_the_same_table_however_it_is_saved(how: str, tmp_path: Path) -> None:
    for label in (-1, None) if "header" not in how else (-1,):
        found = read(tmp_path, SAME[how], "mine.data", label=label)
        assert found.X.tolist() == [[1.5, -2], [2.25, 4], [3, 8]] and found.y.tolist() == [0.5, 1.5, -1]


@pytest.mark.parametrize("encoding", ["utf-16", "cp1250", "cp852"])
def test_an_encoding_is_named_and_never_guessed(encoding: str, tmp_path: Path) -> None:
    content = "city,label\nŁódź,0\nKraków,1\n".encode(encoding)
    with pytest.raises(DataError, match="set data.encoding"):
        read(tmp_path, content)
    assert read(tmp_path, content, encoding=encoding).columns == ("city=Kraków", "city=Łódź")


@pytest.mark.parametrize(("suffix", "library"), [(".gz", gzip), (".bz2", bz2), (".xz", lzma)])
def test_the_suffix_gives_the_compression(suffix: str, library: Any, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=f"add {suffix} to its name"):
        read(tmp_path, library.compress(PLAIN.encode()))
    assert read(tmp_path, library.compress(PLAIN.encode()), f"mine.csv{suffix}").y.tolist() == [0.5, 1.5, -1]
    with pytest.raises(DataError, match="cannot be read"):
        read(tmp_path, library.compress(PLAIN.encode())[:-9], f"mine.csv{suffix}")


@pytest.mark.parametrize("text", ['"a" "label"\n"7" 1.5 0\n"2" 2.5 1\n', "  a label\n0 1.5 0\n1 2.5 1\n"])
def test_row_names_below_a_short_header_are_left_out(text: str, tmp_path: Path) -> None:
    for keys in ({}, {"label": "label"}, {"label": -1, "header": True}):
        assert read(tmp_path, text, **keys).X.tolist() == [[1.5], [2.5]]
    assert any("set data.header = true" in note for note in read(tmp_path, text, label=-1).notes)


def test_text_and_truth_values_are_encoded(tmp_path: Path) -> None:
    found = read(tmp_path, PEOPLE)
    assert found.columns == ("age", "sex=f", "sex=m", "adult")
    assert found.X.tolist() == [[30, 0, 1, 1], [12, 1, 0, 0], [45, 1, 0, 1], [9, 0, 1, 0]]
    found = read(tmp_path, "zip,land,label\n07,NA,0\n7,DE,1\n", categorical=["zip", "land"])
    assert found.columns == ("zip=07", "zip=7", "land=DE", "land=NA")
    found = read(tmp_path, 'note,label\n"two\n\n# lines",0\n#f00,1\n')
    assert found.columns == ("note=#f00", "note=two\n\n# lines")
    assert len(read(tmp_path, "e,x,s\np,x,y\ne,b,s\n", label=0).y) == 3
    assert len(read(tmp_path, "0,1,2\n4,4,1\n3,3,0\n", label=-1, header=True).y) == 2


def test_regression_takes_the_values_of_labels_and_refuses_names(tmp_path: Path) -> None:
    grades = read(tmp_path, "a,label\n5,30\n2,10\n3,20\n4,10\n")
    assert grades.classes == (10, 20, 30)
    assert grades.numbers().tolist() == [30, 10, 20, 10]
    with pytest.raises(DataError, match="3 classes where numbers are needed"):
        read(tmp_path, "a,label\n5,cat\n2,dog\n3,eel\n").numbers()


def test_missing_labels_are_no_classes(tmp_path: Path) -> None:
    text = "a,label\n5,cat\n2,NA\n3,?\n4,dog\n"
    with pytest.raises(DataError, match='line 3, column "label": "NA" .* the 2 rows with empty cells'):
        read(tmp_path, text)
    assert read(tmp_path, text, missing="drop").classes == ("cat", "dog")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("a,b,c,label\n1,,5 kg,0\nx,2,6 kg,1\n", r'"a": "x".*"b": it is empty.*"5 kg".*data.drop = \["a", "b", "c"\]'),
        ("day,label\n2024-01-05,0\n2024-01-06,1\n", '"2024-01-05" is a date or a time.*data.categorical'),
        ("a,label\n2020_01,0\n2020_02,1\n", '"2020_01" is not a finite number'),
        ('a,label\n"1,234",0\n987,1\n', "may separate thousands"),
        ("a;b;label\n1.234;0,5;0\n987;1;1\n", 'line 2, column "a": the point of "1.234" may separate'),
        ('a,label\n"x,0\ny,1\n"z,0\n', "line 2: a quote"),
        ("id,label\n" + "".join(f"p{i},{i % 2}\n" for i in range(30)), "30 distinct values in 30 rows"),
        ("a,label\n,0\n,1\n", "as in all 2 rows"),
        ('[{"a": 1, "label": 0}]', "is JSON"),
    ],
    ids=range(9),
)
def test_refusals_name_their_cause(content: str | bytes, message: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=message) as caught:
        read(tmp_path, content)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "note"),
    [
        ("0,1,2\n4,4,1\n3,3,0\n", "set data.header = true"),
        ("city,2019,kind\nx,4,u\ny,3,v\nx,3,v\ny,1,u\n", "set data.header = true"),
        ("a,label\n5,yes\n3,Yes\n2,no\n", 'both "Yes" and "yes"'),
        ("a,label\n5,0\n3,1\n2,l\n", '"l" is not a plain number'),
    ],
)
def test_doubts_are_not_silent(content: str | bytes, note: str, tmp_path: Path) -> None:
    keys = {"categorical": [1]} if "2019" in str(content) else {}
    assert note in " ".join(read(tmp_path, content, label=-1, **keys).notes)


def test_a_separate_test_file(tmp_path: Path) -> None:
    test = tmp_path / "test"
    test.write_text("label;adult;sex;age\n0;false;m;7,5\n")
    found = read(tmp_path, PEOPLE, test=test, scale="maxabs")
    assert found.test and found.test[0].tolist() == [[7.5 / 45, 0, 1, 0]] and len(found.y) == 4
    test.write_text("label,adult,sex,age\n0,false,m,old\n")
    with pytest.raises(DataError, match='line 2 of .*test, column "age"'):
        read(tmp_path, PEOPLE, test=test)
    test.write_text("label,sex\n0,m\n")
    with pytest.raises(DataError, match='lacks columns of .*: "age", "adult"'):
        read(tmp_path, PEOPLE, test=test)
    test.write_text("1 3:5\n")
    found = read(tmp_path, bz2.compress(b"1 0:2\n-1 1:3"), "train.bz2", test=test)
    assert found.test and found.test[0].tolist() == [[0, 0, 0, 5]] and found.X.shape == (2, 4)
    np.savez(tmp_path / "mine.npz", X=np.eye(2), y=[0, 1], agent=[0, 1])
    found = load("file", path=tmp_path / "mine.npz", test=tmp_path / "mine.npz")
    assert found.test and found.test[1].tolist() == found.y.tolist() == [-1, 1]


def test_a_workbook_goes_through_pandas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with zipfile.ZipFile(tmp_path / "book", "w") as book:
        for name in ("xl/workbook.xml", "[Content_Types].xml"):
            book.writestr(name, "")
    content = (tmp_path / "book").read_bytes()
    monkeypatch.setitem(sys.modules, "openpyxl", None)
    with pytest.raises(DataError, match="install .*-U pandas openpyxl"):
        read(tmp_path, content)
    sheet = pandas.DataFrame([["Survey", "", ""], ["a", "b", "label"], [1.5, True, "x;1"], [2.0, False, "y;2"]])
    monkeypatch.setattr(pandas, "read_excel", lambda *_, **__: {"empty": pandas.DataFrame(), "data": sheet})
    found = read(tmp_path, content)
    assert found.X.tolist() == [[1.5, 1], [2, 0]] and found.classes == ("x;1", "y;2")


def test_parquet_needs_pyarrow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(DataError, match="install .*pyarrow"):
        read(tmp_path, b"PAR1\0\0\0\0PAR1")


def test_new_rows_are_encoded_alike(tmp_path: Path) -> None:
    rows = [[zone, sex, adult] for zone in (7, 9) for sex in "mf" for adult in (True, False)]
    frame = pandas.DataFrame(rows, columns=["zone", "sex", "adult"])
    y = 0.5 + 2 * (frame.zone == 7) + 4 * (frame.sex == "f") + frame.adult
    data = {"X": frame.assign(y=y), "label": "y", "categorical": ["zone"], "scale": "maxabs"}
    problem, method = {"name": "least-squares", "l2": 0.0}, {"name": "nids", "step_size": 0.3}
    keys = {"graph": "complete:2", "out": str(tmp_path), "rounds": 200}
    outcome = decentral.run({"algorithm": method, "problem": problem, "data": data, **keys})
    for new in (rows, frame[["adult", "sex", "zone"]], frame.astype({"zone": float}), frame.astype(str)):
        assert decentral.predict(outcome, new) == pytest.approx(y.to_numpy(), abs=1e-3)
    with pytest.raises(ConfigError, match='"sex": "F" is not one of f, m .did you mean "f".*"adult": "maybe"'):
        decentral.predict(outcome, [[7, "F", "maybe"]])


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"group": "site"}, "data.group"),
        ({"group": "site", "split": "group"}, None),
        ({"drop": ["site"], "fallback": "iris"}, "data.fallback"),
        ({"drop": ["site"], "adopt": True}, "data.adopt"),
        ({"drop": ["site"], "categorical": ["site"]}, "data.categorical"),
    ],
)
def test_keys_without_effect_are_named(keys: dict[str, Any], key: str | None, tmp_path: Path) -> None:
    (tmp_path / "mine.csv").write_text("a,site,label\n5,x,0\n3,y,1\n")
    table = {"name": "file", "path": str(tmp_path / "mine.csv"), **keys}
    logged: list[str] = []
    data = Data.load(experiment.parse({"algorithm": "nids", "data": table}), 2, logged.append)
    assert logged == [f"warning: {note}" for note in data.dataset.notes]
    assert [key in one and "no effect" in one for one in logged] == [True] * bool(key)


def test_an_agent_column_replaces_the_split(tmp_path: Path) -> None:
    assert read(tmp_path, "a,agent,label\n5,1,0\n3,0,1\n2,1,1\n").columns == ("a",)
    table = {"name": "file", "path": str(tmp_path / "mine.csv"), "split": "sorted"}
    data = Data.load(experiment.parse({"algorithm": "nids", "data": table}), 2, lambda _: None)
    assert data.owner.tolist() == [1, 0, 1] and 'data.split = "sorted" has no effect' in data.dataset.notes[-1]


def test_configurations_as_editors_save_them(tmp_path: Path) -> None:
    path, text = tmp_path / "run.toml", 'algorithm = "nids"\r\nrounds = 7\r\n'
    path.write_bytes(text.encode("utf-8-sig"))
    assert experiment.load(path).rounds == 7
    for line, remedy in {
        "name = “x”": "straight quotes",
        'out = "C:\\Users\\me"': "write / in paths",
        "seed\u00a0= 1": "no-break",
        "l2 = 0,1": "decimal point",
        "adopt = True": "lower case",
    }.items():
        path.write_text(text + line, encoding="utf-8")
        with pytest.raises(ConfigError, match=f"line 3.*{remedy}"):
            experiment.load(path)
    with pytest.raises(DataError, match="A backslash between double quotes"):
        load("file", path="data\train.csv")
