"""`DecentralStrategy` against Lightning's DDP. `lightning_scenarios.py` has the trainings, which three jobs run in turn."""

import contextlib
import re
import runpy
import subprocess
import sys
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.launcher import launched
from tests.integrations.comparisons import assert_losses_follow, assert_weights_follow
from tests.support.mpirun import MPIRUN, environment, mpirun, ours

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
pytestmark = [
    pytest.mark.warm,
    pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun"),
    pytest.mark.skipif(not find_spec("pytorch_lightning"), reason="Lightning is not installed"),
]
SCENARIOS = ("-m", "tests.integrations.lightning_scenarios")


@dataclass
class Jobs:
    """The folder of the jobs, and each one's status, output and errors."""

    folder: Path
    first: tuple[int, str, str]
    left_by_kill: list[str]
    second: tuple[int, str, str]
    alone: subprocess.CompletedProcess

    def seen(self, name):
        found = [torch.load(path) for path in sorted(self.folder.glob(f"{name}-?.pt"))]
        assert found, self.first[2][-3000:] + self.second[2][-3000:] + self.alone.stderr[-3000:]
        return found

    def names(self, folder):
        return sorted(path.name for path in (self.folder / folder).iterdir())

    def weights(self, path):
        state = torch.load(self.folder / path)["state_dict"]
        return torch.cat([t.flatten() for name, t in state.items() if name.startswith("net.")])


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lightning")
    with contextlib.chdir(folder), pytest.MonkeyPatch.context() as patch:
        patch.setenv("CUDA_VISIBLE_DEVICES", "")
        patch.setenv("MASTER_ADDR", "127.0.0.1")
        first = mpirun(2, *SCENARIOS, "first", seconds=400)
        left = [path.name for path in Path("killed").rglob("*") if path.is_file()]
        second = mpirun(2, *SCENARIOS, "second", seconds=400)
        command = [sys.executable, *SCENARIOS, "alone"]
        alone = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=400, check=False)
    return Jobs(folder, first, left, second, alone)


def assert_same_training(ranks, others):
    for one, other in zip(ranks, others, strict=True):
        assert torch.equal(one["own"][-1], other["own"][-1])
        assert torch.equal(one["end"], other["end"])


def test_samples_are_those_of_ddp(jobs):
    for one, ddp in zip(jobs.seen("ours"), jobs.seen("ddp"), strict=True):
        assert len(one["samples"]) == 6 * 32
        assert one["samples"] == ddp["samples"]
        assert one["losses"][-1] < one["losses"][0] / 4


def compared(jobs, scenario):
    """Yield, for each rank, what it has seen with our strategy, with DDP, and without exchanges."""
    yield from zip(*(jobs.seen(f"{scenario}_{name}") for name in ("ours", "ddp", "control")), strict=True)


@pytest.mark.parametrize("scenario", ["sgd", "clipped"])
def test_each_rank_follows_ddp_with_sgd_on_unequal_data(jobs, scenario):
    for runs in compared(jobs, scenario):
        assert_losses_follow(*(run["losses"] for run in runs), within=0.005)
        assert_weights_follow(*(run["own"][-1] for run in runs), start=runs[0]["validated"][0], within=0.05)


@pytest.mark.parametrize("scenario", ["adam", "from_ddp"])
def test_adam_follows_the_loss_of_ddp_on_unequal_data_also_from_its_checkpoint(jobs, scenario):
    """Adam's second moment keeps more noise than under all-reduce, so its first steps are shorter than those of DDP."""
    for runs in compared(jobs, scenario):
        assert_losses_follow(*(run["losses"] for run in runs), within=0.05)
    assert disagreement(jobs.seen(f"{scenario}_ours")) < 0.1 * disagreement(jobs.seen(f"{scenario}_control"))


def disagreement(ranks):
    """Return the distance between the own weights of the two ranks after the last step."""
    first, second = ranks
    return torch.dist(first["own"][-1], second["own"][-1])


def test_metrics_are_reduced(jobs):
    first, second = jobs.seen("ours")
    assert first["losses"] == second["losses"]
    assert first["counts"] == second["counts"] == [64] * 6


@pytest.mark.parametrize("name", ["ours", "manual", "delay", "overlap", "overflow", "second_fit"])
def test_validation_and_result_are_the_mean_model(jobs, name):
    first, second = jobs.seen(name)
    mean = (first["own"][-1] + second["own"][-1]) / 2
    assert 0 < disagreement(jobs.seen(name)) < 0.25 * disagreement(jobs.seen("whole_control"))
    assert torch.equal(first["end"], second["end"])
    for weights in first["end"], first["validated"][-1], second["validated"][-1]:
        torch.testing.assert_close(weights, mean)


@pytest.mark.parametrize("name", ["saved_inside", "swapped"])
def test_hooks_of_a_validation_do_not_disturb_training(jobs, name):
    assert_same_training(jobs.seen(name), jobs.seen("whole"))


def test_tensorboard_is_written_once(jobs):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (path,) = (jobs.folder / "logs" / "ours").rglob("events.*")
    events = EventAccumulator(str(path)).Reload()
    for name in "bytes_sent", "seconds_waited", "disagreement":
        scalars = events.Scalars(name)
        assert [scalar.step for scalar in scalars] == [scalar.step for scalar in events.Scalars("loss")]
        assert scalars[-1].value > 0


def test_all_stop_when_one_rank_wants_to(jobs):
    assert [one["steps"] for one in jobs.seen("stopped")] == [16, 16]


def test_all_skip_a_step_that_overflows_on_one_rank(jobs):
    assert [(one["scale"], one["exchanges"]) for one in jobs.seen("overflow")] == [(16, 14), (16, 14)]


def test_second_fit_joins_again(jobs):
    assert [(one["steps"], one["exchanges"]) for one in jobs.seen("second_fit")] == [(16, 8), (16, 8)]


def test_best_checkpoint_is_evaluated(jobs):
    ranks = jobs.seen("best")
    for one in ranks:
        assert one["score"] == min(one["losses"]) == pytest.approx(one["validation"]) == pytest.approx(one["test"])
    assert sorted(ranks[0]["predicted"] + ranks[1]["predicted"]) == list(range(64))


def test_lightning_alone_loads_the_mean_model(jobs):
    first, _ = jobs.seen("best")
    for weights in first["alone"], first["after_fit"], jobs.weights("weights/epoch=3.ckpt"):
        assert torch.equal(weights, first["end"])
    assert torch.equal(jobs.weights("inside/model.ckpt"), jobs.seen("saved_inside")[0]["end"])


def test_on_save_checkpoint_sees_the_mean_model(jobs):
    checkpoint = torch.load(jobs.folder / "ours/epoch=5.ckpt", weights_only=False)
    mean = jobs.seen("ours")[0]["end"]
    assert torch.equal(checkpoint["seen_by_hook"], mean)
    assert torch.equal(torch.cat([tensor.flatten() for tensor in checkpoint["added_by_hook"].values()]), mean)


def test_states_are_removed_with_their_checkpoint(jobs):
    kept = ["epoch=2.ckpt", "epoch=2.ckpt.ranks", "epoch=3.ckpt", "epoch=3.ckpt.ranks", "last.ckpt"]
    assert jobs.names("best") == kept
    assert jobs.names("weights") == ["epoch=3.ckpt"]
    assert len(jobs.names("inside/model.ckpt.ranks")) == len(jobs.names("killed/last.ckpt.ranks")) == 1


def test_frozen_weights_are_stored_once(jobs):
    size = sum(path.stat().st_size for path in (jobs.folder / "killed").rglob("*") if path.is_file())
    assert 400_000 < size < 600_000


def test_resume_after_a_kill_during_a_save(jobs):
    assert jobs.first[0] != 0
    assert sum(name.endswith("of2.pt") for name in jobs.left_by_kill) == 4
    assert sum(".part" in name for name in jobs.left_by_kill) == 1
    assert [len(one["samples"]) for one in jobs.seen("resumed")] == [64, 64]
    assert_same_training(jobs.seen("resumed"), jobs.seen("whole"))


def test_resume_with_two_optimizers(jobs):
    assert_same_training(jobs.seen("manual_resumed"), jobs.seen("manual"))


def test_resume_through_a_link_finds_the_states(jobs):
    assert torch.equal(jobs.seen("from_link")[0]["end"], jobs.seen("best")[0]["end"])
    assert not [line for line in ours(jobs.first[2]) if "warning" in line]


def test_learning_rate_from_on_load_checkpoint_wins_over_the_states(jobs):
    """The hook sets it to 0, so the mean model stays that of the checkpoint."""
    for one in jobs.seen("halted"):
        assert one["exchanges"] == 12 + 8
        torch.testing.assert_close(one["end"], jobs.weights("ours/epoch=2.ckpt"))


def test_resume_without_states(jobs):
    first, second = jobs.seen("from_ddp_ours")
    assert torch.equal(first["end"], second["end"])
    assert len(first["samples"]) == 3 * 32
    assert jobs.seen("from_after_fit")[0]["steps"] == 40
    assert torch.equal(jobs.seen("copied")[0]["end"], jobs.weights("ours/epoch=5.ckpt"))
    assert "is missing, so all ranks continue from" in jobs.alone.stderr


def test_edited_weights_win_over_the_states(jobs):
    assert jobs.seen("edited")[0]["end"][-2:].tolist() == [0, 0]
    assert "were edited" in jobs.alone.stderr


def test_resume_on_another_number_of_ranks(jobs):
    torch.testing.assert_close(jobs.seen("one_of_two")[0]["end"], jobs.seen("manual")[0]["end"])
    assert "the state was saved by 2 ranks" in jobs.alone.stderr


def test_exception_on_one_rank_keeps_the_complete_checkpoint(jobs):
    status, _, errors = jobs.second
    assert status != 0 and "this rank fails alone" in errors
    assert "has the model of rank 1 only" in errors
    assert "Traceback" in errors
    assert torch.load(jobs.folder / "failed" / "last.ckpt")["global_step"] == 8
    assert jobs.seen("after_failure")[0]["steps"] > 11


def test_without_a_launcher(jobs):
    assert jobs.alone.returncode == 0, jobs.alone.stderr
    (one,) = jobs.seen("alone")
    assert sorted(one["samples"][:64]) == list(range(64))
    assert jobs.names("alone") == ["epoch=2.ckpt"]
    assert jobs.alone.stderr.count("decentral launch -n 2 SCRIPT") == 1


def test_refused_arguments(jobs):
    refused = re.findall(r"^(.*) does not work with Lightning, whose ranks wait", jobs.alone.stdout, re.MULTILINE)
    assert refused == ["patience = 1.5", 'on_loss = "continue"', "patience = 2"]
    assert 'unknown package "lightnin"' in jobs.alone.stdout


def test_a_script_for_ddp_keeps_its_buffer_and_exports_the_mean(jobs):
    assert torch.load(jobs.folder / "ported/last.ckpt")["state_dict"]["threshold"] == 7
    assert all(torch.equal(one["exported"], one["end"]) for one in jobs.seen("ported"))
    assert re.search("ddp_comm_hook does not apply.*compress", jobs.alone.stdout)


def test_the_strategy_is_selected_by_name_and_fails_at_sigterm(jobs):
    assert "status 143, a strategy: True" in jobs.alone.stdout


def test_example(jobs):
    (accuracy,) = re.findall(r"validation accuracy of the mean model: ([\d.]+)%", jobs.first[1])
    assert float(accuracy) > 80


def test_missing_framework(monkeypatch):
    path = find_spec("decentral.integrations.lightning").origin
    monkeypatch.setattr("importlib.util.find_spec", lambda name: "lightning" not in name)
    with pytest.raises(ConfigError, match=r"needs Lightning.* install .*pytorch-lightning"):
        runpy.run_path(path)


@pytest.mark.parametrize("exchange", ["neighbors", "mean"])
def test_parts_train_and_resume_with_the_same_bits(jobs, exchange):
    assert_same_training(jobs.seen(exchange), jobs.seen(f"{exchange}_resumed"))
    for one in jobs.seen(exchange):
        assert one["losses"][-1] < one["losses"][0] / 2


def test_averages_of_the_weights_belong_to_no_single_rank(jobs):
    callbacks = torch.load(jobs.folder / "swa/last.ckpt", weights_only=False)["callbacks"]
    saved = callbacks["StochasticWeightAveraging"]["average_model_state"]
    assert (callbacks["OwnAverage"]["shadows"][0] == 0.5).all()
    for rank, (ema, swa) in enumerate(zip(jobs.seen("ema"), jobs.seen("swa"), strict=True)):
        assert torch.equal(ema["end"], jobs.weights("ema/last.ckpt"))
        assert torch.equal(ema["end"], ema["validated"][-1])
        assert torch.equal(swa["end"], torch.cat([t.flatten() for name, t in saved.items() if name.startswith("net.")]))
        assert (swa["shadow"] == rank).all()
