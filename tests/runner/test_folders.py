"""What a crash, a full disk or a second run does to a run folder: nothing is lost, and nothing is silently wrong."""

import json
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral import experiment, runner
from decentral.cli import main
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.experiment.named_run import NamedRun
from decentral.runner.resuming.checkpoint_choice import origin
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.folder import Lock
from decentral.storage.recorder import Recorder
from decentral.storage.records import read_trace
from decentral.storage.run_record import RunRecord
from tests.commands import TEXT
from tests.support.mpirun import MPIRUN, RUN, mpirun
from tests.support.watching import Watch, fail


@pytest.fixture(autouse=True)
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(runner.running.attempt, "HEARTBEAT", 0.0)
    Path("small.toml").write_text(TEXT)
    return tmp_path


def chosen(**sets: object) -> Experiment:
    table = {"rounds": 300, "algorithm.estimator.name": "saga", "algorithm.estimator.batch": 2, **sets}
    return experiment.load("small.toml", [f"{key}={value}" for key, value in table.items()])


def broken(e: Experiment, after: int = 50) -> list[Path]:
    """The checkpoints, oldest first, of a run that ended without order."""
    with pytest.raises(RuntimeError, match="power"):
        runner.run(e, watch=Watch(after, fail))
    return sorted((e.folder / "checkpoint").iterdir(), key=lambda path: path.stat().st_mtime_ns)


def same(one: runner.Outcome, other: runner.Outcome) -> None:
    """The same iterates, and the same trace to rounding, but for its seconds.

    Metrics are evaluated for several rounds at once, and after a checkpoint for others at once. Some BLAS libraries round differently then.
    """
    np.testing.assert_array_equal(one.x, other.x)
    assert one.status == other.status and one.trace.keys() == other.trace.keys()
    for name in one.trace.keys() - {"seconds"}:
        np.testing.assert_allclose(one.trace[name], other.trace[name], 1e-9, 1e-14, err_msg=name)


# --- checkpoints --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("damage", [lambda path: path.write_bytes(b""), lambda path: path.unlink()])
def test_a_checkpoint_outlives_run_json(damage: Callable[[Path], object]) -> None:
    e = chosen(**{"record.checkpoint": 20})
    broken(e)
    damage(e.folder / "run.json")
    with pytest.raises(ConfigError, match="--resume"):
        runner.run(e)
    watch = Watch()
    resumed = runner.run(e, resume=True, watch=watch)
    assert watch.first == 40
    same(resumed, runner.run(chosen(out="straight")))


@pytest.mark.parametrize("keep", [0, 100, -100])
def test_a_damaged_checkpoint_falls_back_to_the_one_before(keep: int) -> None:
    e = chosen(**{"record.checkpoint": 20})
    *_, newest = broken(e)
    newest.write_bytes(newest.read_bytes()[:keep])
    watch = Watch()
    resumed = runner.run(e, resume=True, watch=watch)
    assert watch.first == 20 and any(f"{newest} is damaged" in sentence for sentence in watch.said)
    same(resumed, runner.run(chosen(out="straight")))


@pytest.mark.core
@pytest.mark.parametrize("other", [{"seed": 6}, {"algorithm.step_size": 0.01}])
def test_a_checkpoint_of_another_run_is_refused(other: dict[str, object]) -> None:
    e, foreign = chosen(**{"record.checkpoint": 20}), chosen(**{"record.checkpoint": 20}, **other)
    ours, theirs = broken(e), broken(foreign)
    for one, another in zip(ours, theirs, strict=True):
        one.write_bytes(another.read_bytes())
    with pytest.raises(ConfigError, match="is the checkpoint of another configuration"):
        runner.run(e, resume=True)
    assert all(path.exists() for path in ours)


def test_parts_of_files_go_at_the_next_start() -> None:
    e = chosen(**{"record.checkpoint": 20})
    *_, newest = broken(e)
    parts = [newest.with_name(f".{newest.name}.part1234"), e.folder / ".run.json.part5678"]
    for part in parts:
        part.write_bytes(b"half of it")
    runner.run(e, resume=True)
    assert not any(part.exists() for part in parts)


def test_checkpoints_are_written_by_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a word in the configuration. The next one waits until the last has cost a hundredth of the time."""
    monkeypatch.setattr(runner.running.attempt, "CHECKPOINT_INTERVAL", 0.0)
    monkeypatch.setattr(runner.running.attempt, "CHECKPOINT_SHARE", 1e-9)
    assert len(broken(chosen())) == 1
    monkeypatch.setattr(runner.running.attempt, "CHECKPOINT_SHARE", np.inf)
    assert len(broken(chosen(out="free"))) == 2
    monkeypatch.setattr(runner.running.attempt, "CHECKPOINT_INTERVAL", 1000.0)
    e = chosen(out="short")
    with pytest.raises(RuntimeError):
        runner.run(e, watch=Watch(50, fail))
    assert not (e.folder / "checkpoint").exists()


# --- a run that goes on after its end -------------------------------------------------------------------------------------


def test_a_target_is_lowered() -> None:
    """The steps are given: those on "auto" suit the target, and a run with other steps starts anew."""
    sets: dict[str, object] = {"algorithm.name": "nids", "algorithm.step_size": 0.05, "rounds": 5000}
    first = runner.run(chosen(**sets, **{"target.grad_norm_sq": 1e-4}))
    watch = Watch()
    second = runner.run(chosen(**sets, **{"target.grad_norm_sq": 1e-9}), resume=True, watch=watch)
    assert first.status == second.status == "target" and watch.first >= first.rounds > 0
    same(second, runner.run(chosen(out="straight", **sets, **{"target.grad_norm_sq": 1e-9})))


@pytest.mark.core
def test_the_target_matters_where_steps_are_chosen_for_it() -> None:
    """Then other steps would make other numbers. Sampled gradients get steps from formulas, whatever the target."""
    for more, same_origin in (
        ({}, False),
        ({"algorithm.step_size": 0.1}, True),
        ({"algorithm.estimator.name": "sgd"}, True),
    ):
        one, other = (
            origin(NamedRun(chosen(**{"algorithm.name": "nids", "target.grad_norm_sq": level, **more})))
            for level in (1e-4, 1e-9)
        )
        assert (one == other) == same_origin


def test_force_says_that_it_overrides_resume() -> None:
    runner.run(chosen(rounds=50))
    watch = Watch()
    runner.run(chosen(rounds=100), force=True, resume=True, watch=watch)
    assert watch.first == 0 and watch.said == ["warning: --force overrides --resume: the run starts at round 0"]


@pytest.mark.core
def test_a_stored_result_without_models_says_so() -> None:
    folder = runner.run(chosen(rounds=50)).folder
    (folder / "final.npz").unlink()
    watch = Watch()
    assert runner.run(chosen(rounds=50), watch=watch).x is None
    assert len(watch.said) == 1 and "final.npz is missing" in watch.said[0]


SLOW = """if True:
    import sys, time
    from decentral.storage import checkpoint
    from decentral import cli
    save, seconds = checkpoint.save_private_arrays, [2.5]
    checkpoint.save_private_arrays = lambda *these: (time.sleep(seconds.pop() if seconds else 0), save(*these))
    sys.exit(cli.main(sys.argv[1:]))"""


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_ranks_wait_for_a_slow_disk() -> None:
    """However long a checkpoint takes, nobody takes rank 0 for dead."""
    status, _, err = mpirun(2, "-c", SLOW, *RUN[2:], "--set", "record.checkpoint=40", "--set", "transport.timeout=1")
    assert status == 0, err


FULL = """if True:
    import sys
    from decentral.storage import checkpoint
    from decentral import cli
    from decentral import launcher
    from decentral import runner
    runner.run_folder.LARGE, save, calls = 0, checkpoint.save_private_arrays, []
    def full(*these):
        calls.append(these)
        if launcher.launched_rank() == 1 and len(calls) == 1:
            raise OSError(28, "No space left on device")
        save(*these)
    checkpoint.save_private_arrays = full
    sys.exit(cli.main(sys.argv[1:]))"""


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_a_full_disk_of_another_rank_is_a_warning() -> None:
    """What the others have written for such a checkpoint goes."""
    status, _, err = mpirun(3, "-c", FULL, *RUN[2:], "--set", "record.checkpoint=40")
    assert status == 0 and err.count("rank 1: No space left on device. The run continues") == 1, err
    assert len(list(Path("results").glob("*/checkpoint/*"))) == 3


@pytest.mark.core
def test_a_checkpoint_that_fails_takes_no_other_with_it_and_one_that_is_written_again_leaves_no_parts(
    place: Path,
) -> None:
    def written(k: int, keep: int = 2, **how: Any) -> set[str]:
        recorder.checkpoint(Checkpoint(k, 0.0, 0, 0.0, 0, {}, {}), **how)
        if not recorder.trouble:
            recorder.prune([], keep)
        return {path.name for path in place.glob("run/checkpoint/*")}

    recorder = Recorder(place / "run")
    recorder.lock.take()
    recorder.begin("", RunRecord())
    written(10)
    both = written(20)
    recorder.close()
    recorder.begin("", RunRecord(), start=Checkpoint.load(place / "run" / "checkpoint" / "round-20.npz"))
    assert written(30, trouble="rank 1: No space left on device") == both == {"round-10.npz", "round-20.npz"}
    (place / "run" / "checkpoint" / "round-20.0badcafe").touch()  # of the first one
    assert written(20, keep=1) == {"round-20.npz"}
    recorder.close()
    recorder.lock.release()


# --- one run at a time --------------------------------------------------------------------------------------------------


def test_a_second_run_is_told_who_has_the_folder(capfd: pytest.CaptureFixture[str]) -> None:
    """And a run that was killed is not called running."""
    sets = ["rounds=100000000", "record.every=1000", "record.checkpoint=1000"]
    e = experiment.load("small.toml", sets)
    command = [sys.executable, "-m", "decentral", "run", "small.toml", *(f"--set={key}" for key in sets)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as live:
        try:
            while live.poll() is None and not list(e.folder.glob("checkpoint/*.npz")):
                time.sleep(0.05)
            for how in ({}, {"resume": True}, {"force": True}):
                with pytest.raises(ConfigError) as told:
                    runner.run(e, **how)
                assert f"process {live.pid} on {os.uname().nodename}" in str(told.value) and str(e.folder) in str(
                    told.value
                )
            assert live.poll() is None
            assert (
                main(["compare", str(e.folder), "--to", "gap=1e-99"]) == 0 and "still running" in capfd.readouterr().out
            )
        finally:
            live.kill()
    assert json.loads((e.folder / "run.json").read_text())["status"] == "running"
    assert main(["compare", str(e.folder), "--to", "gap=1e-99"]) == 0 and "interrupted after" in capfd.readouterr().out
    with pytest.raises(ConfigError, match="stopped before its end"):
        runner.run(e)


@pytest.mark.core
def test_a_set_up_that_fails_leaves_no_folder() -> None:
    with pytest.raises(ConfigError):
        runner.run(chosen(**{"record.metrics": '["test_loss"]'}))
    assert not list(Path("results").glob("*"))


# --- disks --------------------------------------------------------------------------------------------------------------


def full() -> None:
    """No file may grow, as on a full disk."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (1, resource.getrlimit(resource.RLIMIT_FSIZE)[1]))


def free() -> None:
    most = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
    resource.setrlimit(resource.RLIMIT_FSIZE, (most, most))


class Fills(Watch):
    """The disk is full from round 100 to round 200."""

    def progress(self, k: int, row: Any) -> None:
        if k == 100:
            full()
        if k == 200:
            free()


def test_a_full_disk_is_a_warning() -> None:
    watch = Fills()
    outcome = runner.run(chosen(**{"record.checkpoint": 10}), watch=watch)
    same(outcome, runner.run(chosen(out="straight")))
    assert len(watch.said) == 1 and "The run continues" in watch.said[0]


@pytest.mark.core
def test_a_disk_that_stays_full_is_said_at_the_end() -> None:
    watch = Watch(100, full)
    try:
        outcome = runner.run(chosen(**{"record.checkpoint": 10}), watch=watch)
    finally:
        free()
    assert outcome.status == "failed" and outcome.exit_status == 1 and "File too large" in str(outcome.why)
    np.testing.assert_array_equal(outcome.x, runner.run(chosen(out="straight")).x)  # a notebook still has them


@pytest.mark.parametrize("checkpoint", [0, 10])
def test_a_removed_folder_is_written_again(checkpoint: int) -> None:
    e = chosen(**{"record.checkpoint": checkpoint})
    watch = Watch(100, lambda: shutil.rmtree(e.folder))
    outcome = runner.run(e, watch=watch)
    same(outcome, runner.run(chosen(out="straight")))
    assert experiment.load(e.folder / "config.toml") == e and runner.run(e).again


# --- growth -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("metrics", ['["gap"]', '["consensus"]', "[]"])
@pytest.mark.parametrize("every", [1, 60])
def test_growth_beyond_all_reason_is_divergence(metrics: str, every: int) -> None:
    sets = {"algorithm.step_size": 100, "rounds": 60, "record.every": every, "record.metrics": metrics}
    outcome = runner.run(chosen(**sets))
    assert outcome.status == "diverged" and outcome.exit_status == 1
    assert f"round {outcome.rounds}: agent " in str(outcome.why) and "step_size" in outcome.advice
    assert (read_trace(outcome.folder / "trace.csv")["round"] <= outcome.rounds).all()


@pytest.mark.core
def test_large_units_are_no_growth() -> None:
    """Features of 1e-9 have an optimum near 1e9."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(60, 3))
    np.savez("units.npz", X=X * 1e-12, y=X @ np.array([1.0, -2.0, 0.5]))
    table = {"name": "least-squares", "l2": 0}
    outcome = runner.run(
        experiment.parse(
            {"graph": {"topology": "complete", "agents": 3}, "problem": table, "rounds": 200, "algorithm": {"name": "nids"},
             "data": {"name": "file", "path": "units.npz"}}
        )
    )  # fmt: skip
    assert outcome.status == "finished" and np.abs(outcome.x).max() > 1e11


@pytest.mark.core
def test_a_lock_is_taken_although_its_folder_is_removed_during_mkdir(tmp_path, monkeypatch) -> None:
    mkdir, raced = os.mkdir, []

    def racing(path, *arguments):
        if not raced:  # it existed, and is gone when pathlib looks whether it is a folder
            raced.append(path)
            raise FileExistsError(17, "File exists", str(path))
        mkdir(path, *arguments)

    monkeypatch.setattr(os, "mkdir", racing)
    lock = Lock(tmp_path / "run")
    lock.take()
    assert raced and not lock.lost
    lock.release()
    (tmp_path / "file").touch()
    with pytest.raises(FileExistsError):
        Lock(tmp_path / "file").take()
