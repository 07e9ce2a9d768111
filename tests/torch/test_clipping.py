"""`Peers.clip_grad_norm_` against clipping after an all-reduce."""

import math

import pytest

from decentral.errors import ConfigError, DivergedError
from decentral.neighborhood.ranks import Ranks
from tests.torch.models import RANK, RANKS, joined, nn, row, seeded, torch

pytestmark = pytest.mark.mpi
MEAN = {"algorithm": "lt-admm-cc", "parts": 2, "exchange": "mean", "graph": "complete"}
WAITING = [{}, {"on_loss": "continue"}, {"algorithm": "primal-dual"}]


def begin(model, optimizer=torch.optim.SGD, lr=0.1, **keys):
    return joined(model, optimizer, lr, **{"algorithm": "pairs"} | keys)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("pattern", ["constant", "column", "noise"])
def test_the_norm_is_that_of_the_mean_gradient(pattern, dtype):
    """Three layers have the same gradient, one of them transposed on rank 1. A fourth has one on rank 0 only."""

    def gradient(rank):
        noise = torch.randn(1021, 256, generator=torch.Generator().manual_seed(rank))
        patterns = {"constant": torch.ones_like(noise), "column": noise * (torch.arange(256) == 7), "noise": noise}
        return (patterns[pattern] * (3 * rank - 1)).to(dtype)

    model = nn.ParameterList([torch.ones(1021, 256, dtype=dtype) for _ in range(4)])
    for p in model[: 3 if RANK else 4]:
        p.grad = gradient(RANK)
    if RANK == 1:
        model[0].grad = model[0].grad.T.contiguous().T
    common = sum(gradient(rank).double() for rank in range(RANKS)).norm()
    exact = math.hypot(common, common, common, gradient(0).double().norm()) / RANKS
    with begin(model)[1] as peers:
        norm = peers.clip_grad_norm_(model.parameters(), 2.0).item()
        assert peers.metrics()["bytes_sent"] > 4000
        peers.close(average=False)
    assert norm == pytest.approx(exact, rel=0.07)  # three standard errors
    assert Ranks.start().all_gather(norm) == [norm] * RANKS
    torch.testing.assert_close(model[0].grad, gradient(RANK) * (2 / norm))


@pytest.mark.parametrize(
    "keys",
    [{}, {"patience": 1e6}, {"algorithm": "lt-admm-cc", "parts": 2, "delay": True}, MEAN | {"delay": 2}],
    ids=["waiting", "patience", "parts", "mean"],
)
@pytest.mark.time_limit(300)
@pytest.mark.long
def test_a_rare_label_keeps_its_rate(keys):
    """The features say nothing, and 10 % of the labels are positive."""
    torch.manual_seed(0)
    features = 1 + 0.3 * torch.randn(400, RANKS, 4, 1200)
    labels = (torch.rand(400, RANKS, 4) < 0.1).float()

    def rate(how):
        model = seeded(lambda: nn.Linear(1200, 1))
        optimizer, peers = begin(model, lr=3e-3, **keys)
        clip = peers.clip_grad_norm_ if how == "sketch" else nn.utils.clip_grad_norm_
        ranks = slice(None) if how == "all-reduce" else RANK
        rates = []
        for x, y in zip(features[:, ranks], labels[:, ranks], strict=True):
            optimizer.zero_grad()
            predicted = model(x)[..., 0].sigmoid()
            nn.functional.binary_cross_entropy(predicted, y).backward()
            clip(model.parameters(), 1.0)
            optimizer.step()
            rates.append(peers.mean(predicted.mean().item()))  # This also keeps a rank from finishing alone.
        peers.close()
        return sum(rates[100:]) / 300

    wanted = rate("all-reduce")
    assert rate("sketch") == pytest.approx(wanted, rel=0.2)
    assert rate("own norm") < 0.5 * wanted


RELAYING = [{"algorithm": "lt-admm-cc", "parts": 2, "delay": True}, MEAN | {"delay": 2}, {"patience": 1e6}]


def clipped_means(keys, gradients):
    """Return the norms of the mean of the ranks' gradients in each step, before and after clipping to 1."""
    model = nn.ParameterList([torch.ones(gradients.shape[1])])
    optimizer, peers = begin(model, lr=0.001, **keys)
    norms = []
    with peers:
        for gradient in gradients:
            model[0].grad = gradient.clone()
            assert peers.clip_grad_norm_(model.parameters(), 1.0).isfinite() or not gradients.isfinite().all()
            norms.append(peers.mean(torch.stack([gradient, model[0].grad])).norm(dim=1))
            optimizer.step()
    return torch.stack(norms).T


@pytest.mark.parametrize("keys", RELAYING, ids=str)
def test_spikes_of_all_ranks_are_cut_and_the_calm_steps_are_left_alone(keys):
    """They are small, huge, repeated and long. The last one stays."""
    direction = torch.full((600,), 600**-0.5)
    gradients = (0.5 + 0.3 * torch.randn(90, 600, generator=torch.Generator().manual_seed(RANK))) * direction
    for steps, factor in (3, 1e4), (5, -100), (20, 20), (slice(30, 36), 100), (slice(55, None), 30):
        gradients[steps] *= factor
    before, after = clipped_means(keys, gradients)
    assert torch.equal(after[before < 1], before[before < 1])
    assert after[before > 1].min() > 0.5 and after.max() < 2, after


@pytest.mark.parametrize("keys", RELAYING[:2], ids=str)
def test_a_long_gradient_that_one_rank_often_has_alone_counts_in_full(keys):
    gradients = torch.full((200, 600), 0.1 * 600**-0.5)
    if RANK == 1:
        gradients[19::20] *= 100
    _, after = clipped_means(keys, gradients)
    assert after[19] < 1.5 / RANKS and after[-1] == pytest.approx(1, rel=0.07)


@pytest.mark.parametrize("keys", RELAYING, ids=str)
def test_a_bad_gradient_is_dropped_where_only_one_rank_would_see_it(keys, capfd):
    gradients = torch.full((5, 600), 0.01)
    if RANK == 1:
        gradients[3, 7] = torch.nan
    before, after = clipped_means(keys, gradients)
    assert after[3] == pytest.approx(before[2] * (RANKS - 1) / RANKS)
    assert ("step 4: the gradient of rank 1 is not finite" in capfd.readouterr().err) == (RANK == 1)


@pytest.mark.parametrize(("keys", "skips"), [(RELAYING[0], True), (RELAYING[1], False), (RELAYING[2], False)], ids=str)
def test_a_training_without_finite_gradients_ends_and_keeps_its_save(keys, skips, shared):
    model = nn.ParameterList([torch.ones(600)])
    optimizer, peers = begin(model, **keys)
    norms = []

    def train(value, steps):
        for _ in range(steps):
            model[0].grad = torch.full((600,), value)
            norms.append(peers.clip_grad_norm_(model.parameters(), 1.0))
            if norms[-1].isfinite() or not skips:
                optimizer.step()

    with peers:
        train(1.0, 2)
        peers.save(shared, done=1)
        train(math.nan, 3)
        with pytest.raises(DivergedError, match="no rank has had a finite gradient in the last 3 steps"):
            peers.save(shared, done=2)
        with pytest.raises(DivergedError, match="in the last 32 steps"):
            train(math.nan, 60)
        assert norms[-1].isinf()
        assert peers.resume(shared) == 1


def test_a_rank_may_skip_a_step_alone_or_beside_one_that_has_finished():
    model = nn.ParameterList([torch.ones(600)])
    optimizer, peers = begin(model, **RELAYING[1], timeout=20)
    with peers:
        for step in range(8 if RANK else 4):
            model[0].grad = torch.full((600,), step * 600**-0.5)
            norm = peers.clip_grad_norm_(model.parameters(), 1.0)
            if (step, RANK) != (1, 0) and step != 6:
                optimizer.step()
    assert RANK == 0 or norm == pytest.approx(7, rel=1e-5)  # After a skipped step, the norm is the current one.


@pytest.mark.parametrize("keys", WAITING, ids=str)
def test_ranks_may_make_different_numbers_of_steps(keys):
    """Rank 0 waits so long that it leaves the team, and returns for the second epoch."""
    model = nn.ParameterList([torch.ones(1)])
    optimizer, peers = begin(model, allow_uneven=True, **keys)
    with peers:
        for _ in range(2):
            for step in range(50 if RANK else 5):
                model[0].grad = torch.tensor([1.0 + RANK])
                stepping = range(1 if step < 5 else 2, RANKS + 1)
                assert peers.clip_grad_norm_(model[0], 0.5).item() == pytest.approx(sum(stepping) / len(stepping))
                optimizer.step()
            assert peers.mean(RANK) == (RANKS - 1) / 2


@pytest.mark.core
def test_with_patience_a_rank_that_is_elsewhere_is_not_awaited():
    model = nn.ParameterList([torch.ones(1)])
    with begin(model, patience=1.5)[1] as peers:
        model[0].grad = torch.tensor([3.0])
        if RANK == 0:
            assert peers.clip_grad_norm_(model.parameters(), 1.0) == 3
        Ranks.start().all_gather(None)


@pytest.mark.parametrize("keys", [*WAITING, {"algorithm": "lt-admm-cc", "parts": 2}, MEAN], ids=str)
@pytest.mark.parametrize("clips", [False, True])
def test_a_rank_that_overflows_alone_still_exchanges(keys, clips):
    """The loop has a blocking call of its own. A fused optimizer, whose step is never left out, is the reference."""
    ends = []
    for fused in (False, True):
        model = seeded()
        optimizer, peers = begin(model, lambda ps, lr, fused=fused: torch.optim.AdamW(ps, lr, fused=fused), **keys)
        scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
        for step in range(6):
            optimizer.zero_grad()
            factor = math.inf if RANK == 1 and step in (0, 3) else 1
            scaler.scale(factor * (model(torch.ones(4)) - RANK).square().sum()).backward()
            if clips:
                scaler.unscale_(optimizer)
                assert peers.clip_grad_norm_(model.parameters(), 1.0).isinf() == (step in (0, 3))
            scaler.step(optimizer)
            scaler.update()
            assert peers.steps == step + 1
            Ranks.start().all_gather(None)
        peers.close()
        ends.append(row(model))
    assert ends[0].dist(ends[1]) < 0.01 * ends[0].dist(row(seeded()))


def test_other_norms_are_refused():
    model = seeded()
    with begin(model)[1] as peers, pytest.raises(ConfigError, match=r"norm_type = inf.*compress"):
        peers.clip_grad_norm_(model.parameters(), 1.0, math.inf)


@pytest.mark.parametrize(("limit", "keys"), [(math.inf, {}), (1.0, {"wait": True})])
def test_a_script_that_waits_for_the_norm_skips_the_spike_itself(limit, keys):
    model = nn.ParameterList([torch.ones(600)])
    optimizer, peers = begin(model, **RELAYING[1])
    with peers:
        for size in 1.0, 2.0, 3.0, 1e4, 4.0, 5.0, 6.0, 7.0:
            own = size * RANKS * (RANK == 1)
            model[0].grad = own * torch.eye(1, 600)[0]
            norm = peers.clip_grad_norm_(model.parameters(), limit, **keys).item()
            assert (norm, model[0].grad[0].item()) == pytest.approx((size, own * min(1, limit / size)), rel=1e-5)
            if norm < 100:
                optimizer.step()


def test_one_rank_may_measure_the_norm_alone():
    model = nn.ParameterList([torch.ones(600)])
    optimizer, peers = begin(model, **RELAYING[1], timeout=20)
    with peers:
        for step in range(8):
            model[0].grad = torch.eye(1, 600)[0]
            if RANK == 0 and step % 3 == 1:
                assert peers.clip_grad_norm_(model.parameters(), math.inf) == 1
            optimizer.step()


def test_waiting_is_refused_with_patience():
    model = seeded()
    with begin(model, patience=1.5)[1] as peers, pytest.raises(ConfigError, match="wait = True"):
        peers.clip_grad_norm_(model.parameters(), 1.0, wait=True)


@pytest.mark.parametrize("fused", [False, True])
def test_a_scaler_sees_the_overflows_of_gradients_that_are_clipped_before_unscaling(fused):
    model = nn.ParameterList([torch.ones(600)])
    optimizer, peers = begin(model, lambda ps, lr: torch.optim.AdamW(ps, lr, fused=fused), **RELAYING[1])
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    with peers:
        for factor in math.inf, 1, math.inf, 1:
            optimizer.zero_grad()
            scaler.scale(factor * model[0].sum()).backward()
            peers.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
    assert scaler.get_scale() == 16 and model[0].isfinite().all()
