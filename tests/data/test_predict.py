"""Predictions of a trained model for rows in the format of its training data."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral import experiment
from decentral.errors import ConfigError

pytestmark = pytest.mark.core


def trained(
    folder: Path, table: dict[str, Any], problem: dict[str, Any], metric: str, rounds: int = 40, **algorithm: Any
) -> Any:
    return decentral.run(experiment.parse({
        "out": str(folder), "rounds": rounds, "graph": {"topology": "ring:3"}, "problem": problem, "data": table,
        "algorithm": {"name": "atc", "step_size": 0.1, **algorithm}, "record": {"metrics": [metric]},
    }))  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("scale", ["none", "standard", "maxabs", "unit"])
@pytest.mark.parametrize(("name", "classes"), [("logistic", 2), ("softmax", 3), ("least-squares", 0)])
def test_rows_are_scaled_as_those_of_the_data(tmp_path: Path, name: str, classes: int, scale: str) -> None:
    rng = np.random.default_rng(3)
    X = rng.standard_normal((90, 4)) * [1, 50, 0.1, 0] + [0, 200, 0, 7]  # the last one is constant
    means = X[:, 0] + X[:, 1] / 50 - 4 + rng.standard_normal(90)
    words = np.array(["low", "high", "middle"])
    y = words[np.digitize(means, [-0.5, 0.5][: classes - 1])] if classes else means
    np.savez(tmp_path / "mine.npz", X=X, y=y)
    table = {"name": "file", "path": str(tmp_path / "mine.npz"), "scale": scale, "intercept": True}
    outcome = trained(
        tmp_path,
        table,
        {"name": name, "l2": 0.01},
        "error_rate" if classes else "loss",
        step_size="auto",
        estimator="full",
    )
    found = decentral.predict(outcome.folder, X)
    if classes:
        assert np.mean(found != y) == pytest.approx(outcome.row["error_rate"], abs=1e-9)
        assert set(found) <= set(y)
    else:
        ridge = 0.005 * np.square(outcome.x.mean(axis=0)[:-1]).sum()
        assert np.square(found - y).mean() / 2 + ridge == pytest.approx(outcome.row["loss"], rel=1e-9)


@pytest.mark.slow
def test_a_network_predicts(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    datasets = pytest.importorskip("sklearn.datasets", reason="the digits come with scikit-learn")
    images = datasets.load_digits()
    problem = {"name": "torch", "model": "mlp", "params": {"hidden": [16]}}
    outcome = trained(
        tmp_path, {"name": "digits"}, problem, "error_rate", estimator={"name": "sgd", "batch": 16}, step_size=0.3
    )
    found = decentral.predict(outcome, images.data / 16)
    assert np.mean(found != images.target) == pytest.approx(outcome.row["error_rate"], abs=1e-6)
    assert outcome.row["error_rate"] < 0.5


@pytest.mark.slow
def test_whole_numbers_and_own_pixels(tmp_path: Path) -> None:
    """Many integers count as classes, but a regression learns them. Pixels are given as they are in the images."""
    rng = np.random.default_rng(4)
    X = rng.random((60, 2))
    np.savez(tmp_path / "prices.npz", X=X, y=np.round(1000 * X @ [3.0, 7.0]).astype(int) * 10)
    table = {"name": "file", "path": str(tmp_path / "prices.npz"), "intercept": True}
    outcome = trained(tmp_path, table, {"name": "least-squares", "l2": 0.0}, "loss", step_size="auto", estimator="full")
    found = decentral.predict(outcome, X)
    assert np.corrcoef(found, X @ [3.0, 7.0])[0, 1] > 0.9 and found.mean() == pytest.approx(
        1e4 * (X @ [3.0, 7.0]).mean(), rel=0.1
    )

    Image = pytest.importorskip("PIL.Image", reason="Pillow reads images")
    pixels = rng.integers(0, 120, (40, 4, 4), dtype=np.uint8)
    pixels[20:] += 130
    for i, image in enumerate(pixels):
        folder = tmp_path / "images" / ("dark" if i < 20 else "light")
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{i}.png")
    table = {"name": "file", "path": str(tmp_path / "images"), "size": 4, "intercept": True}
    outcome = trained(
        tmp_path, table, {"name": "logistic", "l2": 0.001}, "error_rate", 400, name="nids", step_size="auto"
    )
    in_colours = np.tile(pixels.reshape(40, 16), 3)
    assert list(decentral.predict(outcome, in_colours)) == ["dark"] * 20 + ["light"] * 20


def test_columns_of_a_frame_go_by_their_names(tmp_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    rng = np.random.default_rng(5)
    frame = pandas.DataFrame({"age": rng.random(60), "income": 1000 * rng.random(60)})
    (tmp_path / "people.csv").write_text(frame.assign(label=(frame.age > 0.5).astype(int)).to_csv(index=False, sep=";"))
    table = {"name": "file", "path": str(tmp_path / "people.csv"), "scale": "standard"}
    outcome = trained(tmp_path, table, {"name": "logistic", "l2": 0.01}, "loss")
    expected = decentral.predict(outcome, frame.to_numpy())
    assert 0.8 < np.mean(expected == (frame.age > 0.5))
    assert (decentral.predict(outcome, frame[["income", "age"]].assign(more=1)) == expected).all()
    with pytest.raises(ConfigError, match="the frame has no column income, .* was trained on age, income"):
        decentral.predict(outcome, frame[["age"]])
    pair = decentral.run(
        {"algorithm": "d-psgd", "graph": "ring:3", "out": str(tmp_path), "data": (frame, frame.age > 0.5), "rounds": 9}
    )
    assert (decentral.predict(pair, frame[["income", "age"]]) == decentral.predict(pair, frame)).all()


def test_a_frame_may_name_two_columns_alike(tmp_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame(np.random.default_rng(1).random((30, 2)), columns=["a", "a"])
    data = frame, frame.to_numpy()[:, 0] > 0.5
    done = decentral.run({"algorithm": "d-psgd", "graph": "ring:3", "out": str(tmp_path), "data": data, "rounds": 3})
    assert len(decentral.predict(done, frame)) == 30


def test_labels_with_leading_zeros_are_names(tmp_path: Path) -> None:
    (tmp_path / "codes.csv").write_text(
        "a,label\n" + "".join(f"{i % 4},{('01', '1', '2', '3')[i % 4]}\n" for i in range(40))
    )
    data = {"name": "file", "path": str(tmp_path / "codes.csv")}
    assert set(decentral.predict(trained(tmp_path, data, {"name": "softmax"}, "loss"), [[0.0], [3.0]])) <= {
        "01",
        "1",
        "2",
        "3",
    }


def test_error_messages(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has no final model"):
        decentral.predict(tmp_path, [[1.0]])
    data = {"name": "synthetic", "features": 3}
    outcome = trained(tmp_path, data, {"name": "logistic"}, "loss")
    with pytest.raises(ConfigError, match=r"rows of shape \(2, 4\) were given, .* was trained on \(rows, 3\)"):
        decentral.predict(outcome, np.ones((2, 4)))
    for row, message in (
        (["old", 1, 2], "must be numbers"),
        ([None, 1, 2], "row 0 has an entry that is not a finite number"),
    ):
        with pytest.raises(ConfigError, match=message):
            decentral.predict(outcome, [row])
    assert len(decentral.predict(outcome, np.ones((0, 3)))) == 0
    (outcome.folder / "final.npz").write_bytes(b"PK")
    with pytest.raises(ConfigError, match="final.npz is damaged: run again with --force"):
        decentral.predict(outcome, np.ones((2, 3)))
    outcome = trained(tmp_path, {}, {"name": "quadratic", "d": 3}, "loss")
    with pytest.raises(ConfigError, match="not trained on features and targets"):
        decentral.predict(outcome, np.ones((2, 3)))
