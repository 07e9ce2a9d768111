"""`decentral tune`: "auto" first, as many trials for each method, shared by processes, and the best one runs."""

import json
import re
import subprocess
import sys
import time
import tomllib
from dataclasses import replace as replace_outcome
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import decentral
from decentral import runner, study
from decentral.cli.tables import print_tuned
from decentral.errors import install_command
from decentral.report import Run, groups
from decentral.study import trials, workers
from decentral.study.trials import Tuning
from tests.commands import Command

pytest.importorskip("optuna", reason="Optuna is not installed")

TEXT = """
rounds = 1000
target = { grad_norm_sq = 1e-8 }
graph = { topology = "ring", agents = 4 }
problem = { name = "quadratic" }
algorithm = { name = "extra", step_size = 0.03 }
"""


LATE = """
from dataclasses import dataclass
from decentral.algorithms.lead import LEAD

@dataclass(frozen=True)
class Late(LEAD):
    def round(self, s, k, hood, oracle):
        s = super().round(s, k, hood, oracle)
        if k > 20 and self.step_size > 1.2:
            s.x *= 2
        return s
"""


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "small.toml"
    path.write_text(TEXT)
    return path


def test_every_method_starts_from_auto_and_has_the_same_trials(config: Path) -> None:
    tunings = decentral.tune(decentral.load(config), ["extra", "lead", "d-psgd"], trials=3, workers=1)
    for tuning in tunings:
        done = tuning.done()
        assert list(done) == [0, 1, 2] and len({trial["folder"] for trial in done.values()}) == 3
        assert done[0]["set"] == {} and tuning.best["cost"] <= done[0]["cost"]
    assert decentral.run(decentral.load(config, ["algorithm.name=lead"])).rounds == tunings[1].done()[0]["cost"]
    biased = tunings[2].done().values()  # no trial can reach the target, so each cost is extrapolated
    assert not any(trial["reached"] for trial in biased) and all(trial["cost"] > 1000 for trial in biased)


def test_the_best_runs_again_at_its_cost(config: Path, command: Command) -> None:
    found = command("tune", config, "--trials", 6, "--for", "bytes", "--workers", 1)
    assert found.status == 0 and "next      decentral study results/small-tune/other-seeds-bytes.toml" in found.out
    (tuning,) = decentral.tune(decentral.load(config), trials=6, goal="bytes", workers=1)
    assert tuning.best["cost"] < tuning.done()[0]["cost"]
    row = decentral.run(decentral.load("results/small-tune/best-extra-bytes.toml")).row
    assert row["wire_bytes"] / 4 == tuning.best["cost"]  # of 4 agents


def test_the_best_of_all_methods_are_a_study_with_other_seeds(config: Path, command: Command) -> None:
    assert command("tune", config, "--methods", "extra,lead", "--trials", 3, "--workers", 1).status == 0
    runs = [run.experiment for run in study.load("results/small-tune/other-seeds-rounds.toml").runs]
    (first, _) = decentral.tune(decentral.load(config), ["extra", "lead"], trials=3, workers=1)
    assert {run.seed for run in runs} == {1, 2, 3, 4, 5}
    steps = {run.algorithm["step_size"] for run in runs if run.algorithm["name"] == "extra"}
    assert steps == {0.03, first.tuned.algorithm["step_size"]}  # untuned and tuned


def test_steps_that_suit_one_seed_alone_are_not_the_best(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def cost(run: Run, *_: Any) -> dict[str, Any]:
        step, lucky = run.fact("parameters", "step_size"), run.settings["seed"] == 0
        return {
            "folder": str(run.folder),
            "rounds": 9,
            "reached": True,
            "value": 1.0,
            "cost": 1 / step if lucky or step < 0.1 else 1000.0,
        }

    monkeypatch.setattr(trials, "judged", cost)
    (tuning,) = decentral.tune(decentral.load(config), trials=6, workers=1)
    lucky = [trial["set"]["algorithm.step_size"] for trial in tuning.done().values() if trial.get("lucky")]
    assert lucky and min(lucky) > 0.1 and tuning.best["set"].get("algorithm.step_size", 0.03) < 0.1


def test_steps_that_diverge_beyond_a_loose_target_are_not_the_best(config: Path) -> None:
    """With step_size = 1.5 this method reaches the target in 3 rounds, and diverges after round 20."""
    config.with_name("late.py").write_text(LATE)
    loose = {
        "target.grad_norm_sq": 0.01,
        "problem.mu": 0.01,
        "algorithm.name": "late.py:Late",
        "algorithm.step_size": 1.5 / 4,  # The first move multiplies it by 4.
    }
    loose["algorithm.mixing_step"] = 1.7
    (tuning,) = decentral.tune(decentral.load(config, list(loose.items())), trials=4, workers=1)
    fastest = min(tuning.done().values(), key=lambda trial: trial["cost"])
    assert fastest["lucky"] and tuning.best["cost"] > fastest["cost"]
    best = runner.run(replace(tuning.tuned, target={}), watch=runner.Silent())
    assert best.row["grad_norm_sq"] < 1e-20


@pytest.mark.parametrize("count", [1, 5])
def test_untuned_steps_that_diverge_beyond_the_target_are_not_the_best_either(
    config: Path, command: Command, count: int
) -> None:
    config.with_name("late.py").write_text(LATE)
    loose = {
        "target.grad_norm_sq": 0.01,
        "problem.mu": 0.01,
        "algorithm.name": "late.py:Late",
        "algorithm.step_size": 1.5,
    }
    given = [
        word for key, value in (loose | {"algorithm.mixing_step": 1.7}).items() for word in ("--set", f"{key}={value}")
    ]
    found = command("tune", config, *given, "--trials", count, "--workers", 1)
    assert (
        "the untuned step sizes did not stay at the target" if count > 1 else "no trial stayed at the target"
    ) in found.out
    (best,) = Path("results/small-tune").glob("best-*.toml")
    assert (decentral.load(best).algorithm["step_size"] < 1.2) == (count > 1) and "not reached" not in found.out


def test_a_trial_that_was_cut_short_is_judged_whole_before_it_is_the_best(config: Path) -> None:
    """The first trial misses the target, and the step size 1.6 diverges after reaching it."""
    config.with_name("late.py").write_text(LATE)
    loose = {
        "target.grad_norm_sq": 0.01,
        "problem.mu": 0.01,
        "algorithm.name": "late.py:Late",
        "algorithm.step_size": 1.5 / 4,  # The first move multiplies it by 4.
    }
    (tuning,) = decentral.tune(decentral.load(config, list(loose.items())), trials=2, workers=1)
    first, cut = (
        tuning.done()[0],
        {"reached": False, "rounds": 1, "cost": 5.0, "value": 1.0, "set": {"algorithm.step_size": 1.6}},
    )
    tuning.study.set_user_attr(
        "0", {key: value for key, value in first.items() if key != "lucky"} | {"reached": False, "cost": 9e3}
    )
    tuning.study.set_user_attr("1", cut | {"steps": first["steps"] | cut["set"]})
    tuning.confirm()
    assert tuning.done()[1]["reached"] and tuning.done()[1]["lucky"] and not tuning.best["set"]


def test_steps_hold_where_the_metric_of_the_target_is_not_recorded_otherwise(config: Path) -> None:
    data = {"name": "breast-cancer", "test": 0.2, "scale": "standard"}
    given = [("target", {"test_error": 0.05}), ("problem", {"name": "logistic"}), ("data", data)]
    (tuning,) = decentral.tune(decentral.load(config, given), trials=3, workers=1)
    assert tuning.best["set"] and tuning.best["lucky"] is False


@pytest.mark.parametrize(
    ("gap", "consensus", "stays"),
    [
        ([1, 1e-9, -1e-17, 1e-17], [0] * 4, True), ([1, 1e-9, 0, -1e-17], [0] * 4, True),  # rounding is no growth
        ([1, 1e-9, 1e-3], [0] * 3, False), ([1, 1e-9, 9, 1e-9], [0] * 4, False),
        ([1, 1e-2, 1e-9, 1e-9], [0, 9, 1e-9, 1e-9], True),  # agents that start alike disagree later
        ([1, 1e-2, 1e-9, 1e-9], [0, 9, 1e-9, 1], False), ([1, 1e-2], [0, 0], False),
    ],
)  # fmt: skip
def test_whether_a_run_stays_at_the_target(gap: list[float], consensus: list[float], stays: bool) -> None:
    trace = {"round": np.arange(len(gap)), "gap": np.array(gap), "consensus": np.array(consensus)}
    run = trials.Run(Path(), "", {"status": "finished"}, trace)
    assert trials.stays(run, {"gap": 1e-8, "consensus": 1e-8}) == stays


def test_an_interrupted_validation_rejects_no_trial(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def stopped(e: Any, *how: Any) -> Any:
        outcome = run(e, *how)
        return outcome if e.target and e.seed == 0 else replace_outcome(outcome, status="interrupted", signal=2)

    run = workers.run_as_requested
    monkeypatch.setattr(workers, "run_as_requested", stopped)
    with pytest.raises(KeyboardInterrupt):
        decentral.tune(decentral.load(config), trials=3, workers=1)
    tuning = Tuning(decentral.load(config), "extra", 3, "rounds", True)
    tuning.open()
    assert len(tuning.done()) == 3 and not any("lucky" in trial for trial in tuning.done().values())


def test_tuned_steps_are_called_so(config: Path) -> None:
    print_tuned(decentral.tune(decentral.load(config), trials=3, workers=1), "decentral tune")
    planned = [run.experiment for run in study.load("results/small-tune/other-seeds-rounds.toml").runs]
    runs = [Run.read(decentral.run(e).folder) for e in planned if e.seed == 1]
    assert {group.label for group in groups(runs)} == {"EXTRA", "EXTRA (tuned)"}


def test_the_study_of_a_metric_has_the_rounds_of_the_trials_and_each_method_its_own_settings(
    config: Path, command: Command
) -> None:
    found = command("tune", config, "--methods", "extra,d-psgd", "--trials", 3, "--for", "consensus", "--workers", 1)
    assert found.status == 0 and "decentral compare results/small-tuned-consensus\n" in found.out
    assert {
        run.experiment.target == {} for run in study.load("results/small-tune/other-seeds-consensus.toml").runs
    } == {True}
    tunings = decentral.tune(
        decentral.load(config), ["extra", "lead"], trials=4, vary=["graph.weights=metropolis,lazy"], workers=1
    )
    for tuning, weights in zip(tunings, ("lazy", "metropolis"), strict=True):  # as if these were the best
        tuning.study.set_user_attr(
            "0", tuning.done()[0] | {"cost": 0, "reached": True, "set": {"graph.weights": weights}}
        )
    print_tuned(tunings, "decentral tune")
    runs = [run.experiment for run in study.load("results/small-tune/other-seeds-rounds-weights.toml").runs]
    assert {(run.algorithm["name"], run.graph.weights) for run in runs} >= {("extra", "lazy"), ("lead", "metropolis")}


def test_words_can_be_varied_too(config: Path, command: Command) -> None:
    found = command(
        "tune", config, "--methods", "lt-admm-cc", "--trials", 4, "--workers", 1, "--vary", "algorithm.form=A,E"
    )
    assert found.status == 0, found.err
    assert Path("results/small-tune/best-lt-admm-cc-rounds-form.toml").exists()


def test_each_listed_value_is_tried_once_where_the_trials_suffice(config: Path, command: Command) -> None:
    vary = "algorithm.local_steps=1,2,3,5"
    (tuning,) = decentral.tune(decentral.load(config), ["lt-admm"], trials=8, vary=[vary], workers=1)
    assert [tuning.done()[n]["set"] for n in range(4)] == [
        {},
        *({"algorithm.local_steps": steps} for steps in (1, 2, 3)),
    ]
    assert "algorithm.step_size" in tuning.done()[4]["set"] and not tuning.untried
    found = command("tune", config, "--methods", "lt-admm", "--trials", 2, "--workers", 1, "--vary", f"{vary},8")
    assert "4 of 5 combinations of --vary were not tried" in found.out and "local_steps 5" in found.out


def test_the_trials_that_are_advised_try_what_was_left(config: Path) -> None:
    def untried(trials: int) -> str:
        (tuning,) = decentral.tune(
            decentral.load(config), ["lt-admm"], trials=trials, vary=["algorithm.local_steps=1,2,3,5,8"], workers=1
        )
        return tuning.untried

    advice = untried(9)
    assert advice and not untried(int(advice.split()[-3]))


def test_the_first_listed_value_is_tried_where_the_configuration_has_a_table(config: Path) -> None:
    vary = "algorithm.compressor=identity,quantize:4"
    (tuning,) = decentral.tune(decentral.load(config), ["lead"], trials=4, vary=[vary], workers=1)
    assert [tuning.done()[n]["set"] for n in range(3)] == [
        {},
        *({"algorithm.compressor": one} for one in ("identity", "quantize:4")),
    ]


def test_a_wrong_listed_value_is_refused_before_any_trial(config: Path) -> None:
    with pytest.raises(decentral.errors.ConfigError, match="nonsense"):
        decentral.tune(
            decentral.load(config), ["lead"], trials=4, vary=["algorithm.compressor=identity,nonsense"], workers=1
        )
    assert not Path("results/small-tune/journal.log").exists()


def test_an_interrupted_tuning_resumes(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[Any] = []

    def spied(experiment: Any, *how: Any) -> Any:
        if experiment.seed == 0 and experiment.target:  # the other runs validate the best trial
            begun.append(experiment.algorithm["step_size"])
        if len(begun) == 3:
            raise KeyboardInterrupt
        return run(experiment, *how)

    run = workers.run_as_requested
    monkeypatch.setattr(workers, "run_as_requested", spied)
    with pytest.raises(KeyboardInterrupt):
        decentral.tune(decentral.load(config), trials=4, workers=1)
    (tuning,) = decentral.tune(decentral.load(config), trials=5, workers=1)
    assert len(begun) == 6 and begun[2] == begun[3] and len(set(begun)) == 5
    assert len(tuning.done()) == 5


def test_another_target_starts_new_trials(config: Path, command: Command) -> None:
    """Although the checkpoints of the same steps lie beside it."""
    easy = ("--set", "target=", "--set", "target.loss=9")
    for target, cost in ((), "609 rounds"), (easy, "  0 rounds"):
        assert cost in command("tune", config, "--trials", 1, "--workers", 1, *target).out


def test_processes_share_the_trials(config: Path) -> None:
    command = [sys.executable, "-m", "decentral", "tune", str(config), "--trials", "6"]
    both = [subprocess.Popen([*command, "--workers", n], stdout=subprocess.PIPE, text=True) for n in ("1", "2")]
    first, second = (process.communicate(timeout=120)[0] for process in both)
    assert [process.returncode for process in both] == [0, 0]
    (row,), (other_row,) = (re.findall(r"(?m)^extra .*", out) for out in (first, second))  # Progress may come first.
    assert row == other_row
    (tuning,) = decentral.tune(decentral.load(config), trials=6, workers=1)
    assert len({trial["folder"] for trial in tuning.done().values()}) == 6


def test_a_process_killed_while_it_writes_holds_up_nobody(config: Path) -> None:
    (tuning,) = decentral.tune(decentral.load(config), trials=2, workers=1)
    text = (
        "import sys, time, pathlib\nfrom decentral.study.trials import Turn\n"
        "Turn(pathlib.Path(sys.argv[1])).acquire()\nprint(flush=True)\ntime.sleep(60)"
    )
    place = str(tuning.folder / ".locks" / "journal")
    with subprocess.Popen([sys.executable, "-c", text, place], stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None and writer.stdout.readline()
        writer.kill()
    with (tuning.folder / "journal.log").open("a") as journal:
        journal.write('{"op_code": 4, "wor')  # all that it had written
    (tuning,) = decentral.tune(decentral.load(config), trials=3, workers=1)
    assert len(tuning.done()) == 3


def test_the_workers_of_a_killed_process_end(config: Path) -> None:
    given = ["rounds=20000", "target.grad_norm_sq=1e-30", "algorithm.name=d-psgd"]
    text = f"import decentral\ndecentral.tune(decentral.load('small.toml', {given}), trials=20, workers=2)"
    with subprocess.Popen([sys.executable, "-c", text], stdout=subprocess.PIPE) as killed:
        while len(list(Path("results/small-tune").glob("d-psgd-*"))) < 2:  # until both are at work
            time.sleep(0.05)
        killed.kill()
        assert killed.stdout is not None and killed.stdout.read() == b""  # until the worker has closed it, too
    tuning = Tuning(decentral.load(config, given), "d-psgd", 20, "rounds", False)
    tuning.open()
    assert killed.returncode == -9 and len(tuning.done()) < 20


@pytest.mark.usefixtures("short_search")
def test_other_keys(config: Path) -> None:
    """Half of the trials vary them, the others the steps of the best. A method without the key has its steps tuned alone."""
    vary = ["algorithm.local_steps=1,2", "algorithm.relaxation=0.6..0.9"]
    without, tuning = decentral.tune(decentral.load(config), ["extra", "lt-admm"], trials=6, vary=vary, workers=1)
    assert all(set(trial["set"]) == {"algorithm.step_size"} for n, trial in without.done().items() if n)
    done = tuning.done()
    assert all(
        {*trial["set"]} == {"algorithm.local_steps", "algorithm.relaxation"} for n, trial in done.items() if 0 < n < 3
    )
    chosen = min([done[n] for n in range(3)], key=lambda trial: trial["cost"])["set"]
    assert all(
        trial["set"].items() >= chosen.items() and "algorithm.step_size" in trial["set"]
        for n, trial in done.items()
        if n >= 3
    )
    space = tuning.study.user_attrs["start"]["space"]
    # the configured value is in every range
    assert json.loads(space["algorithm.local_steps"])["attributes"]["choices"] == [1, 2, 5]
    assert json.loads(space["algorithm.relaxation"])["attributes"]["low"] == 0.5


@pytest.mark.core
@pytest.mark.parametrize(("arguments", "said", "remedy"), [
    (["--trials", "0"], "trials = 0", "at least 1"),
    (["--for", "byte"], 'unknown goal "byte"', '"bytes"'),
    (["--methods", "extra,cedsa"], 'unknown algorithm "cedsa"', '"cedas"'),
    (["--vary", "algorithm.step=1,2"], 'unknown key in [algorithm] of extra "step"', '"step_size"'),
    (["--vary", "seed=1,2"], "seed must be the same for all trials", "compared"),
    (["--vary", "algorithm.step_size"], '--vary "algorithm.step_size"', "PATH=VALUES"),
    (["--set", "target=", "--set", "record.metrics=['loss']"], "requires a target", "--for loss"),
])  # fmt: skip
def test_error_messages(config: Path, command: Command, arguments: list[str], said: str, remedy: str) -> None:
    found = command("tune", config, *arguments)
    assert found.status == 2 and said in found.err and remedy in found.err and found.err.count("\n") == 1
    assert not Path("results").exists()


def test_without_optuna(config: Path, command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "optuna", None)
    found = command("tune", config)
    assert found.status == 2 and install_command("optuna") in found.err and found.err.count("\n") == 1


def test_a_method_that_nothing_improved_counts_as_tuned(tmp_path: Path) -> None:
    """Else the verdict of `compare`, which is about the tuned ones, would leave it out."""
    e = decentral.configure(algorithm="nids", problem="quadratic", graph="ring:4", out=str(tmp_path))
    print_tuned(decentral.tune(e, trials=1, workers=1), "decentral tune")
    (study,) = tmp_path.glob("*/other-seeds-*.toml")
    (case,) = tomllib.loads(study.read_text())["study"]["cases"]
    assert case["name"] == "nids-tuned"


def test_steps_on_auto_that_nothing_improved_stay_on_auto_for_other_seeds(config: Path) -> None:
    e = decentral.load(config, ["algorithm.name=nids", "rounds=50"])
    print_tuned(decentral.tune(e, trials=1, workers=1), "decentral tune --set 'target={\n}'")
    planned = [run.experiment for run in study.load("results/small-tune/other-seeds-rounds.toml").runs]
    assert [one.algorithm for one in planned] == [e.algorithm] * 5
    assert [group.label for group in groups([Run.read(decentral.run(planned[0]).folder)])] == ["NIDS"]


@pytest.mark.core
def test_untuned_runs_do_not_inherit_tuned_steps(config: Path) -> None:
    e = decentral.load(config, ["algorithm.name=nids", "rounds=50"])
    (tuning,) = decentral.tune(e, trials=1, workers=1)
    tuning.study.set_user_attr("0", tuning.done()[0] | {"set": {"algorithm.step_size": 0.1}})  # as if it were found
    print_tuned([tuning], "decentral tune")
    planned = [run.experiment for run in study.load("results/small-tune/other-seeds-rounds.toml").runs]
    steps = {(one.name, one.algorithm["step_size"]) for one in planned}
    assert steps == {("nids-tuned", 0.1), ("nids", "auto")}


@pytest.mark.parametrize(("values", "said"), [("0.1,0.3", True), ("0.3,50.0", False)])
def test_a_best_value_at_the_end_of_its_range_gets_a_note(
    config: Path, command: Command, values: str, said: bool
) -> None:
    found = command("tune", config, "--trials", 8, "--workers", 1, "--vary", f"algorithm.step_size={values}")
    assert "step_size 0.3" in found.out and ("algorithm.step_size = 0.3 is at the end" in found.out) == said


def test_a_tuned_study_keeps_the_winners_of_another_version(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    study = {"problem": "quadratic", "algorithm": "nids", "graph": "ring:4", "rounds": 50, "target": {"gap": 1e-4}}
    study["study"] = {"seeds": 1}
    decentral.run_study(study, trials=2, workers=1, quiet=True)
    (file,) = Path("results").glob("*/study-tuned-*.toml")
    file.write_text("# the former winners\n")
    for _ in range(2):  # The second time, the file is this version's own.
        decentral.run_study(study, trials=2, workers=1, quiet=True, resume=True)
    assert [kept.read_text() for kept in Path("results").rglob(".outdated/*/*/*.toml")] == ["# the former winners\n"]
