"""The baseline without communication, and the split with k classes for each agent, against NumPy."""

import numpy as np
import pytest

import decentral
from decentral.data.dataset import Dataset
from decentral.data.split import split
from decentral.errors import ConfigError, DataError

N, M, D = 5, 12, 4


def test_models_and_metrics_are_those_of_separate_descents(tmp_path):
    rng = np.random.default_rng(0)
    A = rng.normal(size=(N, M, D)) + rng.normal(size=(N, 1, D))
    y = rng.choice([-1.0, 1.0], (N, M))
    rows, labels = A.reshape(-1, D), y.ravel()

    def gradient(x, a, b):
        return -b / (1 + np.exp(b * (a @ x))) @ a / len(b) + 0.1 * x

    models = np.zeros((N, D))
    for _ in range(150):
        models -= 0.2 * np.array(list(map(gradient, models, A, y)))
    experiment = decentral.configure(
        objective="benchmark",
        graph=f"star:{N}",
        data=(rows, labels, np.repeat(np.arange(N), M)),
        problem={"name": "logistic", "l2": 0.1},
        algorithm={"name": "no-communication", "step_size": 0.2},
        record={"metrics": ["loss", "grad_norm_sq", "loss_agents"]},
        rounds=150,
        out=str(tmp_path),
    )
    outcome = decentral.run(experiment)
    last = {name: values[-1] for name, values in outcome.trace.items()}
    np.testing.assert_allclose(outcome.x, models, rtol=1e-12)
    losses = [np.logaddexp(0, -labels * (rows @ x)).mean() + 0.05 * x @ x for x in models]
    assert last["loss"] == pytest.approx(np.mean(losses), rel=1e-12)
    assert last["grad_norm_sq"] == pytest.approx(np.mean([np.sum(gradient(x, rows, labels) ** 2) for x in models]))
    assert last["wire_bytes"] == 0 and not outcome.advice and not outcome.record["warnings"]
    seconds = decentral.results(outcome.folder, network="1gbit,100ms", t_g=1e-3)["modelled"].iloc[0]
    assert seconds == pytest.approx(150 * M * 1e-3)


def test_an_agent_with_two_of_ten_classes_misses_the_others(tmp_path):
    keys = {"problem": "softmax", "algorithm": "no-communication", "graph": "ring:5", "rounds": 30}
    keys |= {"data": {"name": "digits", "test": 0.3, "split": "classes"}, "record": {"metrics": ["test_error"]}}
    assert 0.8 <= decentral.run(keys | {"out": str(tmp_path)}).trace["test_error"][-1] < 0.82


def test_the_advice_for_local_steps_works(tmp_path):
    with pytest.raises(ConfigError, match="A local optimizer takes them") as refusal:
        decentral.configure(algorithm={"name": "d-psgd", "local_steps": 5})
    advice = str(refusal.value).partition("set algorithm.")[2].partition(", with your")[0]
    (tmp_path / "a.toml").write_text(
        f'rounds = 3\ngraph = "ring:4"\nout = "{tmp_path}"\n[algorithm]\nname = "d-psgd"\n{advice}'
    )
    assert decentral.run(decentral.load(tmp_path / "a.toml")).record["parameters"]["estimator"]["steps"] == 5


def labelled(y):
    return Dataset(name="labels", source="", X=np.zeros((len(y), 1)), y=y, classes=tuple(np.unique(y)))


@pytest.mark.parametrize(("agents", "classes", "k"), [(10, 10, 2), (7, 10, 3), (3, 9, 3), (50, 4, 1), (1, 3, 3)])
def test_each_agent_has_k_classes_in_equal_shares(agents, classes, k):
    y = np.random.default_rng(0).permutation(np.repeat(np.arange(classes), 20 + 7 * np.arange(classes)))
    owner = split(labelled(y), agents, 3, "classes", k=k)
    counts = np.zeros((agents, classes), int)
    np.add.at(counts, (owner, y), 1)
    assert (np.count_nonzero(counts, axis=1) == k).all()
    assert np.ptp(np.count_nonzero(counts, axis=0)) <= 1
    assert all(np.ptp(shares[shares > 0]) <= 1 for shares in counts.T)
    assert np.array_equal(owner, split(labelled(y), agents, 3, "classes", k=k))
    assert agents == 1 or not np.array_equal(owner, split(labelled(y), agents, 4, "classes", k=k))


@pytest.mark.parametrize(("k", "words"), [(1, "from 2 to 6"), (7, "from 2 to 6"), ("2", "integer"), (6, "only 2 of")])
def test_impossible_numbers_of_classes_are_refused(k, words):
    with pytest.raises(DataError, match=words):
        split(labelled(np.arange(12) % 6), 3, 0, "classes", k=k)
