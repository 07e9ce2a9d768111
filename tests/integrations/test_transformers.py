"""`Trainer` on two ranks, against the same training under DDP. The scenarios are in trainer_scenarios.py."""

import json
import shutil
import subprocess
import sys

import pytest

from decentral.launcher import launched
from tests.integrations.comparisons import assert_losses_follow, assert_weights_follow
from tests.support.mpirun import MPIRUN, environment, ours

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from tests.integrations.hugging_face import METRICS, Jobs, weights  # noqa: E402

pytestmark = [
    pytest.mark.warm,
    pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun"),
]


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    pytest.importorskip("transformers", reason="Transformers is not installed")
    return Jobs("tests.integrations.trainer_scenarios", tmp_path_factory.mktemp("trainer"), second_status=143)


def logged(result, key):
    return [entry[key] for entry in result["state"].log_history if key in entry]


def mean_at(results, step):
    return (results[0]["own"][step] + results[1]["own"][step]) / 2


def disagreement(results):
    return torch.dist(results[0]["own"][16], results[1]["own"][16])


def load(folder):
    from transformers import GPT2LMHeadModel

    return GPT2LMHeadModel.from_pretrained(folder)


def checkpoints(folder):
    return sorted(path.name for path in folder.glob("*checkpoint-*"))


def test_samples_are_those_of_ddp(jobs):
    for ddp, own in zip(jobs["ddp"], jobs["whole"], strict=True):
        assert (ddp["wrapper"], own["wrapper"]) == ("DistributedDataParallel", "GPT2LMHeadModel")
        assert torch.equal(torch.stack(ddp["seen"]), torch.stack(own["seen"]))
        assert logged(own, "eval_loss")[-1] < 0.9 * logged(own, "eval_loss")[0]
    assert not torch.equal(*(torch.stack(own["seen"]) for own in jobs["whole"]))
    assert not [line for line in ours(jobs.err) if "warning" in line]


def test_each_rank_follows_ddp_with_sgd_on_unequal_data(jobs):
    """SGD shows a wrong scale of the gradient, which Adam would hide."""
    from tests.integrations.trainer_scenarios import make_model

    start = weights(make_model())
    for runs in zip(jobs["sgd_ours"], jobs["sgd_ddp"], jobs["sgd_control"], strict=True):
        assert_weights_follow(*(run["own"][16] for run in runs), start=start, within=0.02)
        assert_losses_follow(*(logged(run, "loss") for run in runs), within=0.002)


def test_adam_stays_near_the_loss_of_ddp_on_unequal_data(jobs):
    """Adam's second moment keeps more noise than under all-reduce, so its first steps are shorter than those of DDP."""
    for runs in zip(jobs["adam_ours"], jobs["adam_ddp"], jobs["adam_control"], strict=True):
        assert_losses_follow(*(logged(run, "loss") + logged(run, "eval_loss") for run in runs), within=0.08)
    assert disagreement(jobs["adam_ours"]) < 0.1 * disagreement(jobs["adam_control"])


def test_checkpoints_evaluations_and_result_are_the_mean_model(jobs, tmp_path):
    from transformers import Trainer

    from tests.integrations.trainer_scenarios import make_trainer

    results = jobs["whole"]
    assert not torch.equal(results[0]["own"][8], results[1]["own"][8])
    for saved in "checkpoint-8", "by-model-8", "by-trainer-8":
        torch.testing.assert_close(weights(load(jobs.folder / "whole" / saved)), mean_at(results, 8))
    final = load(jobs.folder / "whole/final")
    torch.testing.assert_close(weights(final), mean_at(results, 16))
    assert all(torch.equal(result["end"], weights(final)) for result in results)

    model = load(jobs.folder / "whole/checkpoint-4")
    alone = make_trainer(Trainer, str(tmp_path), {"model": model}, per_device_eval_batch_size=16, use_cpu=True)
    loss = alone.evaluate()["eval_loss"]
    assert logged(results[0], "eval_loss")[0] == pytest.approx(loss, rel=1e-6)


def test_tensorboard_has_each_event_once(jobs):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    files = sorted((jobs.folder / "whole").rglob("events.out.*"))
    assert len(files) == 2  # one for each call of `train`
    for file in files:
        events = EventAccumulator(str(file)).Reload()
        for name in {"loss"} | METRICS:
            assert [event.step for event in events.Scalars(f"train/{name}")] == [4, 8, 12, 16]
        assert events.Scalars("train/bytes_sent")[0].value > 0


def test_kill_during_a_save_keeps_the_last_checkpoint_and_the_bits(jobs):
    assert [name for name in jobs.after_kill if "/" not in name] == [".checkpoint-12.partial", "checkpoint-8"]
    for whole, resumed in zip(jobs["whole"], jobs["resumed"], strict=True):
        assert list(resumed["own"]) == list(range(9, 17))
        assert torch.equal(whole["own"][16], resumed["own"][16])
    assert checkpoints(jobs.folder / "killed") == ["checkpoint-16"]


def test_ranks_agree_on_stopping_and_on_the_best_checkpoint(jobs):
    results = jobs["early"]
    for result in results:
        assert (result["state"].global_step, result["state"].best_model_checkpoint) == (8, "early/checkpoint-4")
        torch.testing.assert_close(result["end"], mean_at(results, 4))
    assert checkpoints(jobs.folder / "early") == ["checkpoint-4", "checkpoint-8"]
    saved = json.loads((jobs.folder / "early/checkpoint-4/trainer_state.json").read_text())
    assert saved["best_model_checkpoint"] == "early/checkpoint-4"


def test_checkpoint_of_ddp_resumes(jobs):
    for ddp, resumed, alone in zip(jobs["adam_ddp"], jobs["from_ddp_ours"], jobs["from_ddp_control"], strict=True):
        assert torch.equal(torch.stack(ddp["seen"][16:]), torch.stack(resumed["seen"]))
        assert_losses_follow(*(logged(run, "loss") for run in (resumed, ddp, alone)), within=0.011)
    assert disagreement(jobs["from_ddp_ours"]) < 0.25 * disagreement(jobs["from_ddp_control"])


def test_one_process_resumes_from_the_mean_and_skips_a_half_written_checkpoint(jobs, tmp_path):
    from decentral.integrations.transformers import Trainer
    from tests.integrations.trainer_scenarios import make_trainer

    shutil.copytree(jobs.folder / "whole/checkpoint-8", tmp_path / "checkpoint-8")
    shutil.copytree(jobs.folder / "ddp/checkpoint-12", tmp_path / "checkpoint-12")
    (tmp_path / "checkpoint-12/trainer_state.json").write_text("{")
    trainer = make_trainer(Trainer, str(tmp_path), max_steps=9, use_cpu=True)
    trainer.add_callback(start := note_start())
    trainer.train(resume_from_checkpoint=True)
    torch.testing.assert_close(start.weights, mean_at(jobs["whole"], 8))
    assert trainer.peers.steps == 9


def note_start():
    from transformers import TrainerCallback

    class Start(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            self.weights = weights(model)

    return Start()


@pytest.mark.parametrize("scenario", ["overflow", "overflow_fused"])
def test_all_ranks_skip_a_step_that_overflows_on_one(jobs, scenario):
    results = jobs[scenario]
    assert [result["scale"] for result in results] == [2.0, 2.0]
    assert results[0]["schedule"] == results[1]["schedule"]
    assert results[0]["end"].isfinite().all()
    moved, skipped = ((mean_at(results, step) - mean_at(results, step - 1)).norm() for step in (2, 3))
    assert skipped < 0.1 * moved


def test_second_training_model_init_and_seq2seq(jobs):
    assert logged(jobs["again"][0], "eval_loss")[-1] < logged(jobs["whole"][0], "eval_loss")[-1]
    assert all(result["every"] == 2 and result["joined"] for result in jobs["model_init"])
    assert [(result["steps"], result["exchange"]) for result in jobs["seq2seq"]] == [(2, "mean")] * 2
    for scenario in "again", "model_init", "seq2seq":
        assert torch.equal(*(result["end"] for result in jobs[scenario]))


def test_refusals(jobs):
    for messages in jobs["refusals"]:
        assert messages["patience"].startswith("patience = 1.5 does not work with Trainer or Accelerate")
        assert messages["on_loss"].startswith('on_loss = "continue" does not work')
        assert messages["fsdp"].startswith("fsdp reduces the gradients itself")
        assert "has no complete checkpoint" in messages["checkpoint"]
    assert all("Accelerate counts 1" in result["message"] for result in jobs["too_early"])


def test_example_learns_to_count(jobs):
    assert logged(jobs["hf_trainer.py"][0], "eval_loss")[-1] < 1
    assert (jobs.folder / "runs/hf_trainer/mean/model.safetensors").is_file()


def test_lora_recipe_saves_the_mean_adapter_and_no_frozen_weights(jobs):
    from safetensors.torch import load_file

    results, folder = jobs["lora.py"], jobs.folder / "runs/lora"
    before, after = logged(results[0], "eval_loss")
    assert after < before
    adapter = load_file(folder / "adapter/adapter_model.safetensors")
    for result in results:
        trained = {name.replace(".default", ""): p for name, p in result["trained"].items()}
        torch.testing.assert_close(adapter, trained, rtol=0, atol=0)
    size = sum(path.stat().st_size for path in (folder / "checkpoint-10").rglob("*"))
    assert size < (jobs.folder / "tiny/model.safetensors").stat().st_size / 4


@pytest.mark.parametrize("framework", ["transformers", "accelerate"])
def test_missing_framework_gives_the_install_command(framework):
    script = f"import sys; sys.modules['accelerate'] = None; import decentral.integrations.{framework}"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, env=environment())
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2 and "install" in line and f"{framework}>=" in line


def test_clipping_uses_the_norm_that_ddp_logs(jobs):
    for own, ddp in zip(jobs["sgd_ours"], jobs["sgd_ddp"], strict=True):
        assert min(logged(ddp, "grad_norm")) > 1
        assert logged(own, "grad_norm") == pytest.approx(logged(ddp, "grad_norm"), rel=0.07)


def test_without_clipping_the_logged_norm_is_that_of_the_mean_gradient(jobs):
    for own, ddp in zip(jobs["unclipped_ours"], jobs["unclipped_ddp"], strict=True):
        assert logged(own, "grad_norm") and logged(own, "grad_norm") == pytest.approx(
            logged(ddp, "grad_norm"), rel=0.07
        )


def test_a_subclass_saves_the_mean_model_which_is_computed_once_a_step(jobs):
    results = jobs["own_saving"]
    for result in results:
        torch.testing.assert_close(result["exported"][0], mean_at(results, 2))
        torch.testing.assert_close(result["exported"][1], result["end"])
        assert result["end"][0] == 7  # as set in on_evaluate
        assert result["means"] == 2  # in steps 2 and 4. After the training, the model is the mean.


def test_sigterm_on_one_rank_leaves_a_complete_checkpoint(jobs):
    assert checkpoints(jobs.folder / "terminated") == ["checkpoint-3"]
    assert len(list(jobs.folder.glob("terminated/checkpoint-3/decentral-ranks/*.pt"))) == 2
    assert (jobs.folder / "terminated/checkpoint-3/trainer_state.json").is_file()


@pytest.mark.parametrize("exchange", ["neighbors", "mean"])
def test_parts_keep_the_ranks_together_and_resume_in_the_middle_of_a_cycle(jobs, exchange):
    assert disagreement(jobs[exchange]) < 0.4 * disagreement(jobs["adam_control"])
    for whole, resumed in zip(jobs[exchange], jobs[f"{exchange}_resumed"], strict=True):
        assert torch.equal(whole["own"][16], resumed["own"][16])
