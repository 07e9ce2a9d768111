"""Drawn tables give the same features or the same refusal from every library. The oracle is `get_dummies`."""

import datetime
import random
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import decentral
from decentral.data import sites
from decentral.errors import DataError
from decentral.linear_model import LogisticRegression, Ridge, frames, pooling
from decentral.neighborhood.ranks import Ranks

pl = pytest.importorskip("polars", reason="polars is not installed")
pa = pytest.importorskip("pyarrow", reason="pyarrow is not installed")
pq = pytest.importorskip("pyarrow.parquet", reason="pyarrow is not installed")

ROWS = 24
DAYS = [datetime.date(2024, month, 1) for month in (1, 2, 10)]
KINDS = {
    "float": (pa.float64(), [-1.5, 0.25, 2.0, 7.125]),
    "integer": (pa.int32(), [-3, 2, 10]),
    "boolean": (pa.bool_(), [False, True]),
    "decimal": (pa.decimal128(9, 2), [Decimal("1.50"), Decimal("2.00"), Decimal("-0.25")]),
    "text": (pa.string(), ["36 months", "07", "été"]),
    "category": (pa.string(), ["EU", "NA", "x=y"]),
    "zone": (pa.int64(), [1, 2, 10]),
    "date": (pa.date32(), DAYS),
    "time": (pa.timestamp("ns"), [datetime.datetime(2024, month, 1) for month in (1, 2, 10)]),
}
DECLARED = ("category", "zone")
DATES = ("date", "time")
LIBRARIES = ("pandas", "pandas with Arrow", "polars", "Arrow", "batch", "batches", "Parquet")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def drawn(seed):
    """Return the values of each column by name, which is its kind. The last one, "y KIND", has the labels."""
    draw = random.Random(seed)
    columns = {}
    for name in [*draw.sample(list(KINDS), 4), f"y {list(KINDS)[seed % len(KINDS)]}"]:
        choices = KINDS[name.removeprefix("y ")][1]
        columns[name] = [*choices, *draw.choices(choices, k=ROWS - len(choices))]
        if draw.random() < 0.3:
            columns[name][draw.randrange(5, ROWS)] = None
    return columns


def in_library(library, columns, seed):
    """Return the table with its columns in a drawn order. polars has categories only of text, so "zone" is numbers there."""
    arrays = {}
    for name in random.Random(f"{seed} {library}").sample(list(columns), len(columns)):
        kind = name.removeprefix("y ")
        array = pa.array(columns[name], KINDS[kind][0])
        arrays[name] = array.dictionary_encode() if kind in DECLARED else array
    table = pa.table(arrays)
    if library == "Parquet":
        pq.write_table(table, "table.parquet", row_group_size=10)
        return "table.parquet"
    return {
        "pandas": table.to_pandas,
        "pandas with Arrow": lambda: table.to_pandas(types_mapper=pd.ArrowDtype),
        "polars": lambda: pl.from_arrow(table),
        "Arrow": lambda: table,
        "batch": lambda: table.to_batches()[0],
        "batches": lambda: table.to_batches(max_chunksize=7),
    }[library]()


def text_of(value):
    return value if value is None else str(value).removesuffix(" 00:00:00")


def expected(columns, missing):
    """Return the features by name, and the labels."""
    frame = pd.DataFrame({name: pd.Series(values, dtype=object) for name, values in columns.items()})
    label = frame.columns[-1]
    frame = frame.dropna(subset=[label] if missing == "fill" else None)
    labels = frame.pop(label)
    texts = []
    for name, column in frame.items():
        if name in ("text", *DECLARED, *DATES) or (name == "boolean" and column.isna().any()):
            frame[name] = [text_of(value) or "(missing)" for value in column]
            texts.append(name)
        else:
            frame[name] = column.astype(float).fillna(column.dropna().astype(float).mean())
    is_text = label.removeprefix("y ") in ("text", "category", *DATES)
    return pd.get_dummies(frame, columns=texts, prefix_sep="=").astype(float), [
        *map(text_of if is_text else float, labels)
    ]


def dataset(table, keys):
    source = {"path": table} if isinstance(table, str) else {"X": table}
    data = source | keys | {"intercept": False, "split": "iid"}
    if "per_rank" in keys:
        del data["split"]
    job = decentral.configure(data=data, graph="complete:1", algorithm="nids", problem="softmax")
    if "per_rank" in keys:
        return sites.load(job.data, {0: "0"}, [0], lambda summarize: list(summarize().values()), samples=job.samples)[0]
    return decentral.data.load(**{key: value for key, value in job.data.items() if key not in ("split", "weighting")})


@pytest.mark.parametrize("seed", range(18))
def test_every_library_gives_the_same_samples_or_the_same_refusal(seed):
    columns = drawn(seed)
    missing = ("refuse", "drop", "fill")[seed // 2 % 3]
    dates = [name for name in columns if name in DATES]
    declared = dates if seed % 5 else []
    faulty = {name for name in dates if name not in declared}
    faulty |= {name for name, values in columns.items() if None in values and missing == "refuse"}
    for number, library in enumerate(LIBRARIES):
        zone = ["zone"] if library == "polars" and "zone" in columns else []
        keys = {"label": list(columns)[-1], "missing": missing, "categorical": declared + zone}
        if library != "Parquet" and (seed + number) % 2:
            keys["per_rank"] = True
        table = in_library(library, columns, seed)
        if faulty:
            with pytest.raises(DataError) as refusal:
                dataset(table, keys)
            assert {name for name in columns if f'column "{name}"' in str(refusal.value)} == faulty, library
            continue
        found = dataset(table, keys)
        features, labels = expected(columns, missing)
        assert sorted(found.columns) == sorted(features.columns), library
        np.testing.assert_allclose(found.X, features[list(found.columns)], rtol=1e-15, err_msg=library)
        assert (np.array(found.classes)[found.indices()] if found.classes else found.y).tolist() == labels, library


@pytest.mark.parametrize("seed", range(9))
def test_the_estimators_get_the_same_features(seed):
    columns = {name: values for name, values in drawn(seed).items() if name not in ("zone", *DATES)}
    *names, label = columns
    for library in LIBRARIES[:-1]:
        X = in_library(library, {name: columns[name] for name in names}, seed)
        if gaps := [name for name in names if None in columns[name]]:
            with pytest.raises(ValueError, match=f'column "({"|".join(gaps)})" of X contains NaN'):
                Ridge().fit(X, np.arange(ROWS))
            continue
        share = pooling.share_of(frames.table_of(X), Ranks())
        features, _ = expected(columns | {label: [0] * ROWS}, "refuse")
        assert sorted(share.feature_names) == sorted(features.columns)
        np.testing.assert_array_equal(share.X, features[share.feature_names])


@pytest.mark.parametrize("kind", ["integer", "boolean", "decimal", "text", "category", "zone"])
@pytest.mark.parametrize("library", LIBRARIES[:5])
def test_a_series_of_labels_keeps_its_nulls(kind, library):
    y = in_library(library, {kind: [*KINDS[kind][1][:2], None] * 2}, 0)[kind]
    with pytest.raises(ValueError, match="y contains NaN or another missing value"):
        LogisticRegression().fit(np.eye(6), y)
    with pytest.raises(DataError, match="masked or missing|must be finite"):
        decentral.configure(data=(np.eye(6), y), algorithm="nids")


@pytest.mark.parametrize("library", ["pandas", "polars", "Arrow"])
@pytest.mark.parametrize("cells", [[[1, 2]] * 4, [{"a": 1}] * 4])
def test_nested_columns_are_refused_by_name(library, cells):
    table = pa.table({"inner": cells, "x": [0.5, 1.5, 0.25, 3.0], "label": [0, 1, 0, 1]})
    X = {"pandas": table.to_pandas(), "polars": pl.from_arrow(table), "Arrow": table}[library]
    pq.write_table(table, "nested.parquet")
    for source in (X, "nested.parquet"):
        with pytest.raises(DataError, match='column "inner" is nested'):
            dataset(source, {"label": "label"})
        assert dataset(source, {"label": "label", "drop": ["inner"]}).columns == ("x",)
    with pytest.raises(ValueError, match='column "inner" is nested'):
        Ridge().fit(X, [1, 2, 3, 4])


def test_lazy_frames_are_refused_by_name():
    table = pa.table({"x": [0.5, 1.5], "label": [0, 1]})
    for lazy, advice in ((pl.from_arrow(table).lazy(), "LazyFrame.*collect"), (table.to_reader(), "Reader.*read_all")):
        with pytest.raises(DataError, match=advice):
            dataset(lazy, {"label": "label"})
        with pytest.raises(ValueError, match=advice):
            Ridge().fit(lazy, [1, 2])


def test_one_table_gives_one_model_and_one_prediction():
    """It has gaps, categories and dates, and also comes as Excel saves it in Poland."""
    columns = {"float": [0.5, None, 2.25, 1.5] * 6, "category": ["Łódź", "Kraków", None] * 8, "date": DAYS[:2] * 12}
    columns["y float"] = np.random.default_rng(0).normal(size=ROWS).round(2).tolist()
    excel = pd.DataFrame(columns).assign(date=[day.strftime("%d.%m.%Y") for day in columns["date"]])
    excel.to_csv("excel.csv", sep=";", decimal=",", encoding="cp1250", index=False, lineterminator="\r\n")
    sources = [{"path": "excel.csv", "encoding": "cp1250"}, {"path": in_library("Parquet", columns, 0)}]
    sources += [{"X": in_library(library, columns, 0)} for library in ("polars", "batches")]
    predictions = []
    for source in sources:
        data = source | {"label": "y float", "missing": "fill", "categorical": ["date"]}
        outcome = decentral.run(
            {"data": data, "problem": "least-squares", "algorithm": "nids", "graph": "ring:3", "rounds": 300}
        )
        predictions.append(
            decentral.predict(outcome, source.get("X", excel if "encoding" in source else pa.table(columns)))
        )
    np.testing.assert_allclose(predictions[1:], predictions[:1] * 3, atol=1e-6)


@pytest.mark.parametrize("data", [{"label": "y", "drop": ["name"]}, {"y": [0, 1, 1], "drop": ["name", "y"]}, None])
def test_the_copy_of_rows_is_private_and_lacks_dropped_columns(data):
    frame = pd.DataFrame({"name": ["Patient A", "B", "C"], "age": [0.5, 1.5, 2.5], "y": [0, 1, 1]})
    job = decentral.configure(data={"X": frame} | data if data else (np.eye(3), [0, 1, 1]), algorithm="nids")
    copy = Path(job.data["path"])
    assert copy.stat().st_mode & 0o777 == 0o600 and b"Patient" not in copy.read_bytes()
