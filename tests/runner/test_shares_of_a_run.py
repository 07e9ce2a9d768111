"""Schedules in shares of the run, and the lines that say what applies."""

import numpy as np
import pytest

import decentral
from decentral.algorithms.schedule import Schedule
from decentral.cli.preview import preview
from decentral.cli.printing import Printer
from decentral.errors import ConfigError
from decentral.runner.running import recipe
from tests.runner.histories import JOBS, edited, run, write_job

TRAINER = {"warm_up": "10%", "linear": "100%", "final": 0}
JOB = edited(JOBS["convex"][0], {"rounds": 20, "schedule": TRAINER})


@pytest.fixture(autouse=True)
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_job()


@pytest.mark.parametrize("total", [2, 7, 100, 333])
def test_the_factors_are_those_of_transformers_without_its_first_step_of_zero(total):
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    transformers = pytest.importorskip("transformers", reason="Transformers is not installed")
    warm_up = -(-total // 10)
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    [theirs] = transformers.get_linear_schedule_with_warmup(optimizer, warm_up, total).lr_lambdas
    ours = Schedule(**TRAINER).in_rounds(total)
    expected = [theirs(k + 1) for k in range(warm_up)] + [theirs(k) for k in range(warm_up, total)]
    assert [ours.at(k) for k in range(total)] == pytest.approx(expected, abs=1e-15)
    [theirs] = transformers.get_cosine_schedule_with_warmup(optimizer, 0, total).lr_lambdas
    ours = Schedule(cosine="100%", final=0).in_rounds(total)
    assert [ours.at(k) for k in range(total)] == pytest.approx([theirs(k) for k in range(total)], abs=1e-15)


def test_shares_of_epochs_give_the_iterates_of_their_rounds():
    shares = {"warm_up": "10%", "cosine": "90%", "milestones": ["50%", 3]}
    outcome, _ = run(edited(JOB, {"rounds": None, "epochs": 12, "schedule": shares}))
    in_rounds, _ = run(edited(JOB, {"rounds": 30, "schedule": {"warm_up": 3, "cosine": 27, "milestones": [15, 3]}}))
    assert outcome.rounds == 30
    np.testing.assert_array_equal(outcome.x, in_rounds.x)


def test_after_a_loss_of_agents_the_decay_lasts_to_the_new_end():
    outcome, _ = run(JOB | {"faults": [{"round": 5, "agents": [2]}]})
    assert outcome.rounds == outcome.record["schedule"]["linear"] == 25


def test_an_extension_needs_accept_changes():
    run(JOB)
    longer = edited(JOB, {"rounds": 40})
    accepted, observer = run(longer, resume=True, accept_changes=True)
    assert observer.first == 20 and accepted.record["changes"][0]["what"] == ["rounds"]

    run(edited(JOB, {"schedule": {"warm_up": 2, "linear": 20, "final": 0}}), out="rounds")
    in_rounds = edited(longer, {"schedule": {"warm_up": 4, "linear": 40, "final": 0}})
    np.testing.assert_array_equal(run(in_rounds, out="rounds", resume=True, accept_changes=True)[0].x, accepted.x)

    run(JOB, out="resumed")
    resumed, observer = run(longer, out="resumed", resume=True)
    assert observer.first == 0 and "--accept-changes" in " ".join(observer.said)
    np.testing.assert_array_equal(resumed.x, run(longer, out="empty")[0].x)


@pytest.mark.core
@pytest.mark.parametrize(
    ("schedule", "message"),
    [
        ({"warm_up": "10"}, 'schedule.warm_up = "10": give a number of rounds, at least 0, or a share'),
        ({"warm_up": 0.1}, 'schedule.warm_up = 0.1: give an integer or a share of the run such as "10%"'),
        ({"milestones": [0.5]}, "a list in which each entry is an integer or a share"),
        ({"linear": "-5%"}, 'schedule.linear = "-5%"'),
        ({"milestones": ["0%"]}, r'schedule.milestones = \["0%"\]'),
        ({"linear": 5, "cosine": "50%"}, "leave one out"),
        ({"linear": "0%", "final": 0}, "needs schedule.cosine or schedule.linear"),
    ],
)
def test_a_bad_length_is_refused(schedule, message):
    with pytest.raises(ConfigError, match=message):
        decentral.parse(JOB | {"schedule": schedule})


@pytest.mark.core
def test_the_description_and_the_progress_say_what_applies(monkeypatch, capsys):
    pytest.importorskip("torch", reason="PyTorch is not installed")
    edits = {"rounds": None, "epochs": 10, "schedule": TRAINER, "algorithm.step_size": 0.02}
    edits["record"] = {"best": "test_margin", "early_stopping": 9, "every": 3}
    experiment = decentral.parse(edited(JOBS["task"][0], edits))
    monkeypatch.setattr("decentral.cli.printing.LINE_SECONDS", -1)
    outcome = decentral.run(experiment, watch=Printer(False, experiment), try_remedies=False)
    printed = capsys.readouterr().out
    for text in preview(experiment), printed:
        assert "warm-up for 2 rounds, linear decay to the factor 0 at round 20" in text
        assert "9 rows of the trace without a better test_margin: 27 rounds, 13.5 epochs" in text
        described = text.replace("algorithm.warm_up=0, algorithm.cosine=0", "")  # The list of all defaults has these.
        assert "cosine" not in described and "warm_up" not in described
    line = printed.splitlines()[-1]
    assert line.startswith("round 20 of 20, epoch 10.00, ")
    assert f"step size {0.02 / 18:.3g}," in line and f"test_margin {outcome.row['test_margin']:.4g}," in line


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ({"name": "d-psgd", "step_size": 0.4, "decay": 1.0}, 0.4 * 0.5 / 4),
        ({"name": "all-reduce", "step_size": 0.4, "warm_up": 8}, 0.4 * 0.5 / 2),
        ({"name": "d-psgd", "estimator": {"name": "adamw", "step_size": 0.4, "warm_up": 8}}, 0.4 / 2),
    ],
)
def test_the_step_size_includes_the_keys_of_the_method(method, expected):
    outcome, _ = run(edited(JOB, {"algorithm": method, "schedule": {"milestones": [2], "factor": 0.5}}))
    assert recipe.step_size(outcome.run_record, 3) == pytest.approx(expected)
