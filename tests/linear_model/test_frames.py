"""The frames of pandas, polars and pyarrow give the model that scikit-learn fits to `get_dummies`."""

import random
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
from sklearn import linear_model as peer

import decentral
from decentral.linear_model import Ridge

pl = pytest.importorskip("polars", reason="polars is not installed")
pa = pytest.importorskip("pyarrow", reason="pyarrow is not installed")

ROWS = 90
WORDS = (["APAC", "EU", "NA"], ["36 months", "60 months"], ["07", "7", "10"], ["a", "a ", "?"], ["été", "True", "x=y"])
TYPES = {
    "float": ("float64", pl.Float64, pa.float64()),
    "float32": ("float32", pl.Float32, pa.float32()),
    "int": ("Int64", pl.Int16, pa.int32()),
    "bool": ("bool", pl.Boolean, pa.bool_()),
    "decimal": (object, pl.Decimal(9, 2), pa.decimal128(9, 2)),
    "text": ("str", pl.String, pa.large_string()),
    "category": ("category", pl.Categorical, pa.dictionary(pa.int32(), pa.string())),
}


def drawn_columns(seed):
    """Return the kind and the values of each column, by name."""
    draw, rng = random.Random(seed), np.random.default_rng(seed)
    columns = {}
    for number, kind in enumerate(draw.choices(list(TYPES), k=draw.randint(2, 5))):
        integers = rng.integers(-400, 400, ROWS).tolist()
        values = {
            "int": integers,
            "bool": [value > 0 for value in integers],
            "decimal": [Decimal(value) / 100 for value in integers],
        }.get(kind, [value / 8 for value in integers])
        if kind in ("text", "category"):
            values = rng.choice(draw.choice(WORDS), ROWS).tolist()
        columns[f"{kind} {number}"] = kind, values
    return columns


def frame_of(library, columns, order):
    if library == "pandas":
        return pd.DataFrame({name: pd.Series(columns[name][1], dtype=TYPES[columns[name][0]][0]) for name in order})
    if library == "polars":
        return pl.DataFrame([pl.Series(name, columns[name][1], TYPES[columns[name][0]][1]) for name in order])
    return pa.table({name: pa.array(columns[name][1], TYPES[columns[name][0]][2]) for name in order})


@pytest.mark.parametrize("seed", range(8))
def test_drawn_types_and_orders(seed):
    draw = random.Random(seed)
    columns = drawn_columns(seed)
    texts = [name for name, (kind, _) in columns.items() if kind in ("text", "category")]
    dummies = pd.get_dummies(frame_of("pandas", columns, columns), columns=texts, prefix_sep="=").astype(float)
    y = dummies.to_numpy() @ np.linspace(-1, 2, dummies.shape[1]) + np.sin(np.arange(ROWS))
    theirs = peer.Ridge(solver="svd").fit(dummies, y)
    for fitted, predicted in (("pandas", "polars"), ("polars", "pyarrow"), ("pyarrow", "pandas")):
        model = Ridge().fit(frame_of(fitted, columns, draw.sample(list(columns), len(columns))), y)
        by_name = pd.Series(model.coef_, model.coef_names_)
        assert sorted(by_name.index) == sorted(dummies.columns)
        np.testing.assert_allclose(by_name[dummies.columns], theirs.coef_, atol=1e-5 * y.std())
        new = frame_of(predicted, columns, draw.sample(list(columns), len(columns)))
        np.testing.assert_allclose(model.predict(new), theirs.predict(dummies), atol=1e-5 * y.std())


@pytest.mark.parametrize("make", [pd.DataFrame, pl.DataFrame, pa.table])
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ([1.5, None, 2.0, 3.0], 'column "a" of X contains NaN'),
        (["x", None, "y", "x"], 'column "a" of X contains NaN'),
        (["1.5", "2", "?", "4"], 'numbers as text, beside "\\?"'),
    ],
)
def test_gaps_are_refused(make, values, message):
    with pytest.raises(ValueError, match=message):
        Ridge().fit(make({"a": values, "b": [1, 2, 3, 4]}), [1, 2, 3, 4])


@pytest.mark.parametrize("per_rank", [False, True])
@pytest.mark.parametrize("make", [pd.DataFrame, pl.DataFrame, pa.table])
def test_a_configured_run_reads_the_names_and_the_text_of_a_frame(make, per_rank, tmp_path):
    rng = np.random.default_rng(0)
    columns = {"age": rng.normal(size=40), "region": rng.choice(WORDS[0], 40), "term": rng.choice(WORDS[1], 40)}
    data = {"X": make({name: values.tolist() for name, values in columns.items()}), "y": rng.normal(size=40)}
    keys = {"graph": "ring:3", "data": data}
    if per_rank:
        keys = {"graph": "complete:1", "data": data | {"per_rank": True}}
    job = decentral.configure(
        **keys,
        problem={"name": "least-squares", "precondition": True},
        algorithm="nids",
        step_size=0.1,
        rounds=2,
        out=str(tmp_path),
    )
    names = decentral.coefficients(decentral.run(job)).names
    assert names == ["age", "region=APAC", "region=EU", "region=NA", "term=36 months", "term=60 months"]
