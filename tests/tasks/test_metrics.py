"""The metrics of a task equal a plain evaluation of its exported weights."""

import warnings
from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from sklearn.metrics import f1_score, roc_auc_score
from torch.utils.data import TensorDataset, default_collate

import decentral
from decentral.errors import ProblemError, RunWarning
from decentral.torch import Task
from tests.tasks import jobs

ALL = {"metrics": ["test", "test_agents", "test_worst"]}


def trained(task, outcome, **options):
    model = deepcopy(task.model).eval()
    model.load_state_dict(load_file(decentral.export(outcome, **options)))
    return model


@pytest.mark.parametrize("eval_batch", [1, 7, 100])
@pytest.mark.parametrize("shifts", [True, False])
def test_the_default_loss_is_a_mean_over_all_counted_labels(shifts, eval_batch):
    task = jobs.language(shifts)
    record = {"metrics": ["test", "test_perplexity", "loss"]}
    with warnings.catch_warnings(action="error", category=RunWarning):
        outcome = jobs.run(task, [("problem.eval_batch", eval_batch)], record=record, graph="complete:1")
    model = trained(task, outcome)
    loss = model(**default_collate(task.test))["loss"].item()
    assert [outcome.row["test_loss"], outcome.row["test_perplexity"]] == pytest.approx([loss, np.exp(loss)], rel=1e-5)
    assert outcome.row["loss"] == pytest.approx(model(**default_collate(task.train))["loss"].item(), rel=1e-5)


def test_a_mean_over_other_items_needs_a_weight_and_says_so():
    task = replace(jobs.language(), loss=lambda model, batch: model(**batch)["loss"])
    with pytest.warns(RunWarning, match="test_loss depends on problem.eval_batch"):
        jobs.run(task, rounds=1)
    task = replace(task, weight=lambda batch: (batch["labels"][:, 1:] != -100).sum())
    with warnings.catch_warnings(action="error", category=RunWarning):
        outcome = jobs.run(task, ["problem.eval_batch=5"])
    loss = trained(task, outcome)(**default_collate(task.test))["loss"].item()
    assert outcome.row["test_loss"] == pytest.approx(loss, rel=1e-5)


@pytest.mark.core
def test_a_batch_without_labels_is_no_divergence_and_warns_once():
    test = jobs.points(33)
    test.tensors[1][-1] = -100
    task = Task(jobs.mlp(), jobs.points(40), test=test, loss=jobs.cross_entropy)
    with pytest.warns(RunWarning) as caught:
        outcome = jobs.run(task, record={"every": 1})
    assert sum("test_loss is NaN" in str(warning.message) for warning in caught) == 1
    assert outcome.row["test_loss"] == pytest.approx(jobs.cross_entropy(trained(task, outcome), test.tensors).item())


def test_a_test_loss_that_is_never_a_number_leaves_its_cells_empty():
    test = TensorDataset(torch.randn(4, 5), torch.full((4,), -100))
    outcome = jobs.run(Task(jobs.mlp(), jobs.points(40), test=test, loss=jobs.cross_entropy))
    assert (outcome.status, outcome.rounds) == ("finished", 4)
    assert "test_loss" not in outcome.row


@pytest.mark.parametrize("whose", ["agents", "worst"])
def test_the_metrics_of_the_agents_come_with_those_of_the_mean_model(whose):
    usual = jobs.run("noisy").row
    row = jobs.run("noisy", record={"metrics": [f"test_{whose}"]}).row
    assert {f"test_loss_{whose}", f"test_accuracy_{whose}"} <= row.keys()
    assert [row["test_loss"], row["test_accuracy"]] == [usual["test_loss"], usual["test_accuracy"]]


@pytest.mark.parametrize("eval_batch", [3, 32])
def test_scores_are_those_of_scikit_learn_and_the_worst_is_the_lowest(eval_batch):
    task = jobs.scored()
    outcome = jobs.run(task, [("problem.eval_batch", eval_batch)], record=ALL, data={"split": "sorted"})
    X, y = task.test.tensors

    @torch.no_grad()
    def scores(agent):
        chances = trained(task, outcome, agent=agent)(X).softmax(1)
        return f1_score(y, chances.argmax(1), average="macro"), roc_auc_score(y, chances, multi_class="ovr")

    row = outcome.row
    assert [row["test_f1"], row["test_auc"]] == pytest.approx(scores(None))
    agents = np.array([scores(agent) for agent in range(4)])
    assert np.ptp(agents, axis=0).min() > 0.01
    assert [row["test_f1_agents"], row["test_auc_agents"]] == pytest.approx(agents.mean(axis=0))
    assert [row["test_f1_worst"], row["test_auc_worst"]] == pytest.approx([agents[:, 0].min(), agents[:, 1].max()])


def test_predictions_of_different_lengths_are_padded_in_the_order_of_the_test_set():
    seen = []
    sequences = [torch.arange(1 + i % 5) + i for i in range(9)]

    def pad(samples):
        return torch.nn.utils.rnn.pad_sequence(samples, batch_first=True, padding_value=-100)

    task = Task(
        torch.nn.Linear(1, 1),
        sequences,
        test=sequences,
        loss=lambda model, batch: model.bias.sum(),
        collate_fn=pad,
        predict=lambda model, batch: batch,
        scores={"rows": lambda rows: seen.append(rows) or len(rows)},
    )
    jobs.run(task, ["problem.eval_batch=2"], rounds=0)
    assert seen[0].equal(pad(sequences))


def test_a_target_on_a_maximized_metric_is_a_lower_limit():
    outcome = jobs.run("scored", ["algorithm.step_size=0.3"], rounds=40, target={"test_f1": 0.7}, record={"every": 1})
    assert outcome.status == "target"
    assert outcome.trace["test_f1"][:-1].max() < 0.7 <= outcome.row["test_f1"]
    with pytest.warns(RunWarning, match=r"untrained model meets the target.*test_auc.*maximize"):
        jobs.run("scored", target={"test_auc": 0.99})


def test_the_test_sets_of_the_sites_count_as_one():
    task = jobs.site_tests()
    outcome = jobs.run(task, ["problem.eval_batch=4"], record=ALL)
    whole = default_collate([sample for agent in range(4) for sample in task.test(agent)])
    losses = [jobs.cross_entropy(trained(task, outcome, agent=agent), whole).item() for agent in (None, 0, 1, 2, 3)]
    assert outcome.row["test_loss"] == pytest.approx(losses[0])
    assert outcome.row["test_loss_worst"] == pytest.approx(max(losses[1:]))
    assert outcome.record["data"]["test"] == len(whole[1])


def test_overfitting_is_told_from_not_learning():
    torch.manual_seed(0)
    X = torch.randn(140, 5)
    y = torch.randint(3, (140,))
    model = torch.nn.Sequential(torch.nn.Linear(5, 64), torch.nn.ReLU(), torch.nn.Linear(64, 3))
    task = Task(model, TensorDataset(X[:20], y[:20]), test=TensorDataset(X[20:], y[20:]), loss=jobs.cross_entropy)
    method = {"name": "lt-admm-cc-inner", "step_size": 0.01, "local_steps": 3}
    outcome = jobs.run(task, algorithm=method, rounds=20, graph="path:2")
    assert "overfits" in outcome.advice and outcome.remedy == ["record.best=test_loss"]
    assert "did not learn" in jobs.run(task, algorithm=method | {"step_size": 1e-8}, rounds=20, graph="path:2").advice


@pytest.mark.parametrize(
    ("changes", "keys", "message"),
    [
        ({"maximize": ["f2"]}, {}, 'maximize has the unknown metric "f2".*f1'),
        ({"maximize": "f1"}, {}, "give a list of names"),
        ({}, {"record": {"best": "test_f2"}}, 'unknown metric of this task "test_f2".*test_f1'),
        ({}, {"record": {"best": "f1"}}, 'record.best: unknown metric "f1"'),
        ({}, {"record": {"early_stopping": 2}}, "give record.best too"),
        ({"weight": lambda batch: -2}, {}, "weight returned -2"),
        ({"weight": lambda batch: batch[1]}, {}, "weight did not return one number"),
        ({"predict": lambda model, batch: batch[1].sum()}, {}, "one row per sample"),
        ({"predict": None}, {}, "give scores, predict and test"),
    ],
)
def test_bad_input_is_refused_before_a_folder_is_made(changes, keys, message, tmp_path):
    with pytest.raises(decentral.DecentralError, match=message):
        jobs.run(replace(jobs.scored(), **changes), **keys)
    assert not list(tmp_path.glob("results/*"))


def test_a_failing_score_names_itself():
    with pytest.raises(ProblemError, match='the score "f1" failed.*ZeroDivisionError'):
        jobs.run(replace(jobs.scored(), scores={"f1": lambda *_: 1 / 0}))


def test_tuning_and_comparisons_prefer_the_higher_score():
    e = jobs.configured("scored", ["rounds=", "algorithm.step_size=0.001"], epochs=2)
    [tuning] = decentral.tune(e, trials=3, goal="test_f1", vary=["algorithm.step_size=0.001,0.3"], workers=1)
    assert tuning.tuned.algorithm["step_size"] == 0.3
