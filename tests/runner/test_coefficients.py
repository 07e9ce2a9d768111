"""Coefficients, probabilities and the exported table of linear models. The oracles are scikit-learn and NumPy."""

import csv
import shutil
import warnings
from pathlib import Path

import numpy as np
import pytest
from scipy.sparse import csr_array
from scipy.special import expit, softmax

import decentral
from decentral.errors import ConfigError, RunWarning
from tests.all_cases import covering
from tests.compat.archives import unpacked
from tests.support.mpirun import mpirun
from tests.support.mpirun import pytestmark as needs_mpirun

RNG = np.random.default_rng(4)
X = RNG.normal(size=(60, 3)) * [1, 4, 0.1] + [0, 9, 1]
SCORE = X @ [1, 0.25, -10] + 8 + RNG.normal(size=60)
LABELS = {0: SCORE, 2: np.where(SCORE > 0, "high", "low"), 3: np.array(["c", "a", "b"])[np.digitize(SCORE, [-1, 1])]}
JOB = {"graph": "path:3", "algorithm": "nids", "estimator": "full", "step_size": 0.005, "rounds": 10, "l2": 0.1}
JOB["precondition"] = False
SOLVE = {"step_size": 0.7, "rounds": 300, "every": 300}


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(problem="logistic", classes=2, data=(), **keys):
    data = {"X": X, "y": LABELS[classes], "scale": "standard", "intercept": True} | dict(data)
    return decentral.run(JOB | {"problem": problem, "data": data} | keys)


def fit_file(rows, problem="logistic", **data):
    with open("table.csv", "w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(rows)
    return decentral.run(JOB | {"problem": problem, "data": {"path": "table.csv", "scale": "standard", **data}})


def table_of(path):
    with open(path, newline="", encoding="utf-8-sig") as file:
        return list(csv.reader(file, quoting=csv.QUOTE_NONNUMERIC))


MODELS = [
    ("logistic", 2), ("nonconvex-logistic", 2), ("softmax", 2), ("softmax", 3), ("least-squares", 0), ("least-squares", 2)
]  # fmt: skip


@pytest.mark.parametrize(
    ("kind", "scale", "form"),
    covering(MODELS, ["none", "standard", "maxabs", "unit"], ["intercept", "sparse", "float32"]),
)
def test_coefficients_applied_to_raw_rows_give_the_predictions(kind, scale, form):
    problem, classes = kind
    given = csr_array(X) if form == "sparse" else X
    data = {"X": given, "scale": scale, "intercept": form != "float32"}
    outcome = fit(problem, classes, data, dtype="float32" if form == "float32" else "float64")
    model = decentral.coefficients(outcome)
    assert model.names == ["x0", "x1", "x2"]
    assert model.unit_rows == (scale == "unit")
    rows = X / np.linalg.norm(X, axis=1, keepdims=True) if model.unit_rows else X
    scores = rows @ model.coef.T + model.intercept
    tolerance = 1e-6 if form == "float32" else 1e-12
    if not classes:
        np.testing.assert_allclose(decentral.predict(outcome, given), scores, atol=tolerance)
        return
    expected = np.hstack((expit(-scores), expit(scores))) if classes == 2 else softmax(scores, axis=1)
    assert decentral.predict(outcome, given).tolist() == [model.classes[best] for best in expected.argmax(axis=1)]
    if problem != "least-squares":
        np.testing.assert_allclose(decentral.predict(outcome, given, probabilities=True), expected, atol=tolerance)


@pytest.mark.parametrize(("problem", "classes"), [("logistic", 2), ("softmax", 3), ("least-squares", 0)])
def test_the_model_is_that_of_scikit_learn(problem, classes):
    linear = pytest.importorskip("sklearn.linear_model")
    mean, deviation = X.mean(axis=0), X.std(axis=0)
    theirs = linear.Ridge(alpha=0.1 * len(X))
    if classes:
        theirs = linear.LogisticRegression(alpha=0.1 * len(X), solver="newton-cg", tol=1e-12)
    theirs.fit((X - mean) / deviation, LABELS[classes])
    outcome = fit(problem, classes, {"intercept": "free"}, **SOLVE)
    model = decentral.coefficients(outcome.folder)
    np.testing.assert_allclose(model.coef, theirs.coef_ / deviation, rtol=1e-7, strict=True)
    np.testing.assert_allclose(
        model.intercept, theirs.intercept_ - (theirs.coef_ / deviation) @ mean, rtol=1e-7, strict=True
    )
    if classes:
        assert model.classes == theirs.classes_.tolist()
        expected = theirs.predict_proba((X - mean) / deviation)
        np.testing.assert_allclose(decentral.predict(outcome, X, probabilities=True), expected, atol=1e-8)


def test_the_zeros_of_the_lasso_stay_exact():
    linear = pytest.importorskip("sklearn.linear_model")
    theirs = linear.Lasso(alpha=0.8, fit_intercept=False, tol=1e-12).fit((X - X.mean(0)) / X.std(0), SCORE)
    assert 0 < np.count_nonzero(theirs.coef_) < 3
    outcome = fit({"name": "least-squares", "l1": 0.8}, 0, {"intercept": False}, l2=0, **SOLVE)
    np.testing.assert_allclose(decentral.coefficients(outcome).coef, theirs.coef_ / X.std(0), rtol=1e-7)


def test_the_second_of_the_given_classes_is_positive():
    usual = decentral.coefficients(fit())
    outcome = fit(data={"classes": ["low", "high"]})
    turned = decentral.coefficients(outcome)
    assert (usual.classes, turned.classes) == (["high", "low"], ["low", "high"])
    assert turned.coef[0, 0] > 0
    np.testing.assert_allclose(turned.coef, -usual.coef)
    assert table_of(decentral.export(outcome))[0] == ["kind", "name", "class high vs low"]


def test_whole_numbers_are_no_classes_of_a_regression():
    outcome = fit("least-squares", data={"y": SCORE.round().astype(int)})
    assert decentral.coefficients(outcome).classes == []
    assert table_of(decentral.export(outcome))[0] == ["kind", "name", "coefficient"]


@pytest.mark.parametrize(("header", "age", "ward"), [([["age", "ward", "label"]], "age", "ward"), ([], "x0", "x1")])
def test_a_text_column_has_a_feature_for_each_value(header, age, ward):
    wards = np.array(["west", "east", "north"] * 20)
    outcome = fit_file([*header, *zip(X[:, 1], wards, 1 * (SCORE > 0), strict=True)], label=-1)
    model = decentral.coefficients(outcome)
    assert model.names == [age, f"{ward}=east", f"{ward}=north", f"{ward}=west"]
    expected = expit(model.coef[0] @ [12, 0, 1, 0] + model.intercept[0])
    assert decentral.predict(outcome, [[12, "north"]], probabilities=True)[0, 1] == pytest.approx(expected, rel=1e-12)


def test_the_table_has_exact_numbers_and_names_that_stay_text(command):
    plain = ["intercept", 'a,"b"', "two\nlines", "größe", "margin1", "_id", "a;=b"]
    converted = ["=1+1", "+a", "-5", "@a", "007", "1e5", "2024-01", "MARCH1", "Sep-2", "TRUE", "(5)", "'a"]
    samples = np.random.default_rng(0).normal(size=(60, len(plain + converted)))
    labels = np.array(["=A1", "1/2", 'x,"y"'] * 20)
    rows = [[*row, label] for row, label in zip(samples.tolist(), labels, strict=True)]
    outcome = fit_file([[*plain, *converted, "y"], *rows], "softmax", label="y", intercept=True)
    model = decentral.coefficients(outcome)
    assert model.names == plain + converted

    assert command("export", outcome.folder)[:2] == (0, f"{outcome.folder / 'model.csv'}\n")
    header, intercept, *features = table_of(outcome.folder / "model.csv")
    assert header == ["kind", "name", "class 1/2", "class =A1", 'class x,"y"']
    assert intercept == ["intercept", "", *model.intercept]
    assert [row[1] for row in features] == plain + [f"'{name}" for name in converted]
    assert [row[2:] for row in features] == model.coef.T.tolist()
    assert (outcome.folder / "model.csv").read_bytes().startswith(b"\xef\xbb\xbf")


def test_rows_of_unit_norm_are_named_in_the_table(capfd):
    outcome = fit(data={"scale": "unit"})
    assert table_of(decentral.export(outcome))[2][0] == "feature of a row with norm 1"
    assert "Euclidean norm" in capfd.readouterr().err
    with pytest.warns(RunWarning, match="Euclidean norm"):
        decentral.coefficients(outcome)


def test_an_agent_and_the_best_model():
    outcome = fit("least-squares", 0, {"scale": "none", "test": 0.3}, **{"record.best": "test_loss", "every": 1})
    with np.load(outcome.folder / "best.npz") as best:
        cases = [("agent-2", {"agent": 2}, outcome.x[2]), ("best", {"best": True}, best["x"][0])]
    for name, options, x in cases:
        assert decentral.coefficients(outcome, **options).coef.tolist() == x[:3].tolist()
        assert decentral.export(outcome, **options) == outcome.folder / f"{name}.csv"
        assert [row[2] for row in table_of(outcome.folder / f"{name}.csv")[1:]] == np.roll(x, 1).tolist()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--out", "model.safetensors"], "ends in .csv"),
        (["--out", "absent/model.csv"], "cannot write"),
        (["--pretrained", "folder"], "leave out --pretrained"),
        (["--agent", "3"], "no final model of agent 3"),
        (["--best"], "no best model"),
    ],
)
def test_wrong_options_of_export_are_refused(options, message, command):
    status, _, err = command("export", fit().folder, *options)
    assert status == 2 and message in err
    assert [path.name for path in Path().iterdir() if not path.name.startswith(".")] == ["results"]


def test_a_missed_target_is_reported():
    missed = fit(target={"grad_norm_sq": 1e-20})
    met = fit(target={"grad_norm_sq": 1e-3}, step_size=0.7, rounds=100)
    for use in (decentral.coefficients, lambda outcome: decentral.predict(outcome, X)):
        with pytest.warns(RunWarning, match="without reaching its target"):
            use(missed)
        with warnings.catch_warnings(action="error"):
            use(met)


def test_runs_without_usable_coefficients_are_refused():
    with pytest.raises(ConfigError, match="has diverged"):
        decentral.export(fit("least-squares", 0, step_size=5.0, rounds=50))
    with pytest.raises(ConfigError, match="has no coefficients"):
        decentral.coefficients(decentral.run({"problem": "consensus", "graph": "ring:3", "rounds": 1}))
    (stopped,) = (unpacked("0.13.0") / "runs" / "results").glob("admm-form-a-*")
    with pytest.raises(ConfigError, match="finish the run"), warnings.catch_warnings(action="error"):
        decentral.coefficients(stopped)


@pytest.mark.parametrize("classes", [0, 2])
def test_least_squares_has_no_probabilities(classes):
    with pytest.raises(ConfigError, match="give probabilities"):
        decentral.predict(fit("least-squares", classes), X, probabilities=True)


def test_no_rows_have_no_probabilities():
    assert decentral.predict(fit("softmax", 3), X[:0], probabilities=True).shape == (0, 3)


def test_masked_entries_are_refused():
    outcome = fit()
    rows = np.ma.masked_array(X, mask=False)
    assert decentral.predict(outcome, rows).tolist() == decentral.predict(outcome, X).tolist()
    rows[7, 1] = np.ma.masked
    for given in (rows, list(rows)):
        with pytest.raises(ConfigError, match="row 7 has a masked entry"):
            decentral.predict(outcome, given)


def test_a_folder_of_an_earlier_release():
    stored = unpacked("0.13.0") / "runs"
    shutil.copytree(*(stored / "straight").glob("admm-form-a-*"), "run")
    age, ward, _ = np.loadtxt(stored / "wards.csv", str, delimiter=",", skiprows=1).T
    raw = np.column_stack((age.astype(float), ward[:, None] == np.unique(ward)))
    with np.load("run/final.npz") as final:
        x = final["x"].mean(axis=0)
    header, intercept, *features = table_of(decentral.export("run"))
    assert header[2] == "class yes vs no"
    assert [row[1] for row in features] == ["age", "ward=east", "ward=north", "ward=west"]
    expected = (raw - raw.mean(axis=0)) / raw.std(axis=0) @ x[:-1] + x[-1]
    np.testing.assert_allclose(raw @ [row[2] for row in features] + intercept[2], expected, atol=1e-12)


ON_EACH_RANK = """
import os
import numpy as np
from mpi4py import MPI
import decentral

rank = MPI.COMM_WORLD.rank
os.mkdir(f"disk{rank}")
os.chdir(f"disk{rank}")
X = np.random.default_rng(rank).normal(100 + rank, [1, 5], size=(20 + 30 * rank, 2))
data = {"X": X, "y": X @ [2.0, -0.5] + 7, "per_rank": True, "scale": "standard", "intercept": True}
job = {"graph": "path:3", "algorithm": "nids", "estimator": "full", "step_size": 0.4, "rounds": 300, "every": 300}
for again in (False, True):
    outcome = decentral.run(job | {"problem": "least-squares", "l2": 0, "data": data})
    assert outcome.again == again
    model = decentral.coefficients(outcome)
    np.testing.assert_allclose([*model.coef, model.intercept], [2, -0.5, 7], rtol=1e-6)
    np.testing.assert_allclose(decentral.predict(outcome, X), data["y"], rtol=1e-6)
    assert decentral.export(outcome).exists()
"""


@needs_mpirun
def test_every_rank_gets_the_coefficients_from_its_own_disk():
    status, _, err = mpirun(3, "-c", ON_EACH_RANK)
    assert status == 0, err
