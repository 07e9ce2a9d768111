"""A large run leaves out rows and agents, and still reports what a run with all of them does."""

import numpy as np
import pytest

import decentral
from decentral.experiment import spacing
from decentral.metrics import suspects
from decentral.metrics.objective import Objective
from decentral.runner.judging.target_checks import TargetChecks
from decentral.runner.running import attempt
from tests.compat.stored_examples import StopAfter, Stopped

pytestmark = pytest.mark.usefixtures("no_search")
X = np.random.default_rng(0).normal(size=(20_000, 4))
Y = X @ [1, -1, 0.5, 0] > np.random.default_rng(1).logistic(size=len(X))
SAGA = {"name": "lt-admm-cc", "estimator": {"name": "saga", "batch": 32}, "local_steps": 4}
SGD = {"name": "sgd", "batch": 8}
WORST = "grad_norm_sq_worst"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def costly_rows(monkeypatch):
    monkeypatch.setattr(spacing, "CHEAP_SECONDS", 0.0)


def run(size=4000, resume=False, watch=None, **keys):
    table = {"graph": "ring:4", "algorithm": SAGA, "data": (X[:size], Y[:size]), "rounds": 200} | keys
    return decentral.run(table, resume=resume, watch=watch, try_remedies=False)


def test_a_small_run_keeps_every_row_and_a_ten_times_longer_one_does_not():
    assert len(run(len(X), rounds=300).trace["round"]) == 301
    recorded = run(len(X), rounds=3000).trace["round"]
    assert recorded[:301].tolist() == list(range(301)) and (recorded > 1500).sum() < 20


def test_a_short_run_keeps_every_row_however_far_its_limit_is():
    outcome = run(rounds=10**6, target={WORST: 1e-10})
    assert outcome.trace["round"].tolist() == list(range(outcome.rounds + 1))


@pytest.mark.usefixtures("costly_rows")
def test_only_a_default_interval_grows_and_the_models_stay():
    assert len(run(rounds=32).trace["round"]) == 33
    thinned = run()
    assert len(thinned.trace["round"]) < 101 and thinned.trace["round"][-1] == 200
    with pytest.warns(match="fewer rows than record.every = 1"):
        whole = run(record={"every": 1})
    assert len(whole.trace["round"]) == 201 and np.array_equal(whole.x, thinned.x)


@pytest.mark.usefixtures("costly_rows")
def test_without_a_target_the_first_rounds_have_rows_and_all_rows_are_evaluated_together(monkeypatch):
    monkeypatch.setattr(attempt, "FLUSH", np.inf)
    batches, sift = [], TargetChecks.sift
    monkeypatch.setattr(TargetChecks, "sift", lambda self, rounds, x: batches.append(rounds) or sift(self, rounds, x))
    recorded = run().trace["round"].tolist()
    assert recorded[:33] == list(range(33)) and len(recorded) < 101
    assert [k for batch in batches for k in batch] == recorded and len(batches) < 5


@pytest.mark.usefixtures("costly_rows")
@pytest.mark.parametrize(
    ("metric", "is_thinned"),
    [("grad_norm_sq", True), (WORST, True), ("gap", True), ("gap_worst", True), ("distance_sq", False)],
)
def test_the_rounds_to_a_target_are_those_with_all_rows(metric, is_thinned):
    keys = {"rounds": 2000, "target": {metric: 1e-10}}
    default, whole = run(**keys), run(name="whole", record={"every": 1}, **keys)
    first_rounds = [one.trace["round"][np.argmax(one.trace[metric] <= 1e-10)] for one in (default, whole)]
    assert default.status == "target" and first_rounds[0] == first_rounds[1] > 0
    assert (len(default.trace["round"]) < len(whole.trace["round"])) == is_thinned


@pytest.mark.usefixtures("costly_rows")
@pytest.mark.parametrize(
    ("metric", "keys"),
    [
        ("grad_norm_sq", {}),
        ("gap", {}),
        ("loss", {}),
        ("gap_worst", {"dtype": "float32"}),
        (WORST, {"faults": [{"round": 50, "agents": [1]}]}),
        ("grad_norm_sq", {"problem": "nonconvex-logistic"}),
    ],
)
def test_a_noisy_run_ends_in_its_deepest_dip_after_few_passes(metric, keys, monkeypatch):
    keys = keys | {
        "rounds": 500,
        "published": True,
        "algorithm": {"name": "d-psgd", "step_size": 0.5, "estimator": SGD},
    }
    errors = run(name="whole", record={"every": 1, "metrics": ["loss", metric]}, **keys).trace[metric]
    passes = []
    evaluate = TargetChecks._errors_and_gradients
    monkeypatch.setattr(TargetChecks, "_errors_and_gradients", lambda *given: passes.append(1) or evaluate(*given))
    outcome = run(target={metric: float(np.sort(errors)[:2].mean())}, **keys)
    assert outcome.status == "target" and outcome.rounds == errors.argmin() > 100
    assert len(outcome.trace["round"]) + len(passes) < 32 + outcome.rounds / 2


@pytest.mark.usefixtures("costly_rows")
@pytest.mark.parametrize("target", [{}, {WORST: 1e-10}, {"gap": 1e-10}])
def test_a_thinned_run_resumes(target, monkeypatch):
    monkeypatch.setattr(attempt, "HEARTBEAT", 0)
    keys = {"rounds": 600, "target": target, "record": {"checkpoint": 25}}
    with pytest.raises(Stopped):
        run(watch=StopAfter(60), **keys)
    resumed, straight = run(resume=True, **keys), run(name="straight", **keys)
    assert np.array_equal(resumed.x, straight.x) and np.array_equal(resumed.trace["round"], straight.trace["round"])


def worst_gradient(models, size):
    """Return the largest squared gradient norm of the pooled logistic loss at these models."""
    features = np.column_stack([X[:size], np.ones(size)])
    residuals = 1 / (1 + np.exp(-models @ features.T)) - Y[:size]
    gradients = residuals @ features / size + models * [1, 1, 1, 1, 0] / size
    return np.square(gradients).sum(axis=1).max()


@pytest.mark.parametrize(("side", "most_passes"), [(15, np.inf), (16, 150), (32, 300)])
def test_the_worst_agent_is_found_without_evaluating_all(side, most_passes, monkeypatch):
    passes = []
    of_agents = Objective.at_models
    monkeypatch.setattr(Objective, "at_models", lambda o, x, some: passes.append(len(some)) or of_agents(o, x, some))
    keys = {"graph": f"torus:{side}x{side}", "algorithm": "nids", "precondition": False, "rounds": 5000}
    outcome = run(8 * side**2, target={WORST: 1e-4}, record={"every": 250}, **keys)
    assert outcome.row[WORST] == pytest.approx(worst_gradient(outcome.x, 8 * side**2), rel=1e-6)
    assert outcome.status == "target" and max(passes) <= most_passes


@pytest.mark.parametrize("spread", [1e-4, 0.1, 10])
def test_the_suspects_include_the_worst_at_any_distance(spread):
    made = decentral.setup({"graph": "ring:300", "algorithm": "nids", "data": (X[:1200], Y[:1200]), "step_size": 0.1})
    models = spread * np.random.default_rng(0).standard_t(3, (300, 5)) + [1, -1, 0.5, 0, 0]
    objective = Objective(made.problem, made.hood)
    found = suspects.suspects(objective, models)
    assert worst_gradient(models[found], 1200) == pytest.approx(worst_gradient(models, 1200), rel=1e-12)
    assert objective.at_models(models[None], np.arange(300))[0].argmax() in found
    assert len(found) < 30 or spread > 1e-4


def test_a_report_says_that_only_some_agents_were_evaluated(command):
    keys = {"algorithm": "nids", "graph": "ring:100", "rounds": 500, "published": True}
    outcome = run(target={"grad_norm_sq": 1e-6}, **keys)
    assert outcome.record["agents_at_target"] == 64
    assert "or more (64 agents were evaluated)" in " ".join(command("compare", str(outcome.folder)).out.split())
