"""Tasks whose agents have their own data, on hosts that may have other processors."""

import os
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import decentral
from decentral.cli.preview import preview
from decentral.errors import ConfigError, ProblemError, RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.torch import Task
from tests.support.shared_folder import shared
from tests.tasks import jobs


def samples(seed):
    x = torch.randn(12, 5, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x[:, :3].argmax(1))


def sites(testers=(0, 1, 2, 3), common_test=False):
    def test(agent):
        return samples(10 + agent) if agent in testers else []

    return Task(
        jobs.mlp(),
        lambda agent: samples(int(Path(f"site{agent}").read_text())),
        test=test(testers[0]) if common_test else test,
        loss=jobs.cross_entropy,
        metrics=lambda model, batch: {"output": model(batch[0]).mean()},
        predict=lambda model, batch: model(batch[0]),
        scores={"largest": lambda outputs: outputs.max()},
        maximize=["largest"],
    )


def problem(seeds, **params):
    for agent, seed in enumerate(seeds):
        if seed is not None:
            Path(f"site{agent}").write_text(str(seed))
    return {"task": f"{__file__}:sites", "params": params}


def test_agents_with_the_same_training_data_are_named():
    with pytest.warns(RunWarning) as caught:
        jobs.run(problem=problem([0, 1, 2, 1]))
    [text] = [str(one.message) for one in caught if "same data" in str(one.message)]
    host = os.uname().nodename
    assert f"agents 1 on {host}, 3 on {host} have" in text


def test_a_resume_with_swapped_sites_is_refused():
    record = jobs.run(problem=problem([0, 1, 2, 3])).folder / "run.json"
    record.write_text(record.read_text().replace('"status": "finished"', '"status": "interrupted"'))
    with pytest.raises(ConfigError, match="agent 1.* and .*agent 2.* changed since"):
        jobs.run(problem=problem([0, 2, 1, 3]), resume=True)


@pytest.mark.parametrize("where", ["alone", pytest.param("on ranks", marks=pytest.mark.mpi)])
def test_sites_without_test_samples_do_not_count(where, tmp_path):
    keys = {"out": shared(tmp_path), "graph": "star:9", "rounds": 1, "record": {"metrics": ["test", "test_agents"]}}
    row = jobs.run(problem=problem(range(9), testers=[8]), **keys).row
    expected = jobs.run(problem=problem(range(9), testers=[8], common_test=True), **keys).row
    for name in ("test_loss", "test_output", "test_loss_agents"):
        assert row[name] == pytest.approx(expected[name])
    assert row["test_largest_site_mean"] == pytest.approx(expected["test_largest"])
    with pytest.raises(ProblemError, match="test has no samples for any agent"):
        jobs.run(problem=problem(range(9), testers=[]), **keys)


@pytest.mark.core
def test_show_needs_only_the_data_of_this_site():
    with pytest.raises(ProblemError, match=r"train\(0\) failed"):
        preview(jobs.configured(problem=problem([])))
    assert "12 samples on agent 2" in preview(jobs.configured(problem=problem([None, None, 2], testers=[0])))


def net(features=5, outputs=3):
    model = torch.nn.Linear(features, outputs)
    model.bias.requires_grad = False
    model.weight.data *= float(os.environ.get("WEIGHTS", 1))
    model.bias.data *= float(os.environ.get("FROZEN", 1))
    return model


def scaled():
    test = samples(1)
    test.tensors[0][5] *= float(os.environ.get("SAMPLE", 1))
    return Task(net(), samples(0), test=test, loss=jobs.cross_entropy)


@pytest.mark.mpi
@pytest.mark.parametrize("kind", ["task", "model"])
def test_ranks_that_round_otherwise_start_from_the_weights_of_rank_0(kind, tmp_path, monkeypatch):
    keys = {"problem": {"task": f"{__file__}:scaled"}, "graph": "star:9", "out": shared(tmp_path)}
    if kind == "model":
        keys |= {"problem": {"name": "torch", "model": f"{__file__}:net"}, "data": {"name": "synthetic"}}
        keys["algorithm"] = {"name": "lead", "step_size": 0.05}
    expected = jobs.run(name="equal", **keys)
    if Ranks.start().rank == 1:
        monkeypatch.setenv("WEIGHTS", "1.0000002")
        monkeypatch.setenv("SAMPLE", "1.0000002")
    outcome = jobs.run(**keys)
    assert jobs.run(resume=True, **keys).again
    np.testing.assert_array_equal(outcome.x, expected.x)


@pytest.mark.mpi
@pytest.mark.parametrize("what", ["WEIGHTS", "FROZEN", "SAMPLE"])
def test_more_than_rounding_is_refused(what, monkeypatch):
    if Ranks.start().rank == 1:
        monkeypatch.setenv(what, "1.01")
    with pytest.raises(ConfigError, match=r"on different ranks \(0 on .*, 1 on "):
        decentral.setup(jobs.configured(problem={"task": f"{__file__}:scaled"}, graph="star:9"))
