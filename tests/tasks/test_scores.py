"""Scores that come as a dictionary, and scores of the test sets of sites."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from sklearn.metrics import f1_score

import decentral
from decentral.errors import ConfigError, ProblemError, RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.networks.task_problem import TaskProblem
from decentral.runner import run_folder
from tests.tasks import jobs


def both(predictions, targets):
    return {"f1": f1_score(targets, predictions, average="macro"), "hits": (predictions == targets).sum()}


def at_sites(scores=both):
    def predict(model, batch):
        return model(batch[0]).argmax(1), batch[1]

    torch.manual_seed(0)
    return replace(jobs.site_tests(), predict=predict, scores=scores)


def scores_of(task, weights, datasets):
    task.model.load_state_dict(load_file(weights))
    return [both(task.model(data.tensors[0]).argmax(1), data.tensors[1]) for data in datasets]


@pytest.mark.parametrize("scores", [both, {"tags": both, "one": lambda *_: 1}])
def test_the_keys_of_a_dictionary_are_columns(scores):
    task = replace(at_sites(scores), test=jobs.points(70), maximize=["f1"])
    outcome = jobs.run(task, record={"best": "test_f1", "every": 1, "metrics": ["test", "test_worst"]})
    [expected] = scores_of(task, decentral.export(outcome), [task.test])
    assert (outcome.row["test_f1"], outcome.row["test_hits"]) == (expected["f1"], expected["hits"])
    assert outcome.record["best"]["value"] == max(outcome.trace["test_f1"])
    assert "test_f1_worst" in outcome.row and "test_tags" not in outcome.row


@pytest.mark.core
def test_a_score_of_sites_is_their_mean_weighted_by_samples():
    task = replace(at_sites(), maximize=["f1"])
    outcome = jobs.run(task, ["problem.eval_batch=4"], record={"best": "test_f1_site_mean", "every": 1})
    assert "test_f1" not in outcome.row and "test_f1_site_mean" in outcome.record["maximize"]
    tests = [task.test(agent) for agent in range(4)]
    each = [scores["f1"] for scores in scores_of(task, decentral.export(outcome, best=True), tests)]
    expected = np.average(each, weights=list(map(len, tests)))
    assert outcome.record["best"]["value"] == pytest.approx(expected, rel=1e-12) != np.mean(each)


def test_a_run_of_an_earlier_release_keeps_the_names_of_its_scores(monkeypatch):
    keys = {"record": {"best": "test_f1", "every": 1}}
    with pytest.raises(ConfigError, match='use "test_f1_site_mean"'):
        jobs.run(at_sites(), **keys)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(TaskProblem, "recorded_name", lambda problem, name: name)
        earlier_release.setattr(run_folder, "version", lambda: "0.17.0")
        jobs.run(at_sites(), **keys)
    continued = jobs.run(at_sites(), resume=True, rounds=6, **keys)
    assert np.isfinite(continued.trace["test_f1"]).tolist() == [True] * 7


def test_a_site_without_the_score_is_left_out():
    def size(predictions, targets):
        return {3: {}, 7: {"size": math.nan}}.get(len(targets), {"size": len(targets)})

    assert jobs.run(at_sites(size)).row["test_size_site_mean"] == pytest.approx((11 * 11 + 15 * 15) / (11 + 15))


def test_names_that_come_or_go_are_reported():
    calls = []

    def changing(predictions, targets):
        calls.append(None)
        return {"first": 1} if len(calls) == 1 else {"later": 2}

    with pytest.warns(RunWarning) as caught:
        outcome = jobs.run(replace(at_sites(changing), test=jobs.points(9)))
    said = " ".join(str(warning.message) for warning in caught)
    assert "test_later is not recorded" in said and "test_first is NaN" in said
    assert outcome.status == "finished"


@pytest.mark.parametrize(
    ("scores", "message"),
    [
        ({"a": both, "f1": lambda *_: 0}, 'two scores have the name "f1"'),
        (lambda *_: {"accuracy": 1}, '"accuracy" is the name of a score and of the loss or a metric'),
        (lambda *_: {"PER": {"f1": 1}}, 'the score "PER" is not one number'),
        (lambda *_: {"top-5": 1}, "returned the name 'top-5'"),
    ],
)
def test_a_dictionary_that_cannot_be_columns_is_refused(scores, message):
    with pytest.raises(ProblemError, match=message):
        jobs.run(at_sites(scores))


@pytest.mark.mpi
def test_ranks_compute_the_scores_of_one_process(tmp_path):
    ranks = Ranks.start()
    out = ranks.share(lambda: {"out": str(tmp_path)})["out"]
    keys = {"graph": f"star:{ranks.size + 1}", "record": {"metrics": ["test", "test_agents"]}}
    spread = jobs.run(at_sites(), out=f"{out}/ranks", **keys)
    if ranks.rank == 0:
        alone = decentral.run(jobs.configured(at_sites(), out=f"{out}/one", **keys), ranks=Ranks(), try_remedies=False)
        for name in "test_f1_site_mean", "test_hits_site_mean", "test_f1_site_mean_agents":
            assert spread.row[name] == pytest.approx(alone.row[name], rel=1e-12)
