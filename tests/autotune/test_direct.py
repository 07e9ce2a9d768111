"""A problem that is too large for rank 0 gets its step size from trials on the ranks."""

import pytest

import decentral
from decentral.autotune.searches import Searches
from decentral.neighborhood.ranks import Ranks

CASE = {"graph": "star:5", "data": "breast-cancer", "l2": 0.01, "algorithm": "lt-admm-cc", "compressor": "quantize:8"}


@pytest.fixture(autouse=True)
def every_problem_is_large(monkeypatch):
    monkeypatch.setattr("decentral.autotune.plan.MAX_MODEL_ENTRIES", 0)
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
