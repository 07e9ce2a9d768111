"""LT-ADMM-CC in a plain loop: the iterates of a configured run, any optimizer, and what `parts` selects."""

from functools import partial
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from tests.all_cases import covering, long, repetitions
from tests.torch.models import RANK, RANKS, batch, blocks, duals, joined, nn, row, seeded, torch, train

pytestmark = pytest.mark.usefixtures("small_buckets")
ADAMW = partial(torch.optim.AdamW, betas=(0.9, 0.95))
MEAN = {"exchange": "mean", "graph": "complete"}
exchanges = pytest.mark.parametrize("keys", [{}, MEAN], ids=["neighbors", "mean"])


@pytest.mark.core
@pytest.mark.mpi
@pytest.mark.parametrize(
    ("keys", "steps"),
    [
        ({"parts": 4}, 24),
        pytest.param({"parts": 1}, 40, marks=pytest.mark.slow),
        pytest.param({"parts": 4, "delay": 3}, 24, marks=pytest.mark.slow),
        ({"parts": 4, "delay": 2, "outer_momentum": 0.5} | MEAN, 24),
    ],
)
def test_a_plain_loop_has_the_iterates_of_a_configured_run(keys, steps):
    """The step size falls to 0, so that its limit acts. The tolerance allows for gains in single precision."""
    keys = {"delay": True, "compressor": "identity"} | keys
    graph = keys.pop("graph", "path")
    experiment = decentral.configure(
        graph=f"{graph}:{RANKS}",
        algorithm={"name": "lt-admm-cc-inner", "step_size": 0.01, "estimator": {"name": "sgd", "batch": 4}, **keys},
        schedule={"warm_up": 3, "cosine": steps, "final": 0},
        data={"name": "iris", "split": "sorted"},
        problem={"name": "torch", "model": f"{Path(__file__).with_name('models.py')}:blocks"},
        rounds=steps,
    )
    setup = decentral.setup(experiment)
    problem, seen = setup.oracle.problem, []
    estimate = problem.estimate
    problem.estimate = lambda x, index, *rest: seen.append((x[0].copy(), index[0])) or estimate(x, index, *rest)
    for _ in decentral.rounds(setup):
        pass
    setup.close()

    model = blocks().double()
    nn.utils.vector_to_parameters(torch.from_numpy(problem.start.copy()), model.parameters())
    optimizer, peers = joined(model, ADAMW, graph=graph, **keys)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, setup.schedule.at)
    iterates = []
    with peers:
        for _, index in seen:
            iterates.append(row(model).numpy())
            optimizer.zero_grad()
            inputs, labels = torch.from_numpy(problem.X[index]), torch.from_numpy(problem.y[index])
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            schedule.step()
    assert len(seen) == steps
    np.testing.assert_allclose(iterates, [x for x, _ in seen], rtol=0, atol=1e-7)


# --- what is selected ---


def method_of(optimizer=ADAMW, **keys):
    model = seeded()
    with decentral.torch.join(model, optimizer(model.parameters()), **keys) as peers:
        return peers._training.engine.method


@pytest.mark.core
def test_parts_alone_keep_the_other_defaults():
    method = method_of(parts=8)
    assert (method.name, method.parts, method.delay, method.gains) == ("lt-admm-cc-inner", 8, True, "entry")
    assert (method.compressor.name, method.compressor.bits) == ("eden", 2)
    assert method.exchange == "mean"


def test_given_keys_replace_those_of_the_recipe():
    method = method_of(parts=2, graph="ring", delay=False, compressor="eden:3", mixing_step=0.4)
    assert (method.delay, method.compressor.bits, method.mixing_step) == (False, 3, 0.4)


@pytest.mark.parametrize("name", ["lt-admm-cc", "lt-admm-cc-inner"])
@pytest.mark.parametrize("way", ["keywords", "table", "file"])
@pytest.mark.parametrize(
    ("key", "value"), [("delay", True), ("parts", 3), ("penalty", 0.5), ("dual_step", 0.2), ("gains", "block")]
)
def test_both_names_take_the_keys_of_the_method(name, way, key, value, tmp_path):
    file = tmp_path / "join.toml"
    file.write_text(f'[algorithm]\nname = "{name}"\n{key} = {repr(value).lower()}\n')
    arguments = {
        "keywords": {"algorithm": name, key: value},
        "table": {"algorithm": {"name": name, key: value}},
        "file": {"config": str(file)},
    }
    method = method_of(**arguments[way])
    assert (method.name, getattr(method, key)) == ("lt-admm-cc-inner", value)


@pytest.mark.parametrize("name", ["", 'name = "lt-admm-cc"'])
def test_a_file_keeps_its_compressor_beside_parts(name, tmp_path):
    file = tmp_path / "join.toml"
    file.write_text(f'[algorithm]\n{name}\nparts = 2\ncompressor = {{ name = "eden", bits = 3 }}\n')
    method = method_of(config=str(file))
    assert (method.parts, method.compressor.name, method.compressor.bits) == (2, "eden", 3)


def test_a_key_of_the_papers_forms_says_that_it_selects_them(capfd):
    assert method_of(algorithm="lt-admm-cc", relaxation=0.4).name == "lt-admm-cc"
    assert "with relaxation" in capfd.readouterr().err


@pytest.mark.core
@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"parts": 2, "patience": 1.5}, "does not have the key parts"),
        ({"parts": 100}, "give at most 9"),
        ({"parts": 0}, "at least 1"),
        ({"algorithm": "lt-admm-cc-inner:parts=8"}, "give the parameters in a table"),
    ],
)
def test_refusals_say_what_to_take(keys, said):
    with pytest.raises(ConfigError, match=said):
        method_of(**keys)


def test_without_an_optimizer_parts_are_refused_and_a_delay_draws_a_warning(capfd):
    with pytest.raises(ConfigError, match=r"join\(model, optimizer, parts"):
        decentral.torch.join(seeded(), parts=2)
    decentral.torch.join(seeded(), algorithm="lt-admm-cc-inner", delay=True).close()
    assert "in spite of delay=True" in capfd.readouterr().err


# --- any optimizer ---


class Sign(torch.optim.Optimizer):
    """It has no learning rate among its settings."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {})
        self.length = lr

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            p -= self.length * p.grad.sign()
        self.length *= 0.99


OTHERS = {
    "NAdam": partial(torch.optim.NAdam, lr=0.03),
    "SparseAdam": partial(torch.optim.SparseAdam, lr=0.03),
    "maximize": partial(torch.optim.Adamax, lr=0.05, maximize=True),
    "two gradients in a step": partial(torch.optim.LBFGS, lr=0.1, max_iter=2, max_eval=3, history_size=1),
    "no learning rate": partial(Sign, lr=0.05),
    "RMSprop": partial(torch.optim.RMSprop, lr=0.03),
    "RAdam": partial(torch.optim.RAdam, lr=0.1),
    "Adagrad": partial(torch.optim.Adagrad, lr=0.5),
}


def error_on_unequal_losses(make, dtype=torch.float32, rates=None, **keys):
    """Rank r has the curvature 1 + 3r and its optimum at r. Return this rank's distance from the common optimum."""
    model = nn.Embedding.from_pretrained(torch.zeros(4, 130, dtype=dtype), freeze=False)
    optimizer = make(model.parameters())
    model.sparse = isinstance(optimizer, torch.optim.SparseAdam)
    sign = -1 if optimizer.defaults.get("maximize") else 1
    noise = torch.Generator().manual_seed(RANK)
    rates = np.linspace(1, 0.05, 250) if rates is None else rates
    largest = optimizer.defaults.get("lr")

    def closure():
        optimizer.zero_grad()
        x = model(torch.arange(4)).float()
        loss = sign * ((1 + 3 * RANK) / 2 * (x - RANK).square() + perturbation * x).sum()
        loss.backward()
        return loss

    with decentral.torch.join(model, optimizer, **{"parts": 2} | keys) as peers:
        for rate in rates:
            perturbation = 0.5 * torch.randn(4, 130, generator=noise)
            if largest:
                optimizer.param_groups[0]["lr"] = largest * float(rate)
            if isinstance(optimizer, torch.optim.LBFGS):
                optimizer.state.clear()
                optimizer.step(closure)
            else:
                closure()
                optimizer.step()
        peers.close(average=False)
    curvatures = 1 + 3 * np.arange(RANKS)
    return abs(row(model).mean().item() - np.average(np.arange(RANKS), weights=curvatures))


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("name", "keys"), covering(list(OTHERS)[: repetitions(5, 8)], [MEAN, {"graph": "ring"}]), ids=str
)
def test_any_optimizer_reaches_the_optimum_of_all_data(name, keys):
    """The last three repeat the rules of the others."""
    assert error_on_unequal_losses(OTHERS[name], **keys) < 0.03


@pytest.mark.mpi
@pytest.mark.parametrize("keys", [MEAN, {"algorithm": "lt-admm-cc"}, {}], ids=str)
def test_a_line_search_is_refused_before_the_training(keys):
    model = seeded()
    searching = torch.optim.LBFGS(model.parameters(), line_search_fn="strong_wolfe")
    with pytest.raises(ConfigError, match="LBFGS has line_search_fn='strong_wolfe'.*leave line_search_fn out"):
        decentral.torch.join(model, searching, **keys)
    with (
        decentral.torch.join(model, ADAMW(model.parameters()), **keys),
        pytest.raises(ConfigError, match="LBFGS has line_search_fn"),
    ):
        searching.step(lambda: 0.0)


@pytest.mark.mpi
def test_block_gains_only_average_other_optimizers():
    assert error_on_unequal_losses(OTHERS["RMSprop"], gains="block") > 0.1


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("make", "keys"), covering([partial(ADAMW, lr=0.03, weight_decay=0), OTHERS["RMSprop"]], [MEAN, {}])
)
@pytest.mark.parametrize("dtype", [torch.bfloat16, long(torch.float32)])
def test_a_step_size_that_falls_to_zero_and_rises_again_does_no_harm(make, dtype, keys):
    """In bfloat16 the small steps round to zero."""
    rates = [*np.linspace(1, 0, 100), *[1e-9] * 60, *[0] * 10, *np.linspace(1, 0.2, 80)]
    assert error_on_unequal_losses(make, dtype, rates, **keys) < 0.05


# --- pauses and saved states ---


@pytest.mark.mpi
@exchanges
def test_the_dual_variables_of_a_waiting_rank_stay_as_they_are(keys):
    model = seeded()
    optimizer, peers = joined(model, parts=2, allow_uneven=True, **keys)
    with peers:
        seen = []
        for steps in 4, 20:
            train(model, optimizer, 4 + steps * bool(RANK) if not seen else steps * bool(RANK))
            peers.state_dict()
            seen.append(torch.cat([*duals(peers).values()]))
    assert seen[0].any()
    if RANK == 0:
        torch.testing.assert_close(seen[1], seen[0], rtol=0, atol=1e-6)


def train_two_optimizers(folder, end, parts=3, saves=True, **keys):
    """Resume, train with accumulation and clipping up to a step, and save."""
    model = seeded()
    matrices = torch.optim.RMSprop([p for p in model.parameters() if p.ndim == 2], lr=0.01)
    rest = ADAMW([p for p in model.parameters() if p.ndim != 2], lr=0.01)
    with decentral.torch.join(model, matrices, parts=parts, **{"exchange": "neighbors"} | keys) as peers:
        for step in range(peers.resume(folder, matrices, rest), end):
            model.zero_grad()
            for half in batch(step).chunk(2):
                (model(half) - RANK).square().mean().backward()
            peers.clip_grad_norm_(model.parameters(), 0.1)
            matrices.step()
            rest.step()
        if saves:
            peers.save(folder, matrices, rest, done=end)
        return row(model), duals(peers), peers.state_dict()["engine"].get("parameters")
        peers.close(average=False)


@pytest.mark.mpi
@pytest.mark.parametrize("keys", [{}, {"delay": 3}, MEAN | {"delay": 3, "outer_momentum": 0.5}], ids=str)
def test_a_state_from_the_middle_of_a_cycle_resumes_with_the_same_bits(shared, keys):
    whole, every_dual, _ = train_two_optimizers(shared / "whole", 9, **keys)
    train_two_optimizers(shared / "halves", 4, **keys)
    halves, *_ = train_two_optimizers(shared / "halves", 9, **keys)
    assert torch.equal(whole, halves)
    assert len(every_dual) == 4 and all(dual.any() for dual in every_dual.values())


@pytest.mark.mpi
def test_a_state_continues_with_another_number_of_parts(shared):
    _, saved_duals, saved = train_two_optimizers(shared, 4)
    _, loaded_duals, loaded = train_two_optimizers(shared, 4, parts=5, saves=False)
    torch.testing.assert_close(loaded_duals, saved_duals, rtol=0, atol=0)
    for name, parameter in saved.items():
        assert parameter["arrays"].keys() == {"xh/0", "b/0", "gains/0", "exponents/0"}
        for key, pieces in parameter["arrays"].items():
            assert torch.equal(torch.cat(loaded[name]["arrays"][key], 1), torch.cat(pieces, 1))


@pytest.mark.mpi
def test_a_third_optimizer_of_a_parameter_gets_a_dual_variable_too():
    model = seeded()
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.001) for _ in range(3)]
    with decentral.torch.join(model, optimizers[0], parts=1) as peers:
        for optimizer in optimizers:
            train(model, optimizer, 3 + 2 * RANKS)
        assert [dual.any() for (name, _), dual in duals(peers).items() if name == "2.bias"] == [True] * 3


# --- clipping and memory ---


@pytest.mark.core
@pytest.mark.mpi
def test_clipping_takes_each_other_rank_once_with_the_age_of_its_distance():
    model = nn.ParameterList([torch.ones(1)])
    optimizer, peers = joined(model, parts=1)
    with peers:
        for step in range(RANKS + 2):
            model[0].grad = torch.tensor([10.0**RANK * (step + 20)])  # It grows too slowly for a spike.
            heard = [
                10.0**other * (step + 20 - abs(other - RANK)) for other in range(RANKS) if abs(other - RANK) <= step
            ]
            own = model[0].grad.item()
            peers.clip_grad_norm_(model[0], 0.5)
            assert 0.5 * own / model[0].grad.item() == pytest.approx(np.mean(heard))
            optimizer.step()


@pytest.mark.mpi
@pytest.mark.parametrize(("keys", "copies"), [({"graph": "ring"}, 5.5), (MEAN, 3)])
def test_the_copies_of_the_model_are_few(monkeypatch, keys, copies):
    monkeypatch.undo()
    model = nn.Linear(512, 512, bias=False)
    optimizer, peers = joined(model, parts=8, **keys)
    with peers:
        train(model, optimizer, 2, loss=lambda _: model.weight.sum())
        engine = peers._training.engine
        assert engine.nbytes() <= copies * model.weight.nbytes
        assert max(bucket.width for part in engine.parts for bucket in part) <= model.weight.numel() / 8


@pytest.mark.parametrize("key", ["part", "prats"])
def test_a_misspelling_of_parts_is_guessed(key):
    model = torch.nn.Linear(64, 64)
    with pytest.raises(ConfigError, match='did you mean "parts"'):
        decentral.torch.join(model, torch.optim.AdamW(model.parameters()), **{key: 8})
