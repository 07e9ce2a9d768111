"""What works under DistributedDataParallel works here, with the default method and with one that keeps a row."""

import gc
import weakref
from copy import deepcopy
from functools import partial

import numpy as np
import pytest

from decentral.errors import ConfigError
from tests.all_cases import covering
from tests.torch.models import (
    RANK,
    RANKS,
    batch,
    blocks,
    distance,
    duals,
    joined,
    nn,
    row,
    seeded,
    spread,
    torch,
    train,
)

pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("small_buckets")]
SGD = partial(torch.optim.SGD, momentum=0.5)


METHODS = ["pairs", "primal-dual", "lead"]


@pytest.fixture(params=METHODS)
def join(request):
    return partial(joined, algorithm=request.param)


def agree(model, optimizer, peers, loss, within=1e-4, spread=0.0, distance=distance):
    """The ranks differ after some steps, have moved, and agree when only exchanges follow."""
    before = row(model).clone()
    train(model, optimizer, 5, loss=loss)
    if spread and duals(peers):  # two partners are equal to the last bit of bfloat16 after each exchange
        next(model.parameters()).data += spread * RANK
    differed = distance(model, peers)
    for _ in range(80 if peers._training.choice.method_name == "pairs" else 40):  # its grid shrinks slowly
        peers.step()
    within = within if duals(peers) else differed  # LEAD's dual keeps ranks apart for long when gradients stop
    assert distance(model, peers) < within <= differed and (row(model) - before).abs().max() > 1e-3


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(
            nn.Linear(4, 4).to(dtype) for dtype in (torch.bfloat16, torch.float16, torch.float32, torch.float64)
        )
        self.phase, self.scalar, self.empty = (
            nn.Parameter(t) for t in (torch.ones(4, dtype=torch.cfloat), torch.ones(()), torch.ones(0))
        )

    def forward(self, x):
        for layer in self.layers:
            x = layer(x.to(layer.weight.dtype))
        return (x * self.phase).abs() * self.scalar


def distance_before_rounding(model, peers):
    """`distance` for a method that keeps a row, whose entries the parameters must equal after rounding.

    The mean of two ranks' steps often lies midway between two numbers of bfloat16. The rows approach it from both sides,
    so the rounded parameters stay one unit apart, however well the rows agree.
    """
    from mpi4py import MPI

    engine = peers._training.engine
    own = engine._model()
    for parameter, entries in engine._parts(own):
        assert torch.equal(parameter, entries.to(parameter.dtype))
    rows = np.array(MPI.COMM_WORLD.allgather(own.numpy()))
    return np.abs(rows - rows.mean(axis=0)).max()


def test_mixed_types(join):
    model = seeded(Mixed)
    types = [p.dtype for p in model.parameters()]
    optimizer, peers = join(model, SGD, lr=0.03)
    measure = distance
    if peers._training.choice.method_name == "lead":
        measure = distance_before_rounding

    def loss(step):
        return (model(batch(step)) - RANK).square().mean()

    with peers:
        agree(model, optimizer, peers, loss, within=0.005, spread=0.05, distance=measure)
    assert types == [p.dtype for p in model.parameters()]


def loss_on_all_data(model):
    losses = [(model.float()(batch(999, (500, 4), rank)) - rank).square().mean().item() for rank in range(RANKS)]
    return np.mean(losses)


@pytest.mark.long
def test_bfloat16_learns_what_float32_learns():
    def own_loss(dtype, **keys):
        model = seeded().to(dtype)
        optimizer, peers = joined(model, lr=0.003, **keys)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 100)
        with peers:
            for step in range(100):
                train(model, optimizer, step + 1, step)
                schedule.step()
            peers.close(average=False)
        return loss_on_all_data(model)

    half = own_loss(torch.bfloat16)
    single = own_loss(torch.float32)
    alone = own_loss(torch.bfloat16, every=1000)
    assert half == pytest.approx(single, rel=0.05)
    assert alone > 1.5 * single


class Layouts(nn.Module):
    """Parameters and buffers that are not in the usual order, or share their memory."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(4, 16, 3).to(memory_format=torch.channels_last)
        self.embedding, self.head, self.lstm = nn.Embedding(5, 16), nn.Linear(16, 5), nn.LSTM(16, 16)
        self.head.weight = self.embedding.weight
        self.sliced = nn.Parameter(torch.randn(5, 8)[:, ::2])
        self.head.bias.data = torch.frombuffer(
            bytearray(21), dtype=torch.float32, offset=1
        )  # as in a mapped safetensors file
        self.register_buffer("transposed", torch.arange(6.0).view(2, 3).T + RANK)
        self.register_buffer("expanded", torch.arange(3.0).expand(4, 3))

    def forward(self, step):
        self.lstm.flatten_parameters()
        h = self.conv(batch(step, (2, 4, 3, 3))).flatten(1) + self.embedding(torch.tensor([RANK % 5, 4]))
        return (self.head(self.lstm(h)[0]) @ self.sliced - RANK).square().mean()


@pytest.mark.parametrize(("join", "optimizer"), covering(METHODS, [torch.optim.AdamW, SGD]), indirect=["join"])
def test_parameters_keep_their_memory(join, optimizer, tmp_path, request):
    from safetensors.torch import save_model

    torch.use_deterministic_algorithms(True)
    request.addfinalizer(partial(torch.use_deterministic_algorithms, False))
    model = seeded(Layouts, seed=RANK)
    memory = [(p.data_ptr(), p.stride()) for p in model.parameters()]
    optimizer, peers = join(model, optimizer)
    with peers:
        assert distance(model, peers) == 0 and torch.equal(model.transposed, torch.arange(6.0).view(2, 3).T)
        agree(model, optimizer, peers, model)
        model.transposed += RANK
        assert torch.equal(peers.average().transposed, torch.arange(6.0).view(2, 3).T + (RANKS - 1) / 2)
        save_model(nn.ParameterList([model.embedding.weight, model.head.weight]), tmp_path / "tied.safetensors")
    assert memory == [(p.data_ptr(), p.stride()) for p in model.parameters()]


def test_parameters_may_get_other_memory(join):
    ends = []
    for moving in False, True:
        model = seeded()
        optimizer, peers = join(model, SGD)
        with peers:
            for step in range(6):
                for p in model.parameters() if moving else ():
                    p.data = p.data.clone() if step % 2 or p.dim() == 1 else p.data.T.contiguous().T
                train(model, optimizer, step + 1, step)
            peers.close(average=False)
        ends.append(row(model))
    assert (ends[0] - ends[1]).abs().median() < 1e-6  # a product with a transposed matrix rounds differently


def test_sparse_gradients(join):
    ends = []
    for sparse in True, False:
        model = seeded(partial(nn.Embedding, 9, 4, sparse=sparse))
        optimizer, peers = join(model, torch.optim.SGD, lr=0.125)
        with peers:
            train(model, optimizer, 5, loss=lambda step, model=model: model(torch.tensor([RANK % 8, 8])).square().sum())
            peers.close(average=False)
        ends.append(row(model))
    np.testing.assert_allclose(*ends, atol=1e-6)


def test_sparse_adam():
    model = seeded(partial(nn.Embedding, 9, 4, sparse=True))
    optimizer, peers = joined(model, torch.optim.SparseAdam)
    with peers:
        agree(model, optimizer, peers, lambda step: model(torch.tensor([RANK % 8, 8])).square().sum())


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize(
    ("join", "home", "norm"),
    covering(METHODS, [nn.utils, nn.utils.parametrizations], ["weight_norm", "spectral_norm"]),
    indirect=["join"],
)
def test_weight_and_spectral_norm(join, home, norm):
    model = seeded(lambda: nn.Sequential(getattr(home, norm)(nn.Linear(4, 3))))
    optimizer, peers = join(model, SGD)
    with peers:
        agree(model, optimizer, peers, None)
        for _ in range(20):  # the power iteration of spectral norm catches up
            model(batch(0))
        model.kept = {"losses": [model[0].bias.sum()]}
        mean, corrected = peers.average(), bool(duals(peers))
        peers.close(average=False)
    np.testing.assert_allclose(
        mean(batch(0)).detach(), model.eval()(batch(0)).detach(), atol=0.05 if corrected else 0.5
    )


def test_a_subclass_of_an_optimizer_and_a_scaler_make_one_step_each():
    class Mine(torch.optim.AdamW):
        def step(self, closure=None):
            return super().step(closure)

    ends = []
    for kind, scale in (torch.optim.AdamW, None), (Mine, None), (partial(torch.optim.AdamW, fused=True), 1024.0):
        model, scaler = seeded().double(), torch.amp.GradScaler("cpu", init_scale=scale or 1.0, enabled=bool(scale))
        optimizer, peers = joined(model, kind)
        with peers:
            for step in range(4):
                optimizer.zero_grad()
                scaler.scale(model(batch(step).double()).square().mean()).backward()
                scaler.step(optimizer)
                scaler.update()
            peers.close(average=False)
        assert peers.steps == 4
        ends.append(row(model))
    assert torch.equal(ends[0], ends[1]) and (ends[0] - ends[2]).abs().median() < 1e-9


# --- frozen and thawed layers ---


def staged(join, folder, steps, save_at=None):
    """The first layer is thawed at step 3, and the second frozen at step 5."""
    model = seeded()
    model[0].requires_grad_(False)
    start, (optimizer, peers) = model[0].weight.clone(), join(model, SGD)
    with peers:
        for step in range(peers.resume(folder, optimizer), steps):
            if step == 3:
                assert torch.equal(model[0].weight, start)
                model[0].requires_grad_(True)
            if step == 5:
                model[2].requires_grad_(False)
            train(model, optimizer, step + 1, step)
            if step + 1 == save_at:
                peers.save(folder, optimizer, done=step + 1)
        apart = distance(model[0], type("Part", (), {"average": lambda: peers.average()[0], "hood": peers.hood}))
        peers.close(average=False)
    return row(model), apart / (model[0].weight - start).abs().max().item()


@pytest.mark.parametrize(("join", "save_at"), covering(METHODS, [7, 2]), indirect=["join"])
def test_layers_are_frozen_and_thawed_midway_also_in_saved_states(join, shared, save_at):
    straight, apart = staged(join, shared / "state", 60, save_at)
    assert torch.equal(staged(join, shared / "state", 60)[0], straight) and apart < 0.5


def test_a_layer_that_is_added_later_is_refused(join):
    model = seeded()
    optimizer, peers = join(model, SGD)
    with peers:
        train(model, optimizer, 1)
        optimizer.add_param_group({"params": model.append(nn.Linear(3, 3))[-1].parameters()})
        with pytest.raises(ConfigError, match='"3.weight" was added or replaced after join'):
            train(model, optimizer, 1)


# --- saved states ---


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"algorithm": "pairs", "every": 3},
        {"algorithm": "pairs", "delay": True},
        {"delay": True},
        {"every": 3},
        {"algorithm": "lt-admm-cc"},
        {"compressor": "quantize:4"},
    ],
)
def test_a_state_dict_continues_with_the_same_bits(keys):
    model, ends = seeded(), []
    optimizer, peers = joined(model, **keys)
    with peers:
        train(model, optimizer, 4)
        state, moments = peers.state_dict(), deepcopy(optimizer.state_dict())
        for _ in range(2):
            train(model, optimizer, 9, 4)
            ends.append(row(peers.average()))
            optimizer.load_state_dict(deepcopy(moments))
            peers.load_state_dict(state)
    assert torch.equal(*ends)


def test_the_state_of_rank_0_on_all_ranks_restarts_the_method(join, shared, capfd):
    """Its dual on all ranks would not sum to zero."""
    model = seeded()
    optimizer, peers = join(model)
    with peers:
        train(model, optimizer, 3)
        state = peers.state_dict()
        if RANK == 0:
            torch.save(state, shared / "state.pt")
        peers.mean(0)
        peers.load_state_dict(torch.load(shared / "state.pt"))
        assert peers.steps == 3 and peers.state_dict()["engine"]["round"] <= 0
        if RANK == 0:
            model.load_state_dict(seeded(seed=2).state_dict())
        with pytest.raises(ConfigError, match="on rank 0 only"):
            train(model, optimizer, 1)
    assert (
        RANK
        or "by a different rank or on a different graph: all ranks continue from the mean model"
        in capfd.readouterr().err
    )


def test_two_models_cannot_save_to_one_folder(shared):
    with joined(seeded())[1] as one, joined(seeded())[1] as other:
        one.save(shared)
        with pytest.raises(ConfigError, match="another model saves to"):
            other.save(shared)


def test_a_state_of_another_method_is_refused():
    with joined(seeded())[1] as one, joined(seeded(), algorithm="lead")[1] as other:
        state = one.state_dict()
        with pytest.raises(ConfigError, match='with the method "primal-dual", but join has selected "lead"'):
            other.load_state_dict(state)


# --- weights that are loaded after join ---


def test_weights_that_all_ranks_load_after_join(join):
    ends = []
    for late in True, False:
        model = seeded(seed=1 if late else 2)
        optimizer, peers = join(model)
        with peers:
            peers.mean(0)
            model.load_state_dict(seeded(seed=2).state_dict())
            train(model, optimizer, 3)
            peers.close(average=False)
        ends.append(row(model))
    assert torch.equal(*ends)


def test_weights_that_one_rank_loads_after_join_are_refused(join):
    model = seeded()
    optimizer, peers = join(model)
    with peers:
        if RANK == 0:
            model.load_state_dict(seeded(seed=2).state_dict())
        with pytest.raises(ConfigError, match="changed after join on rank 0 only: load them before join"):
            train(model, optimizer, 1)


def test_ranks_that_drift_apart_get_a_warning(join, capfd):
    model = seeded()
    optimizer, peers = join(model, lr=1e-4)
    with peers:
        train(model, optimizer, 25)
        early = capfd.readouterr().err
        if RANK == 0:
            model.load_state_dict(seeded(seed=2).state_dict())
        train(model, optimizer, 5)
    assert "drifted" not in early and (RANK or capfd.readouterr().err.count("ranks 0 and 1 have drifted apart") == 1)


# --- several models ---


def spread_without_exchanges(steps):
    model = seeded()
    train(model, SGD(model.parameters(), lr=0.001), steps)
    return spread(model)


@pytest.mark.parametrize(
    "methods", [("pairs", "pairs"), ("primal-dual", "primal-dual"), ("lead", "lead"), ("primal-dual", "fedavg")]
)
def test_two_models_with_uneven_data(methods):
    models = [seeded(), seeded()]
    pairs = [joined(model, SGD, lr=0.001, algorithm=name) for model, name in zip(models, methods, strict=True)]
    for epoch in 1, 2:
        for step in range(3 * RANK):  # rank 0 has no data at all
            for model, (optimizer, _) in zip(models, pairs, strict=True):
                train(model, optimizer, step + 1, step)
        assert row(pairs[0][1].average()).isfinite().all()
        assert [peers.steps for _, peers in pairs] == [epoch * 3 * (RANKS - 1)] * 2
    for step in range(8):
        for model, (optimizer, _) in zip(models, pairs, strict=True):
            train(model, optimizer, step + 1, step)
    for _, peers in pairs:
        peers.close(average=False)
    assert max(map(spread, models)) < 0.5 * spread_without_exchanges(6 * RANK + 8)


@pytest.mark.parametrize("skipped", [0, 1])
def test_two_models_of_which_one_rank_skips_a_step(join, skipped):
    """As a GradScaler does after an overflow."""
    models = [seeded(), seeded()]
    pairs = [join(model, SGD, lr=0.001) for model in models]
    for step in range(8):
        for k, (model, (optimizer, _)) in enumerate(zip(models, pairs, strict=True)):
            if (RANK, step, k) != (1, 2, skipped):
                train(model, optimizer, step + 1, step)
    for _, peers in pairs:
        peers.close(average=False)
        assert 8 <= peers.steps <= 9
    assert max(map(spread, models)) < 0.5 * spread_without_exchanges(8)


@pytest.mark.parametrize("closing", [True, False])
def test_finished_trainings_are_freed(join, closing):
    def fold():
        model = blocks()
        optimizer, peers = join(model)
        train(model, optimizer, 2)
        engine = peers._training.engine
        dual = next((dual.value for _, dual in peers._training.correction.all()), None)
        state = engine.rounds.state.x if dual is None else dual
        if closing:
            peers.close(average=False)
        return [weakref.ref(one) for one in (model, model[0].weight, engine, state)]

    first = fold()
    joined(blocks())[1].close()
    gc.collect()
    assert [ref() for ref in first] == [None] * 4


def test_a_device_that_cupy_does_not_serve_goes_by_way_of_the_cpu(monkeypatch, capfd):
    """To PyTorch, "cpu:0" is another device than "cpu"."""
    ends = []
    for home in "cpu", "cpu:0":
        monkeypatch.setattr("decentral.torch.tensors.home", lambda t, home=home: torch.device(home))
        for kind in SGD, torch.optim.AdamW:
            model = seeded()
            optimizer, peers = joined(model, kind)
            with peers:
                train(model, optimizer, 3)
                peers.close(average=False)
            ends.append(row(model))
    assert torch.equal(torch.cat(ends[:2]), torch.cat(ends[2:]))
    assert capfd.readouterr().err.count("to the CPU in each step") == 2 * (RANK == 0)
