"""Faults in a user's task are named, and the remedies work."""

import warnings

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, one_hot

import decentral
from decentral.cli.printing import Printer
from decentral.torch import Task
from tests.all_cases import covering

METHOD = {"name": "lt-admm-cc-inner", "step_size": 0.01, "delay": True, "compressor": "eden:2"}


def partly_labeled(site):
    x = torch.randn(400, 8, generator=torch.Generator().manual_seed(site))
    has_label = torch.arange(400) % 3 == 0 if site == 2 else torch.ones(400, dtype=torch.bool)
    return torch.utils.data.TensorDataset(x, x.argmax(1), has_label.float())


def zero_by_zero(model, batch):
    return (cross_entropy(model(batch[0]), batch[1], reduction="none") * batch[2]).sum() / batch[2].sum()


def root_of_zero(model, batch):
    """The loss is finite, and its gradient is not."""
    return (cross_entropy(model(batch[0]), batch[1], reduction="none") * batch[2]).sum().sqrt()


def run(loss, method=METHOD, weight=None, **keys):
    torch.manual_seed(0)
    task = Task(nn.Sequential(nn.Linear(8, 100), nn.Linear(100, 8)), partly_labeled, loss=loss, weight=weight)
    method = {"estimator": {"batch": 8}} | method
    return decentral.run(
        {"task": task, "algorithm": method, "graph": "ring:4", "rounds": 200} | keys, try_remedies=False
    )


@pytest.mark.parametrize(
    ("loss", "method"),
    covering(
        [zero_by_zero, root_of_zero],
        [
            METHOD,
            METHOD | {"parts": 4},
            {"name": "all-reduce", "step_size": 0.01},
            {"name": "lt-admm-cc", "step_size": 0.01, "local_steps": 3, "estimator": {"name": "svrg", "batch": 8}},
            {"name": "d-psgd", "step_size": 1.0, "estimator": {"name": "adamw", "batch": 8, "steps": 3}},
        ],
    ),
)
def test_a_batch_with_nan_is_named(loss, method):
    outcome = run(loss, method)
    assert outcome.status == "failed" and not outcome.advice
    assert "a batch of agent 2, also at the initial model" in outcome.why and "Task(weight=" in outcome.why


@pytest.mark.mpi
def test_all_ranks_name_the_batch():
    assert "a batch of agent 2" in run(zero_by_zero).why


def test_the_weight_skips_such_a_batch():
    outcome = run(zero_by_zero, weight=lambda batch: batch[2].sum())
    assert outcome.status == "finished" and outcome.row["loss"] < 0.5


@pytest.mark.filterwarnings("ignore::decentral.errors.RunWarning")
def test_a_step_that_is_too_long_is_still_blamed():
    outcome = run(lambda model, batch: model(batch[0]).pow(4).mean(), {"name": "d-psgd", "step_size": 1e3})
    assert outcome.status == "diverged" and "step_size" in outcome.advice


class Quantizer(nn.Module):
    """Its codebook is a buffer that follows a moving average, or a parameter. The buffer `seen` is harmless."""

    def __init__(self, is_trained):
        super().__init__()
        self.encoder = nn.Linear(12, 4)
        self.decoder = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 12))
        self.register_buffer("seen", torch.zeros(3))
        self.is_trained = is_trained
        if is_trained:
            self.codebook = nn.Parameter(torch.randn(16, 4))
        else:
            self.register_buffer("codebook", torch.zeros(16, 4))

    def forward(self, x):
        z = self.encoder(x)
        if self.training and not self.codebook.any():
            self.codebook.copy_(z[:16].detach())
        nearest = torch.cdist(z, self.codebook).argmin(1)
        codes = self.codebook[nearest]
        if self.training:
            self.seen.copy_(x[0, :3])
        if self.training and not self.is_trained:
            self.codebook += one_hot(nearest, 16).float().T @ (z.detach() - codes) / len(x)
        return mse_loss(self.decoder(z + (codes - z).detach()), x) + 0.25 * mse_loss(z, codes)


def train_quantizer(is_trained):
    torch.manual_seed(0)
    x = torch.randn(8, 12)[torch.randint(8, (2000,))] + 0.1 * torch.randn(2000, 12)
    model = Quantizer(is_trained)
    job = {"task": Task(model, list(x), loss=Quantizer.__call__), "algorithm": METHOD, "graph": "ring:4", "rounds": 200}
    with warnings.catch_warnings(action="ignore"):
        outcome = decentral.run(job | {"schedule": {"cosine": "100%"}}, try_remedies=False)
    said = [text for text in outcome.record["warnings"] if "buffers" in text]
    return said, [outcome.load_into(model, agent=agent).eval()(x).item() for agent in (None, 0)]


def test_a_codebook_is_named_and_both_remedies_work():
    [warning], (averaged, of_one_agent) = train_quantizer(is_trained=False)
    assert 'buffers "codebook"' in warning and "nn.Parameter" in warning and "--agent 0" in warning
    assert of_one_agent < averaged / 2
    said, (as_parameter, _) = train_quantizer(is_trained=True)
    assert not said and as_parameter < averaged / 2


def test_the_progress_line_gives_the_round_of_an_older_test_loss(monkeypatch, capsys):
    monkeypatch.setattr("decentral.cli.printing.LINE_SECONDS", -1)
    printer = Printer(quiet=False)
    printer.count(0, 100)
    printer.training({"round": 36, "train_loss": 1.5, "train_loss_worst": 2.0})
    printer.progress(37, {"round": 0, "test_loss": 4.25})
    assert "train_loss 1.5 (worst 2), test_loss 4.25 at round 0" in capsys.readouterr().out
