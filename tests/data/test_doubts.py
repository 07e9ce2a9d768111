"""A doubtful table is read rightly, or refused with the key that settles it."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.data import load
from decentral.errors import DataError

pytestmark = pytest.mark.core

X = np.random.default_rng(0).uniform(1, 9, (30, 2)).round(1)
ROWS = "".join(f"{'ab'[row % 2]},{a},{b}\n" for row, (a, b) in enumerate(X))
SUMS = "{:.1f},{:.1f}".format(*X.sum(axis=0))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(text, **keys):
    Path("mine.csv").write_text(text, encoding="utf-8")
    return load("file", path="mine.csv", **keys)


def with_column(name, values):
    return f"{name},x,label\n" + "".join(f"{value},{a},{b}\n" for value, (a, b) in zip(values, X, strict=True))


def test_spellings_of_a_number_are_one_category():
    found = read("dose,label\n1,0\n1.00,1\n2.50,0\n2.5,1\n01,0\n", categorical=["dose"])
    assert found.columns == ("dose=01", "dose=1", "dose=2.5") and found.X.argmax(axis=1).tolist() == [1, 1, 2, 2, 0]
    for site, doses in enumerate([("1.0", "2.50"), ("1.00", "2.5")]):
        Path(f"{site}.csv").write_text("dose,label\n{},0\n{},1\n".format(*doses))
    job = {"graph": "path:2", "algorithm": "nids", "data": {"path": "{agent}.csv", "categorical": ["dose"]}}
    assert decentral.setup(decentral.parse(job)).data.dataset.X[:, :2].tolist() == [[1, 0], [0, 1]] * 2


@pytest.mark.parametrize(("mark", "other"), [".,", ",."])
def test_the_decimal_mark_settles_thousands(mark, other):
    text = f"price;label\n2{mark}354;0\n987;1\n"
    with pytest.raises(DataError, match="thousands.*data.decimal"):
        read(text)
    assert read(text, decimal=other).X.ravel().tolist() == [2354, 987]
    assert read(text, decimal=mark).X.ravel().tolist() == [2.354, 987]
    assert read(f"{text}0{mark}5;1\n").X.ravel().tolist() == [2.354, 987, 0.5]
    assert read(f"{text}1{mark}234{mark}567{other}5;1\n", decimal=other).X[2, 0] == 1234567.5
    assert read(f"{text}1{mark}234{other}5;1\n").X.ravel().tolist() == [2354, 987, 1234.5]


def test_spaces_separate_thousands():
    found = read("shop,x,label\na,1\u00a0995,１０．５\nb,870,2.5\nTotal,2 865,13\n", drop=["shop"])
    assert found.X.tolist() == [[1995], [870]] and found.y.tolist() == [10.5, 2.5]
    assert read("zip,label\n1 995,0\n2 000,1\n", categorical=["zip"]).columns == ("zip=1 995", "zip=2 000")


@pytest.mark.parametrize("word", ["Total", "SUM:", "Grand total", "Total 2026", "All"])
@pytest.mark.parametrize("drop", [[], ["shop"]])
def test_a_row_of_totals_is_no_sample(word, drop):
    text = f"shop,x,label\n{ROWS}{word},{SUMS}\n"
    found = read(text, drop=drop)
    assert found.y.tolist() == X[:, 1].tolist() and "line 32 holds the sums of the other rows" in found.notes[0]
    assert len(read(text, drop=drop, totals="keep").y) == 31


@pytest.mark.parametrize(
    "last",
    [
        f",{SUMS}\n",
        f"Yhteensä,{SUMS}\n",
        "Average,{:.2f},{:.2f}\n".format(*X.mean(axis=0)),
        "Total,2.5,8.5\n",
        f"Overall,{X[:, 0].mean():.2f},{X[:, 1].sum():.1f}\n",
        f"a,{X[:, 0].sum():.1f},5.5\n",
    ],
)
def test_a_row_that_only_looks_like_a_total_is_refused(last):
    text = f"shop,x,label\n{ROWS}{last}"
    with pytest.raises(DataError, match='line 32 .*data.totals = "drop".*data.totals = "keep"'):
        read(text)
    assert read(text, totals="drop").y.tolist() == X[:, 1].tolist()
    assert len(read(text, totals="keep", drop=["shop"]).y) == 31
    with pytest.raises(DataError, match="data.totals = True: give"):
        read(text, totals=True)


@pytest.mark.parametrize("values", [[0] * 26 + [1, 1, 1, 3], [2, -2] * 14 + [2.5, 2.6], [1] * 29 + [28]])
def test_a_last_sample_that_is_the_largest_is_no_total(values):
    assert len(read(with_column("amount", values)).y) == 30


def test_a_refusal_of_identifiers_advises_to_drop_them_first():
    for values in ([f"C{row}" for row in range(30)], 1000 + 7 * np.arange(30)):
        with pytest.raises(DataError) as refusal:
            read(with_column("customer_id", values))
        assert str(refusal.value).split(" data.")[1].startswith('drop = ["customer_id"]')


def test_classes_are_found_despite_a_no_break_space():
    labels = ["type\u00a0a", "type\u00a0b", "other"] * 10
    found = read(with_column("kind", labels), label="kind", classes=["type b", "type a"])
    assert found.y.tolist() == [1, -1] * 10


def test_total_may_be_a_category():
    text = f"shop,x,label\n{ROWS}Total,2.5,8.5\n"
    assert len(read(text, categorical=["shop"]).y) == 31
    assert len(read(text + "Total,1.5,2.5\n").y) == 32


def test_the_totals_of_a_test_file_are_left_out():
    Path("test.csv").write_text(f"shop,x,label\n{ROWS}Total,{SUMS}\n")
    found = read(f"shop,x,label\nTotal,{SUMS}\n{ROWS}", test="test.csv")
    assert found.y.tolist() == found.test[1].tolist() == X[:, 1].tolist()


def test_a_full_row_may_begin_with_a_hash():
    text = "line,x,label\nnone,1,0\n# 1,2,1\n# two, as it says, is prose\nnone,5,1\n"
    with pytest.raises(DataError, match="line 3.*data.comments"):
        read(text)
    assert len(read(text, comments=True).y) == 2
    assert len(read(text.replace("# 1,2,1\n", "")).y) == 2
    assert len(read(text.replace("two, as it says, is prose", "2,3,0"), comments=False).y) == 4


@pytest.mark.parametrize(("name", "values"), [("id", range(30)), ("No.", range(30, 0, -1)), ("RowID", range(500, 530))])
def test_row_numbers_are_left_out(name, values):
    assert read(with_column(name, values)).columns == ("x",)
    assert read(with_column(name, values), numeric=[name]).columns == (name, "x")


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("case", range(1, 31)),
        ("week_nr", range(7, 37)),
        ("OrderId", range(30)),
        ("patient_id", np.arange(30) // 2 * 37),
        ("index", np.arange(30) ** 2),
    ],
)
def test_possible_row_numbers_are_refused(name, values):
    with pytest.raises(DataError, match=rf'data.drop.*data.numeric = \["{name}"\]'):
        read(with_column(name, values))
    assert read(with_column(name, values), numeric=[name]).X[:, 0].tolist() == list(values)


@pytest.mark.parametrize(
    ("labels", "expected"), [(("10.0", "20.0"), True), (("10", "20"), False), (("a.", "b."), False)]
)
def test_whole_labels_remember_that_they_were_floats(labels, expected):
    assert read("x,label\n0.5,{}\n1.5,{}\n".format(*labels)).from_floats == expected


def test_names_match_in_another_case_unless_that_is_ambiguous():
    assert read("Survey\nNUMBER;AGE;SICK\n7;3;0\n9;4;1\n", label="sick", drop=["number"]).columns == ("AGE",)
    assert read("A,a,label\n7,3,0\n9,4,1\n", drop=["a"]).columns == ("A",)
    with pytest.raises(DataError, match='unknown column "ab"'):
        read("Ab,aB,label\n7,3,0\n9,4,1\n", drop=["ab"])


@pytest.mark.parametrize(
    ("values", "rows", "is_refused"), [(21, 105, True), (21, 106, False), (20, 20, False), (1001, 9000, True)]
)
def test_many_values_of_few_rows_must_be_declared(values, rows, is_refused):
    text = "name,label\n" + "".join(f"n{row % values},{row % 2}\n" for row in range(rows))
    if is_refused:
        with pytest.raises(DataError, match="as names and identifiers do"):
            read(text)
    else:
        assert read(text).X.shape[1] == values


def test_the_reader_of_version_0_16_keeps_its_doubtful_features():
    """A run that it began resumes with this key. It read every code page as Windows-1252."""
    lines = [f"{row},{['Łódź', 'Świdnica'][row % 2]},{a},{b}\n" for row, (a, b) in enumerate(X)]
    Path("old.csv").write_text("".join(["id,city,x,label\n", *lines, f"30,Łódź,{SUMS}\n"]), encoding="cp1250")
    found = load("file", path="old.csv", encoding="cp1250", reader="0.16.0")
    assert found.columns == ("id", "city=£ódŸ", "city=Œwidnica", "x") and len(found.y) == 31
