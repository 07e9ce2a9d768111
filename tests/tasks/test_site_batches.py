"""A batch size for each site: the samples, the optimum and the modelled time."""

from collections import Counter

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral import cli
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.runner import Silent
from decentral.torch import Task
from tests.all_cases import long

SIZES = [400, 45, 130]
BATCHES = [3, 32, 10]


def site(number):
    """The sites have very different minimizers."""
    generator = torch.Generator().manual_seed(number)
    x = torch.randn(SIZES[number], 2, generator=generator, dtype=torch.float64) * (1 + number / 2)
    noise = torch.randn(len(x), generator=generator, dtype=torch.float64)
    y = x @ torch.tensor([[2.0, 0], [-2, 1], [0, -3]][number], dtype=torch.float64) + number + noise / 2
    return torch.utils.data.TensorDataset(x, y, torch.full((len(x),), number), torch.arange(len(x)))


def loss(model, batch):
    return (model(batch[0])[:, 0] - batch[1]).square().mean() / 2


def make():
    return Task(nn.Linear(2, 1).double(), site, loss=loss)


def configured(estimator, method="d-psgd", task=None, step_size=0.02, **keys):
    table = {"problem": {"task": task or f"{__file__}:make"}, "graph": "path:3", "record": {"metrics": []}}
    if "epochs" not in keys:
        table["rounds"] = 12
    return decentral.parse(
        table | {"algorithm": {"name": method, "step_size": step_size, "estimator": estimator}} | keys
    )


def pooled_minimizer(weighting):
    model = nn.Linear(2, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.2)
    shares = np.array(SIZES if weighting == "samples" else [1, 1, 1])
    batches = [site(number)[:] for number in range(3)]
    for _ in range(200):
        optimizer.zero_grad()
        sum(share * loss(model, batch) for share, batch in zip(shares / shares.sum(), batches, strict=True)).backward()
        optimizer.step()
    return torch.cat([model.weight[0], model.bias]).detach().numpy()


@pytest.mark.parametrize(
    ("method", "estimator", "weighting", "step_size"),
    [
        long("all-reduce", {"batch": BATCHES}, "samples", 0.05),
        ("all-reduce", {"batch": 12, "proportional": True}, "equal", 0.05),
        ("lt-admm-cc-inner", {"batch": BATCHES}, "equal", 0.05),
        ("exact-diffusion", {"batch": BATCHES, "replacement": False}, "samples", 0.03),
        ("exact-diffusion", {"name": "svrg", "batch": BATCHES, "every": 100}, "equal", 0.03),
        long("exact-diffusion", {"name": "l-svrg", "batch": 12, "proportional": True}, "samples", 0.03),
        ("exact-diffusion", {"name": "momentum", "batch": BATCHES, "steps": 1, "step_size": 0.005}, "equal", 1.0),
    ],
    ids=str,
)
def test_the_optimum_is_that_of_a_pooled_loop(method, estimator, weighting, step_size):
    """Weighting the sites by their batches would move it by more than 1."""
    keys = {"data": {"weighting": weighting}, "rounds": 300, "schedule": {"cosine": "100%"}}
    outcome = decentral.run(configured(estimator, method, step_size=step_size, **keys), try_remedies=False)
    assert np.abs(outcome.x.mean(axis=0) - pooled_minimizer(weighting)).max() < 0.1


class Started(Silent):
    has_started = False

    def start(self, record, first, rounds):
        self.has_started = True


def uses_in(estimator, **keys):
    """Run, and return the outcome and how often each site has used each of its samples."""
    uses = [Counter() for _ in SIZES]
    watch = Started()

    def counting_loss(model, batch):
        if model.training and watch.has_started:
            uses[batch[2][0]].update(batch[3].tolist())
        return loss(model, batch)

    task = Task(nn.Linear(2, 1).double(), site, loss=counting_loss)
    return decentral.run(configured(estimator, task=task, **keys), watch=watch, try_remedies=False), uses


@pytest.mark.core
def test_an_epoch_says_what_it_covers_and_its_advice_covers_all():
    outcome, uses = uses_in({"batch": 8}, epochs=1)
    [warning] = [text for text in outcome.record["warnings"] if "epoch" in text]
    assert f"covers {len(uses[0]) / 400:.0%} of the 400 samples of agent 0" in warning
    assert warning.endswith("algorithm.estimator.proportional = true")

    outcome, uses = uses_in({"batch": 8, "proportional": True}, epochs=1)
    assert list(map(len, uses)) == SIZES and max(max(used.values()) for used in uses) == 2
    assert not any("epoch" in text for text in outcome.record["warnings"])
    assert [holding.batch for holding in outcome.run_record.holdings] == [17, 2, 5]


def test_the_list_goes_by_ids_after_an_agent_is_lost():
    _, uses = uses_in({"batch": BATCHES}, faults=[{"round": 5, "agents": [0]}], rounds=7)
    assert [used.total() for used in uses] == [5 * 3, 12 * 32, 12 * 10]


@pytest.mark.mpi
@pytest.mark.parametrize("estimator", [{"batch": BATCHES}, {"name": "svrg", "batch": 9, "proportional": True}], ids=str)
def test_ranks_and_a_resume_keep_the_bits(estimator, tmp_path):
    alone = decentral.run(configured(estimator, out=str(tmp_path / "alone")), ranks=Ranks())
    decentral.run(configured(estimator, rounds=5))
    outcome = decentral.run(configured(estimator), resume=True)
    if outcome.record:
        np.testing.assert_array_equal(outcome.x, alone.x)


def test_the_clock_a_replay_and_show_charge_each_site_its_batch(tmp_path, capsys):
    clock = {"t_g": 0.5, "speed": [0.05, 1, 1], "bandwidth": 1e15}
    outcome = decentral.run(configured({"batch": BATCHES}, time=clock))
    assert outcome.row["modelled_seconds"] == pytest.approx(12 * 3 * 0.5 / 0.05)
    assert outcome.run_record.cost.samples_per_round == 15

    plain = decentral.run(configured({"batch": 8, "proportional": True}, record={"metrics": ["loss"]}))
    table = decentral.results(plain, network="1000Gbit,0ms", t_g=0.5)
    assert table["modelled"].max() == pytest.approx(12 * 17 * 0.5)

    capsys.readouterr()
    assert cli.main(["show", str(plain.folder / "config.toml"), "--network", "1000Gbit,0ms", "--t-g", "0.5"]) == 0
    shown = capsys.readouterr().out
    assert "batches    17, 2, 5" in shown and "8.5 s" in shown


@pytest.mark.core
@pytest.mark.parametrize(
    ("estimator", "keys", "message"),
    [
        ({"batch": [4, 4]}, {}, "has 2 entries: give one for each of the 3 agents"),
        ({"batch": [4, 0, 4]}, {}, "give an integer for each agent, at least 1"),
        ({"batch": []}, {}, "give an integer for each agent"),
        ({"batch": [4, 1.5, 4]}, {}, "give an integer or a list of integers"),
        ({"batch": BATCHES, "proportional": True}, {}, "leave one out"),
        ({"name": "sgd", "batch": BATCHES}, {"problem": "logistic", "data": "iris"}, "only a task takes"),
    ],
)
def test_wrong_batches_are_refused(estimator, keys, message):
    with pytest.raises(ConfigError, match=message):
        decentral.run(configured(estimator, **keys))


@pytest.mark.parametrize(
    ("method", "clip_norm", "batch", "warns"),
    [
        ("lt-admm-cc-inner", 1, BATCHES, True),
        ("diloco", 0, BATCHES, True),
        ("lt-admm-cc-inner", 0, BATCHES, False),
        ("diloco", 1, [4, 4, 4], False),
    ],
)
def test_a_run_warns_if_a_smaller_batch_counts_less(method, clip_norm, batch, warns, recwarn):
    problem = {"task": f"{__file__}:make", "clip_norm": clip_norm}
    decentral.run(
        configured({"batch": batch}, method, problem=problem, rounds=1, data={"weighting": "equal"}), try_remedies=False
    )
    assert any("moves the optimum" in str(warning.message) for warning in recwarn) == warns
