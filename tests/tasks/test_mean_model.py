"""The mean model of a task: how exact its evaluations are, and how it reaches each disk and the user's script."""

import shutil
from copy import deepcopy

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import decentral
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.storage.checkpoint import Checkpoint, checkpoints
from decentral.storage.records import read_arrays
from decentral.torch import Task
from tests.all_cases import covering

OURS = {"name": "lt-admm-cc-inner", "step_size": 0.001, "compressor": "eden:2", "parts": 3, "delay": True}
DILOCO = OURS | {"name": "diloco", "local_steps": 2, "outer_momentum": 0.5}
MEAN = OURS | {"exchange": "mean", "delay": 2}
RECORD = {"every": 10, "checkpoint": 10, "metrics": ["test_loss", "consensus"], "best": "test_loss"}


def samples(site, count=64):
    x = torch.randn(count, 40, generator=torch.Generator().manual_seed(site)) + site / 4
    return torch.utils.data.TensorDataset(x, x[:, :3].sin())


def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def make():
    torch.manual_seed(0)
    return Task(nn.Sequential(nn.Linear(40, 1500), nn.Tanh(), nn.Linear(1500, 3)), samples, test=samples(2), loss=loss)


MODEL_BYTES = 4 * 66_003


def configured(out, method=OURS, record=RECORD, **keys):
    table = {"problem": {"task": f"{__file__}:make"}, "graph": "path:3", "rounds": 40, "out": str(out)}
    return decentral.parse(table | {"algorithm": method, "record": record} | keys)


def loss_at(parameters):
    model = make().model
    vector_to_parameters(torch.tensor(parameters, dtype=torch.float32), model.parameters())
    return loss(model, samples(2)[:]).item()


@pytest.mark.parametrize("step_size", [0.003, 1e-6])
def test_an_evaluation_on_the_way_is_near_the_exact_mean(step_size, tmp_path):
    """The agents end far closer to each other than to their start, so two passes would leave a floor."""
    schedule = {"milestones": [40, 80], "factor": 0.01}
    e = configured(tmp_path, OURS | {"step_size": step_size}, rounds=160, schedule=schedule)
    trace = decentral.run(e).trace
    models = [state.x.astype(np.float64) for k, state in decentral.rounds(decentral.setup(e)) if k % 10 == 0]
    losses = np.array([loss_at(x.mean(axis=0)) for x in models])
    assert np.abs(trace["test_loss"] - losses).max() < 0.01 * np.ptp(losses) < 0.01
    assert trace["test_loss"][-1] == pytest.approx(losses[-1], rel=1e-6)
    consensus = np.array([x.var(axis=0).sum() for x in models])
    above_rounding = consensus > 1e-10
    np.testing.assert_allclose(trace["consensus"][above_rounding], consensus[above_rounding], rtol=0.03)


def test_the_best_model_is_the_one_that_was_evaluated(tmp_path):
    outcome = decentral.run(configured(tmp_path, record=RECORD | {"early_stopping": 1, "every": 2}, rounds=400))
    best = outcome.run_record.best
    assert 0 < best.round < outcome.rounds < 400
    assert loss(outcome.load_into(make().model, best=True), samples(2)[:]).item() == pytest.approx(best.value, rel=1e-6)


@pytest.mark.mpi
@pytest.mark.parametrize(("method", "final"), covering([OURS, DILOCO], ["agents", "mean"]))
def test_each_disk_gets_the_bits_of_one_process_without_a_transfer(method, final, tmp_path):
    """Each rank has its own `tmp_path`. The run is resumed from round 30."""
    ranks = Ranks.start()
    record = RECORD | {"final": final}
    alone = decentral.run(configured(tmp_path / "alone", method, record), ranks=Ranks())
    assert alone.run_record.best.round > 10
    e = configured(tmp_path / "ranks", method, record)
    first = decentral.run(configured(tmp_path / "ranks", method, record, rounds=30))
    outcome = decentral.run(e, resume=True)
    for best in (False, True):
        own = outcome.load_into(make().model, best=best).state_dict()
        torch.testing.assert_close(own, alone.load_into(make().model, best=best).state_dict(), rtol=0, atol=0)
    assert decentral.export(e.folder).read_bytes() == decentral.export(alone).read_bytes()
    if ranks.rank == 0:
        on_the_way = alone.trace["round"] != 30  # The shorter run has ended there with an exact mean.
        np.testing.assert_allclose(outcome.trace["test_loss"][on_the_way], alone.trace["test_loss"][on_the_way], 1e-12)
        sent = first.record["overhead_bytes"]
        gathered = (ranks.size - 1) * (final == "agents" and method is OURS)
        assert sent["storage"] < (gathered + 1) * MODEL_BYTES
        exact_mean = 2 * (ranks.size - 1) * MODEL_BYTES
        assert sent["metrics"] < (1.8 if method is OURS else 0.2) * exact_mean


@pytest.mark.mpi
@pytest.mark.core
def test_the_first_row_averages_agents_that_start_apart(tmp_path):
    ranks = Ranks.start()
    starts = np.random.default_rng(0).standard_normal((3, MODEL_BYTES // 4)).astype(np.float32) / 5
    np.save(tmp_path / "starts.npy", starts)
    path = ranks.all_gather(str(tmp_path / "starts.npy"))[0]
    outcome = decentral.run(configured(tmp_path, x0=path, rounds=20), try_remedies=False)
    if ranks.rank == 0:
        assert outcome.trace["test_loss"][0] == pytest.approx(loss_at(starts.mean(axis=0)), rel=1e-5)


@pytest.mark.parametrize("keys", [{"delay": True, "parts": 1}, {"delay": False}, {}], ids=str)
def test_diloco_evaluates_and_exports_its_common_model(keys, tmp_path):
    e = configured(tmp_path, DILOCO | keys)
    outcome = decentral.run(e)
    common = [state.common[0].copy() for k, state in decentral.rounds(decentral.setup(e)) if k % 10 == 0]
    np.testing.assert_allclose(outcome.trace["test_loss"], list(map(loss_at, common)), rtol=1e-6)
    np.testing.assert_array_equal(outcome.x, [common[-1]] * 3)
    assert outcome.run_record.final_losses.agents != outcome.run_record.final_losses.mean_model
    (outcome.folder / "final.npz").unlink()
    model = outcome.load_into(make().model)
    np.testing.assert_array_equal(parameters_to_vector(model.parameters()).detach(), common[-1])


def test_our_common_model_is_evaluated_and_gets_the_last_steps_at_the_end(tmp_path):
    e = configured(tmp_path, MEAN, graph="complete:3", rounds=12)
    outcome = decentral.run(e)
    states = {k: (s.common[0].copy(), s.x.mean(axis=0)) for k, s in decentral.rounds(decentral.setup(e))}
    evaluated = [states[0][0], states[10][0], outcome.x[0]]
    np.testing.assert_allclose(outcome.trace["test_loss"], list(map(loss_at, evaluated)), rtol=1e-6)
    common, mean = states[12]
    assert np.linalg.norm(outcome.x[0] - mean) < 0.6 * np.linalg.norm(common - mean)
    (outcome.folder / "final.npz").unlink()
    np.testing.assert_array_equal(parameters_to_vector(outcome.load_into(make().model).parameters()).detach(), common)


@pytest.mark.mpi
def test_our_common_model_costs_no_bytes_and_an_extension_on_one_rank_has_the_same_bits(tmp_path):
    ranks = Ranks.start()
    out = ranks.all_gather(str(tmp_path))[0]
    keys = {"graph": f"complete:{ranks.size + 2}", "record": RECORD | {"every": 1}}
    first = decentral.run(configured(out, MEAN, rounds=10, **keys))
    if ranks.rank == 0:
        cycle = 2 * (ranks.size + 2) * MODEL_BYTES / 15
        assert first.record["overhead_bytes"]["metrics"] < cycle
        for rounds in 10, 14:
            expected = decentral.run(configured(tmp_path / "alone", MEAN, rounds=rounds, **keys), ranks=Ranks())
            found = decentral.run(configured(out, MEAN, rounds=rounds, **keys), resume=True, ranks=Ranks())
            np.testing.assert_array_equal(found.x, expected.x)
            np.testing.assert_allclose(found.trace["test_loss"], expected.trace["test_loss"], rtol=1e-6)


def test_a_stored_run_of_diloco_keeps_evaluating_the_mean(tmp_path):
    expected = decentral.run(configured(tmp_path / "mean", DILOCO | {"evaluate": "mean"}))
    assert np.ptp(expected.x, axis=0).any()
    [path] = checkpoints(decentral.run(configured(tmp_path, DILOCO, rounds=20)).folder)
    shutil.copy(path, tmp_path / "copy.npz")
    checkpoint = Checkpoint.load(tmp_path / "copy.npz")
    del checkpoint.parameters["evaluate"]  # Releases up to 0.9.0 had no such key.
    checkpoint.arrays = {name: rows[np.arange(3)] for name, rows in checkpoint.arrays.items()}
    checkpoint.save(path, read_arrays(path.parents[1] / "best.npz"))
    np.testing.assert_array_equal(decentral.run(configured(tmp_path, DILOCO), resume=True).x, expected.x)


@pytest.mark.core
def test_load_into_gives_the_module_what_an_export_has():
    model = nn.Sequential(nn.Linear(40, 5), nn.BatchNorm1d(5), nn.Linear(5, 5), nn.Linear(5, 5), nn.Linear(5, 3))
    model[0].requires_grad_(False)
    model[3].weight = model[2].weight
    untrained = deepcopy(model.state_dict())
    job = {
        "task": Task(model, samples, loss=loss),
        "algorithm": "d-psgd",
        "step_size": 0.05,
        "graph": "ring:3",
        "rounds": 9,
    }
    outcome = decentral.run(job)
    exports = {agent: load_file(decentral.export(outcome, agent=agent)) for agent in (None, 1)}

    other = nn.Sequential(*deepcopy(model)[:-1], nn.Linear(5, 4))
    with pytest.raises(ConfigError, match=r'"4.weight" of shape \(3, 5\), which this Sequential lacks'):
        outcome.load_into(other)
    assert torch.equal(other[2].weight, untrained["2.weight"])
    for agent, exported in exports.items():
        assert outcome.load_into(model, agent=agent) is model
        torch.testing.assert_close(dict(model.state_dict()), exported, rtol=0, atol=0)
    assert not torch.equal(model[2].weight, untrained["2.weight"]) and model[3].weight is model[2].weight
