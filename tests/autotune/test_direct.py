"""A problem that is too large for rank 0 gets its step size from trials on the ranks."""

from dataclasses import replace

import pytest

import decentral
from decentral.autotune import constants, direct
from decentral.autotune.failures import TrialOracle
from decentral.autotune.restarts import Searches
from decentral.neighborhood.ranks import Ranks

CASE = {"graph": "star:5", "data": "breast-cancer", "l2": 0.01, "algorithm": "lt-admm-cc", "compressor": "quantize:8"}


@pytest.fixture(autouse=True)
def every_problem_is_large(monkeypatch):
    monkeypatch.setattr(constants, "MAX_MODEL_ENTRIES", 0)
    monkeypatch.setattr("decentral.preparation.prepare.cache_for", lambda *_: decentral.preparation.cache.Cache())
    monkeypatch.delattr(Searches, "on_rank_zero")


def test_the_trials_save_rounds(tmp_path):
    keys = CASE | {"out": str(tmp_path), "rounds": 5000, "target": {"grad_norm_sq": 1e-10}}
    searched = decentral.run(decentral.configure(**keys))
    step_size = decentral.setup(decentral.configure(**keys), formulas=True).method.step_size
    by_formula = decentral.run(decentral.configure(**keys, step_size=step_size))
    assert searched.status == by_formula.status == "target"
    assert searched.rounds < by_formula.rounds / 2


@pytest.mark.mpi
@pytest.mark.parametrize("keys", [{}, {"l1": 0.01}, {"dtype": "float32"}, {"dual_step": 1e30}], ids=str)
def test_the_ranks_choose_what_one_process_does(keys):
    experiment = decentral.configure(**CASE | keys)
    shared = decentral.setup(experiment, optimum=False)
    shared.close()
    assert shared.method == decentral.setup(experiment, ranks=Ranks(), optimum=False).method
    assert shared.search_failed == ("dual_step" in keys)


def test_the_trials_do_not_depend_on_the_seed():
    """The runs of a study share a search if their agents have the same data."""
    keys = CASE | {"data": {"name": "breast-cancer", "split": "sorted"}, "compressor": "quantize:3"}
    setup = decentral.setup(decentral.configure(**keys), formulas=True, optimum=False)
    first = direct.choose(setup, setup.facts)
    setup.hood.seed = 7
    assert first is not None and direct.choose(setup, setup.facts) == first
    assert setup.hood.seed == 7


@pytest.mark.core
def test_a_short_trial_extrapolates_the_rounds_of_a_long_one():
    experiment = decentral.configure(graph="complete:3", problem={"name": "quadratic", "d": 2}, algorithm="nids")
    setup = decentral.setup(experiment, formulas=True)
    method = replace(setup.method, step_size=0.2 / setup.facts.L)
    oracle = TrialOracle(setup.problem, setup.oracle.estimator, setup.hood.agents, seed=1)
    setup = replace(setup, method=method, oracle=oracle)
    long = direct._run(setup, 5000, setup.facts.L)
    short = direct._run(setup, int(long.expected) // 2, setup.facts.L)
    assert short.expected == pytest.approx(long.expected, rel=0.1)
