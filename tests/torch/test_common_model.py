"""What `join` gains from exchange="mean", and from a delay of several steps."""

from functools import partial
from unittest import mock

import pytest

import decentral
from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors
from tests.torch.models import RANK, batch, duals, joined, nn, row, seeded, torch, train

pytestmark = pytest.mark.mpi
MEAN = {"parts": 8, "exchange": "mean", "graph": "complete"}


def mean_of_ranks(model):
    ranks = Ranks.start()
    return torch.from_numpy(ranks.sum(row(model).numpy()) / ranks.size)


@pytest.mark.core
@pytest.mark.parametrize("delay", [0, 3])
def test_the_stale_model_is_free_and_no_export_changes_the_training(delay, shared):
    ends = []
    for evaluates in False, True:
        model = seeded()
        start = row(model)
        optimizer, peers = joined(model, delay=delay, **MEAN)
        train(model, optimizer, 13)
        if evaluates:
            with mock.patch.object(tensors, "total", side_effect=AssertionError):
                sent = peers.metrics()["bytes_sent"]
                common = row(peers.average(stale=True))
                peers.save(shared, optimizer)
                peers.resume(shared, optimizer)
                with peers.averaged(stale=True):
                    assert torch.equal(row(model), common)
                assert peers.metrics()["bytes_sent"] == sent
                peers.average()
            assert (common - mean_of_ranks(model)).norm() < 0.8 * (start - mean_of_ranks(model)).norm()
        train(model, optimizer, 20, 13)
        ends.append(row(model))
        peers.close()
    assert torch.equal(*ends)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD])
def test_an_export_has_the_last_steps_for_the_bytes_of_a_cycle(kind):
    """Some units and one input are dead, as in most real models."""
    model = seeded(lambda: nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 64)))
    model[0].bias.data[::9] = -99
    optimizer, peers = joined(model, kind, 0.001, **MEAN | {"parts": 3, "delay": 2})

    def loss(step):
        return (model(batch(step, (32, 64), 0).roll(RANK) * (torch.arange(64) > 0)) - 5).square().mean()

    train(model, optimizer, 8, loss=loss)
    sent = [peers.metrics()["bytes_sent"]]
    train(model, optimizer, 11, 8, loss=loss)
    sent.append(peers.metrics()["bytes_sent"])
    mean, stale = mean_of_ranks(model), row(peers.average(stale=True))
    with mock.patch.object(tensors, "total", side_effect=AssertionError):
        exported = row(peers.average())
        sent.append(peers.metrics()["bytes_sent"])
        peers.close()
    assert torch.equal(row(model), exported)
    assert exported.dist(mean) < 0.55 * stale.dist(mean)
    assert 0.5 < (sent[2] - sent[1]) / (sent[1] - sent[0]) < 1.2


@pytest.mark.parametrize(
    ("exchange", "is_masked", "decay"), [("mean", True, 0.1), ("neighbors", True, 0.1), ("mean", False, 0)]
)
def test_old_rows_of_an_embedding_end_as_in_plain_training(exchange, is_masked, decay, shared):
    """A hook masks their gradients, or the script writes them back. Each new row is trained by one rank, after a resume."""
    model = seeded(lambda: nn.Embedding(20, 100))
    start = model.weight.detach().clone()
    if is_masked:
        model.weight.register_hook(lambda gradient: gradient * (torch.arange(20) >= 17)[:, None])
    kind = partial(torch.optim.AdamW, weight_decay=decay)
    optimizer, peers = joined(model, kind, **MEAN | {"parts": 2, "delay": 2, "exchange": exchange})
    expected = start[:17].clone()
    for step in range(16):
        words = [15, 16]
        if step == 4:
            peers.save(shared, optimizer)
            peers.resume(shared, optimizer)
        if step >= 4:
            words.append(17 + RANK % 3)
        train(model, optimizer, 1, loss=lambda _, words=words: model(torch.tensor(words)).sum())
        expected *= 1 - 0.01 * decay
        if not is_masked:
            model.weight.data[:17] = expected
    assert (model.weight[17] - start[17]).mean() < -0.01
    peers.close()
    rounding = 2e-7 * (exchange == "neighbors")
    torch.testing.assert_close(model.weight[:17], expected, rtol=rounding, atol=0)


def test_each_copy_of_many_tensors_has_targets_of_one_type():
    """On CUDA, older versions of PyTorch write all targets in the type of the first."""
    model = nn.ParameterList([torch.ones(8, dtype=torch.bfloat16), torch.ones(8)])
    optimizer, peers = joined(model, **MEAN | {"parts": 1})
    with mock.patch.object(torch, "_foreach_copy_", wraps=torch._foreach_copy_) as copy, peers:
        train(model, optimizer, 2, loss=lambda _: (RANK * model[0] * model[1]).sum())
        peers.close(average=False)
    assert {len({t.dtype for t in call.args[0]}) for call in copy.call_args_list} == {1}


@pytest.mark.parametrize("steps", [0, 5])
def test_weights_that_the_script_has_changed_are_averaged(steps):
    model = seeded()
    optimizer, peers = joined(model, **MEAN)
    with peers:
        train(model, optimizer, steps)
        model[2].load_state_dict({"bias": torch.full((3,), 7.0)}, strict=False)
        assert peers.average()[2].bias.tolist() == [7, 7, 7]
        model[0].weight.data.fill_(RANK)
        torch.testing.assert_close(row(peers.average())[:1024], mean_of_ranks(model)[:1024], rtol=0, atol=1e-6)


@pytest.mark.parametrize("keys", [{"parts": 4}, {"delay": 2}, {"exchange": "neighbors"}], ids=str)
def test_a_state_continues_from_the_mean_model_with_other_keys(keys, shared):
    model = seeded()
    optimizer, peers = joined(model, **MEAN)
    with peers:
        train(model, optimizer, 11)
        peers.save(shared, optimizer, done=11)
        peers.close(average=False)
    expected = mean_of_ranks(model)
    model = seeded(seed=1)
    optimizer, peers = joined(model, **MEAN | keys)
    with peers:
        assert peers.resume(shared, optimizer) == 11
        torch.testing.assert_close(row(model), expected, rtol=0, atol=1e-6)
        assert not any(dual.any() for dual in duals(peers).values())


def test_a_small_head_has_fewer_parts_until_the_rest_is_thawed():
    model = seeded()
    model[0].requires_grad_(False)
    optimizer, peers = joined(model, delay=5, **MEAN)
    with peers:
        train(model, optimizer, 3)
        assert len(peers._training.engine.parts) == 4
        model[0].requires_grad_(True)
        train(model, optimizer, 10 * peers.ranks)
        assert len(peers._training.engine.parts) == 8


@pytest.mark.parametrize("exchange", ["neighbors", "mean"])
def test_a_rank_may_be_ahead_of_the_others_by_the_delay(exchange):
    """No status message, count or sketch is awaited earlier than its exchange. Otherwise the barrier would hang."""
    model = seeded()
    optimizer, peers = joined(model, **MEAN | {"delay": 3, "exchange": exchange, "timeout": 20})
    with peers:
        for step in range(9):
            if step == 3 + 3 * (RANK == 0):
                Ranks.start().comm.Barrier()
            optimizer.zero_grad()
            model(batch(step)).sum().backward()
            peers.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        assert peers.steps == 9


def test_noisy_steps_are_no_drift_and_a_load_on_one_rank_is(capfd):
    model = seeded(lambda: nn.Linear(40, 40))
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    with decentral.torch.join(model, optimizer, parts=6, exchange="mean") as peers:

        def loss(step):
            return (model(batch(step, (2, 40)) - RANK) - batch(step + 999, (2, 40)) + RANK).square().mean()

        train(model, optimizer, 140, loss=loss)
        assert peers.metrics()["disagreement"] > 0.3
        assert "drifted" not in capfd.readouterr().err
        optimizer.param_groups[0]["lr"] = 0
        train(model, optimizer, 100, loss=loss)
        model.weight.data += RANK
        train(model, optimizer, 8, loss=loss)
    assert RANK or "drifted" in capfd.readouterr().err


def test_the_padding_between_small_tensors_stays_zero_in_the_common_model():
    """Eden spreads its error over the padding too, and what remained there would be sent again in every exchange."""
    model = seeded(lambda: nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 3)))
    optimizer, peers = joined(model, **MEAN | {"parts": 1})
    with peers:
        train(model, optimizer, 4)
        (bucket,) = peers._training.engine._buckets()
        assert bucket.width > len(row(model))
        assert bucket.replicas.count_nonzero() == len(row(model))


def test_an_export_stays_within_the_bounds_that_all_ranks_keep():
    model = seeded(lambda: nn.ParameterList([0.25 + torch.rand(1024) / 32]))
    optimizer, peers = joined(model, **MEAN | {"parts": 2, "delay": 2})
    for step in range(6):
        train(model, optimizer, step + 1, step, loss=lambda step: model[0] @ (batch(step, (1024,)) - RANK))
        model[0].data.clamp_(8 / 32, 9 / 32)
    copy = peers.average()
    peers.close()
    for exported in model, copy:
        assert exported[0].min() >= 8 / 32 and exported[0].max() <= 9 / 32
