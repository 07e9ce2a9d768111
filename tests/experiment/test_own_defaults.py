"""A run on a user's own data that names nothing else gives scikit-learn's model of the pooled rows."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import dump_svmlight_file
from sklearn.linear_model import LogisticRegression, Ridge

import decentral
from decentral.errors import ConfigError
from tests.support.folders import contents

pd = pytest.importorskip("pandas", reason="pandas is not installed")
TIGHT = {"graph": "ring:3", "target": {"grad_norm_sq_worst": 1e-18}}
X = np.random.default_rng(0).normal(size=(90, 3))
SIGNS = np.where(X[:, 0] + np.sin(np.arange(90)) > 0.5, 1, -1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def drawn_table(rng, problem):
    """Return the features, the labels and the site of each row."""
    sizes = rng.permutation([rng.integers(150, 400), rng.integers(20, 60), rng.integers(4, 12)])
    rows = sizes.sum()
    site = np.repeat([0, 1, 2], sizes)
    normal = rng.normal(size=(rows, 3)) + rng.normal(size=(3, 3))[site]
    scales = 10.0 ** rng.choice([-1, 0, 0, 1, 4], 3)
    frame = pd.DataFrame((normal + rng.choice([0, 3], 3)) * scales, columns=["a", "b", "c"])
    if rng.random() < 0.5:
        frame["ward"] = rng.choice(["east", "north", "west"], rows)
    score = (normal * rng.normal(size=(3, 3))[site]).sum(axis=1) + rng.logistic(size=rows)
    cuts = np.quantile(score, {"softmax": [[0.3, 0.8], [0.7]][rng.integers(2)]}.get(problem, [0.8]))
    labels = np.digitize(score, cuts)
    if problem == "least-squares":
        labels = [100 + 150 * labels, 200 + score][rng.integers(2)]
    return frame, labels, site


def as_source(kind, frame, labels, site):
    table = frame.assign(y=labels)
    if kind == "frame":
        return {"X": table.assign(agent=site), "label": "y"}
    if kind == "arrays":
        return pd.get_dummies(frame).to_numpy(float), labels, site
    if kind == "file":
        table.to_csv("all.csv", index=False)
        return {"path": "all.csv", "label": "y"}
    for agent in range(3):
        table[site == agent].to_csv(f"site{agent}.csv", index=False)
    return {"path": "site{agent}.csv", "label": "y"}


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.usefixtures("short_search")
def test_the_model_is_that_of_scikit_learn(seed):
    rng = np.random.default_rng(seed)
    problem = ("logistic", "least-squares", "softmax")[seed % 3]
    kind = ("sites", "frame", "arrays", "file")[seed % 4]
    frame, labels, site = drawn_table(rng, problem)
    method = str(rng.choice(["lt-admm-cc", "lead", "nids"]))
    keys = TIGHT | {"data": as_source(kind, frame, labels, site), "problem": problem, "algorithm": method}
    model = decentral.coefficients(decentral.run(keys, try_remedies=False))
    features = pd.get_dummies(frame).to_numpy(float)
    peer = Ridge() if problem == "least-squares" else LogisticRegression(solver="newton-cholesky", tol=1e-12)
    peer.fit(features, labels)
    sizes = features.std(axis=0)
    np.testing.assert_allclose(model.coef * sizes, peer.coef_ * sizes, rtol=1e-5, atol=1e-5)
    if problem != "softmax":  # Its intercepts have a common shift.
        np.testing.assert_allclose(model.intercept, peer.intercept_, rtol=1e-5, atol=1e-5)


def test_the_penalty_counts_the_weights_of_the_rows():
    weights = np.repeat([5, 0.1, 1], 30)
    data = {"X": X, "y": SIGNS, "agent": np.repeat([0, 1, 2], 30), "sample_weight": weights}
    model = decentral.coefficients(decentral.run(TIGHT | {"data": data, "algorithm": "nids"}))
    np.testing.assert_allclose(model.coef, LogisticRegression(tol=1e-12).fit(X, SIGNS, weights).coef_, atol=1e-5)


def objective_of(**keys):
    outcome = decentral.run({"graph": "ring:3", "algorithm": "nids", "rounds": 2} | keys, try_remedies=False)
    return outcome.record["problem"]["description"]


@pytest.mark.usefixtures("no_search")
def test_the_data_decide_the_objective_unless_the_key_does():
    dump_svmlight_file(X, SIGNS, "rows", zero_based=False)
    for agent in range(3):
        dump_svmlight_file(X[agent::3], SIGNS[agent::3], f"rows{agent}", zero_based=False)
    of_papers = "l2 = 0.1, no intercept, agents weighted equally"
    pooled = "free intercept, agents weighted by samples"
    for data in ({"path": "rows"}, {"path": "rows{agent}"}, {"X": X, "y": SIGNS}):
        assert objective_of(data=data).endswith(f"l2 = 0.0111111, preconditioned (our addition), {pooled}")
        assert objective_of(data=data | {"intercept": True}, published=True).endswith(pooled)
        assert objective_of(data=data | {"objective": "benchmark"}).endswith(of_papers)
    assert "penalized intercept" in objective_of(data={"path": "rows", "intercept": True, "objective": "benchmark"})
    assert objective_of(data="breast-cancer").endswith(of_papers)
    assert "free intercept, agents weighted by" in objective_of(data={"name": "breast-cancer", "objective": "pooled"})


@pytest.mark.parametrize("objective", ["auto", "pooled", "benchmark"])
@pytest.mark.parametrize("data", [{"name": "wine"}, {"name": "diabetes"}, {"X": X, "y": SIGNS}])
def test_a_written_configuration_keeps_its_objective(data, objective):
    e = decentral.configure(data=data | {"objective": objective}, problem="least-squares", algorithm="nids")
    assert decentral.parse(e.table()) == e


def test_a_wrong_objective_is_refused():
    with pytest.raises(ConfigError, match='data.objective.*"poled".*pooled'):
        decentral.configure(algorithm="nids", data={"objective": "poled"})
    with pytest.raises(ConfigError, match="needs samples"):
        decentral.configure(algorithm="nids", problem="quadratic", data={"objective": "pooled"})


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ({"split": "group"}, "by samples"),
        ({"split": "group", "objective": "benchmark"}, "equally"),
        ({"split": "sorted"}, "equally"),
        ({"split": "sorted", "objective": "pooled"}, "by samples"),
    ],
)
def test_a_task_that_is_split_by_group_pools_its_samples(data, words):
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    rows = torch.utils.data.TensorDataset(torch.tensor(X).float(), torch.tensor(SIGNS > 0).long())
    task = decentral.torch.Task(
        torch.nn.Linear(3, 2),
        rows,
        labels=np.repeat([0, 1, 2], [70, 10, 10]),
        loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
    )
    assert objective_of(task=task, data=data, step_size=0.01).endswith(words)


def test_show_and_a_run_state_the_objective(command):
    np.savez("rows.npz", X=X, y=SIGNS)
    Path("job.toml").write_text('graph = "ring:3"\nalgorithm = "nids"\nrounds = 2\ndata.path = "rows.npz"')
    for name in ("show", "run"):
        assert (
            "l2 = 0.0111111, preconditioned (our addition), free intercept, agents weighted by samples"
            in command(name, "job.toml").out
        )


def test_diabetes_has_an_intercept():
    outcome = decentral.run(TIGHT | {"data": "diabetes", "problem": "least-squares", "algorithm": "nids"})
    assert outcome.row["gap"] < 1e-9 and outcome.record["problem"]["f_star"] < 60**2 / 2


@pytest.mark.usefixtures("no_search")
@pytest.mark.parametrize(
    ("factors", "keys", "is_preconditioned"),
    [
        ([1, 1, 1], {}, True),
        ([1, 1, 1], {"l1": 0.1}, True),
        ([1e3, 1e3, 1e3], {"intercept": False}, True),
        ([1, 1, 1e3], {"algorithm.factors": {"step_size": 0.5}}, True),
        ([1, 1, 1e3], {"precondition": False}, False),
        ([1, 1, 1e3], {"step_size": 1e-7}, False),
        ([1, 1, 1e3], {"step_size": 1e-7, "precondition": True}, True),
        ([1, 1, 1e3], {"published": True}, False),
        ([1, 1, 1e3], {"published": True, "precondition": True}, True),
    ],
)
def test_own_data_are_preconditioned_unless_that_is_ruled_out(factors, keys, is_preconditioned):
    assert ("preconditioned" in objective_of(data=(X * factors, SIGNS), **keys)) == is_preconditioned


@pytest.mark.usefixtures("no_search")
def test_a_published_run_preconditions_only_named_columns():
    frame = pd.DataFrame(X, columns=["a", "b", "c"])
    dump_svmlight_file(X, SIGNS, "rows", zero_based=False)
    for data in ({"path": "rows"}, {"name": lambda: (X, SIGNS)}, {"X": pd.DataFrame(X), "y": SIGNS}):
        assert "preconditioned" not in objective_of(data=data, published=True)
        assert "preconditioned" in objective_of(data=data)
    for kind in ("frame", "file", "sites"):
        data = as_source(kind, frame, SIGNS, np.arange(90) % 3)
        assert "preconditioned (our addition)" in objective_of(data=data, published=True)
    assert "preconditioned" not in objective_of(data=data, published=True, step_size=0.1)


@pytest.mark.usefixtures("no_search")
def test_automatic_values_are_printed_with_their_coordinates(command):
    np.savez("rows.npz", X=X * [1, 1, 1e3], y=SIGNS)
    Path("job.toml").write_text('graph = "ring:3"\nalgorithm = "nids"\nrounds = 20\ndata.path = "rows.npz"')
    assert re.search(r"problem.precondition +true", command("show", "job.toml").out)
    assert re.search(r"step_size .*, with problem.precondition = true", command("run", "job.toml").out)
    first = decentral.run("job.toml")
    pasted = [f"algorithm.step_size={first.record['parameters']['step_size']}", "problem.precondition=true"]
    np.testing.assert_array_equal(decentral.run(decentral.load("job.toml", pasted)).x, first.x)


def test_tuning_stays_in_the_coordinates_of_the_untuned_run():
    experiment = decentral.configure(**TIGHT, data=(X * [1, 1, 1e3], SIGNS), algorithm="nids")
    (tuning,) = decentral.tune(experiment, trials=2, workers=1)
    assert tuning.tuned.problem["precondition"] is True
    assert decentral.run(tuning.tuned).status == "target"


def test_a_method_that_cannot_weight_refuses_only_unequal_sites():
    keys = {"algorithm": {"name": "diloco", "step_size": 0.01}, "graph": "complete:3"}
    assert "weighted equally" in objective_of(data=(X, SIGNS, np.repeat([0, 1, 2], [30, 30, 30])), **keys)
    assert "weighted equally" in objective_of(data=(X[1:], SIGNS[1:], np.repeat([0, 1, 2], [29, 30, 30])), **keys)
    unequal = (X, SIGNS, np.repeat([0, 1, 2], [29, 30, 31]))
    with pytest.raises(ConfigError, match='29 to 31 samples.* set data.weighting = "equal"'):
        objective_of(data=unequal, **keys)
    assert "weighted equally" in objective_of(data=unequal, weighting="equal", **keys)


def as_if_by_another_version(folder):
    record = json.loads((folder / "run.json").read_text())
    record["versions"]["decentral"] = "0.15.0"
    (folder / "run.json").write_text(json.dumps(record))
    return {path.name: content for path, content in contents(folder).items()}


@pytest.mark.parametrize("subcommand", ["run", "study", "tune"])
def test_the_result_of_another_version_is_kept_whole_and_used_only_with_resume(subcommand, command):
    text = 'graph = "ring:3"\nproblem = "quadratic"\nrounds = 3\nalgorithm = { name = "nids", step_size = 0.1 }\n'
    Path("job.toml").write_text(text + "study.seeds = 1" * (subcommand == "study"))
    arguments = [subcommand, "job.toml", *["--trials", "1", "--for", "gap"] * (subcommand == "tune")]
    assert command(*arguments).status == 0
    (folder,) = (path.parent for path in Path("results").rglob("run.json"))
    stored = as_if_by_another_version(folder)

    def version():
        return json.loads((folder / "run.json").read_text())["versions"]["decentral"]

    assert command(*arguments, "--resume").status == 0 and version() == "0.15.0"
    assert command(*arguments).status == 0 and version() == decentral.__version__
    (kept,) = (path.parent for path in Path("results").rglob("run.json") if ".outdated" in path.parts)
    assert {path.name: content for path, content in contents(kept).items()}.items() >= stored.items()
