"""A training loop of one's own computes what a configured run computes, on ranks and alone; what cannot be trained says so."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.errors import ConfigError, DivergedError, GraphError
from decentral.neighborhood import launched
from tests.all_cases import repetitions
from tests.cases import ANYWHERE
from tests.torch.models import spread

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
pytest.importorskip("greenlet", reason="greenlet is not installed")
nn = torch.nn
RANKS = launched()
QUANTIZE = {"name": "quantize", "bits": 6}
OWN: dict[str, Any] = {"fedp3": {"owned": 1}, "scafflix": {"common_part": 0.5, "alone": 3, "probability": 0.5}}
"""With which these methods are more than `fedavg` and `scaffnew`."""


def net(features: int = 5, outputs: int = 3) -> Any:
    return nn.Sequential(nn.Linear(features, 4), nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, outputs))


def model_of(dtype: Any = torch.float64, make: Any = net) -> Any:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(3)
        return make().to(dtype)


def row(model: Any) -> Any:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]).numpy()


def table(name: str) -> dict[str, Any]:
    own = OWN.get(name, {})
    if "lt-admm" in name or name.endswith("loco"):
        own = {"local_steps": 3}
    return {
        "name": name,
        "step_size": 0.05,
        **own,
        **({"compressor": QUANTIZE} if hasattr(algorithms.load(name), "compressor") else {}),
    }


def pull(model: Any, rank: int, step: int) -> None:
    """Gradients of a quadratic that depends on rank and step."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    for p in model.parameters():
        p.grad = p.detach() - torch.randn(p.shape, generator=generator, dtype=p.dtype)


# --- on ranks ---------------------------------------------------------------------------------------------------------


@pytest.mark.mpi
@pytest.mark.parametrize("name", ANYWHERE)
def test_the_trajectory_is_that_of_a_configured_run(name: str) -> None:
    """With the same minibatches, all points at which the method asks for a gradient agree to rounding."""
    graph, method = {"topology": "path", "agents": RANKS}, table(name)
    experiment = decentral.configure(
        graph=graph, algorithm={**method, "estimator": {"name": "sgd", "batch": 4}}, data={"name": "iris", "split": "sorted"},
        problem={"name": "torch", "model": f"{Path(__file__)}:net"}, seed=5,
    )  # fmt: skip
    setup = decentral.setup(experiment)
    problem, seen = setup.oracle.problem, []
    estimate = problem.estimate
    problem.estimate = lambda x, index, *rest: seen.append((x[0].copy(), index[0])) or estimate(x, index, *rest)
    for _ in decentral.rounds(setup, repetitions(4, 8)):
        pass
    setup.close()
    model = net(4).double()
    nn.utils.vector_to_parameters(torch.from_numpy(problem.start), model.parameters())
    with decentral.torch.join(model, graph=graph, algorithm=method, seed=5) as peers:
        for x, index in seen:
            np.testing.assert_allclose(row(model), x, rtol=1e-9, atol=1e-11)
            nn.functional.cross_entropy(
                model(torch.from_numpy(problem.X[index])), torch.from_numpy(problem.y[index])
            ).backward()
            peers.step()


@pytest.mark.mpi
@pytest.mark.parametrize("name", ["lt-admm", "lt-admm-cc", "lead", "beer"])
def test_zero_gradients_keep_the_weights_also_after_a_restart(name):
    model = model_of()
    before = row(model)
    model[0].requires_grad_(False)
    with decentral.torch.join(model, graph="path", algorithm=table(name)) as peers:
        for step in range(30):
            model[0].requires_grad_(step >= 5)  # a new trainable layer restarts the method
            (0 * model(torch.ones(5, dtype=torch.float64)).sum()).backward()
            peers.step()
        assert "0.weight" in peers.state_dict()["parameters"]
        np.testing.assert_allclose(row(model), before, rtol=0, atol=1e-14)


@pytest.mark.mpi
def test_published_lt_admm_cc_is_form_a_with_an_optimizer_too(rank):
    def trained(**keys):
        model = model_of()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with decentral.torch.join(model, optimizer, algorithm="lt-admm-cc", **keys) as peers:
            for step in range(20):
                pull(model, rank, step)
                optimizer.step()
            return row(model)
            peers.close(average=False)

    published = trained(published=True)
    np.testing.assert_array_equal(published, trained(form="A"))
    assert not np.allclose(published, trained())


@pytest.mark.mpi
@pytest.mark.parametrize("name", ANYWHERE)
def test_a_saved_state_goes_on_with_the_same_bits(name: str, rank: int, tmp_path: Path) -> None:
    model, found = model_of(), []
    with decentral.torch.join(model, graph="path", algorithm=table(name)) as peers:
        for step in range(7):
            pull(model, rank, step)
            peers.step()
        torch.save(peers.state_dict(), tmp_path / "peers.pt")
        for _ in range(2):
            for step in range(7, 14):
                pull(model, rank, step)
                peers.step()
            found.append(row(model))
            peers.load_state_dict(torch.load(tmp_path / "peers.pt"))
            assert peers.steps == 7
    np.testing.assert_array_equal(*found)


@pytest.mark.mpi
def test_a_stopped_loop_resumes_to_the_same_bits(rank: int, tmp_path: Path) -> None:
    """With an optimizer, a schedule, statistics of BatchNorm and random rows."""
    from mpi4py import MPI

    folder = Path(MPI.COMM_WORLD.bcast(str(tmp_path))) / "state"

    def train(epochs: int) -> tuple[int, Any]:
        torch.manual_seed(rank)
        model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.5)
        with decentral.torch.join(model, optimizer, every=3, compressor="quantize:8") as peers:
            begin = peers.resume(folder, optimizer, schedule)
            for epoch in range(begin, epochs):
                for _ in range(4):
                    optimizer.zero_grad()
                    (model(torch.randn(8, 3)) - rank).square().mean().backward()
                    optimizer.step()
                    peers.step()
                schedule.step()
                peers.save(folder, optimizer, schedule, done=epoch + 1)
            return begin, [t.clone() for t in (*model.parameters(), *model.buffers())]

    train(3)
    begin, stopped = train(6)
    assert begin == 3 and len(list(folder.glob(f"*-{rank}of*.pt"))) == 1
    MPI.COMM_WORLD.barrier()
    if rank == 0:
        for path in folder.iterdir():
            path.unlink()
    begin, straight = train(6)
    assert begin == 0
    for a, b in zip(stopped, straight, strict=True):
        np.testing.assert_array_equal(a.detach(), b.detach())


@pytest.mark.mpi
@pytest.mark.parametrize("name", ["lead", "lt-admm-cc", "atc-tracking"])
def test_a_loader_that_ends_earlier_stops_nobody(name: str, rank: int) -> None:
    model = model_of()
    with decentral.torch.join(model, algorithm=table(name)) as peers:
        for epoch in range(2):
            for step in range(5 + 4 * rank):
                pull(model, rank, step)
                peers.step()
            mean = row(peers.average())
            assert peers.steps == (epoch + 1) * (5 + 4 * (RANKS - 1))
            assert np.isfinite(mean).all()
        for step in range(10 - 3 * (rank % 2)):
            pull(model, rank, step)
            peers.step()
        peers.close(average=False)
    assert peers.steps == 2 * (5 + 4 * (RANKS - 1)) + 10
    alone = model_of()
    optimizer = torch.optim.SGD(alone.parameters(), lr=0.05)
    for step in [*range(5 + 4 * rank)] * 2 + [*range(10 - 3 * (rank % 2))]:
        pull(alone, rank, step)
        optimizer.step()
    assert spread(model) < 0.5 * spread(alone)


@pytest.mark.mpi
def test_ranks_start_alike_and_average_apart(rank: int) -> None:
    """Also the statistics of BatchNorm, which become those of all samples."""
    torch.manual_seed(rank)
    model = nn.Sequential(nn.BatchNorm1d(3, momentum=1.0), nn.Linear(3, 2))
    own = row(model)
    with decentral.torch.join(model, algorithm="d-psgd") as peers:
        start = torch.from_numpy(row(model))
        np.testing.assert_array_equal(start, peers.hood.max(start.numpy()))
        assert rank == 0 or not np.array_equal(row(model), own)
        samples = (
            torch.randn(RANKS, 64, 3, generator=torch.Generator().manual_seed(1)) + torch.arange(RANKS)[:, None, None]
        )
        model(samples[rank]).sum().backward()
        peers.step()
        before, mean = row(model), peers.average()
        np.testing.assert_allclose(row(mean), peers.hood.sum(before.astype(float)) / RANKS, rtol=1e-6)
        np.testing.assert_allclose(mean[0].running_mean, samples.mean(dim=(0, 1)), rtol=1e-5, atol=1e-6)
        unbiased = samples.var(dim=1).mean(dim=0) + samples.mean(dim=1).var(dim=0, correction=0)
        np.testing.assert_allclose(mean[0].running_var, unbiased, rtol=1e-5)
        np.testing.assert_allclose(model[0].running_mean, samples[rank].mean(dim=0), rtol=1e-5, atol=1e-6)
        np.testing.assert_array_equal(row(model), before)
        assert not mean.training and model.training


@pytest.mark.mpi
def test_other_models_are_refused_on_all_ranks(rank: int) -> None:
    with pytest.raises(
        ConfigError, match=r"rank 1: the model has 4.weight \(7, 4\) .* that of rank 0 has 4.weight \(3, 4\)"
    ):
        decentral.torch.join(net(5, 7 if rank == 1 else 3))


# --- alone ------------------------------------------------------------------------------------------------------------


NOT_PLAIN = ("fedprox", "sppm-as", "qg-momentum", "diloco", "noloco", "sparseloco")
"""A proximal term, a momentum that no optimizer of PyTorch has, or an outer step."""


@pytest.mark.parametrize("name", [name for name in ANYWHERE if name not in NOT_PLAIN])
def test_one_agent_is_plain_training(name: str) -> None:
    """Whatever the graph, and for as long as the loop goes."""
    models = [model_of() for _ in range(2)]
    plain = torch.optim.SGD(models[1].parameters(), lr=0.05)
    if name == "momentum-tracking":
        plain = torch.optim.SGD(models[1].parameters(), lr=0.05, momentum=0.9)
    if name in ("all-reduce", "gossip-adamw", "pairs", "primal-dual", "lt-admm-cc-inner"):
        plain = torch.optim.AdamW(models[1].parameters(), lr=0.05, betas=(0.9, 0.95))
    with decentral.torch.join(
        models[0], graph="torus:3x4", algorithm={"name": name, "step_size": 0.05}, rounds=3
    ) as peers:
        for step in range(6):
            for model in models:
                pull(model, 0, step)
            peers.step()
            plain.step()
        assert all(p.grad is None for p in models[0].parameters())
    np.testing.assert_allclose(row(models[0]), row(models[1]), rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("every", [1, 3])
def test_an_optimizer_makes_the_steps(every: int) -> None:
    models = [model_of() for _ in range(2)]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=0.01) for model in models]
    schedules = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9) for optimizer in optimizers]
    with decentral.torch.join(models[0], optimizers[0], every=every) as peers:
        for step in range(7):
            for model, optimizer, schedule in zip(models, optimizers, schedules, strict=True):
                pull(model, 0, step)
                optimizer.step()
                schedule.step()
            peers.step()
        peers.close(average=False)
    np.testing.assert_allclose(row(models[0]), row(models[1]), rtol=1e-12, atol=1e-14)


@pytest.mark.mpi
def test_messages_are_of_what_an_optimizer_has_changed(rank: int) -> None:
    """Few bits an entry do not harm a model that was trained before."""
    model = model_of()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    peers = decentral.torch.join(model, optimizer, algorithm="lead", compressor="quantize:2")
    before = row(model).copy()
    for step in range(3):
        pull(model, rank, step)
        peers.step()
    np.testing.assert_array_equal(row(model), before)
    peers.close()


def test_methods_for_sparse_models_make_them_sparse_with_an_optimizer() -> None:
    model = model_of()
    method = {"name": "fedcomloc", "probability": 1.0, "compressor": {"name": "top-k", "k": 10}}
    peers = decentral.torch.join(model, torch.optim.SGD(model.parameters(), lr=0.0), algorithm=method)
    peers.step()
    assert np.count_nonzero(row(model)) == 10
    peers.close()


def test_accumulated_clipped_gradients_of_autocast() -> None:
    models = [model_of(torch.float32) for _ in range(2)]
    plain, x = torch.optim.SGD(models[1].parameters(), lr=0.1), torch.linspace(-1, 1, 40).view(8, 5)
    with decentral.torch.join(models[0]) as peers:
        for _ in range(3):
            for model, step in zip(models, (peers.step, plain.step), strict=True):
                model.zero_grad()
                for half in x.split(4):
                    with torch.autocast("cpu", torch.bfloat16):
                        loss = model(half).square().sum()
                    loss.backward()
                assert nn.utils.clip_grad_norm_(model.parameters(), 0.5) > 0.5
                step()
    np.testing.assert_allclose(row(models[0]), row(models[1]), rtol=1e-5, atol=1e-7)


def test_what_the_script_changes_between_steps_is_kept() -> None:
    model = model_of()
    with decentral.torch.join(model) as peers:
        for step in range(3):
            pull(model, 0, step)
            peers.step()
            model[0].weight.data.clamp_(-0.01, 0.01)
        model(torch.zeros(1, 5).double()).sum().backward()  # without a gradient for this weight
        peers.step()
        peers.close(average=False)
    assert model[0].weight.abs().max() <= 0.01 + 1e-12


def test_a_configuration_file(tmp_path: Path) -> None:
    (tmp_path / "own.toml").write_text(
        'graph.topology = "ring"\nalgorithm = { name = "choco-sgd", compressor = "quantize:4" }'
    )
    peers = decentral.torch.join(model_of(), config=str(tmp_path / "own.toml"))
    assert peers._training.team.experiment.method()[0].compressor.bits == 4
    assert peers.state_dict()["method"] == "choco-sgd" and peers._training.team.experiment.transport.timeout == 600
    peers.close()


def frozen() -> Any:
    return net().requires_grad_(False)


class Codes(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.codes = nn.Parameter(torch.arange(3), requires_grad=False)


@pytest.mark.parametrize(
    ("make", "sentence"),
    [
        (frozen, "no trainable parameters"),
        (Codes, '"codes" holds torch.int64, which has no gradient'),
        (lambda: nn.LazyLinear(2), '"weight" has no values yet'),
    ],
)
def test_models_that_cannot_be_trained(make: Any, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        decentral.torch.join(make())


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [("kta", "join exchanges only parameters"), ({"name": "fedavg", "weights": "samples"}, "join does not know")],
)
def test_methods_that_need_the_data_are_refused(algorithm: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        decentral.torch.join(model_of(), algorithm=algorithm)


@pytest.mark.parametrize("estimator", ["sgd", "saga", "adamw"])
def test_an_estimator_gets_a_warning(estimator: str, capfd: pytest.CaptureFixture[str]) -> None:
    decentral.torch.join(model_of(), algorithm="lead", estimator=estimator).close()
    assert f'estimator "{estimator}" has no effect' in capfd.readouterr().err


def test_the_metrics_of_a_configuration_play_no_part() -> None:
    peers = decentral.torch.join(model_of(), algorithm="lead", metrics=["test_loss", "error_rate"])
    assert peers.steps == 0
    peers.close()


def test_an_optimizer_that_is_not_called_is_noticed(capfd: pytest.CaptureFixture[str]) -> None:
    model = model_of()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for called in (False, True):
        with decentral.torch.join(model, optimizer, every=2) as peers:
            for step in range(4):
                pull(model, 0, step)
                if called:
                    optimizer.step()
                peers.step()
        assert capfd.readouterr().err.count("call optimizer.step() before peers.step()") == (not called)


@pytest.mark.parametrize("container", [list, tuple])
def test_several_optimizers_in_one_argument_get_advice_that_works(container, tmp_path):
    model = torch.nn.Linear(3, 2)
    optimizers = container([torch.optim.AdamW([model.weight]), torch.optim.SGD([model.bias], lr=0.1)])
    with pytest.raises(ConfigError, match=f"join got a {container.__name__}: pass one optimizer"):
        decentral.torch.join(model, optimizers)
    with decentral.torch.join(model, optimizers[0]) as peers:
        with pytest.raises(ConfigError, match=f"peers.save got a {container.__name__}: unpack it"):
            peers.save(tmp_path, optimizers)
        peers.save(tmp_path, *optimizers, done=3)
        assert peers.resume(tmp_path, *optimizers) == 3


@pytest.mark.core
def test_wrong_calls_say_so() -> None:
    model, other = model_of(), model_of()
    with pytest.raises(ConfigError, match="the optimizer has no parameter of this model"):
        decentral.torch.join(model, torch.optim.SGD(other.parameters(), lr=0.1))
    with pytest.raises(ConfigError, match="every = 3 .* but no optimizer was passed"):
        decentral.torch.join(model, every=3)
    with pytest.raises(ConfigError, match="has a built-in optimizer: leave the optimizer out"):
        decentral.torch.join(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm="gossip-adamw")
    with pytest.raises(ConfigError, match='did you mean "lead"'):
        decentral.torch.join(model, algorithm="leat")
    with pytest.raises(GraphError, match='did you mean "ring"'):
        decentral.torch.join(model, graph="rng")
    with pytest.raises(ConfigError, match='join does not support compressor "auto"'):
        decentral.torch.join(model, compressor="auto")
    with pytest.raises(ConfigError, match=r"an optimizer as its second argument, and got 'ring'.* join\(model, graph="):
        decentral.torch.join(model, "ring")
    with pytest.raises(ConfigError, match="needs a torch.nn.Module, and got generator"):
        decentral.torch.join(model.parameters())
    peers = decentral.torch.join(model)
    with pytest.raises(ConfigError, match="no parameter has a gradient: call backward"):
        peers.step()
    pull(model, 0, 0)
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    with pytest.raises(ConfigError, match="the parameters have moved since join"):
        peers.step()
    peers = decentral.torch.join(model)
    (model(torch.ones(2, 5).double()).sum() * float("nan")).backward()
    with pytest.raises(DivergedError, match="step 1: the gradient has NaN or infinite entries on rank 0"):
        peers.step()
    with pytest.raises(ConfigError, match="the state does not fit this training"):
        peers.load_state_dict(decentral.torch.join(nn.Linear(2, 2)).state_dict())
    peers.close()
    with pytest.raises(ConfigError, match=r"peers.step\(\) was called after peers.close"):
        peers.step()
