"""The search of the language-model study leaves no winning edge, and resumes."""

import pytest

from results.language_model.search import Axis, Journal, search

AXES = [Axis("a", range(20)), Axis("b", range(20))]


@pytest.mark.parametrize(("a", "b"), [(2, 17), (19, 0), (9, 9)])
def test_the_search_follows_each_axis_to_its_minimum(a, b):
    best = search(lambda trial: abs(trial["a"] - a) + abs(trial["b"] - b), {"a": 9, "b": 9}, AXES)
    assert best == {"a": a, "b": b}


def test_a_journal_runs_each_key_once(tmp_path):
    losses = iter([3.0, float("inf")])

    def loss(seed):
        return Journal(tmp_path / "runs.jsonl").once(lambda: {"loss": next(losses)}, seed=seed)["loss"]

    assert [loss(seed) for seed in (1, 2, 1, 2)] == [3.0, float("inf"), 3.0, float("inf")]
