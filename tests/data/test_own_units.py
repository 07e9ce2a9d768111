"""Tables as users have them: gaps at some sites, codes with a decimal point, rounding errors, labels with two values."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import decentral
from decentral.errors import ConfigError, DataError

pytestmark = [pytest.mark.core, pytest.mark.filterwarnings("ignore::decentral.errors.RunWarning")]

KEYS = {"graph": "ring:3", "algorithm": "nids", "problem": "least-squares", "step_size": 0.01, "rounds": 3}
KEYS["precondition"] = False


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def at_sites(*rows, header="x,label"):
    for site, text in enumerate(rows):
        Path(f"{site}.csv").write_text("\n".join([header, *text.split()]))
    return {"path": "{agent}.csv"}


def in_one_file(*rows, header="x,label"):
    Path("all.csv").write_text("\n".join([header, *" ".join(rows).split()]))
    return {"path": "all.csv"}


def dataset(data):
    return decentral.setup(decentral.configure(data=data, intercept=False, **KEYS), optimum=False).data.dataset


@pytest.mark.parametrize("write", [at_sites, in_one_file])
def test_a_code_is_the_same_with_a_decimal_point(write):
    found = dataset(write("1,0 2,1", "1.0,0 1.5,1 2.0,1", "1,1 1.0,0") | {"categorical": ["x"]})
    assert found.columns == ("x=1", "x=1.5", "x=2")
    assert found.X.argmax(axis=1).tolist() == [0, 2, 0, 1, 2, 0, 0] and found.X.sum() == 7


@pytest.mark.parametrize("write", [at_sites, in_one_file])
def test_a_column_that_varies_by_rounding_is_constant(write):
    rows = ["1,1,0 0.9999999999999999,1.000000001,1", "1.0000000000000002,1,1", "1,1,0"]
    found = dataset(write(*rows, header="sum,small,label") | {"scale": "standard"})
    assert found.size[0] == 1 and np.abs(found.X[:, 0]).max() < 1e-15
    assert found.X[:, 1].std() == pytest.approx(1)


def test_predict_fills_with_the_mean_of_all_sites():
    data = at_sites("1,0 ,1 3,1", "8,0", ",1 ,0") | {"missing": "fill"}
    assert dataset(data).X.ravel().tolist() == [1, 2, 3, 8, 4, 4]
    outcome = decentral.run(KEYS | {"data": data | {"regression": True}})
    filled, mean = decentral.predict(outcome, pd.DataFrame({"x": [np.nan, 4]}))
    assert filled == mean != 0


@pytest.mark.parametrize("keys", [{}, {"categorical": ["x"]}])
@pytest.mark.parametrize("rows", [(",0 ,1", "a,0 b,1", "a,1"), ("True,0 False,1", "True,0 ,1", ",1")])
def test_text_may_be_absent_at_a_site(rows, keys):
    found, pooled = (dataset(write(*rows) | keys | {"missing": "fill"}) for write in (at_sites, in_one_file))
    assert found.columns == pooled.columns and found.X.tolist() == pooled.X.tolist()


def test_a_column_that_is_empty_at_all_sites_is_refused():
    with pytest.raises(DataError, match='"x" has no value at any site'):
        dataset(at_sites(",0", ",1", ",1") | {"missing": "fill"})


def test_a_gap_in_new_rows_is_refused_with_its_column():
    outcome = decentral.run(KEYS | {"data": in_one_file("1,a,0 2,b,1 3,a,1", header="x,ward,label")})
    with pytest.raises(ConfigError, match='row 0, column "x": "nan" is not a number'):
        decentral.predict(outcome, [[np.nan, "a"]])


@pytest.mark.parametrize("write", [at_sites, in_one_file])
def test_least_squares_fits_signs_only_for_text_and_named_classes(write):
    data = write("1,100", "2,250", "3,100")
    assert dataset(data).y.tolist() == [100, 250, 100]
    assert dataset(data | {"classes": [250, 100]}).y.tolist() == [1, -1, 1]
    assert dataset(write("1,no", "2,yes", "3,no")).y.tolist() == [-1, 1, -1]


@pytest.mark.parametrize("name", ["synthetic", "breast-cancer"])
def test_built_in_classes_stay_signs(name):
    assert set(dataset(name).y) == {-1, 1}


@pytest.mark.parametrize("graph", ["ring:3", {"topology": "ring:3"}])
@pytest.mark.parametrize("weights", [np.ones(5), [1, 2, 3], np.ones((5, 1)), 2.0, [[1], [1, 2]], pd.Series(["a"])])
def test_weights_of_samples_are_refused(weights, graph):
    with pytest.raises(ConfigError, match="weights is the mixing matrix of the graph"):
        decentral.configure(**KEYS | {"graph": graph}, weights=weights)
