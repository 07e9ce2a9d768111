"""The search for networks, other nonconvex losses and consensus."""

from dataclasses import replace

import numpy as np
import pytest

import decentral
from decentral.autotune import plan
from decentral.autotune.candidate import Candidate
from decentral.autotune.own_models import FAILED, Score, Scorer, Stage
from decentral.autotune.resolve import resolve
from decentral.autotune.searches import Searches
from decentral.experiment.named_run import NamedRun
from decentral.neighborhood.ranks import Ranks
from tests.all_cases import long

pytest.importorskip("torch", reason="PyTorch is not installed")


def deep_network(**algorithm):
    """Its loss stays near log 10 for the first rounds."""
    return decentral.parse(
        {
            "rounds": 60,
            "dtype": "float32",
            "graph": "path:3",
            "problem": {"name": "torch", "model": "mlp", "params": {"hidden": [32, 32, 32]}},
            "data": {"name": "digits", "rows": 600},
            "algorithm": {"name": "lt-admm-cc", **algorithm},
        }
    )


@pytest.mark.parametrize("algorithm", [{}, long({"estimator": {"name": "sgd", "batch": 16}})], ids=["defaults", "sgd"])
def test_lt_admm_cc_leaves_the_plateau(algorithm):
    setup = decentral.setup(deep_network(**algorithm))
    *_, (_, state) = decentral.rounds(setup)
    error = setup.problem.error_rate(state.x.mean(axis=0, keepdims=True))[0] / setup.problem.n
    assert error < 0.15


@pytest.mark.core
def test_a_rate_that_diverges_late_is_rejected(monkeypatch):
    def by_loss(self, trial, count, *_):
        if count > 10 and trial.method.step_size > 0.3:
            return FAILED
        return Score(Stage.LEARNED, 1 / trial.method.step_size)

    monkeypatch.setattr(Scorer, "_by_loss", by_loss)
    assert decentral.setup(deep_network(dual_step=0.01)).method.step_size == pytest.approx(0.15)


def test_trials_begin_at_the_start_of_the_run(monkeypatch):
    starts = []

    def by_loss(self, trial, *_):
        starts.append(trial.start)
        return Score(Stage.LEARNED, 1.0)

    monkeypatch.setattr(Scorer, "_by_loss", by_loss)
    given = decentral.setup(deep_network(step_size=0.1))
    unequal = given.start + np.arange(3, dtype="float32")[:, None]
    experiment = deep_network()
    unresolved = replace(given, method=experiment.method()[0], start=unequal, facts=None)
    resolve(
        Searches(experiment, NamedRun(experiment), unresolved, given.facts, Ranks(), {}),
        None,
        formulas=False,
        restart=0,
    )
    assert starts
    assert all(np.array_equal(start, unequal) for start in starts)


def on_sorted_labels(**algorithm):
    table = {"rounds": 100, "dtype": "float32", "graph": "path:3", "data": {"name": "iris", "split": "sorted"}}
    table["data"]["scale"] = "standard"
    table["problem"] = {"name": "torch", "model": "mlp", "params": {"hidden": [8]}}
    return decentral.parse(table | {"algorithm": algorithm})


def test_the_score_is_the_loss_of_the_agents_and_not_of_their_mean():
    setup = decentral.setup(on_sorted_labels(name="choco-sgd", step_size=0.1, mixing_step=1.0))
    scorer = Scorer(setup, setup.facts, setup.problem, trains_on_all=True)
    models = {k: state.x.copy() for k, state in decentral.rounds(setup, 60)}
    scored = np.array([models[60][0], models[54][1], models[48][2]])
    score = scorer.score(setup.method, ["mixing_step"], 60, agents=3)
    assert score.value == pytest.approx(setup.problem.loss_sums(scored).mean() / 3, rel=1e-5)
    apart = scorer.score(replace(setup.method, mixing_step=1e-6), ["mixing_step"], 60, agents=3)
    assert (score.stage, apart.stage) == (Stage.LEARNED, Stage.ONLY_MEAN)


@pytest.mark.parametrize("name", ["lt-admm-cc", "lead", "beer"])
@pytest.mark.parametrize("is_large", [False, True])
def test_all_methods_have_one_budget_and_a_large_model_none(name, is_large, monkeypatch):
    tried = []

    def ever_better(self, trial, count, *_):
        self.rounds_spent += count
        tried.append(trial.method)
        return Score(Stage.LEARNED, 0.5 ** len(tried))

    monkeypatch.setattr(Scorer, "_by_loss", ever_better)
    if is_large:
        monkeypatch.setattr("decentral.autotune.plan.MAX_MODEL_ENTRIES", 10)
    experiment = on_sorted_labels(name=name, step_size=0.1, compressor="top-k:5")
    formulas = decentral.setup(experiment, formulas=True).method
    chosen = decentral.setup(experiment).method
    if is_large:
        assert not tried and chosen == formulas
    else:
        assert len(tried) <= plan.REFINING_TRIALS
        assert tried[0] == formulas != tried[-1] == chosen


@pytest.mark.parametrize(("has_target", "rounds"), [(False, 60), (True, 20)])
def test_a_trial_that_starts_slowly_ends_early_only_in_a_run_with_a_target(has_target, rounds):
    setup = decentral.setup(on_sorted_labels(name="choco-sgd", step_size=0.1, mixing_step=1.0))
    scorer = Scorer(setup, setup.facts, setup.problem, True, has_target)
    own = scorer.score(setup.method, ["step_size"], 60, 3, FAILED)
    spent = scorer.rounds_spent
    scorer.score(setup.method, ["mixing_step"], 60, 3, replace(own, early=own.early / 1.2))
    assert scorer.rounds_spent - spent == rounds + 1


@pytest.mark.usefixtures("short_search")
def test_the_dual_step_of_a_method_without_a_compressor_is_varied(monkeypatch):
    def by_loss(self, trial, count, *_):
        self.rounds_spent += count
        return Score(Stage.LEARNED, trial.method.dual_step)

    monkeypatch.setattr(Scorer, "_by_loss", by_loss)
    experiment = on_sorted_labels(name="lt-admm", step_size=0.1).table() | {"target": {"loss": 0.1}}
    formula = decentral.setup(experiment, formulas=True).method.dual_step
    assert decentral.setup(experiment).method.dual_step < formula / 2


def test_gradient_tracking_on_a_nonconvex_loss_beats_its_formula():
    experiment = decentral.configure(graph="ring:16", problem="nonconvex-logistic", algorithm="diging")

    def worst_gradient(formulas):
        setup = decentral.setup(experiment, formulas=formulas)
        *_, (_, state) = decentral.rounds(setup, 300)
        return np.square(setup.problem.evaluate(state.x)[1]).sum(axis=1).max()

    assert worst_gradient(formulas=False) < worst_gradient(formulas=True) / 100


@pytest.mark.mpi
def test_ranks_choose_what_one_process_does_for_consensus():
    algorithm = {"name": "choco-sgd", "compressor": "scaled-sign"}
    experiment = decentral.configure(graph="ring:8", problem={"name": "consensus", "d": 100}, algorithm=algorithm)
    together = decentral.setup(experiment)
    together.close()
    assert together.method == decentral.setup(experiment, ranks=Ranks()).method
    assert together.method.mixing_step == 1


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize(("step_size", "attempts"), [(1e-9, 2), (0.1, 1)])
def test_searched_values_that_leave_a_network_untrained_get_one_restart(step_size, attempts, monkeypatch, tmp_path):
    monkeypatch.setattr(
        "decentral.autotune.climb.search", lambda *_: Candidate({"step_size": step_size, "mixing_step": 0.3})
    )
    monkeypatch.setattr("decentral.runner.judging.final_checks.REFINING_ROUNDS", 60)
    table = on_sorted_labels(name="choco-sgd", compressor="top-k:20").table() | {"out": str(tmp_path)}
    outcome = decentral.run(decentral.parse(table), watch=decentral.runner.Silent(), try_remedies=False)
    assert (outcome.status, len(outcome.record["attempts"])) == ("finished", attempts)


@pytest.mark.usefixtures("short_search")
def test_local_steps_that_depend_on_an_automatic_key():
    experiment = decentral.configure(graph="complete:4", problem="nonconvex-logistic", algorithm="scaffnew")
    assert 0 < decentral.setup(experiment).method.probability <= 1
