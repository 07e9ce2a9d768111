"""Drawn tables with totals, counters, names and harmless look-alikes give the same samples or the same refusal from
every source and every set of sites. The oracle is the table as it was before the totals were added."""

import re
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import decentral
from decentral.data import arrays, names, sites
from decentral.errors import DataError

pl = pytest.importorskip("polars", reason="polars is not installed")
pa = pytest.importorskip("pyarrow", reason="pyarrow is not installed")
pq = pytest.importorskip("pyarrow.parquet", reason="pyarrow is not installed")

ROWS = 48
MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split()
SOURCES = (
    "csv",
    "semicolons",
    "xlsx",
    "Parquet",
    "pandas",
    "frame and y",
    "polars",
    "site files",
    "site Parquet",
    "per rank",
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pd, "read_excel", lambda *_, **__: {"Sheet": pd.read_pickle("cells")})  # needs no openpyxl


def drawn(rng, rows=ROWS):
    table = pd.DataFrame({"shop": np.sort(rng.choice(["east", "north", "south"], rows))})
    table["ads"] = rng.uniform(1, 9, rows).round(rng.choice([1, 2, 12]))
    table["staff"] = rng.integers(3, 30, rows)
    table["label"] = (200 + 3 * table.ads + table.staff + rng.normal(size=rows)).round(2)
    return table


def summary(rows, word, how="sum"):
    return pd.DataFrame([{"shop": word, **rows.select_dtypes("number").agg(how)}])


def in_blocks(rows, word, size=5):
    blocks = [rows[first : first + size] for first in range(0, len(rows), size)]
    return pd.concat([part for block in blocks for part in (block, summary(block, word))])


TOTALS = {
    "total": (lambda rows: pd.concat([rows, summary(rows, "Total")]), True),
    "on top": (lambda rows: pd.concat([summary(rows, "Grand Total"), rows]), True),
    "with a mean": (lambda rows: pd.concat([rows, summary(rows, "Sum").assign(ads=rows.ads.mean())]), True),
    "stale": (lambda rows: pd.concat([rows[:3], summary(pd.concat([rows, rows[:2]]), "Total"), rows[3:]]), False),
    "foreign": (lambda rows: pd.concat([rows, summary(rows, "Yhteensä")]), False),
    "average": (lambda rows: pd.concat([rows, summary(rows, "Average", "mean")]), False),
    "both": (lambda rows: pd.concat([rows, summary(rows, "Total"), summary(rows, "Average", "mean")]), False),
    "subtotals": (lambda rows: in_blocks(rows, "Subtotal"), False),
    "as in Excel": (lambda rows: pd.concat([in_blocks(rows, "east Total"), summary(rows, "Grand Total")]), False),
    "foreign subtotals": (lambda rows: in_blocks(rows, "Välisumma"), False),
}
"""How each kind adds totals to a table, and whether they are certain."""
COLUMNS = {
    "id": (lambda rng: np.arange(ROWS) + 1000, "left out"),
    "Row": (lambda rng: np.sort(rng.permutation(ROWS + 9)[:ROWS]), "left out"),
    "week_nr": (lambda rng: np.arange(ROWS) + 1, "numeric"),
    "week": (lambda rng: np.arange(ROWS) + 1, "numeric"),
    "order_id": (lambda rng: np.arange(ROWS) // 24 + 7, "numeric"),
    "name": (lambda rng: [f"Patient {row // 2}" for row in range(ROWS)], "categorical"),
    "visit_nr": (lambda rng: np.arange(ROWS) % 6 + 1, "feature"),
    "no": (lambda rng: rng.integers(5, 25, ROWS), "feature"),
    "year": (lambda rng: np.arange(ROWS) + 1970, "feature"),
    "month": (lambda rng: MONTHS * 4, "feature"),
    "condition": (lambda rng: rng.permutation(["Average", *["Good"] * (ROWS - 1)]), "feature"),
    "cover": (lambda rng: rng.permutation(["Total", "Partial", "All", "Total knee"] * 12), "feature"),
}
"""The values of each column, and whether it is left out, is a feature, or needs the key of this name."""


def saved(table, kind, stem):
    if "Parquet" in kind:
        table.to_parquet(f"{stem}.parquet", index=False)
        return ".parquet"
    if kind == "xlsx":
        pd.DataFrame([list(table), *table.to_numpy(object).tolist()], dtype=object).to_pickle("cells")
        with zipfile.ZipFile(f"{stem}.xlsx", "w") as book:
            book.writestr("xl/workbook.xml", "")
        return ".xlsx"
    table.to_csv(f"{stem}.csv", index=False, **({"sep": ";", "decimal": ","} if kind == "semicolons" else {}))
    return ".csv"


def at_sites(data, count, samples=None):
    agents = {agent: str(agent) for agent in range(count)}
    return sites.load(
        data, agents, [*agents], lambda summarize: list(summarize().values()), numbers=True, samples=samples
    )[0]


def read(source, parts, **keys):
    """Return the features and the label of the parts, which are the tables of the sites if the source has any."""
    if source.startswith("site"):
        suffixes = [saved(part, source, agent) for agent, part in enumerate(parts)]
        found = at_sites({"name": "file", "path": "{agent}" + suffixes[0]} | keys, len(parts))
    else:
        table = pd.concat(parts, ignore_index=True)
        frames = {
            "pandas": lambda: {"X": table, "label": "label"},
            "frame and y": lambda: {"X": table.drop(columns="label"), "y": table.label},
            "polars": lambda: {"X": pl.from_pandas(table), "label": "label"},
            "per rank": lambda: {"X": table, "label": "label", "per_rank": True},
        }
        data = frames.get(source, lambda: {"path": "table" + saved(table, source, "table")})()
        job = decentral.configure(data=data | keys | {"intercept": False}, graph="complete:1", algorithm="nids")
        if source == "per rank":
            found = at_sites(job.data, 1, job.samples)
        else:
            found = decentral.data.load(**{key: job.data[key] for key in job.data.keys() - {"split", "weighting"}})
    return pd.DataFrame(found.X, columns=found.columns).assign(label=found.y)


def require_samples(found, table, source):
    expected = pd.get_dummies(table, prefix_sep="=").astype(float)
    assert sorted(found.columns) == sorted(expected.columns), source
    np.testing.assert_allclose(found, expected[found.columns], rtol=1e-14, err_msg=source)


def cut(table, rng, fewest):
    """Divide the rows among two to four sites, the first of which is small."""
    count = rng.integers(2, 5)
    ends = np.linspace(fewest, len(table), count).astype(int)
    return [table[first:end] for first, end in zip([0, *ends[:-1]], ends, strict=True)]


@pytest.mark.parametrize("kind", TOTALS)
def test_totals(kind):
    with_totals, is_certain = TOTALS[kind]
    rng = np.random.default_rng([*TOTALS].index(kind))
    for source in SOURCES:
        table = drawn(rng)
        parts = [*map(with_totals, cut(table, rng, 10) if source.startswith("site") else [table])]
        drop = ["shop"] if rng.random() < 0.5 else []
        keys = {"drop": drop}
        if not is_certain:
            with pytest.raises(DataError, match='data.totals = "drop"'):
                read(source, parts, **keys)
            keys["totals"] = "drop"
        require_samples(read(source, parts, **keys), table.drop(columns=drop), source)


@pytest.mark.parametrize("name", COLUMNS)
def test_columns(name):
    values, result = COLUMNS[name]
    rng = np.random.default_rng([*COLUMNS].index(name))
    for source in SOURCES:
        table = drawn(rng).assign(**{name: values(rng)})
        if rng.random() < 0.5:
            table = table.sample(frac=1, random_state=rng)
        parts = cut(table, rng, 4)
        keys = {}
        if result in ("numeric", "categorical"):
            with pytest.raises(DataError, match=re.escape(f'data.{result} = ["{name}"]')):
                read(source, parts)
            keys = {result: [name]}
        expected = table.drop(columns=name) if result == "left out" else table
        require_samples(read(source, parts, **keys), expected, source)


def test_a_total_may_have_a_row_number():
    table = drawn(np.random.default_rng(0))
    require_samples(read("csv", [TOTALS["total"][0](table).assign(id=range(ROWS + 1))]), table, "csv")


@pytest.mark.parametrize("source", ["csv", "Parquet", "frame", "frame and y"])
def test_the_index_may_call_a_row_total(source):
    table = drawn(np.random.default_rng(0)).drop(columns="shop").rename(index=str)
    table.loc["Total"] = table.sum()
    table.to_csv("csv")
    table.to_parquet("Parquet")
    data = {"frame": {"X": table, "label": "label"}, "frame and y": {"X": table[["ads", "staff"]], "y": table.label}}
    job = decentral.configure(
        data=data.get(source, {"path": source}), problem="least-squares", algorithm="nids", graph="path:2"
    )
    assert decentral.setup(job).data.dataset.y.tolist() == table.label.tolist()[:-1]


SERIES = {
    "doubling": 2.0 ** np.arange(12),
    "dilution": 100 / 2.0 ** np.arange(12),
    "grid": np.linspace(-1, 3, 41).round(1),
    "steps": np.arange(12.0),
    "Fibonacci": np.array([1.0, 1, 2, 3, 5, 8, 13, 21, 34]),
}


@pytest.mark.parametrize("name", SERIES)
def test_a_series_has_no_totals(name):
    table = pd.DataFrame({"dose": SERIES[name], "label": 2.5 * SERIES[name]})
    assert len(read("csv", [table], regression=True)) == len(table)


def test_sites_that_each_count_from_one():
    parts = [drawn(np.random.default_rng(site), 30).assign(id=range(30), week_nr=range(1, 31)) for site in range(3)]
    parts[1] = parts[1].drop(columns="id")
    require_samples(read("site files", parts), pd.concat(parts).drop(columns="id"), "sites")


def refusal_of(values, rows=10_000):
    """Return what the sites with these values decide, and the numbers that they send."""
    sent = []

    def gather(summarize):
        sent.append(list(summarize().values()))
        return sent[-1]

    own = {site: names.Texts(rows, {"name": [f"v{one}" for one in its]}) for site, its in enumerate(values)}
    return names.among_sites(own, gather), sent[1:]


@pytest.mark.parametrize("seed", range(3))
def test_names_are_counted_exactly(seed):
    rng = np.random.default_rng(seed)
    for lone, shared in ((20, 0), (21, 0), (11, 10), (11, 11), (0, 40), (200, 200), (201, 200)):
        count = rng.integers(2, 6)
        values = [[] for _ in range(count)]
        for number, value in enumerate(rng.permutation(10_000)[: lone + shared]):
            for site in rng.permutation(count)[: 1 if number < lone else rng.integers(2, count + 1)]:
                values[site].append(value)
        assert bool(refusal_of(values)[0]) == (lone + shared > 20 and lone > shared), (lone, shared)


def test_the_hashes_of_names_cannot_confirm_a_guess():
    refusal, sent = refusal_of([range(300), range(300, 600)])
    assert refusal and len(sent) == 1 and max(map(max, sent[0])) < 2 * 600


def test_the_reader_of_version_0_17_keeps_its_rows_and_columns():
    """A run that it began resumes with this key."""
    table = drawn(np.random.default_rng(0)).assign(week_nr=range(ROWS))
    reader = {"reader": "0.17.0", "drop": ["shop"]}
    for source, kind, rows in (("csv", "average", 48), ("csv", "subtotals", 58), ("Parquet", "total", 49)):
        assert len(read(source, [TOTALS[kind][0](table)], **reader, numeric=["week_nr"])) == rows
    assert list(read("site files", [table[:24], table[24:]], **reader)) == ["ads", "staff", "label"]


def test_a_new_run_checks_the_arrays_that_version_0_17_made_of_a_frame():
    table = TOTALS["total"][0](drawn(np.random.default_rng(0)))
    data = {"X": table[["ads", "staff"]], "y": table.label}
    stored = {
        "X": data["X"].to_numpy(float).copy("C"),
        "y": table.label.to_numpy(),
        "columns": np.array(["ads", "staff"]),
    }
    Path("results").mkdir()
    np.savez(path := f"results/data-{arrays.digest(stored)[:16]}.npz", **stored)
    job = {"problem": "least-squares", "algorithm": "nids", "graph": "path:2"}
    assert decentral.configure(data=data, **job).data["path"] == path
    assert len(decentral.data.load("file", path=path, reader="0.17.0").y) == ROWS + 1
    with pytest.raises(DataError, match="row 48 holds the sums"):
        decentral.setup(decentral.configure(data=data, **job))
    assert len(decentral.setup(decentral.configure(data=data | {"totals": "drop"}, **job)).data.dataset.y) == ROWS


def test_the_type_of_an_arrow_column_decides():
    table = pa.Table.from_pandas(pd.DataFrame({"grade": pd.Categorical([*"ABA"]), "label": [0.5, 1.5, 2.5]}))
    table = table.set_column(0, "grade", pa.array([4.0, 3.3, 4.0]))
    pq.write_table(table, "grades.parquet.gz", compression="gzip")
    assert decentral.data.load("file", path="grades.parquet.gz").columns == ("grade",)
    assert decentral.data.load("file", path="grades.parquet.gz", reader="0.17.0").columns == ("grade=3.3", "grade=4")


@pytest.mark.parametrize("is_registered", [True, False])
def test_periods_are_dates(is_registered):
    table = pd.DataFrame({"quarter": pd.period_range("2020", periods=2, freq="Q"), "label": [0.5, 1.5]})
    stored = pa.Table.from_pandas(table)
    period = stored.schema.field(0).type
    pq.write_table(stored, "sales.parquet")
    if not is_registered:  # as in a process in which pandas has not written periods
        pa.unregister_extension_type("pandas.period")
    try:
        with pytest.raises(DataError, match='"2020Q1" is a date'):
            decentral.data.load("file", path="sales.parquet")
        found = decentral.data.load("file", path="sales.parquet", categorical=["quarter"])
        assert found.columns == ("quarter=2020Q1", "quarter=2020Q2")
        assert decentral.data.load("file", path="sales.parquet", reader="0.17.0").X.ravel().tolist() == [200, 201]
    finally:
        if not is_registered:
            pa.register_extension_type(period)


def test_a_quoted_cell_may_be_long():
    Path("long.csv").write_text(f'x,notes,label\n1.5,"{"stable, " * 20_000}",0\n2.5,short,1\n')
    assert decentral.data.load("file", path="long.csv", drop=["notes"]).X.tolist() == [[1.5], [2.5]]


@pytest.mark.parametrize(("decimal", "expected"), [(",", 2.354), (".", 2354)])
def test_the_decimal_mark_applies_to_the_text_of_a_workbook(decimal, expected):
    table = pd.DataFrame({"price": ["2,354", 1.125, 7], "label": [0.5, 1.5, 2.125]})
    found = read("xlsx", [table], decimal=decimal)
    assert found.to_numpy().tolist() == [[expected, 0.5], [1.125, 1.5], [7, 2.125]]


def test_a_column_that_is_constant_up_to_rounding_becomes_zeros_at_sites():
    parts = [drawn(np.random.default_rng(0), 10).assign(rate=rate) for rate in (0.3, 0.3, 0.1 + 0.2)]
    assert not read("site files", parts, scale="standard").rate.any()
