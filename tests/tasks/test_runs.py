"""A task is a problem like any other, and its errors are reported clearly."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import ChainDataset, DataLoader

import decentral
from decentral import DecentralError, algorithms
from decentral.networks.models import resnet20
from tests.tasks import jobs

LAUNCH = Path(__file__).parents[2] / "launch/mpirun.sh"


@pytest.mark.parametrize("name", sorted(set(algorithms.NAMES) - {"kta"}))
def test_every_method_lowers_the_loss(name):
    algorithm = {"name": name, "step_size": 0.02, "estimator": {"batch": 16}}
    if name == "scafflix":
        algorithm |= {"alone": 3, "own_steps": False}
    outcome = jobs.run(algorithm=algorithm, graph="path:3", rounds=3, record={"metrics": ["loss"]})
    assert outcome.status == "finished"
    assert outcome.row["loss"] < outcome.trace["loss"][0]


@pytest.mark.parametrize(
    "overrides",
    [
        ["faults=[{round=2, agents=[3]}]"],
        ["network.loss=0.2", "network.sleep=0.2"],
        ["schedule.warm_up=2"],
        ["x0=random"],
        ["problem.l1=0.001"],
        ["algorithm.name=fedavg", "algorithm.step_size=0.05", "algorithm.clients=2", "algorithm.estimator.name=l-svrg"],
        ['record.metrics=["test", "grad_norm_sq", "grad_norm_sq_worst", "loss_worst"]', "dtype=float64"],
        ["algorithm.compressor=auto"],
    ],
    ids=lambda overrides: overrides[0],
)
def test_other_keys_apply(overrides):
    outcome = jobs.run("noisy", overrides, rounds=12)
    assert outcome.row["test_loss"] < 0.9 * outcome.trace["test_loss"][0]


@pytest.mark.usefixtures("blank_figures")
def test_commands(command):
    text = jobs.configured("noisy", ["problem.workers=1"]).toml()
    Path("job.toml").write_text(text)
    Path("study.toml").write_text(text + '[study.vary]\ndata.split = ["iid", "sorted"]\n')
    assert "d = 80" in command("show", "job.toml").out
    assert "test_accuracy" in command("run", "job.toml").out
    folder = jobs.configured().folder
    assert command("export", folder, "--agent", 2).out.strip() == str(folder / "agent-2.safetensors")
    assert "from 0 to 3" in command("export", folder, "--agent", 7).err
    assert command("study", "study.toml").status == 0
    assert command("tune", "job.toml", "--for", "test_loss", "--trials", 2).status == 0
    assert "minimize test_accuracy" in command("tune", "job.toml", "--for", "test_accuracy", "--trials", 1).out
    assert '"test_accuracy"?' in command("tune", "job.toml", "--for", "test_acuracy", "--trials", 1).err
    assert command("report", folder).status == 0
    assert "test_accuracy" in next(Path().rglob("report.html")).read_text()


def test_an_object_is_trained_again_and_has_its_own_folder():
    task = jobs.plain()
    keys = {"algorithm": "lead", "step_size": 0.1, "graph": "ring:3", "rounds": 2, "clip_norm": 9}
    first = decentral.run({"task": task, **keys})
    assert not decentral.run({"task": task, **keys}).again
    doubled = replace(task, loss=lambda model, batch: 2 * jobs.cross_entropy(model, batch))
    folders = {first.folder, decentral.configure(task=doubled, **keys).folder}
    task.train.tensors[0][17] += 1
    assert len(folders | {decentral.configure(task=task, **keys).folder}) == 3


def test_changed_inputs_are_noticed():
    Path("job.py").write_text(
        "from tests.tasks.jobs import *\n"
        "def make():\n"
        "    task = tied_frozen_masked()\n"
        "    task.train[7, 0], task.model[1].bias[0] = np.loadtxt('inputs', int).tolist()\n"
        "    return task"
    )
    reused = []
    for inputs in ("1 1", "1 1", "2 1", "2 2"):
        Path("inputs").write_text(inputs)
        outcome = jobs.run(problem={"task": "job.py:make"}, resume=True)
        reused.append(outcome.again)
    assert reused == [False, True, False, False]
    Path("inputs").write_text("2 3")
    with pytest.raises(DecentralError, match="frozen weights changed"):
        decentral.export(outcome)


def test_the_weights_of_problem_model_are_exported_too():
    problem = {"name": "torch", "model": "resnet20", "params": {"width": 2}}
    data = {"name": "digits", "rows": 40, "test": 50}
    outcome = jobs.run("", [("algorithm.estimator", {"name": "sgd", "batch": 4})], problem=problem, data=data, rounds=1)
    model = resnet20(64, 10, width=2).double().eval()
    model.load_state_dict(load_file(decentral.export(outcome)))
    test = decentral.data.load(seed=3, **data).test
    assert jobs.cross_entropy(model, [*map(torch.tensor, test)]).item() == pytest.approx(outcome.row["test_loss"])


def test_an_undefined_metric_is_no_divergence():
    outcome = jobs.run(replace(jobs.noisy(), metrics=lambda model, batch: {"dice": np.nan}))
    assert outcome.status == "finished"
    assert "test_dice" not in outcome.row


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"train": ChainDataset([])}, "IterableDataset"),
        ({"train": DataLoader([1])}, "give its dataset"),
        ({"train": lambda agent: iter([1]), "labels": None}, r"train\(0\) is of type list_iterator"),
        ({"loss": None}, "needs a dict"),
        ({"loss": torch.nn.MSELoss()}, r"function of \(model, batch\)"),
        ({"loss": lambda model, batch: model(batch[0])}, "has shape"),
        ({"loss": lambda model, batch: model(batch[1])}, r"test_runs.py, line \d+: RuntimeError"),
        ({"metrics": lambda model, batch: {"a,b": 1}}, "the name 'a,b'"),
        ({"metrics": lambda model, batch: {"each": batch[1]}}, "not one number"),
        ({"labels": [1, 2]}, "one for each of the 90"),
    ],
)
def test_an_unusable_task_is_refused_before_the_first_round(change, message):
    with pytest.raises(DecentralError, match=message):
        jobs.run(replace(jobs.noisy(), **change))
    assert not Path("results").exists()


@pytest.mark.core
@pytest.mark.parametrize(
    ("job", "override", "message"),
    [
        ("plain", "data.split=sorted", r"Task\(labels"),
        ("plain", "data.name=digits", "only the keys split and weighting"),
        ("plain", "target.test_loss=0.1", "needs a test set"),
        ("plain", "algorithm.estimator.name=saga", 'estimator "saga"'),
        ("plain", "algorithm.name=kta", "sends predictions"),
        ("plain", "problem.params.size=3", "unexpected keyword argument 'size'"),
        ("noisy", 'record.metrics=["test_acuracy"]', 'did you mean "test_accuracy"'),
        ("mlp", "seed=1", "returned a Sequential"),
    ],
)
def test_unusable_keys_are_refused(job, override, message):
    with pytest.raises(DecentralError, match=message):
        jobs.run(job, [override])
    assert not Path("results").exists()


def test_a_step_that_changes_parameters_is_refused():
    task = jobs.sparse()
    task.model[0].max_norm = 0.1
    with pytest.raises(DecentralError, match='changes the parameter "0.weight"'):
        jobs.run(task)


@pytest.mark.warm
def test_an_error_in_one_worker_ends_all_ranks():
    Path("job.toml").write_text(jobs.configured("damaged", ["problem.workers=1"]).toml())
    command = ["bash", LAUNCH, "-n", "2", sys.executable, "-m", "decentral", "run", "job.toml"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=200)
    line = jobs.Damaged.__getitem__.__code__.co_firstlineno + 2
    assert result.returncode
    assert f"sample 13 failed in {jobs.__file__}, line {line}: OSError: the file is truncated" in result.stderr
    assert "Traceback" not in result.stderr
