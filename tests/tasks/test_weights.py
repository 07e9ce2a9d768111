"""Weights leave a run at any time and enter another, a run stops early, and goes on after a repair."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

import decentral
from decentral.errors import ConfigError, ProblemError, RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.runner import run_folder
from tests.tasks import jobs

SCRIPT = """
import itertools, torch
from decentral.torch import Task
from tests.tasks import jobs

reads = itertools.count()

class Samples(jobs.Augmented):
    def __getitem__(self, index):
        {check}
        return super().__getitem__(index)

def make():
    model = jobs.mlp(torch.nn.BatchNorm1d(7), torch.nn.Linear(7, 7).requires_grad_({trains_all}), {layers})
    return Task(model, Samples({count}), test=jobs.points(9), loss=jobs.cross_entropy)
"""
BAD_SAMPLE = "assert next(reads) < 150"


def script(check="pass", trains_all=True, layers="", count=400, **keys):
    Path("job.py").write_text(SCRIPT.format(check=check, trains_all=trains_all, layers=layers, count=count))
    keys = {"rounds": 40, "record": {"checkpoint": 1}} | keys
    return jobs.configured(problem={"task": "job.py:make"}, **keys)


def crashed():
    e = script(BAD_SAMPLE)
    with pytest.raises(ProblemError, match="reading training sample"):
        decentral.run(e)
    return e.folder, max(int(path.stem.removeprefix("round-")) for path in e.folder.glob("checkpoint/*.npz"))


def exported(run, **options):
    return load_file(decentral.export(run, "weights.safetensors", **options))


@pytest.mark.parametrize("agent", [None, 2])
def test_a_failed_run_exports_its_last_checkpoint(agent):
    folder, last = crashed()
    expected = exported(decentral.run(script(rounds=last, out="short")), agent=agent)
    torch.testing.assert_close(exported(folder, agent=agent), expected, rtol=0, atol=0)


@pytest.mark.mpi
def test_a_checkpoint_in_parts_is_exported(monkeypatch, tmp_path):
    ranks = Ranks.start()
    monkeypatch.setattr(run_folder, "LARGE", 0)
    outcome = jobs.run(graph=f"star:{ranks.size + 1}", out=ranks.share(lambda: {"out": str(tmp_path)})["out"])
    if ranks.rank == 0:
        expected = exported(outcome)
        (outcome.folder / "final.npz").unlink()
        assert len(list(outcome.folder.glob("checkpoint/*"))) == ranks.size
        torch.testing.assert_close(exported(outcome), expected, rtol=0, atol=0)


@pytest.mark.parametrize("trains_all", [True, False])
def test_the_folder_alone_gives_the_trained_tensors(trains_all, monkeypatch):
    outcome = decentral.run(script(trains_all=trains_all, rounds=2))
    whole = exported(outcome)
    assert "2.weight" in whole
    trained = {name: tensor for name, tensor in whole.items() if trains_all or not name.startswith("2.")}
    torch.testing.assert_close(exported(outcome, trained_only=True), trained, rtol=0, atol=0)
    shutil.copytree(outcome.folder, "laptop/run")
    Path("job.py").unlink()
    monkeypatch.chdir("laptop")
    torch.testing.assert_close(exported("run"), trained, rtol=0, atol=0)


@pytest.mark.parametrize("file", ["final.npz", "best.npz", "model.safetensors"])
@pytest.mark.parametrize("problem", ["task", "model"])
def test_a_run_starts_where_another_ended(problem, file):
    keys = {"record": {"metrics": ["test_loss"], "best": "test_loss", "every": 1}}
    if problem == "model":
        keys |= {
            "problem": {"name": "torch", "model": f"{jobs.__file__}:normed"},
            "data": {"name": "wine", "test": 0.2},
        }
        keys["algorithm"] = {"name": "lt-admm-cc", "step_size": 0.02, "estimator": {"name": "sgd", "batch": 8}}
    first = jobs.run(**keys)
    decentral.export(first)
    second = jobs.run(x0=str(first.folder / file), rounds=0, **keys)
    expected = first.record["best"]["value"] if file == "best.npz" else first.row["test_loss"]
    assert expected < 0.99 * first.trace["test_loss"][0]
    assert second.row["test_loss"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"0.weight": torch.zeros(5, 7)}, r'"0.weight" with the shape \(5, 7\), and the model needs \(7, 5\)'),
        ({"0.weights": torch.zeros(7, 5)}, '"0.weights", which the model lacks.*0.weight'),
        ({"0.bias": None}, 'lacks the parameter "0.bias"'),
        ({"0.bias": torch.full((7,), torch.nan)}, "NaN"),
        ({"2.bias": torch.ones(7)}, 'another "2.bias", which the run does not train'),
    ],
)
def test_weights_of_another_model_are_refused(changes, message):
    weights = exported(decentral.run(script(trains_all=False, rounds=0))) | changes
    save_file({name: tensor for name, tensor in weights.items() if tensor is not None}, "other.safetensors")
    with pytest.raises(ConfigError, match=message):
        decentral.run(script(trains_all=False, x0="other.safetensors"))


def test_a_final_file_of_another_model_with_as_many_parameters_is_refused():
    task = jobs.plain()
    final = jobs.run(task, rounds=0).folder / "final.npz"
    other = torch.nn.Sequential(torch.nn.Identity(), *task.model)
    with pytest.raises(ConfigError, match="weights of another model"):
        jobs.run(replace(task, model=other), x0=str(final))


STOPPING = {"every": 1, "best": "test_f1", "early_stopping": 3}


def test_early_stopping_keeps_the_best_model():
    outcome = jobs.run("scored", rounds=200, record=STOPPING)
    f1 = outcome.trace["test_f1"]
    best = int(f1.argmax())
    assert (outcome.status, outcome.rounds) == ("finished", best + 3)
    assert 0 < best < 190 and "stopped early" in outcome.why
    assert outcome.record["best"] == {"metric": "test_f1", "round": best, "value": f1.max()}
    weights = exported(outcome, best=True)
    torch.testing.assert_close(weights, exported(jobs.run("scored", rounds=best, out="short")))


def test_there_is_no_best_model_without_the_key():
    with pytest.raises(ConfigError, match="no best model: run with record.best"):
        decentral.export(jobs.run(rounds=0), best=True)


def test_a_repaired_script_goes_on_if_the_user_says_so():
    folder, last = crashed()
    repaired = script()
    with pytest.raises(ConfigError, match=f"{folder.name} was stopped after round {last}.*--accept-changes"):
        decentral.run(repaired, resume=True)
    watch = jobs.Start()
    outcome = decentral.run(repaired, accept_changes=True, watch=watch)
    assert watch.first == last
    assert outcome.record["changes"] == [{"round": last, "from": folder.name, "what": ["the code of problem.task"]}]
    np.testing.assert_array_equal(outcome.x, decentral.run(script(out="whole")).x)
    assert list(folder.glob("checkpoint/*"))
    with pytest.warns(RunWarning, match=f"changed at round {last} of this stored run"):
        decentral.run(repaired, resume=True)


def test_a_repair_may_drop_samples_but_not_change_the_model():
    _, last = crashed()
    with pytest.raises(ConfigError, match="weights of another model"):
        decentral.run(script(layers="torch.nn.Linear(7, 7)"), accept_changes=True)
    assert decentral.run(script(count=390), accept_changes=True).record["changes"][0]["round"] == last


def test_replaced_data_of_a_site_are_noticed():
    def replace_site(seed):
        torch.manual_seed(seed)
        torch.save(jobs.points(8).tensors, "site1.pt")

    for agent in range(4):
        torch.save(jobs.points(8).tensors, f"site{agent}.pt")
    first = jobs.run("site_files")
    assert jobs.run("site_files", resume=True).again
    replace_site(5)
    with pytest.warns(RunWarning, match="the data of agent 1 changed"):
        assert not np.array_equal(jobs.run("site_files", resume=True).x, first.x)
