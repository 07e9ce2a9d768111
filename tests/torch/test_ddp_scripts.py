"""Lines of a DDP script that stay as they are under `join`, against a plain loop on the pooled batches."""

import math

import pytest

import decentral
from decentral.errors import ConfigError, TransportError
from decentral.neighborhood.ranks import Ranks
from decentral.torch.loop.core import stock_clipping
from tests.torch.models import RANK, RANKS, joined, nn, row, seeded, spread, torch, train

pytestmark = pytest.mark.mpi
clip_grad_norm_ = nn.utils.clip_grad_norm_  # A script may import it before join.
METHODS = {
    "pairs": {"algorithm": "pairs"},
    "elastic pairs": {"algorithm": "pairs", "on_loss": "continue"},
    "primal-dual": {"algorithm": "primal-dual"},
    "parts": {"algorithm": "lt-admm-cc-inner", "compressor": "eden:4", "parts": 2, "delay": True},
    "mean": {"algorithm": "lt-admm-cc-inner", "compressor": "eden:2", "exchange": "mean", "parts": 2, "delay": 2},
    "lead": {"algorithm": "lead"},
    "host": {"agent": "host"},
}


@pytest.fixture(params=METHODS)
def keys(request):
    return METHODS[request.param]


def of_all_ranks(value):
    return Ranks.start().all_gather(value)


def vector(lr=0.1):
    model = nn.ParameterList([torch.zeros(512)])
    return model, torch.optim.SGD(model.parameters(), lr)


def quadratic(model, rank):
    """The ranks differ in their optima and their curvatures."""
    return (1 + rank / RANKS) * (model[0] - rank - torch.linspace(0, 1, 512)).square().sum() / 2


def pooled(model):
    return sum(quadratic(model, rank) for rank in range(RANKS)) / RANKS


def descend(model, optimizer, steps, loss=lambda model: quadratic(model, RANK), before_step=lambda step: None):
    for step in range(steps):
        optimizer.zero_grad()
        loss(model).backward()
        before_step(step)
        optimizer.step()
    return row(model)


# --- closing ---


def test_the_end_of_the_block_gives_all_ranks_the_mean_model(keys):
    model, optimizer = vector()
    with decentral.torch.join(model, optimizer, **keys):
        own = descend(model, optimizer, 6)
    assert of_all_ranks(row(model).tolist()) == [row(model).tolist()] * RANKS
    mean = sum(of_all_ranks(own.numpy())) / RANKS
    if "exchange" in keys:
        # This mean is compressed without a bias. It lags pooled training by what the exchanges have kept as a residual.
        assert row(model).mean().item() == pytest.approx(mean.mean(), rel=0.01)
        return
    assert row(model).numpy() == pytest.approx(mean, abs=1e-5)
    assert row(model).mean().item() == pytest.approx(descend(*vector(), 6, pooled).mean().item(), rel=0.07)


def test_a_common_model_makes_up_for_its_residual():
    model, optimizer = vector()
    with decentral.torch.join(model, optimizer, **METHODS["mean"]):
        descend(model, optimizer, 40)
    assert row(model).mean().item() == pytest.approx(descend(*vector(), 40, pooled).mean().item(), rel=0.01)


@pytest.mark.parametrize("method", ["pairs", "mean", "lead"])
@pytest.mark.parametrize("extra_steps", [0, 10, 60])
def test_a_rank_that_stops_early_counts_as_in_an_average(method, extra_steps):
    ends = []
    for closes in True, False:
        model, optimizer = vector()
        with decentral.torch.join(model, optimizer, timeout=20, allow_uneven=True, **METHODS[method]) as peers:
            descend(model, optimizer, 6 + extra_steps * (RANK > 0))
            result = model if closes else peers.average()
        ends.append(row(result))
    assert torch.equal(*ends)


@pytest.mark.parametrize("ending", ["average=False", "exception", "diverged"])
def test_otherwise_each_rank_keeps_its_model(ending, capfd):
    model, optimizer = vector()
    peers = decentral.torch.join(model, optimizer, algorithm="primal-dual", delay=True)
    own = descend(model, optimizer, 3)
    if ending == "exception":
        with pytest.raises(KeyError), peers:
            raise KeyError
    if ending == "diverged":
        if RANK == 1:
            model[0].data[0] = math.nan
        peers.close()
        assert ("rank 1 has NaN or infinite weights" in capfd.readouterr().err) == (RANK == 0)
    with peers:
        peers.close(average=False)
    assert torch.equal(row(model)[1:], own[1:]) and not spread(model) < 0.1


def test_the_ranks_must_agree_on_the_average():
    with joined(seeded())[1] as peers, pytest.raises(TransportError, match=r"rank 1 called peers.close\(average=False"):
        peers.close(average=RANK != 1)


# --- clipping ---


def test_pytorchs_clipping_keeps_a_label_that_one_rank_has(keys):
    """Clipping by each rank's own norm would leave the label less than half of its probability."""
    labels = torch.zeros(RANKS, 10).long()
    labels[-1, 1:] = 1

    def probability(y, is_joined):
        model = seeded(lambda: nn.Linear(256, 2))
        optimizer = torch.optim.SGD(model.parameters(), 0.002)
        peers = is_joined and decentral.torch.join(model, optimizer, **keys)
        x = torch.ones(len(y), 256) + 1e-4 * RANK
        for _ in range(120):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        if peers:
            peers.close()
        return model(torch.ones(256)).softmax(0)[1].item()

    assert probability(labels[RANK], True) == pytest.approx(probability(labels.flatten(), False), abs=0.05)


def test_it_is_the_clipping_of_peers(keys):
    results = []
    for is_stock in True, False:
        model, optimizer = vector()
        with decentral.torch.join(model, optimizer, **keys) as peers:
            clip = clip_grad_norm_ if is_stock else peers.clip_grad_norm_
            for _ in range(5):
                model[0].grad = model[0].data - RANK - 1
                norm = clip(model.parameters(), max_norm=2.0)
                optimizer.step()
            results.append((norm.item(), row(model).tolist()))
    assert results[0] == results[1]


def test_one_rank_may_log_its_norm_and_clip_other_tensors():
    model, optimizer = vector()
    other = nn.Parameter(torch.zeros(1))
    other.grad = torch.tensor([3.0])
    with decentral.torch.join(model, optimizer, timeout=20):
        quadratic(model, RANK).backward()
        own = model[0].grad.norm()
        if RANK == 0:
            assert clip_grad_norm_(model.parameters(), math.inf) == own
            assert clip_grad_norm_(other, 1.0) == 3 and other.grad.item() == pytest.approx(1)
        optimizer.step()
    model[0].grad = torch.eye(1, 512)[0] * RANK
    assert clip_grad_norm_(model.parameters(), 9.0) == RANK  # The training is closed.


def test_an_overflow_of_one_rank_can_be_an_error_on_all():
    model, optimizer = vector()
    with decentral.torch.join(model, optimizer), pytest.raises(RuntimeError, match="non-finite"):
        model[0].grad = torch.full((512,), math.inf if RANK else 1.0)
        clip_grad_norm_(model.parameters(), 1.0, error_if_nonfinite=True)


OTHER_CLIPPING = {
    "clip_grad_value_": nn.utils.clip_grad_value_,
    "norm_type=inf": lambda parameters, limit: clip_grad_norm_(parameters, limit, math.inf),
    "clip_grads_with_norm_": lambda parameters, limit: nn.utils.clip_grads_with_norm_(
        parameters,
        limit,
        nn.utils.get_total_norm([p.grad for p in parameters], math.inf).norm(),  # as Accelerate
    ),
}


@pytest.mark.parametrize("name", OTHER_CLIPPING)
def test_other_clipping_is_refused_if_it_changes_a_gradient(name, capfd):
    clip = OTHER_CLIPPING[name]
    reason = "cannot check" if name == "clip_grads_with_norm_" else "clips each rank's own gradient"
    model, optimizer = vector()
    with decentral.torch.join(model, optimizer) as peers:
        model[0].grad = torch.full((512,), -2.0)
        clip(list(model), 2.5)
        peers.steps = stock_clipping.FIRST_STEPS - 1
        with pytest.raises(ConfigError, match=f"{name}.* {reason}"):
            clip(list(model), 1.5)
        peers.steps = stock_clipping.FIRST_STEPS * stock_clipping.CHECK_EVERY
        clip(list(model), 1.0)
    assert (reason in capfd.readouterr().err) == (RANK == 0)


def test_a_mean_of_norms_is_refused_for_its_true_reason():
    model, optimizer = vector()
    with decentral.torch.join(model, optimizer) as peers:
        model[0].grad = torch.full((512,), 2.0**RANK)
        norm = peers.mean(nn.utils.get_total_norm([model[0].grad]))
        with pytest.raises(ConfigError, match="such as a mean of the ranks' norms. join cannot check") as refusal:
            nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, norm)
    assert "rare labels" not in str(refusal.value)


def test_on_one_host_any_clipping_sees_the_mean():
    model, optimizer = vector()
    with decentral.torch.join(model, optimizer, agent="host"):
        found = descend(model, optimizer, 4, before_step=lambda _: nn.utils.clip_grad_value_(model.parameters(), 1.5))
    plain, optimizer = vector()
    wanted = descend(plain, optimizer, 4, pooled, lambda _: nn.utils.clip_grad_value_(plain.parameters(), 1.5))
    torch.testing.assert_close(found, wanted, rtol=1e-5, atol=1e-6)


# --- learning rates ---


def test_one_rank_may_cut_its_learning_rate(keys):
    model, optimizer = vector(lr=0.5)

    def cut(step):
        if RANK == 0 and step == 5:
            optimizer.param_groups[0]["lr"] /= 10

    with decentral.torch.join(model, optimizer, **keys):
        own = descend(model, optimizer, 200, before_step=cut)
    assert optimizer.param_groups[0]["lr"] == (0.5 if RANK else 0.05)
    assert (own - descend(*vector(lr=0.5), 40, pooled)).abs().max() < 0.01


@pytest.mark.parametrize(("factor", "differs"), [(0.96, False), (0.94, True)])
def test_only_a_clear_difference_of_the_rates_counts(factor, differs, capfd):
    model, optimizer = vector(lr=torch.tensor(0.1 * (1 if RANK else factor)))
    with decentral.torch.join(model, optimizer, algorithm="primal-dual", timeout=20) as peers:
        descend(model, optimizer, 8 * RANKS)
        factors = list(peers._training.learning_rates.rates.factors.values())
    assert factors == pytest.approx([factor if RANK else 1] * differs)
    assert capfd.readouterr().err.count("learning rates differ") == (differs and RANK == 0)


def test_a_save_does_not_change_when_the_rates_are_agreed(shared):
    def end(saved_after):
        model, optimizer = vector(lr=0.1 if RANK else 0.01)
        with decentral.torch.join(model, optimizer, **METHODS["mean"]) as peers:
            descend(model, optimizer, saved_after)
            if saved_after:
                peers.save(shared / str(saved_after), optimizer)
                peers.resume(shared / str(saved_after), optimizer)
            return descend(model, optimizer, 8 * RANKS - saved_after).tolist()

    assert end(0) == end(1) == end(3) == end(7 * RANKS)


# --- no optimizer ---


def test_an_optimizer_that_join_was_not_given_is_refused():
    model = seeded()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with decentral.torch.join(model):
        for _ in range(2):
            with pytest.raises(ConfigError, match=r"SGD steps this model.*call join\(model, optimizer\)"):
                train(model, optimizer, 1)
    assert torch.equal(row(model), row(seeded()))
