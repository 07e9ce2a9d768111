"""`Accelerator` on two ranks, against the same loop under DDP. The scenarios are in accelerate_scenarios.py."""

import shutil

import pytest

from decentral.launcher import launched
from tests.integrations.comparisons import assert_losses_follow, assert_weights_follow
from tests.support.mpirun import MPIRUN, ours

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
accelerate = pytest.importorskip("accelerate", reason="Accelerate is not installed")

from tests.integrations.hugging_face import METRICS, Jobs, weights  # noqa: E402

pytestmark = [
    pytest.mark.warm,
    pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun"),
]


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    return Jobs("tests.integrations.accelerate_scenarios", tmp_path_factory.mktemp("accelerate"))


def mean_at(results, epoch):
    return (results[0]["own"][epoch] + results[1]["own"][epoch]) / 2


def flat(state):
    return torch.cat([state[f"{layer}.{name}"].flatten() for layer in (0, 3) for name in ("weight", "bias")])


def test_samples_losses_and_weights_are_those_of_ddp(jobs):
    """SGD shows a wrong scale of the gradient, which Adam would hide."""
    for ddp, own, alone in zip(jobs["sgd_ddp"], jobs["sgd"], jobs["sgd_control"], strict=True):
        assert (ddp["wrapper"], own["wrapper"]) == ("DistributedDataParallel", "Sequential")
        assert torch.equal(torch.stack(ddp["seen"]), torch.stack(own["seen"]))
        assert_losses_follow(own["losses"], ddp["losses"], alone["losses"], within=0.03)
        assert_weights_follow(own["own"][3], ddp["own"][3], alone["own"][3], start=ddp["start"], within=0.03)
        assert own["losses"][-1] < own["losses"][0] / 2
    assert not torch.equal(*(torch.stack(own["seen"]) for own in jobs["whole"]))


def test_exports_are_the_mean_model_and_leave_the_own_one(jobs):
    mean = mean_at(jobs["whole"], 3)
    torch.testing.assert_close(
        flat(accelerate.utils.load_state_dict(f"{jobs.folder}/whole/final/model.safetensors")), mean
    )
    for whole, export in zip(jobs["whole"], jobs["export"], strict=True):
        torch.testing.assert_close(export["inside"], mean)
        torch.testing.assert_close(flat(export["state"]), mean)
        assert torch.equal(export["after"], whole["own"][3]) and not torch.equal(export["after"], mean)


@pytest.mark.parametrize("trains_in_training_mode", [True, False])
def test_the_usual_ending_saves_the_mean_model(jobs, trains_in_training_mode):
    results = jobs[f"ending_{trains_in_training_mode}"]
    for result in results:
        for epoch in range(2):
            torch.testing.assert_close(result["saved"][epoch], mean_at(results, epoch))
        assert torch.equal(result["saved"][1], result["end"]) and not torch.equal(result["end"], result["own"][1])
        tolerance = 0 if trains_in_training_mode else 0.01  # There, one gradient is that of the mean model.
        torch.testing.assert_close(result["own"][1], result["plain"], atol=tolerance, rtol=0)


def test_use_of_a_ranks_own_model_warns_once(jobs):
    warnings = [line for line in ours(jobs.err) if "a model of its own" in line]
    assert [line.split()[2] for line in warnings] == ["gather_for_metrics", "unwrap_model"]


@pytest.mark.parametrize("alone", [True, False], ids=["Accelerate alone", "one rank"])
def test_one_process_loads_the_mean_model(jobs, alone):
    from tests.integrations.accelerate_scenarios import Accelerator, Loop

    loop = Loop(accelerate.Accelerator if alone else Accelerator, str(jobs.folder), cpu=True)
    loop.accelerator.load_state(jobs.folder / "whole/1")
    torch.testing.assert_close(weights(loop.model), mean_at(jobs["whole"], 1))
    resumed_loss = loop.run([2]).losses[0]
    loop.accelerator.free_memory()
    untrained = Loop(accelerate.Accelerator, str(jobs.folder), cpu=True)
    assert resumed_loss < untrained.run([2]).losses[0] / 2


def test_tensorboard_has_each_event_once(jobs):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (file,) = (jobs.folder / "whole").rglob("events.out.*")
    events = EventAccumulator(str(file)).Reload()
    for name in {"loss"} | METRICS:
        assert [event.step for event in events.Scalars(name)] == [0, 1, 2, 3]


def test_kill_during_a_save_keeps_the_last_checkpoint_and_the_bits(jobs):
    assert ".checkpoint_2.partial" in jobs.after_kill
    assert {name.split("/")[1] for name in jobs.after_kill if name.startswith("checkpoints/")} == {"checkpoint_1"}
    for whole, resumed in zip(jobs["whole"], jobs["resumed"], strict=True):
        assert list(resumed["own"]) == [2, 3]
        assert torch.equal(whole["own"][3], resumed["own"][3])
    assert [path.name for path in (jobs.folder / "killed/checkpoints").iterdir()] == ["checkpoint_3"]


def test_saving_to_one_folder_again_keeps_other_files(jobs):
    assert (jobs.folder / "same/notes.txt").read_text() == "mine"
    for whole, resumed in zip(jobs["whole"], jobs["same"], strict=True):
        assert torch.equal(whole["own"][2], resumed["own"][2])


def test_load_finishes_a_save_that_ended_while_its_files_were_moved(jobs, tmp_path):
    from decentral.integrations._accelerate_checkpoints import COMMITTED
    from tests.integrations.accelerate_scenarios import Accelerator, Loop

    folder = shutil.copytree(jobs.folder / "whole/0", tmp_path / "state")
    shutil.copytree(jobs.folder / "whole/1", folder / COMMITTED)
    loop = Loop(Accelerator, str(tmp_path), cpu=True)
    loop.accelerator.load_state(folder)
    torch.testing.assert_close(weights(loop.model), mean_at(jobs["whole"], 1))
    assert loop.accelerator.peers.steps == 16 and not (folder / COMMITTED).exists()
    loop.accelerator.free_memory()


def test_checkpoint_of_ddp_resumes_also_over_stale_states(jobs):
    for ddp, resumed, overwritten in zip(jobs["ddp"], jobs["from_ddp"], jobs["overwritten"], strict=True):
        assert torch.equal(resumed["loaded"], ddp["own"][1])
        assert torch.equal(overwritten["end"], ddp["own"][0])
    assert "was changed after the ranks saved their states" in jobs.err


def test_each_rank_follows_ddp_from_its_checkpoint(jobs):
    for runs in zip(jobs["from_ddp_fresh"], jobs["ddp"], jobs["from_ddp_control"], strict=True):
        assert_losses_follow(*(run["losses"][-2:] for run in runs), within=0.02)
        assert_weights_follow(*(run["own"][3] for run in runs), start=runs[0]["start"], within=0.08)


def test_checkpoint_of_ddp_discards_the_duals_of_earlier_steps(jobs):
    for trained_before, fresh in zip(jobs["from_ddp"], jobs["from_ddp_fresh"], strict=True):
        assert torch.equal(trained_before["own"][3], fresh["own"][3])


def test_all_ranks_skip_a_step_that_overflows_on_one(jobs):
    for result in jobs["overflow"]:
        assert (result["scale"], result["steps"]) == (2.0, 7)
        assert result["own"][0].isfinite().all()


def test_models_are_joined_with_their_optimizers_in_any_order(jobs):
    for result in jobs["several"]:
        assert result["joined"] == [(2, 4, 2), (4, 4, 2)]
        assert "would train each rank's model alone" in result["lone_step"]
    first, second = jobs["several"]
    assert torch.equal(first["end"], second["end"])
    for start, own, other in zip(first["start"], first["own"], second["own"], strict=True):
        assert torch.dist(own, other) < 0.1 * torch.dist(own, start)


def test_refusals(jobs):
    for messages in jobs["refusals"]:
        assert messages["patience"].startswith("patience = 1.5 does not work with Trainer or Accelerate")
        assert messages["fsdp"].startswith("fsdp_plugin reduces the gradients itself")
        assert 'no folder "nowhere"' in messages["folder"]


def test_example_ends_with_one_model(jobs):
    assert jobs["example"][0]["accuracy"] > 0.85
    assert torch.equal(*(result["end"] for result in jobs["example"]))


def test_a_call_of_one_rank_alone_is_named(jobs):
    calls = [message.split()[3] for message in jobs["misuse"][0]["messages"]]
    assert calls == [f"accelerator.{name}()," for name in ("save_state", "load_state", "get_state_dict")]


def test_clipping_and_a_subclass_see_the_mean(jobs):
    for result in jobs["misuse"]:
        assert result["norm"] == 3
        torch.testing.assert_close(result["exported"], mean_at(jobs["misuse"], 0))


@pytest.mark.parametrize("exchange", ["neighbors", "mean"])
def test_parts_follow_ddp_and_resume_with_the_same_bits(jobs, exchange):
    for ddp, whole, resumed in zip(jobs["ddp"], jobs[exchange], jobs[f"{exchange}_resumed"], strict=True):
        assert whole["losses"][-1] == pytest.approx(ddp["losses"][-1], rel=0.15)
        assert torch.equal(whole["own"][3], resumed["own"][3])


def test_a_registered_ema_is_saved_as_the_mean_of_the_ranks(jobs):
    assert [(one["own"].mean(), one["saved"].mean()) for one in jobs["ema"]] == [(0, 0.5), (1, 0.5)]


def test_a_prepared_ema_is_exported_as_the_mean_of_the_ranks(jobs):
    assert [one["means"] for one in jobs["exported_ema"]] == [[0.5, 0.5, 0.5, own, 0.5] for own in (0, 1)]


def test_without_arguments_the_exchange_is_the_mean(jobs):
    for bare, named in zip(jobs["bare"], jobs["named"], strict=True):
        assert torch.equal(bare["own"][0], named["own"][0])
