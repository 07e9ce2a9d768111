"""Situations of real training scripts: ranks that stop early, several optimizers, swapped weights, and interrupted saves."""

from copy import deepcopy
from functools import partial

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError, DivergedError
from decentral.torch.loop.saving import storage
from tests.all_cases import covering
from tests.torch.models import RANK, RANKS, batch, duals, joined, nn, row, seeded, spread, torch, train

pytestmark = pytest.mark.mpi
SGD = partial(torch.optim.SGD, momentum=0.5)
LAST = RANKS - 1


METHODS = ["pairs", "primal-dual", "lead"]


@pytest.fixture(params=METHODS)
def join(request):
    return partial(joined, algorithm=request.param)


def scalar():
    return nn.ParameterList([torch.zeros(1)])


def pull(model, optimizer, steps):
    """The optimum of a rank is 10 times its number."""
    train(model, optimizer, steps, loss=lambda _: (model[0] - 10 * RANK).square().sum())


def warnings(capfd):
    return [line for line in capfd.readouterr().err.splitlines() if "warning" in line]


# --- saved states ---


def test_ranks_that_stop_a_step_apart_agree_on_done(shared, capfd):
    model = scalar()
    optimizer, peers = joined(model, SGD)
    with peers:
        peers.save(shared, optimizer, done=-1)
        assert peers.resume(shared, optimizer) == -1
        pull(model, optimizer, 5 + RANK)
        peers.save(shared, optimizer, done=5 + RANK)
        assert peers.resume(shared, optimizer) == 5 + LAST
    assert len(warnings(capfd)) == (RANK == 0)


@pytest.mark.parametrize("why", ["disk", "nan", "done"])
def test_a_save_that_fails_on_one_rank_keeps_the_last_state(shared, monkeypatch, why):
    def full(*_):
        raise OSError("No space left on device")

    model = scalar()
    optimizer, peers = joined(model, SGD)
    with peers:
        pull(model, optimizer, 2)
        peers.save(shared, optimizer, done=2)
        saved = row(model).clone()
        with monkeypatch.context() as patch, pytest.raises((ConfigError, DivergedError), match=f"rank {LAST}: "):
            if RANK == LAST and why == "disk":
                patch.setattr(torch, "save", full)
            model[0].data += torch.nan if RANK == LAST and why == "nan" else 1
            peers.save(shared, optimizer, done=2.5 if RANK == LAST and why == "done" else 2)
        assert peers.resume(shared, optimizer) == 2 and torch.equal(row(model), saved)
    assert len(list(shared.iterdir())) == RANKS


def test_files_of_two_interrupted_saves_do_not_make_a_state(shared):
    with joined(scalar())[1] as peers:
        if RANK > 0:
            storage.Saved(0, 7, RANKS).path(shared, RANK).touch()
        peers.mean(0)
        assert storage.Folder(shared, peers._training.ranks).unused(0, 7).path(shared, 0).name == f"0-7-0of{RANKS}.1.pt"
        with pytest.raises(ConfigError, match=f"no complete state: 0-7-0of{RANKS}.pt is missing"):
            peers.resume(shared)


def test_ranks_need_not_share_the_folder(tmp_path):
    with joined(scalar())[1] as peers:
        for done in 1, 2:
            peers.save(tmp_path, done=done)
        assert peers.resume(tmp_path) == 2 and len(list(tmp_path.iterdir())) == 1


@pytest.mark.parametrize("algorithm", ["pairs", "primal-dual"])
def test_a_delayed_exchange_that_state_dict_completes_is_applied_in_the_next_step(algorithm):
    ends = []
    for inspects in True, False:
        model = scalar()
        optimizer, peers = joined(model, SGD, lr=0.05, algorithm=algorithm, delay=True)
        with peers:
            for _ in range(6):
                pull(model, optimizer, 1)
                if inspects:
                    peers.state_dict()
            peers.close(average=False)
        ends.append(model[0].item())
    assert ends[0] == pytest.approx(ends[1], rel=1e-5)
    assert ends[0] > 1  # alone, rank 0 would stay at 0


class Stateful(nn.Linear):
    """It has extra state, a buffer that starts as None, and one that its first call registers."""

    def __init__(self):
        super().__init__(1, 1)
        self.total = 0.0
        self.register_buffer("scale", None)

    def forward(self, x):
        self.total += x.item()
        if self.scale is None:
            self.scale = x.max()
            self.register_buffer("count", torch.tensor(RANK))
        return super().forward(x / self.scale)

    def get_extra_state(self):
        return {"total": self.total}

    def set_extra_state(self, state):
        self.total = state["total"]


def test_the_whole_state_dict_is_saved_and_averaged(shared):
    for _ in "trained", "resumed":
        model = Stateful()
        optimizer, peers = joined(model, SGD)
        with peers:
            for step in range(peers.resume(shared, optimizer), 3):
                train(model, optimizer, 1, loss=lambda _, model=model: model(torch.tensor([1.0 + RANK])).sum())
                peers.save(shared, optimizer, done=step + 1)
            mean = peers.average()
            peers.close(average=False)
    assert (model.total, model.scale, model.count) == (3 + 3 * RANK, 1 + RANK, RANK)
    assert (mean.total, mean.scale, mean.count) == (3 + 1.5 * LAST, 1 + LAST / 2, 0)


# --- ranks that stop ---


@pytest.mark.parametrize(("join", "stopped"), covering(METHODS, [[0, 2], [1], [0]]), indirect=["join"], ids=str)
def test_the_others_reach_their_own_optimum_and_a_rank_can_return(join, stopped):
    training = [rank for rank in range(RANKS) if rank not in stopped]
    model = scalar()
    optimizer, peers = join(model, SGD, lr=0.05, allow_uneven=True)
    with peers:
        pull(model, optimizer, 10 if RANK in stopped else 150)
        left = model[0].item()
        mean = peers.average()[0].item()
        own = sum(dual.item() for dual in duals(peers).values()) if RANK in training else 0.0
        assert model[0].item() == left and peers.mean(own) == pytest.approx(0, abs=1e-4)
        assert mean == pytest.approx(10 * np.mean(training), abs=0.01) and peers.steps == 150
        assert RANK in stopped or left == pytest.approx(mean, abs=0.01)
        pull(model, optimizer, 150)
        peers.close(average=False)
    assert model[0].item() == pytest.approx(5 * LAST, abs=0.01)


def test_the_stale_weights_of_a_returning_rank_do_not_enter_the_mean(join):
    model = scalar()
    optimizer, peers = join(model, SGD, lr=0.05, allow_uneven=True)
    with peers:
        pull(model, optimizer, 50 if RANK else 2)
        mean_of_the_others = peers.mean(model[0].item() if RANK else 0.0) * RANKS / LAST
        optimizer.param_groups[0]["lr"] = 0.0
        pull(model, optimizer, 1)
        peers.close(average=False)
    assert mean_of_the_others > 5 * LAST
    assert model[0].item() == pytest.approx(mean_of_the_others, abs=1e-3)


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"delay": True},
        {"overlap": True},
        {"algorithm": "lead"},
        {"algorithm": "pairs"},
        {"algorithm": "pairs", "delay": True},
    ],
    ids=str,
)
def test_weights_that_a_waiting_rank_has_loaded_are_neither_changed_nor_sent(keys):
    ends = []
    for loaded in 1e6, -1e6:
        model = scalar()
        optimizer, peers = joined(model, SGD, **{"algorithm": "primal-dual"} | keys)
        with peers:
            pull(model, optimizer, 3 if RANK == 0 else 8)
            trained = model[0].item()
            if RANK == 0:
                model.load_state_dict({"0": torch.tensor([loaded])})
            peers.close(average=False)
        ends.append(model[0].item())
    if RANK == 0:
        assert ends == [1e6, -1e6]
        assert trained > 0  # alone, it would stay at 0
    else:
        assert ends[0] == ends[1] > 0


@pytest.mark.parametrize("algorithm", ["pairs", "primal-dual"])
def test_a_rank_whose_last_batch_is_missing_still_exchanges_once_an_epoch(algorithm):
    model = scalar()
    optimizer, peers = joined(model, torch.optim.SGD, lr=0.01, every=5, algorithm=algorithm)
    with peers:
        for _ in range(80):
            pull(model, optimizer, 4 if RANK == 0 else 5)
            peers.mean(0)
        pull(model, optimizer, 5)
        peers.close(average=False)
    assert model[0].item() == pytest.approx(5 * LAST, rel=0.2)


def test_a_gap_in_each_epoch_keeps_the_optimum_of_all_data():
    model = scalar()
    optimizer, peers = joined(model, SGD, lr=0.05)
    with peers:
        for _ in range(3):
            pull(model, optimizer, 70 if RANK == 0 else 100)
            mean = peers.average()[0].item()
        peers.close(average=False)
    assert [model[0].item(), mean] == pytest.approx([5 * LAST] * 2, abs=0.1)


def test_a_rank_may_stop_on_a_time_varying_graph():
    model = scalar()
    graph = "matchings"
    optimizer, peers = joined(model, torch.optim.SGD, lr=0.01, algorithm="d-psgd", graph=graph, allow_uneven=True)
    with peers:
        pull(model, optimizer, 400 if RANK else 3)
        assert peers.average()[0].item() == pytest.approx(5 * RANKS, abs=0.1)
        peers.close(average=False)
    # D-PSGD leaves each rank about one step nearer to its own optimum.
    assert RANK == 0 or model[0].item() == pytest.approx(5 * RANKS, abs=0.3)


# --- several optimizers ---


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("from_step", [0, 3])
def test_two_optimizers_in_any_order_are_one_with_two_groups(order, from_step):
    """The first iterations, in which the order is learned, have the learning rate 0."""
    ends = []
    for split in True, False:
        model = seeded()
        parts = [{"params": model[0].parameters()}, {"params": model[2].parameters()}]
        optimizers = [torch.optim.SGD([part], lr=0) for part in parts] if split else [torch.optim.SGD(parts, lr=0)]
        with decentral.torch.join(model, optimizers[0]) as peers:
            for step in range(16):
                model.zero_grad()
                (model(batch(step)) - RANK).square().mean().backward()
                for number in order if split else (0,):
                    for group in optimizers[number].param_groups:
                        group["lr"] = 0.003 * (step >= 8)
                    if number == 0 or step >= from_step:
                        optimizers[number].step()
            peers.close(average=False)
        assert peers.steps == 16
        ends.append(row(model))
    assert torch.equal(*ends)


def test_optimizers_that_share_a_parameter_have_a_dual_each():
    """The two losses differ in scale by 100. Each dual variable must come to cancel its own gradient, over all matchings."""
    model = nn.ParameterList([torch.zeros(64)])
    first, second = (torch.optim.Adam(model.parameters(), lr=0.02, betas=(0.9, 0.95)) for _ in range(2))
    noise = torch.Generator().manual_seed(RANK)
    with decentral.torch.join(model, first) as peers:
        for _ in range(250):
            for optimizer, scale, optimum in (first, 1, RANK), (second, 0.01, LAST - RANK):
                model[0].grad = 2 * scale * (model[0].detach() - optimum + torch.randn(64, generator=noise))
                optimizer.step()
        large, small = (dual.mean().item() for dual in duals(peers).values())
        peers.close(average=False)
    assert model[0].mean().item() == pytest.approx(LAST / 2, abs=0.1)
    assert large == pytest.approx(2 * RANK - LAST, abs=0.5) and 100 * small == pytest.approx(LAST - 2 * RANK, abs=0.5)


def test_a_new_optimizer_takes_over_the_dual_of_a_dropped_one():
    model = scalar()
    optimizer, peers = joined(model, torch.optim.SGD, lr=0.05)
    with peers:
        for _ in range(3):
            pull(model, optimizer, 30)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        before = model[0].item()
        pull(model, optimizer, 1)
        assert len(duals(peers)) == 1 and peers.optimizer is optimizer
        peers.close(average=False)
    assert model[0].item() == pytest.approx(before, abs=0.01)
    assert before == pytest.approx(5 * LAST, abs=0.01)


def test_a_gradient_that_two_parameters_share_is_corrected_once():
    ends = []
    for shared in True, False:
        model = nn.ParameterList([torch.zeros(3), torch.zeros(3)])
        optimizer, peers = joined(model)
        with peers:
            for _ in range(5):
                model[0].grad = (model[0] + model[1] - RANK).detach()
                model[1].grad = model[0].grad if shared else model[0].grad.clone()
                optimizer.step()
            peers.close(average=False)
        ends.append(row(model))
    assert torch.equal(*ends)


class ScheduleFree(torch.optim.Optimizer):
    """The parameter is 0.9 x + 0.1 z, where z makes the steps and x is the mean of all z so far."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        (p,) = self.param_groups[0]["params"]
        state = self.state[p]
        z, count = state.get("z", p.clone()), state.get("count", 0) + 1
        x = (p - 0.1 * z) / 0.9
        state["z"], state["count"] = z - self.defaults["lr"] * p.grad, count
        p.copy_(0.9 * x.lerp(state["z"], 1 / count) + 0.1 * state["z"])


def test_an_optimizers_copy_of_the_weights_is_mixed_and_resumed(shared):
    ends = []
    for _ in "straight", "resumed":
        model = scalar()
        optimizer, peers = joined(model, ScheduleFree, lr=0.02)
        with peers:
            if not peers.resume(shared, optimizer):
                pull(model, optimizer, 20)
                peers.save(shared, optimizer, done=1)
            pull(model, optimizer, 200)
            peers.close(average=False)
        ends.append((model[0].item(), optimizer.state[model[0]]["z"].item()))
    assert ends[0] == ends[1] == pytest.approx((5 * LAST, 5 * LAST), rel=0.2)


def test_a_parameter_outside_the_model_is_named(capfd):
    model, center = scalar(), nn.Parameter(torch.zeros(7))
    optimizers = [SGD([model[0]], lr=0.01), SGD([center], lr=0.01)]
    with decentral.torch.join(model, optimizers[0]):
        for _ in range(8):
            (model[0] - center - RANK).square().sum().backward()
            for optimizer in optimizers:
                optimizer.step()
    said = warnings(capfd)
    assert len(said) == (RANK == 0) and all("not in the joined model, of shape (7,)" in line for line in said)


def test_a_layer_that_one_rank_thaws_is_named_and_exchanged(capfd):
    model = seeded(lambda: nn.Linear(1, 1))
    model.bias.requires_grad_(False)
    start = model.bias.item()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with decentral.torch.join(model, optimizer) as peers:
        for step in range(30):
            model.bias.requires_grad_(step > 3 and RANK == 1)
            train(model, optimizer, 1, loss=lambda _: (model(torch.ones(1)) - 10 - RANK).square().sum())
        peers.close(average=False)
    said = warnings(capfd)
    assert len(said) == (RANK == 0) and all('"bias" is trainable on some ranks only' in line for line in said)
    assert model.bias.item() > start + 0.1
    assert spread(model) < 0.1


def test_a_frozen_parameter_that_the_script_moves_is_averaged():
    model = nn.ParameterList([torch.zeros(1), nn.Parameter(torch.zeros(RANKS), requires_grad=False)])
    with joined(model)[1] as peers:
        model[1].data[RANK] = RANKS  # the ranks' values have the same sum
        assert torch.equal(peers.average()[1], torch.ones(RANKS))


# --- correct scripts get no warning ---


def test_a_forward_pass_may_change_the_weights_also_after_a_resume(shared, capfd):
    ends = []
    for _ in "straight", "resumed":
        model = nn.Embedding.from_pretrained(torch.tensor([[0.3, 0.4], [3.0, 4.0]]), freeze=False, max_norm=1.0)
        optimizer, peers = joined(model, SGD, lr=0.1)
        with peers:
            for epoch in range(peers.resume(shared, optimizer), 2):
                train(
                    model, optimizer, 3, loss=lambda _, model=model: -model(torch.tensor([RANK % 2] * (1 + RANK))).sum()
                )
                if epoch == 0:
                    peers.save(shared, optimizer, done=1)
            peers.close(average=False)
        ends.append(row(model))
    assert torch.equal(*ends) and not warnings(capfd)


def test_one_optimizer_of_two_joined_models_and_a_probe(capfd):
    first, second, probe = scalar(), scalar(), scalar()
    optimizer, probing = SGD([first[0], second[0]], lr=0.01), SGD(probe.parameters(), lr=0.01)
    with decentral.torch.join(first, optimizer), decentral.torch.join(second, optimizer):
        for _ in range(5):
            train(first, optimizer, 12, loss=lambda _: (first[0] + second[0] - RANK).square().sum())
            pull(probe, probing, 5)
    assert not warnings(capfd)


def test_every_is_checked_when_it_is_set():
    with joined(scalar())[1] as peers, pytest.raises(ConfigError, match="every = 0: give an integer"):
        peers.every = 0


# --- overlap ---


@pytest.mark.parametrize("use", ["read", "clamp", "copy", "alias", "list"])
def test_any_use_of_a_pending_parameter_gives_the_bits_without_overlap(use):
    torch.compiler.reset()
    results = []
    for overlap in True, False:
        model, seen = seeded(), []
        alias = model[2].weight.detach() if use == "alias" else None
        optimizer, peers = joined(model, overlap=overlap, algorithm="primal-dual")
        with peers:
            for step in range(3):
                train(model, optimizer, step + 1, step)
                assert use == "alias" or (type(model[2].weight) is not nn.Parameter) == overlap
                if use == "clamp":
                    model[2].weight.data.clamp_(-0.01, 0.01)
                elif use == "copy":
                    seen.append(deepcopy(model)[2].weight.sum().item())
                elif use == "list":
                    seen.append(torch._foreach_norm(list(model.parameters()))[-1].item())
                else:
                    seen.append((model[2].weight if alias is None else alias).sum().item())
            peers.close(average=False)
        results.append((seen, row(model).tolist()))
    assert results[0] == results[1]


@pytest.mark.core
def test_a_gradient_from_a_use_outside_python_is_refused():
    torch.compiler.reset()
    model = scalar()
    optimizer, peers = joined(model, overlap=True, algorithm="primal-dual")
    with peers:
        pull(model, optimizer, 1)
        with torch._C.DisableTorchFunctionSubclass():
            loss = model[0].sum()
        with pytest.raises(ConfigError, match="its gradient is stale"):
            loss.backward()
