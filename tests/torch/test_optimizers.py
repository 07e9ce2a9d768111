"""What the dual correction reads from PyTorch's optimizers, and what it does inside them."""

import sys
from copy import deepcopy
from types import SimpleNamespace

import pytest

import decentral
from tests.torch.models import RANK, RANKS, batch, duals, nn, row, seeded, torch, train


class ScalarReads(torch.overrides.TorchFunctionMode):
    """Counts the copies to the host that `optimizers.py` and `correction.py` would make on a GPU."""

    count = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function.__name__ in ("__float__", "__int__", "__bool__", "item", "tolist", "cpu", "numpy"):
            self.count += sys._getframe(1).f_code.co_filename.endswith(("optimizers.py", "correction.py", "dual.py"))
        return function(*args, **(kwargs or {}))


def train_fused_adam(algorithm):
    """Return the parameters and the reads of each step, with a schedule, a skipped step, a missing gradient and a loaded state."""
    model = seeded(lambda: nn.Sequential(*(nn.Linear(4, 4) for _ in range(5))))
    optimizer = torch.optim.Adam(model.parameters(), lr=torch.tensor(0.01), weight_decay=0.1, fused=True)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    scaler = torch.amp.GradScaler("cpu")
    counts = []
    with decentral.torch.join(model, optimizer, algorithm=algorithm):
        for step in range(7):
            optimizer.zero_grad()
            scaler.scale(model(batch(step)).square().mean()).backward()
            if step == 2:
                model[0].bias.grad = None
                earlier = deepcopy(optimizer.state_dict())
            if step == 3:
                model[0].weight.grad.fill_(torch.inf)
            if step == 5:
                optimizer.load_state_dict(earlier)
            with ScalarReads() as reads:
                scaler.step(optimizer)
            scaler.update()
            schedule.step()
            counts.append(reads.count)
        return row(model), counts


@pytest.mark.mpi
@pytest.mark.parametrize("algorithm", ["pairs", "primal-dual"])
def test_scalars_are_copied_twice_a_step_and_give_the_bits_of_single_reads(algorithm, monkeypatch):
    together, counts = train_fused_adam(algorithm)
    assert set(counts) <= {1, 2}
    monkeypatch.setattr("decentral.torch.loop.optimizer.optimizers.Scalars.read", lambda _, value: float(value))
    monkeypatch.setattr(
        "decentral.torch.loop.optimizer.optimizers.Scalars.read_many", lambda _, values: list(map(float, values))
    )
    singly, _ = train_fused_adam(algorithm)
    assert torch.equal(together, singly)


def test_the_moments_follow_a_step_count_that_is_replaced_or_overwritten():
    from decentral.torch.loop.optimizer.optimizers import Handle

    p = nn.Parameter(torch.ones(2))
    p.grad = torch.ones(2)
    optimizer = torch.optim.Adam([p], betas=(0.5, 0.9))
    handle = Handle(optimizer, "", [])
    handle.read_groups()
    optimizer.step()
    first = deepcopy(optimizer.state_dict())
    assert handle.moments([p])[0].carry == 1 - 0.5
    optimizer.state[p]["step"].fill_(3)
    assert handle.moments([p])[0].carry == 1 - 0.5**3
    optimizer.load_state_dict(first)
    assert handle.moments([p])[0].carry == 1 - 0.5


def fit_with_muon(algorithm, **settings):
    """Return this rank's relative distance from the optimum of all data, and the dual variables of all ranks.

    The loss of the last rank has four times the weight of the others, which an orthogonalized step does not show.
    """
    torch.manual_seed(0)
    targets, weights = torch.randn(RANKS, 20, 16), torch.tensor([1.0] * (RANKS - 1) + [4.0])
    noise = 0.3 * torch.randn(150, RANKS, 20, 16)
    model = seeded(lambda: nn.Linear(16, 20, bias=False))
    optimizer = torch.optim.Muon(model.parameters(), lr=1.0, weight_decay=0, momentum=0.5, **settings)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 150)
    with decentral.torch.join(model, optimizer, algorithm=algorithm) as peers:
        for step in range(150):
            model.weight.grad = weights[RANK] * (model.weight.detach() - targets[RANK]) + noise[step, RANK]
            optimizer.step()
            schedule.step()
        optimum = torch.tensordot(weights / weights.sum(), targets, dims=1)
        error = (model.weight - optimum).norm() / optimum.norm()
        peers.mean(0)
        return error.item(), peers._training.ranks.comm.comm.allgather(list(duals(peers).values()))


@pytest.mark.mpi
@pytest.mark.usefixtures("small_buckets")
@pytest.mark.parametrize(
    ("algorithm", "settings"),
    [("pairs", {}), ("primal-dual", {"adjust_lr_fn": "match_rms_adamw", "nesterov": False}), ("lt-admm-cc-inner", {})],
)
def test_muon_reaches_the_optimum_of_all_data_with_duals_that_sum_to_zero(algorithm, settings):
    error, every = fit_with_muon(algorithm, **settings)
    assert error < 0.15
    values = torch.stack([value for (value,) in every])
    assert values.sum(dim=0).abs().max() < 1e-4 * values.abs().max()


def train_muon_and_adamw(folder, end):
    """Resume from the folder, train up to a step, and save. Returns the parameters and the dual variables."""
    model = seeded()
    muon = torch.optim.Muon([p for p in model.parameters() if p.ndim == 2], lr=0.02)
    adamw = torch.optim.AdamW([p for p in model.parameters() if p.ndim != 2])
    with decentral.torch.join(model, muon, algorithm="pairs") as peers:
        for step in range(peers.resume(folder, muon, adamw), end):
            model.zero_grad()
            model(batch(step)).square().mean().backward()
            muon.step()
            adamw.step()
        peers.save(folder, muon, adamw, done=end)
        return row(model), duals(peers)


@pytest.mark.mpi
def test_muon_beside_adamw_resumes_with_the_same_bits(shared):
    whole, _ = train_muon_and_adamw(shared / "whole", 8)
    train_muon_and_adamw(shared / "halves", 4)
    halves, _ = train_muon_and_adamw(shared / "halves", 8)
    assert torch.equal(whole, halves)


@pytest.mark.core
@pytest.mark.mpi
def test_a_state_without_duals_for_muon_resumes_and_gets_them(shared, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("decentral.torch.loop.optimizer.muon.MuonRule.accepts", lambda *_: False)
        saved, before = train_muon_and_adamw(shared, 4)
    assert ("0.weight", "joined") not in before
    resumed, _ = train_muon_and_adamw(shared, 4)
    assert torch.equal(saved, resumed)
    _, after = train_muon_and_adamw(shared, 8)
    assert after["0.weight", "joined"].any()


@pytest.mark.parametrize("shape", [(4, 64), (64, 4)], ids=str)
@pytest.mark.parametrize("adjustment", [None, "match_rms_adamw", "spectral_unclamped"])
def test_the_gain_of_muon_follows_the_length_of_its_step(adjustment, shape):
    """Five Newton-Schulz steps leave the singular values between 0.68 and 1.2."""
    from decentral.torch.loop.optimizer.muon import MuonRule

    model = nn.ParameterList([torch.zeros(shape)])
    muon = torch.optim.Muon(model.parameters(), lr=1.0, adjust_lr_fn=adjustment)
    model[0].grad = batch(0, shape)
    muon.step()
    handle = SimpleNamespace(optimizer=muon, group_of=lambda _: muon.param_groups[0])
    moments = MuonRule().moments(handle, [model[0]])[0]
    assert 0.68 < moments.scale * model[0].square().mean().sqrt() < 1.2


class WithMasterWeights(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 1e-3})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.float())
            p.copy_(master.add_(p.grad, alpha=-1e-3))


def resume_and_train(folder, end, optimizer_type, dtype):
    """Return the optimizer's state for the first parameter."""
    model = seeded().to(dtype)
    optimizer = optimizer_type(model.parameters())
    with decentral.torch.join(model, optimizer) as peers:
        train(model, optimizer, end, begin=peers.resume(folder, optimizer))
        peers.save(folder, optimizer, done=end)
    return optimizer.state[model[0].weight]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_float32_state_beside_16_bit_weights_resumes_with_the_same_bits(dtype, tmp_path):
    whole = resume_and_train(tmp_path / "whole", 4, WithMasterWeights, dtype)
    resume_and_train(tmp_path / "halves", 2, WithMasterWeights, dtype)
    halves = resume_and_train(tmp_path / "halves", 4, WithMasterWeights, dtype)
    torch.testing.assert_close(halves, whole, rtol=0, atol=0)


def test_the_moments_follow_a_model_that_resumes_in_another_type(tmp_path):
    resume_and_train(tmp_path, 2, torch.optim.AdamW, torch.float32)
    state = resume_and_train(tmp_path, 4, torch.optim.AdamW, torch.bfloat16)
    assert state["exp_avg"].dtype == torch.bfloat16 and state["step"] == 4
