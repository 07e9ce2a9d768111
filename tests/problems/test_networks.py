"""Each network that a configuration can name trains in a few rounds, and is judged on rows that it has not seen."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral import data, experiment
from decentral.data.dataset import Raw
from decentral.errors import ConfigError

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
DIGITS = {"name": "digits", "test": 100, "rows": 400, "split": "iid"}
SORTED_DIGITS = DIGITS | {"split": "sorted"}


def configured(folder: Path, model: str, table: dict[str, Any], **more: Any) -> experiment.Experiment:
    problem = {"name": "torch", "model": model, "params": more.pop("params", {})}
    algorithm = {"name": "atc", "step_size": more.pop("step_size", 0.2), "estimator": {"name": "sgd", "batch": 16}}
    algorithm["mixing_step"] = more.pop("mixing_step", 1.0)
    graph = {"topology": "ring", "agents": 3}
    return experiment.parse(
        {
            "out": str(folder),
            "dtype": "float32",
            "problem": problem,
            "data": table,
            "algorithm": algorithm,
            "graph": graph,
            **more,
        }
    )


NETWORKS = [
    ("mlp", {"hidden": [32]}, 0.2, 60),
    ("cnn", {"width": 8, "hidden": 32}, 0.5, 100),
    ("resnet18", {"width": 4}, 0.03, 120),
]


@pytest.mark.parametrize(("model", "params", "step", "rounds"), NETWORKS, ids=[case[0] for case in NETWORKS])
def test_images(tmp_path: Path, model: str, params: dict[str, Any], step: float, rounds: int) -> None:
    pytest.importorskip("sklearn", reason="the digits come with scikit-learn")
    record = {"every": rounds, "metrics": ["test_error_worst", "test_loss"]}
    chosen = configured(tmp_path, model, SORTED_DIGITS, params=params, rounds=rounds, step_size=step, record=record)
    outcome = decentral.run(chosen)
    assert outcome.row["test_error_worst"] < 0.5 < 0.8 < outcome.trace["test_error_worst"][0]
    assert outcome.row["test_loss"] < outcome.trace["test_loss"][0]


@pytest.mark.parametrize("width", [4, 16])
def test_a_narrow_resnet_has_a_gradient_on_color_images(width: int) -> None:
    from decentral.networks.models import resnet18

    model = resnet18(3 * 8 * 8, 10, width)
    for _ in range(3):
        model(torch.randn(3, 3 * 8 * 8)).sum().backward()
    assert all(parameter.grad.isfinite().all() for parameter in model.parameters())


def test_agents_that_train_alone_miss_the_bound_for_images(tmp_path: Path) -> None:
    """Each has seen about a third of the ten digits."""
    pytest.importorskip("sklearn", reason="the digits come with scikit-learn")
    record = {"metrics": ["test_error_agents"]}
    chosen = configured(
        tmp_path, "mlp", SORTED_DIGITS, params={"hidden": [32]}, rounds=60, mixing_step=1e-9, record=record
    )
    assert 0.5 < decentral.run(chosen).row["test_error_agents"] < 0.8


@pytest.mark.parametrize(
    ("model", "params", "step"), [("gpt", {"width": 16, "heads": 2}, 1.0), ("lstm", {"width": 16, "layers": 1}, 4.0)]
)
def test_text_by_role(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: str, params: dict[str, Any], step: float
) -> None:
    """Each of six roles says its own words, again and again; agents have two of them, and must learn all six."""
    lines = [(word * 200)[:900] for word in ("to be ", "or not ", "that is ", "the ques", "tion ay ", "words, ")]
    text = np.frombuffer("".join(lines).encode(), np.uint8)[:, None]
    monkeypatch.setattr(data, "obtain", lambda name: Raw(text, np.repeat(np.arange(6), 900), unit=0.0))
    table = {"name": "shakespeare", "block": 16, "split": "group"}
    record = {"every": 60, "metrics": ["test_error_worst"]}
    chosen = configured(tmp_path, model, table, params=params, rounds=60, step_size=step, record=record)
    outcome = decentral.run(chosen)
    assert outcome.row["test_error_worst"] < 0.4 < 0.8 < outcome.trace["test_error_worst"][0]
    alone = configured(
        tmp_path, model, table, params=params, rounds=60, step_size=step, record=record, mixing_step=1e-9
    )
    assert decentral.run(alone).row["test_error_worst"] > 0.4
    assert outcome.record["data"]["test"] == 36 and {one["samples"] for one in outcome.record["data"]["agents"]} == {
        100
    }


def test_a_network_is_evaluated_now_and_then() -> None:
    """Its [record] has defaults of its own, and more rounds keep the rows that there are."""
    cases = (DIGITS, 1000), ({"name": "digits"}, 3000), (DIGITS, 9)
    experiments = [configured(Path("."), "mlp", table, rounds=rounds) for table, rounds in cases]
    assert [e.record.every for e in experiments] == [16, 64, 1]
    assert experiments[0].metrics == ("consensus", "test_loss", "test_error") and experiments[1].metrics == (
        "consensus",
        "loss",
    )
    chosen = configured(Path("."), "mlp", DIGITS, record={"every": 7, "metrics": ["test_loss"]})
    assert chosen.record.every == 7 and chosen.metrics == ("test_loss",)
    assert experiment.parse(experiments[0].table()) == experiments[0]


@pytest.mark.core
def test_error_messages(tmp_path: Path) -> None:
    for model, table, message in (
        ("cn", DIGITS, 'give mlp, cnn, lenet, resnet18, resnet20, gpt, lstm, "file.py:function".*did you mean "cnn"'),
        (
            "resnet18",
            {"name": "breast-cancer"},
            "samples of 30 features are not square images with one or three channels",
        ),
    ):
        with pytest.raises(ConfigError, match=message):
            decentral.run(configured(tmp_path, model, table))
