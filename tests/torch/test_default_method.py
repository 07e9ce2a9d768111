"""The methods inside a stock optimizer: each is its method file's, keeps its invariants, and reaches all-reduce's optimum."""

from copy import deepcopy
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError, DivergedError
from tests.all_cases import covering, long
from tests.torch.models import RANK, RANKS, batch, blocks, distance, duals, joined, nn, row, seeded, torch, train

pytestmark = pytest.mark.usefixtures("small_buckets")
ADAMW = partial(torch.optim.AdamW, betas=(0.9, 0.95))
OPTIMIZERS = {
    "adamw": ADAMW,
    "fused": partial(torch.optim.AdamW, fused=True),
    "adam with l2": partial(torch.optim.Adam, weight_decay=0.1, foreach=True),
    "amsgrad": partial(torch.optim.Adam, amsgrad=True),
    "no first moment": partial(torch.optim.Adam, betas=(0.0, 0.9)),
    "sgd": torch.optim.SGD,
    "momentum": partial(torch.optim.SGD, momentum=0.9, weight_decay=0.1),
    "nesterov": partial(torch.optim.SGD, momentum=0.9, nesterov=True),
    "dampening": partial(torch.optim.SGD, momentum=0.9, dampening=0.5),
}


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("name", "case"),
    covering(
        ["pairs", "primal-dual", "lt-admm-cc-inner"],
        [{}, {"delay": True}, {"local_steps": 3}, {"optimizer": "sgd"}, {"optimizer": "sgd", "beta1": 0.0}],
    ),
)
def test_the_trajectory_is_that_of_the_method_file(name, case):
    """With the same minibatches, and a warm-up. Gains travel in single precision, hence the tolerance."""
    graph, every = {"topology": "path", "agents": RANKS}, case.get("local_steps", 1)
    experiment = decentral.configure(
        graph=graph, algorithm={"name": name, "step_size": 0.01, "warm_up": 3, "estimator": {"name": "sgd", "batch": 4}, **case},
        data={"name": "iris", "split": "sorted"}, problem={"name": "torch", "model": f"{Path(__file__).with_name('models.py')}:blocks"},
    )  # fmt: skip
    setup = decentral.setup(experiment)
    problem, seen = setup.oracle.problem, []
    estimate = problem.estimate
    problem.estimate = lambda x, index, *rest: seen.append((x[0].copy(), index[0])) or estimate(x, index, *rest)
    for _ in decentral.rounds(setup, 6):
        pass
    setup.close()
    model = blocks().double()
    nn.utils.vector_to_parameters(torch.from_numpy(problem.start.copy()), model.parameters())
    sgd = partial(torch.optim.SGD, momentum=case.get("beta1", 0.9), weight_decay=0.01)
    optimizer, peers = joined(
        model, sgd if "optimizer" in case else ADAMW, algorithm=name, every=every, delay="delay" in case
    )
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step // every + 1) / 3))
    apart = []
    with peers:
        for x, index in seen:
            optimizer.zero_grad()
            nn.functional.cross_entropy(
                model(torch.from_numpy(problem.X[index])), torch.from_numpy(problem.y[index])
            ).backward()
            apart.append(np.abs(row(model).numpy() - x))
            optimizer.step()
            schedule.step()
    # An entry on the border of two codes may be rounded either way, and then differs by a fraction of a step.
    assert len(apart) == 6 * every and np.quantile(apart[-1], 0.9) < 1e-7 and np.max(apart) < 0.005


@pytest.mark.mpi
@pytest.mark.parametrize(("algorithm", "name"), covering(["pairs", "primal-dual", "lt-admm-cc-inner"], OPTIMIZERS))
def test_the_duals_sum_to_zero(name, algorithm):
    """Also where the ranks' learning rates differ, start at 0, and one rank lacks a gradient."""
    model = seeded().double()
    optimizer, peers = joined(model, OPTIMIZERS[name], lr=0.001 * (1 + RANK), algorithm=algorithm)
    with peers:
        for step in range(8):
            optimizer.param_groups[0]["lr"] = 0.0005 * step * (1 + RANK)
            optimizer.zero_grad()
            (model(batch(step).double()) - RANK).square().mean().backward()
            if RANK == 0 and step % 3 == 0:
                model[2].weight.grad = None
            optimizer.step()
        peers.average()
        own = torch.cat([*duals(peers).values()]).numpy()
        total = peers.hood.sum(own)
    assert np.abs(total).max() < 1e-12 and np.abs(own).max() > 1e-4


class Quadratic(nn.Module):
    """Rank r has the curvature 1 + 3r and its optimum at r; its gradients are noisy."""

    def __init__(self):
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.full((n,), RANKS - 1.0)) for n in (7, 5))
        self.noise = torch.Generator().manual_seed(RANK)

    def forward(self):
        x = torch.cat([self.a, self.b])
        return (1 + 3 * RANK) / 2 * (x - RANK).square().sum() + 0.5 * torch.randn(len(x), generator=self.noise) @ x


def optimum(decay=0.0):
    curvatures = 1 + 3 * np.arange(RANKS)
    return (curvatures * np.arange(RANKS)).mean() / (curvatures.mean() + decay)


OTHER_KEYS = {
    "adamw": {"algorithm": "lt-admm-cc"},
    "fused": {"algorithm": "pairs", "every": 2},
    "nesterov": {},
    "amsgrad": {"graph": "path"},
    "momentum": {"graph": "path"},
}


@pytest.mark.mpi
@pytest.mark.parametrize(
    "name",
    [
        "adam with l2",
        "fused",
        "amsgrad",
        "no first moment",
        "nesterov",
        "dampening",
        *map(long, ["adamw", "sgd", "momentum"]),
    ],
)
def test_sorted_data_lead_to_the_optimum_of_all_reduce(name):
    """With two parameter groups, a schedule, accumulation and a closure. Without the dual, Adam ends 0.5 away, at the median."""
    model, sign = Quadratic(), -1 if name in ("amsgrad", "nesterov") else 1
    groups = [{"params": [model.a]}, {"params": [model.b], "lr": 0.04}]
    optimizer = OPTIMIZERS[name](
        groups, lr=0.02, maximize=sign < 0, **{"weight_decay": 0} if name in ("adamw", "fused") else {}
    )
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 300)

    def closure():
        optimizer.zero_grad()
        for _ in range(2):
            (sign * model() / 2).backward()

    with decentral.torch.join(model, optimizer, **OTHER_KEYS.get(name, {"algorithm": "pairs"})) as peers:
        for _ in range(300):
            optimizer.step(closure)
            schedule.step()
        peers.close(average=False)
    np.testing.assert_allclose(row(model), optimum(optimizer.defaults["weight_decay"]), atol=0.1)


@pytest.mark.mpi
def test_a_warm_restart_after_a_vanishing_learning_rate():
    model = Quadratic()
    optimizer, peers = joined(model, torch.optim.SGD, lr=0.05)
    with peers:
        for lr in [0.05] * 5 + [1e-9] * 3 + [0.0] * 2 + [0.05] * 5:
            optimizer.param_groups[0]["lr"] = lr
            train(model, optimizer, 1, loss=lambda _: model())
        peers.close(average=False)
    assert row(model).abs().max() < RANKS


@pytest.mark.core
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_one_rank_is_the_plain_optimizer(name):
    models = [seeded(), seeded()]
    optimizer, peers = joined(models[0], OPTIMIZERS[name])
    train(models[0], optimizer, 5)
    train(models[1], OPTIMIZERS[name](models[1].parameters(), lr=0.01), 5)
    assert torch.equal(row(models[0]), row(models[1])) and peers.steps == 5
    assert peers.mean(3) == 3.0 and peers.metrics() == {"bytes_sent": 0, "seconds_waited": 0.0, "disagreement": 0.0}
    peers.close()


# --- overlap ---


def applied_buckets(engine):
    return 9 - sum(len(exchange.buckets) for exchange in engine._in_flight)


@pytest.mark.mpi
def test_a_layer_waits_for_its_own_buckets_and_the_bits_are_those_without_overlap():
    ends, finished = [], []
    for overlap in True, False:
        model = seeded()
        torch.compiler.reset()
        optimizer, peers = joined(model, overlap=overlap)
        engine = peers._training.engine
        model[0].register_forward_hook(lambda *_, engine=engine: finished.append(applied_buckets(engine)))
        with peers:
            train(model, optimizer, 4)
            finished.append(applied_buckets(engine))
            peers.close(average=False)
        ends.append(row(model))
    assert finished == [9, 5, 5, 5, 0] + [9] * 5  # 5 of the 9 buckets are of the first layer
    assert torch.equal(*ends)


class Early(nn.Module):
    """Its first layer is called before the model."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 3)

    def forward(self, x):
        return self.second(x)


@pytest.mark.mpi
@pytest.mark.parametrize("how", ["model", "forward", "function", "parts", "early"])
def test_no_gradient_is_stale_where_hooks_do_not_run(how):
    ends = []
    for overlap in True, False:
        model = seeded(Early if how == "early" else blocks)
        optimizer, peers = joined(model, overlap=overlap)
        compiled = partial(torch.compile, backend="eager", fullgraph=True)
        if how == "forward":
            model.forward = compiled(model.forward)
        forward = {
            "model": compiled(model), "forward": model, "function": compiled(lambda x, model=model: model(x)),
            "early": lambda x, model=model: model(model.first(x)),
            "parts": lambda x, model=model: nn.functional.linear(model[0](x), model[2].weight, model[2].bias),
        }[how]  # fmt: skip
        with peers:
            train(model, optimizer, 4, loss=lambda step, forward=forward: forward(batch(step)).square().mean())
            mean = peers.average()
            peers.close(average=False)
        ends.append(row(model))
        torch.compiler.reset()
    assert torch.equal(*ends)
    assert how == "early" or torch.equal(
        mean(batch(0)), mean[2](mean[1](mean[0](batch(0))))
    )  # not the original's forward


@pytest.mark.mpi
def test_state_dicts_and_copies_after_a_step():
    model = seeded()
    optimizer, peers = joined(model, overlap=True)
    with peers:
        train(model, optimizer, 2)
        deepcopy(model)(batch(0))
        saved = deepcopy(model.state_dict())
        peers.close(average=False)
    assert all(torch.equal(saved[name], t) for name, t in model.state_dict().items())
    assert not model._forward_pre_hooks and not optimizer._optimizer_step_post_hooks


@pytest.mark.mpi
def test_weights_that_are_swapped_in_for_an_evaluation_are_not_mixed():
    ends = []
    for overlap in True, False:
        model, other = seeded(), seeded(seed=1)
        optimizer, peers = joined(model, overlap=overlap)
        with peers:
            for step in range(3):
                train(model, optimizer, step + 1, step)
                own = [p.data.clone() for p in model.parameters()]
                for p, swapped in zip(model.parameters(), other.parameters(), strict=True):
                    p.data.copy_(swapped)
                with torch.no_grad():
                    assert torch.equal(model(batch(0)), other(batch(0)))
                for p, kept in zip(model.parameters(), own, strict=True):
                    p.data.copy_(kept)
            assert torch.func.vmap(torch.func.jacrev(model))(batch(0)).shape == (8, 3, 4)
            peers.close(average=False)
        ends.append(row(model))
    assert torch.equal(*ends)


# --- other optimizers, and other uses of parameters ---


def quadratic_end(model, steps, **keys):
    """The parameters after `steps(optimizer, peers)` has trained a `Quadratic` with SGD."""
    optimizer, peers = joined(model, torch.optim.SGD, lr=0.02, **keys)
    with peers:
        steps(optimizer, peers)
        peers.close(average=False)
    return row(model)


@pytest.mark.mpi
@pytest.mark.parametrize("how", ["replaced", "joined again", "one for each part", "one join for each part"])
def test_other_optimizers_of_the_model_are_corrected_too(how):
    model = Quadratic()
    parts = [[model.a], [model.b]] if "part" in how else [[model.a, model.b]] * 2
    first, second = (torch.optim.SGD(part, lr=0.02) for part in parts)
    peers = decentral.torch.join(model, first, graph="path")
    train(model, first, 3, loss=lambda _: model())
    if "join" in how:
        peers = decentral.torch.join(model, second, graph="path")
    with peers:
        before = peers.steps
        for _ in range(80):
            model.zero_grad()
            model().backward()
            for optimizer in (first, second) if "part" in how else (second,):
                optimizer.step()
        peers.close(average=False)
    assert peers.steps - before == 80
    np.testing.assert_allclose(row(model), optimum(), atol=0.15)


@pytest.mark.mpi
def test_a_parameter_that_some_ranks_use_rarely_gets_zero_gradients():
    """Rank 0 uses it in each step, and the others in one of four. One that no rank uses is skipped."""
    model = nn.ParameterList([torch.zeros(3), torch.ones(3)])
    optimizer, peers = joined(model, partial(torch.optim.SGD, weight_decay=1e-3), lr=0.03)
    with peers:
        for step in range(200):
            optimizer.zero_grad()
            if RANK == 0 or step % 4 == 0:
                ((model[0] - RANK).square().sum() / 2).backward()
            optimizer.step()
            assert model[1].grad is None and (RANK == 0 or step % 4 == 0 or model[0].grad is None)
        mean = peers.average()
        peers.close(average=False)
    for weights in model[0], mean[0]:
        np.testing.assert_allclose(weights.detach(), np.arange(RANKS).sum() / (3 + RANKS), atol=0.05)
    assert torch.equal(mean[1], torch.ones(3))


@pytest.mark.mpi
def test_weights_that_are_tied_by_their_memory_are_mixed_once():
    model = Quadratic()
    model.b = nn.Parameter(torch.zeros(7))
    model.b.data = model.a.data
    end = quadratic_end(model, lambda optimizer, _: train(model, optimizer, 80, loss=lambda _: model()))
    np.testing.assert_allclose(end, optimum(), atol=0.15)


@pytest.mark.mpi
def test_a_script_that_calls_peers_step_decides_when_to_exchange():
    model = Quadratic()

    def steps(optimizer, peers):
        counts = []
        for _ in range(3):
            train(model, optimizer, 4, loss=lambda _: model())
            peers.step()
            counts.append(peers.hood.vectors)
        train(model, optimizer, 6, loss=lambda _: model())  # the calls have stopped
        assert [*counts, peers.hood.vectors] == [4, 5, 6, 8]

    quadratic_end(model, steps)


# --- what is chosen, and what is said ---


@pytest.mark.core
@pytest.mark.mpi
@pytest.mark.parametrize("name", ["primal-dual", "lt-admm-cc", "lt-admm", "lead", "fedavg", "proxskip"])
def test_every_counts_optimizer_steps(name):
    model = seeded()
    optimizer, peers = joined(model, torch.optim.SGD, lr=0.001, algorithm=name, every=3)
    with peers:
        train(model, optimizer, 12)
        exchanges = peers.hood.vectors
    assert exchanges == 4


@pytest.mark.mpi
def test_a_bare_call_has_the_bits_of_the_mean():
    """Clipping shows whether the ranks wait for each other's norms."""
    ends = []
    for keys in {}, {"algorithm": "lt-admm-cc-inner", "exchange": "mean", "delay": True, "compressor": "eden:2"}:
        model = seeded()
        optimizer = ADAMW(model.parameters())
        with decentral.torch.join(model, optimizer, **keys):
            for step in range(5):
                optimizer.zero_grad()
                model(batch(step)).square().mean().backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
        ends.append(row(model))
    assert torch.equal(*ends)


@pytest.mark.parametrize(
    ("keys", "said"), [({}, 'needs the method "pairs"'), ({"algorithm": "pairs", "delay": True}, "exclude each other")]
)
def test_patience_is_refused_where_it_cannot_work(keys, said):
    with pytest.raises(ConfigError, match=said):
        joined(seeded(), patience=1.5, **keys)


def test_range_continues_where_the_last_loop_or_the_saved_state_has_ended(tmp_path):
    model = seeded()
    optimizer, peers = joined(model)
    with peers:
        for step in peers.range(5):
            peers.save(tmp_path / "before")
            train(model, optimizer, 1)
            peers.save(tmp_path / "after")
            if step == 2:
                break
        assert list(peers.range(5)) == [3, 4] and list(peers.range(7)) == [5, 6]
        for folder, first in ("before", 2), ("after", 3):
            peers.resume(tmp_path / folder)
            assert list(peers.range(4)) == list(range(first, 4))


def test_the_optimizer_decides_the_step_size():
    with pytest.raises(
        ConfigError, match='algorithm.step_size is given, but "primal-dual" takes its steps from your optimizer'
    ):
        joined(seeded(), algorithm="primal-dual", step_size=0.1)


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("optimizer", "keys", "said"),
    [
        (torch.optim.RMSprop, {}, "with RMSprop the parameters are averaged with the neighbors but not corrected"),
        (
            torch.optim.AdamW,
            {"algorithm": "primal-dual", "compressor": "quantize:2"},
            "may diverge with this compressor",
        ),
        (torch.optim.AdamW, {}, "Extra memory on rank 0 (degree 1): "),
    ],
)
def test_join_says_once_what_to_expect(optimizer, keys, said, capfd):
    model = seeded()
    optimizer, peers = joined(model, optimizer, lr=1e-3, **keys)
    with peers:
        train(model, optimizer, 3)
    assert capfd.readouterr().err.count(said) == (RANK == 0)


@pytest.mark.mpi
def test_another_optimizer_is_mixed():
    model = seeded()
    optimizer, peers = joined(model, torch.optim.Adagrad, lr=0.01)
    with peers:
        train(model, optimizer, 3)
        before = distance(model, peers)
        optimizer.param_groups[0]["lr"] = 0.0
        train(model, optimizer, 40)
        after = distance(model, peers)
    assert after < 1e-5 and before > 1e-3


@pytest.mark.mpi
def test_numbers_for_a_log():
    model = seeded()
    optimizer, peers = joined(model, graph="ring")
    with peers:
        train(model, optimizer, 5)
        mean, tensor = peers.mean(RANK), peers.mean(torch.full((2,), float(RANK)))
        numbers, degree = peers.metrics(), peers.hood.m
    assert mean == (RANKS - 1) / 2 and torch.equal(tensor, torch.full((2,), mean))
    codes, gains, status = 8 * 136 + 8, 9 * (16 + 4) + 4 * 4, 2116  # eight whole blocks and a bias, each with a header
    assert numbers["bytes_sent"] == 5 * degree * (codes + gains + status)
    assert numbers["seconds_waited"] > 0 and 1e-3 < numbers["disagreement"] < 0.3


@pytest.mark.mpi
def test_pairs_count_their_bytes_with_checksums_and_repairs(monkeypatch):
    from decentral.transport.mailbox import Mailbox

    sizes, start = [], Mailbox._start
    monkeypatch.setattr(Mailbox, "_start", lambda *call: sizes.extend(map(len, call[2])) or start(*call))
    model = seeded()
    optimizer, peers = joined(model, algorithm="pairs")
    sizes.clear()  # after an elastic training in this process, join itself uses the mailbox
    with peers:
        train(model, optimizer, 6)
        statuses, without_repairs = 6 * peers.hood.m * 2116, peers.hood.vectors * 9 * 136
        assert peers.metrics()["bytes_sent"] - statuses == peers.hood.wire_bytes == sum(sizes) > without_repairs


@pytest.mark.core
@pytest.mark.mpi
@pytest.mark.parametrize("algorithm", ["pairs", "primal-dual", "lt-admm-cc-inner"])
def test_nan_is_named_and_the_training_can_be_closed(algorithm):
    model = seeded()
    optimizer, peers = joined(model, algorithm=algorithm)
    with (
        peers,
        pytest.raises(
            DivergedError, match=f'step [12]: parameter "0.weight" has NaN or infinite entries on rank {RANK}'
        ),
    ):
        train(model, optimizer, 2, loss=lambda step: model(batch(step)).sum() * torch.nan)


@pytest.mark.mpi
@pytest.mark.parametrize(
    "as_released", [{"algorithm": "lt-admm-cc-inner", "mixing_step": 0.0}, {"algorithm": "lt-admm-cc", "form": "E"}]
)
def test_a_state_of_release_0_4_keeps_its_recursion(as_released):
    model = seeded()
    optimizer, peers = joined(model, torch.optim.SGD, compressor="eden:2", **as_released)
    with peers:
        train(model, optimizer, 3)
        state = peers.state_dict()
        train(model, optimizer, 6)
        expected = peers.state_dict()["parameters"]
    del state["inner_mixes"], state["entry_gains"], state["one_default"]
    optimizer, peers = joined(model, torch.optim.SGD, compressor="eden:2", algorithm=as_released["algorithm"])
    with peers:
        peers.load_state_dict(state)
        train(model, optimizer, 6)
        torch.testing.assert_close(peers.state_dict()["parameters"], expected, rtol=0, atol=0)


@pytest.mark.mpi
@pytest.mark.parametrize(("mixing_step", "share"), [("auto", 1 / 1.14), (0.5, 1.0)])
def test_all_replicas_get_the_same_share_of_an_eden_message(mixing_step, share):
    model = nn.Linear(4096, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    keys = {"algorithm": "lt-admm-cc-inner", "compressor": "eden:2", "mixing_step": mixing_step}
    with decentral.torch.join(model, optimizer, **keys) as peers:
        model.weight.sum().backward()
        optimizer.step()
        replicas, *_ = peers.state_dict()["engine"]["parameters"]["weight"]["arrays"]["xh/0"]
    assert replicas.mean(dim=1).tolist() == pytest.approx([-share] * len(replicas), rel=1e-3)
