"""Advice after a failed run. The tests take the remedy from the output, and follow it."""

import html
import json
import re
import shlex
import shutil
import signal
from pathlib import Path

import pytest

import decentral
from decentral.algorithms import NIDS
from decentral.autotune import prices
from decentral.errors import RunWarning
from decentral.experiment import load
from decentral.preparation import cache
from decentral.runner import Reason, Silent
from decentral.runner.judging import advice, findings
from decentral.runner.judging.advice import COSTLY_SECONDS
from decentral.runner.outcome import Ending
from decentral.storage import formats, wrong_start
from decentral.storage.run_record import RunRecord
from tests.support.settling import settled

CONFIG = """
rounds = 600
target = { grad_norm_sq_worst = 1e-6 }
record.every = 5
graph = "ring:6"
data = { name = "synthetic", features = 40, samples = 30 }
algorithm = "lt-admm-cc"
"""
NETWORK = "target= rounds=30 problem=torch problem.model=mlp problem.params.hidden=[8,8] graph=ring:3"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(advice, "COSTLY_SECONDS", COSTLY_SECONDS)
    Path("run.toml").write_text(CONFIG)


def advised(e, outcome, final_losses):
    """Return the advice that a finished run would have got with these losses."""
    outcome.record["final_losses"] = final_losses
    settings, _ = settled(e, formulas=True)
    ending = Ending(Reason.FINISHED, outcome.rounds)
    findings.enter(findings.Result(settings, outcome.run_record, ending, True, outcome.trace))
    return advice.untried(e, outcome)


def remedy_in(text):
    (options,) = re.findall(r"(?:A trial|Untested remedy|Loosen).*? (--set [^<\n\",;]*)", text)
    return shlex.split(options)[1::2]


@pytest.mark.parametrize(
    "settings, finding, keys",
    [
        ("published=true algorithm.compressor=rand-k:8", "diverged. A trial", ["compressor"]),
        ("algorithm=lead algorithm.compressor=absolute", "did not learn", ["compressor"]),
        ("algorithm.dual_step=5 algorithm.step_size=0.05 network.loss=0.2", "diverged. A trial", ["dual_step"]),
        ("algorithm=extra algorithm.mixing_step=50 algorithm.step_size=99", "diverged", ["step_size", "mixing_step"]),
        ("algorithm=nids algorithm.step_size=1e-7", "did not learn (with the given step sizes). A", ["step_size"]),
        ("algorithm=d2 graph=torus:16", "A trial reached the target", ["weights"]),
        ("dtype=float32 target.grad_norm_sq_worst=1e-22", "as float32 allows", ["dtype"]),
    ],
)
def test_the_remedy_changes_only_the_cause_and_reaches_the_target(command, settings, finding, keys):
    printed = command("run", "run.toml", *(f"--set={setting}" for setting in settings.split())).out
    remedy = remedy_in(printed)
    assert finding in printed
    assert [re.search(r"(\w+)=", setting)[1] for setting in remedy] == keys
    assert len(list(Path("results").iterdir())) == 1  # trials leave nothing behind
    assert decentral.run(load("run.toml", settings.split() + remedy)).status == "target"


def test_a_network_learns_with_the_remedy_of_the_python_api(monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setattr(advice, "LEAST_SECONDS", 5.0)  # Dropping the needless change takes two searches.
    settings = [*NETWORK.split(), "algorithm=d-psgd", "algorithm.step_size=0.5", "algorithm.mixing_step=9"]
    with pytest.warns(RunWarning, match="A trial .* --set algorithm.mixing_step=1.0"):
        failed = decentral.run(load("run.toml", settings))
    assert failed.remedy == remedy_in(failed.advice) == ["algorithm.mixing_step=1.0"]
    outcome = decentral.run(load("run.toml", settings + failed.remedy))
    assert outcome.row["loss"] < outcome.trace["loss"][0] / 2
    alone = decentral.run(load("run.toml", [*settings, "algorithm.mixing_step=1e-9"]))
    assert outcome.x.var(axis=0).sum() < 0.3 * alone.x.var(axis=0).sum()


def test_without_trials_all_suspects_are_changed_and_the_remedy_is_marked():
    settings = ["algorithm=lead", "algorithm.compressor=top-k:2", "algorithm.mixing_step=1", "algorithm.step_size=0.5"]
    failed = decentral.run(load("run.toml", settings), try_remedies=False)
    assert "Untested" in failed.advice and "because" not in failed.advice
    assert decentral.run(load("run.toml", settings)).advice == failed.advice  # from the folder
    assert decentral.run(load("run.toml", settings + failed.remedy)).status == "target"


@pytest.mark.parametrize("settings", ["algorithm=d-psgd", "algorithm=nids target=", "algorithm=extra rounds=120"])
def test_an_error_floor_convergence_and_too_few_rounds_are_no_failures(settings):
    outcome = decentral.run(load("run.toml", settings.split()))
    assert outcome.status == "finished"
    if outcome.record["exact"] and outcome.record["target"]:
        assert outcome.remedy == ["rounds=auto"]
    else:
        assert (outcome.advice, outcome.remedy) == ("", [])


@pytest.mark.core
def test_a_trial_that_runs_out_of_work_proves_nothing(monkeypatch):
    monkeypatch.setattr(advice, "LEAST_SECONDS", 0.0)
    outcome = decentral.run(load("run.toml", ["algorithm=extra", "algorithm.step_size=99"]))
    assert outcome.advice.endswith("Untested remedy: --set algorithm.step_size=auto")


def rounds_of_trials(monkeypatch, settings):
    """Return the rounds that NIDS makes after a run that does not learn, in trials and in their searches."""
    calls = []
    one_round = NIDS.round
    monkeypatch.setattr(NIDS, "round", lambda *arguments: calls.append(1) or one_round(*arguments))
    outcome = decentral.run(load("run.toml", ["algorithm=nids", "algorithm.step_size=1e-12", "target=", *settings]))
    assert outcome.record["cause"] == "not_learned"
    return len(calls) - outcome.rounds


@pytest.mark.parametrize(("rounds", "least_seconds"), [(30, 0.02), (300, 0.02), (3000, 0.0)])
def test_the_trials_take_at_most_the_least_seconds_or_the_work_of_the_run(monkeypatch, rounds, least_seconds):
    """A round costs 1e-4 counted seconds here, and nothing else costs anything."""
    monkeypatch.setattr(advice, "LEAST_SECONDS", least_seconds)
    monkeypatch.setattr(prices, "SET_UP", 0.0)
    monkeypatch.setattr(cache, "_last", cache.Cache())  # It would spare the trials their search.
    for name in ("on_problem", "on_surrogate", "of_run"):
        monkeypatch.setattr(prices, name, lambda *_: prices.Prices(round=1e-4, gradient=1e-12))
    allowed = max(rounds, least_seconds / 1e-4)
    assert 0.9 * allowed < rounds_of_trials(monkeypatch, [f"rounds={rounds}"]) <= allowed + 1


def test_a_costly_run_gets_no_trials(monkeypatch):
    monkeypatch.setattr(prices, "of_run", lambda *_: prices.Prices(round=1.0, gradient=0.0))
    assert rounds_of_trials(monkeypatch, ["rounds=21"]) == 0


class Undisturbed(Silent):
    def start(self, record, first, rounds): ...


def test_an_interrupt_during_a_trial_stops_the_program_and_keeps_the_result(monkeypatch):
    monkeypatch.setattr(Silent, "start", lambda *_: signal.raise_signal(signal.SIGINT))
    experiment = load("run.toml", ["algorithm=extra", "algorithm.step_size=99"])
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    try:
        with pytest.raises(KeyboardInterrupt):
            decentral.run(experiment, watch=Undisturbed())
    finally:
        signal.signal(signal.SIGINT, previous)
    stored = decentral.run(experiment)
    assert stored.again and stored.remedy == ["algorithm.step_size=auto"]


def views(command, study):
    """What the commands show of a study."""
    folder = f"results/{study}"
    yield command("study", f"{study}.toml", "--workers", 1, "--resume").out
    yield Path(folder, "study.csv").read_text()
    yield command("compare", folder).out
    yield command("compare", folder, "--latex").out
    yield html.unescape(Path(command("report", folder).out.strip()).read_text())


@pytest.mark.usefixtures("blank_figures")
def test_study_compare_and_report_show_the_remedy(command):
    vary = '[study.vary]\nalgorithm.compressor = ["rand-k:8"]\n'
    Path("grid.toml").write_text(f"published = true\n{CONFIG}{vary}")
    texts = list(views(command, "grid"))
    (file,) = Path("results/grid").glob("*/run.json")
    (remedy,) = json.loads(file.read_text())["advice"]["set"]
    for text in texts:
        assert re.search(rf"A trial reached the target in \d+ rounds with {remedy}", " ".join(text.split()))
    cured = decentral.run(load("run.toml", ["published=true", "algorithm.compressor=rand-k:8", remedy]))
    assert cured.status == "target" and not cured.record["variant"]


@pytest.fixture
def spoiled():
    """A study of one network, as release 0.3.0 stored it. Its run advises a smaller step size."""
    pytest.importorskip("torch")
    shutil.copytree(Path(__file__).with_name("wrong_start"), ".", dirs_exist_ok=True)
    return next(Path("results/old").glob("*/config.toml"))


@pytest.mark.usefixtures("blank_figures")
def test_a_result_of_the_wrong_start_says_so_until_it_is_run_again(command, spoiled):
    returned = command("run", spoiled, "--resume")
    for text in (returned.out + returned.err, *views(command, "old")):
        words = " ".join(text.split())
        assert "0.3.0 initialized this method wrongly" in words and "smaller step" not in words
    assert "wrongly" not in command("run", spoiled, "--force").err + command("compare", "results/old").out


def test_a_tuning_that_began_with_the_wrong_start_says_so(command, spoiled, monkeypatch):
    pytest.importorskip("optuna")
    tune = ("tune", spoiled, "--set=algorithm.step_size=0.1", "--for=loss", "--trials=1", "--workers=1")
    with monkeypatch.context() as patch:
        patch.setattr(formats, "__version__", "0.3.0")
        command(*tune)
    assert "not valid, because decentral 0.3.0 initialized" in command(*tune).err


@pytest.mark.parametrize(
    "settings, warning",
    [
        ("algorithm=d-psgd algorithm.mixing_step=50", "mixing_step 50 is not below the stability limit 1.5 "),
        ("algorithm=extra algorithm.mixing_step=50", "mixing_step 50 is not below the stability limit 2 "),
        ("published=true algorithm.compressor=rand-k:16", "ω = 1.5. Use a compressor with ω below 1"),
    ],
)
def test_a_warning_names_a_limit_that_the_setting_exceeds(settings, warning):
    found, *_ = decentral.setup(load("run.toml", settings.split()), formulas=True).warnings
    assert warning in found


SORTED = (
    "target= rounds=20 record.every=20 graph=ring:5 problem=torch problem.model=mlp problem.params.hidden=[24] "
    "data=digits data.test=0.2 data.split=sorted algorithm=lt-admm-cc-inner algorithm.compressor=eden:2 "
    "algorithm.step_size=0.01 algorithm.local_steps=8 algorithm.warm_up=2 algorithm.estimator=sgd algorithm.estimator.batch=8"
).split()


def test_agents_far_worse_than_their_mean_get_a_remedy_that_works():
    pytest.importorskip("torch", reason="PyTorch is not installed")
    with pytest.warns(RunWarning, match="far worse than their mean model.*A trial lowered"):
        apart = decentral.run(load("run.toml", SORTED))
    assert apart.remedy == ["algorithm.local_steps=1", "rounds=160", "algorithm.warm_up=16"]
    cured = decentral.run(load("run.toml", [*SORTED, *apart.remedy]))
    assert not cured.advice
    assert cured.record["final_losses"]["worst"] < apart.record["final_losses"]["mean_model"]


@pytest.mark.parametrize(
    "method, agents, remedy",
    [
        ("d-psgd", 0.9, ["algorithm.step_size=0.1", "rounds=90", "schedule.milestones=[60]"]),
        ("d-psgd", 0.6, None),
        ("scafflix", 0.9, None),
    ],
)
def test_drift_is_reported_if_it_is_large_and_unwanted(method, agents, remedy):
    settings = f"target= rounds=30 algorithm={method} algorithm.step_size=0.3 schedule.milestones=[20]"
    e = load("run.toml", [*settings.split(), 'record.metrics=["loss"]'])
    outcome = decentral.run(e)
    found = advised(e, outcome, {"mean_model": 0.5, "agents": agents, "worst": agents})
    assert (found and found.set) == remedy


@pytest.mark.parametrize(
    "given, used, noticed", [({}, {}, True), ({}, {"mixing_step": 0.0}, True), ({"mixing_step": 0.0}, {}, False)]
)
def test_a_result_without_the_mixing_that_its_configuration_implies_is_marked(given, used, noticed):
    config = {"algorithm": {"name": "lt-admm-cc-inner", **given}}
    assert bool(wrong_start.notice(config, RunRecord(begun_by="0.4.0", parameters=used))) == noticed


@pytest.mark.parametrize(("agents", "is_drift"), [(3.3, True), (2.6, False)])
def test_drift_is_the_first_suspect_of_a_run_that_did_not_learn(agents, is_drift):
    e = load("run.toml", ["target=", "rounds=30", "algorithm.step_size=1e-9", 'record.metrics=["loss"]'])
    outcome = decentral.run(e, try_remedies=False, watch=Silent())
    found = advised(e, outcome, {"mean_model": 2.55, "agents": agents, "worst": agents})
    assert found.text.startswith("did not learn") and ("far worse" in found.text) == is_drift
    assert (found.set == ["algorithm.local_steps=1", "rounds=150"]) == is_drift
