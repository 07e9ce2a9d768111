"""What `close` leaves after edits on some ranks and after unequal numbers of steps, and what it says."""

from contextlib import nullcontext
from copy import deepcopy

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from tests.all_cases import covering
from tests.torch.models import RANK, RANKS, joined, nn, row, seeded, spread, torch, train

pytestmark = pytest.mark.mpi
METHODS = {
    "pairs": {"algorithm": "pairs"},
    "overlap": {"algorithm": "primal-dual", "overlap": True},
    "mean": {"algorithm": "lt-admm-cc-inner", "compressor": "eden:2", "exchange": "mean", "parts": 6, "delay": 2},
}


@pytest.fixture(params=METHODS)
def begun(request):
    model = seeded()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with decentral.torch.join(model, optimizer, timeout=30, **METHODS[request.param]) as peers:
        yield model, optimizer, peers


def warnings(capfd):
    return [line for line in capfd.readouterr().err.splitlines() if "warning" in line]


def prune(model, best):
    model[0].weight.data.mul_(model[0].weight.abs() > 0.2)


def edit_a_bias(model, best):
    model[2].bias.data += 1


@pytest.mark.parametrize("edit", [lambda model, best: model.load_state_dict(best), prune, edit_a_bias])
def test_a_rank_that_has_changed_its_weights_alone_keeps_them(begun, edit, capfd):
    model, optimizer, peers = begun
    train(model, optimizer, 2)
    best = deepcopy(peers.average().state_dict())
    train(model, optimizer, 6, begin=2)
    if RANK == 0:
        edit(model, best)
    own = Ranks.start().all_gather(row(model).numpy())
    peers.close()
    assert row(model).numpy() == pytest.approx(sum(own[1:]) / (RANKS - 1) if RANK else own[0], abs=1e-6)
    assert ["after the last step on rank 0 only" in line for line in warnings(capfd)] == [True] * (RANK == 0)


@pytest.mark.parametrize("habit", ["nothing", "clamping", "an EMA", "pruning on all", "a swap", "averaged"])
def test_harmless_scripts_get_the_mean_without_a_word(begun, habit, capfd):
    model, optimizer, peers = begun
    for step in range(6):
        train(model, optimizer, step + 1, begin=step)
        if habit == "clamping" and RANK == 0:  # The bound may be reached on one rank only.
            model[2].bias.data.clamp_(max=-1 - step / 100)
        if habit == "an EMA":
            model.state_dict()
    if habit == "pruning on all":
        prune(model, None)
    if habit == "a swap" and RANK == 0:
        own = {name: p.detach().clone() for name, p in model.named_parameters()}
        model.load_state_dict(seeded(seed=1).state_dict())
        model.load_state_dict(own)
    if habit == "averaged":
        with peers.averaged():
            model.state_dict()
    peers.close()
    assert spread(model) < 1e-12
    assert not warnings(capfd)


def test_close_says_that_a_rank_has_exported_its_own_model(begun, capfd):
    model, optimizer, peers = begun
    train(model, optimizer, 3)
    if RANK == 1:
        model[2].state_dict()
    peers.close()
    assert ["rank 1 called state_dict() after the last" in line for line in warnings(capfd)] == [True] * (RANK == 0)


@pytest.mark.parametrize(("steps", "is_stale"), [(3, True), (19, True), (20, False)])
def test_stale_weights_do_not_count(steps, is_stale, capfd):
    model = seeded()
    optimizer, peers = joined(model)
    train(model, optimizer, 30 if RANK else steps)
    own = row(model).numpy()
    peers.close(allow_uneven=True)
    counted = Ranks.start().all_gather(own)[is_stale:]
    assert row(model).numpy() == pytest.approx(sum(counted) / len(counted), abs=1e-6)
    assert not warnings(capfd)


def in_averaged(peers):
    with peers.averaged():
        pass


def at_the_end_of_a_block(peers):
    with peers:
        pass


ENDINGS = [decentral.torch.Peers.close, decentral.torch.Peers.average, in_averaged, at_the_end_of_a_block]


OTHER_CALLS = [lambda peers: peers.mean(0), lambda peers: peers.state_dict(), lambda peers: peers.close(average=False)]


@pytest.mark.parametrize(("begun", "call"), covering(METHODS, ENDINGS + OTHER_CALLS), indirect=["begun"])
def test_a_rank_that_stops_is_refused_in_any_call_and_the_training_stays_open(begun, call, shared):
    model, optimizer, peers = begun
    with pytest.raises(ConfigError, match=r"rank 0 has waited .* after 5 of its own.*allow_uneven=True"):
        train(model, optimizer, 500 if RANK else 5)
        call(peers)
    assert peers.steps < 60
    peers.save(shared, optimizer, done=1)
    assert peers.resume(shared, optimizer) == 1
    train(model, optimizer, 50 if RANK else 0)
    peers.close(allow_uneven=True)
    assert spread(model) < 1e-12


def pull_toward_own_optimum(steps, keys, clips=False):
    """Return the mean weight. Without rank 0, the others would end at least 0.5 higher."""
    model = nn.ParameterList([torch.zeros(512)])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with decentral.torch.join(model, optimizer, timeout=30, **keys) as peers:
        try:
            for _ in range(steps):
                optimizer.zero_grad()
                (model[0] - RANK).square().sum().div(2).backward()
                if clips:
                    nn.utils.clip_grad_norm_(model.parameters(), 1e9)
                optimizer.step()
            peers.close()
        finally:
            peers.close(average=False)
    return row(model).numpy()


@pytest.mark.parametrize("keys", [{}, {"graph": "ring"}, {"algorithm": "pairs"}, {"algorithm": "primal-dual"}], ids=str)
def test_a_rank_with_fewer_batches_is_remembered_or_refused(keys, capfd):
    weights = pull_toward_own_optimum(200 if RANK else 160, keys)
    assert weights == pytest.approx((RANKS - 1) / 2, abs=0.05)
    assert not warnings(capfd)
    with pytest.raises(ConfigError, match="after 160 of its own"):
        pull_toward_own_optimum(201 if RANK else 160, keys)


def train_epochs(epochs, steps, optimizers=1, **keys):
    """Rank 0 makes `steps[0]` steps in each epoch, and the others `steps[1]`. Return the model and its open training."""
    model = nn.ParameterList([torch.zeros(256) for _ in range(optimizers)])
    stepping = [torch.optim.SGD([p], 0.1) for p in model]
    peers = decentral.torch.join(model, stepping[0], timeout=30, **keys)
    for _ in range(epochs):
        for _ in range(steps[RANK > 0]):
            for p, optimizer in zip(model, stepping, strict=True):
                p.grad = p.detach() - RANK
                optimizer.step()
        peers.mean(0)
    return model, peers


@pytest.mark.parametrize(("own", "allowed", "optimizers"), [(40, 32, 1), (160, 40, 1), (160, 40, 2)])
def test_a_rank_may_wait_for_a_quarter_of_its_steps_and_at_least_32(own, allowed, optimizers):
    train_epochs(1, (own, own + allowed), optimizers)[1].close(allow_uneven=True)
    with pytest.raises(ConfigError, match=f"has waited .* after {own} of its own"):  # The news takes a few steps.
        train_epochs(1, (own, own + allowed + RANKS + 4), optimizers)


@pytest.mark.parametrize(
    ("epochs", "steps", "is_refused"),
    [
        (1, (4, 12), False),
        (1, (4, 13), True),
        (1, (40, 50), False),
        (1, (40, 51), True),
        (3, (16, 28), False),
        (3, (15, 27), True),
        (30, (4, 10), False),
    ],
)
def test_close_refuses_a_long_last_gap_once_the_mean_is_in_place(epochs, steps, is_refused):
    model, peers = train_epochs(epochs, steps)
    said = f"rank 0 has missed the last {steps[1] - steps[0]} steps of the others, after {epochs * steps[0]} of its own"
    with pytest.raises(ConfigError, match=said) if is_refused else nullcontext():
        peers.close()
    assert spread(model) < 1e-12 and row(model).mean() > 0.1
    peers.close()


def test_a_resumed_training_remembers_the_gaps(shared):
    train_epochs(3, (15, 27))[1].save(shared)
    _, peers = train_epochs(0, ())
    peers.resume(shared)
    with pytest.raises(ConfigError, match="after 45 of its own"):
        peers.close(average=False)


def test_ranks_that_wait_for_the_norm_in_each_step_are_refused_too():
    with pytest.raises(ConfigError, match="after 5 of its own"):
        pull_toward_own_optimum(60 if RANK else 5, {"algorithm": "pairs"}, clips=True)


@pytest.mark.parametrize(("steps", "said"), [(10, ""), (25, "has forgotten some of its"), (60, "would forget its")])
def test_ranks_that_may_continue_alone_say_when_they_leave_one_out(steps, said, capfd):
    pull_toward_own_optimum(steps if RANK else 5, {"algorithm": "pairs", "on_loss": "continue"})
    lines = [line for line in warnings(capfd) if "allow_uneven" in line]
    assert [said in line for line in lines] == [True] * (bool(said) and RANK == 0)


@pytest.mark.parametrize("end", ENDINGS)
def test_join_may_allow_uneven_ranks(end, capfd):
    model = seeded()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with decentral.torch.join(model, optimizer, exchange="mean", allow_uneven=True) as peers:
        train(model, optimizer, 55 if RANK else 5)
        end(peers)
    assert peers.steps == 55 and spread(model) < 1e-12
    assert not warnings(capfd)


def test_a_parameter_of_the_optimizer_outside_the_model_is_refused():
    model, second, offset = seeded(), nn.Linear(2, 2), nn.Parameter(torch.zeros(7))
    optimizer = torch.optim.SGD([*model.parameters(), *second.parameters()], 0.01)
    with decentral.torch.join(model, optimizer), decentral.torch.join(second, optimizer):
        train(model, optimizer, 1)
        optimizer.add_param_group({"params": [offset]})
        with pytest.raises(ConfigError, match=r"not in the joined model, of shape \(7,\).*separate optimizer"):
            train(model, optimizer, 1)
