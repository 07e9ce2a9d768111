"""Rows that no agent trains on, and the metrics on them."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.cli import main
from decentral.data import load
from decentral.data.dataset import Raw, prepare
from decentral.errors import DataError

pytestmark = [
    pytest.mark.core,
    pytest.mark.skipif(find_spec("sklearn") is None, reason="the bundled sets come with scikit-learn"),
]


def rows_of(X: Any) -> set[bytes]:
    return {row.tobytes() for row in X}


def test_the_seed_draws_a_share_or_a_number_of_rows() -> None:
    whole = load("iris", scale="none")
    assert whole.test is None
    for test, count in ((0.2, 30), (17, 17)):
        one, again, other = (load("iris", scale="none", test=test, seed=seed) for seed in (1, 1, 2))
        assert one.test is not None and again.test is not None and other.test is not None
        assert len(one.X) == 150 - count and len(one.test[0]) == len(one.test[1]) == count
        assert rows_of(one.X) | rows_of(one.test[0]) == rows_of(whole.X)
        assert np.array_equal(one.test[0], again.test[0]) and not np.array_equal(one.test[0], other.test[0])
    scaled = load("iris", scale="standard", test=0.2, seed=1)
    assert (
        abs(scaled.X.mean(axis=0)).max() < 1e-12
        and scaled.test is not None
        and abs(scaled.test[0].mean(axis=0)).max() > 1e-3
    )
    for wrong in (1.0, -1, 150, True, "some", float("inf"), float("nan")):
        with pytest.raises(
            DataError, match="data.test = .*: give a fraction of the rows, such as 0.1, or their number"
        ):
            load("iris", test=wrong)


def test_the_test_set_of_the_data_stays() -> None:
    """The last 4 of 10 rows are the test set. `test` draws from these, and `rows` from the others."""
    raw = Raw(np.arange(10, dtype=np.uint8)[:, None], np.arange(10) % 2, held=4, unit=2.0)
    for options, train, test in (
        ({}, 6, 4),
        ({"rows": 3}, 3, 4),
        ({"test": 2}, 6, 2),
        ({"test": 0}, 6, 0),
        ({"test": 0.5}, 6, 2),
    ):
        found = prepare(raw, **options)  # type: ignore[arg-type]
        held = found["test"][0] if found["test"] else np.empty((0, 1))
        assert (len(found["X"]), len(held)) == (train, test) and found["X"].max() < 6 and (held >= 6).all()
        assert found["X"].dtype == np.uint8 and found["unit"] == 2
    assert prepare(raw, scale="maxabs")["test"][0].max() == 9 / 5


def test_public_rows_belong_to_no_agent() -> None:
    whole, found = load("iris", scale="none"), load("iris", scale="none", test=0.2, public=20, rows=90, seed=1)
    assert found.test is not None and found.public is not None and whole.public is None
    parts = [list(map(bytes, X)) for X in (found.X, found.public[0], found.test[0])]
    assert [len(part) for part in parts] == [90, 20, 30] and len(found.public[1]) == 20
    labels = {(row.tobytes(), int(label)) for row, label in zip(whole.X, whole.y, strict=True)}
    assert {(row.tobytes(), int(label)) for row, label in zip(*found.public, strict=True)} <= labels
    with pytest.raises(
        DataError, match="data.public = 150: give a fraction of the rows, such as 0.1, or their number, up to 149"
    ):
        load("iris", public=150)


def test_personal_models_are_measured_on_their_own_samples_and_errors_are_reported(tmp_path: Path) -> None:
    data, how = (
        {"name": "digits", "split": "sorted"},
        {"rounds": 20, "every": 20, "out": str(tmp_path), "problem": "softmax"},
    )
    metrics = ["loss", "loss_agents", "loss_worst", "total_error"]
    chosen = decentral.configure(
        graph="ring:4", algorithm="scafflix", common_part=0.3, data=data, metrics=metrics, **how
    )
    outcome, problem = decentral.run(chosen), decentral.setup(chosen).problem
    assert outcome.x is not None
    own = [problem.some(np.arange(4) == i).evaluate(outcome.x[i : i + 1])[0][0] for i in range(4)]
    assert (outcome.row["loss_agents"], outcome.row["loss_worst"]) == pytest.approx((np.mean(own), max(own)))
    assert outcome.row["loss_agents"] < outcome.row["loss"] and "total_error" not in outcome.row
    top = {"name": "top-k", "k": 2}
    row = decentral.run(
        decentral.configure(graph="ring:4", algorithm="ef", compressor=top, data=data, metrics=metrics, **how)
    ).row
    assert row["total_error"] > 0


PROBLEMS: list[dict[str, Any]] = [
    {"name": "softmax"},
    {"name": "logistic"},
    {"name": "torch", "model": "mlp", "params": {"hidden": []}},
]


@pytest.mark.slow
@pytest.mark.parametrize("problem", PROBLEMS, ids=lambda problem: problem["name"])
def test_metrics_are_those_of_the_models(tmp_path: Path, problem: dict[str, Any]) -> None:
    """Loss and errors of linear models by their formula, of the average model and of each agent's own."""
    if problem["name"] == "torch":
        pytest.importorskip("torch", reason="PyTorch is not installed")
    two = {"classes": [3, 8]} if problem["name"] == "logistic" else {}
    metrics = [
        "test_loss",
        "test_error",
        "test_perplexity",
        "test_error_agents",
        "test_error_worst",
        "test_loss_agents",
        "test_loss_worst",
    ]
    data = {"name": "digits", "test": 0.2, "split": "sorted", **two}
    how = {"algorithm": "d-psgd", "step_size": 0.1, "rounds": 30, "every": 30, "metrics": metrics, "out": str(tmp_path)}
    outcome = decentral.run(decentral.configure(graph="ring:4", problem=problem, data=data, **how))
    held = load("digits", test=0.2, **two).test
    assert outcome.x is not None and held is not None
    X, y, losses, errors = held[0], held[1], [], []
    for x in (outcome.x.mean(axis=0), *outcome.x):
        if two:
            scores = np.stack([np.zeros(len(X)), X @ x], axis=1)
        elif problem["name"] == "torch":
            scores = X @ x[:640].reshape(10, 64).T + x[640:]
        else:
            scores = X @ x.reshape(10, 64).T
        target = (y > 0).astype(int) if two else y
        losses.append((np.log(np.exp(scores).sum(axis=1)) - scores[np.arange(len(X)), target]).mean())
        errors.append((scores.argmax(axis=1) != target).mean())
    expected = {
        "test_loss": losses[0], "test_error": errors[0], "test_perplexity": np.exp(losses[0]),
        "test_loss_agents": np.mean(losses[1:]), "test_loss_worst": max(losses[1:]),
        "test_error_agents": np.mean(errors[1:]), "test_error_worst": max(errors[1:]),
    }  # fmt: skip
    assert {name: outcome.row[name] for name in metrics} == pytest.approx(expected, rel=1e-9)
    assert errors[0] < max(errors[1:]) and outcome.record["data"]["test"] == len(X)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["data.name=iris"], "needs a test set, and the data have none: data.test = 0.1"),
        (
            ["data.name=diabetes", "data.test=0.1", "problem.name=least-squares"],
            "needs classes, and the data have regression targets",
        ),
        (["problem.name=quadratic"], "needs a problem that can judge a test set"),
    ],
)
def test_what_cannot_be_tested_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], options: list[str], message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    text = 'graph.topology = "ring:3"\nproblem.name = "softmax"\nalgorithm.name = "lead"\nrecord.metrics = ["test_error"]\n'
    Path("a.toml").write_text(text)
    assert main(["run", "a.toml", *(part for o in options for part in ("--set", o))]) == 2
    assert message in capfd.readouterr().err.splitlines()[-1]
