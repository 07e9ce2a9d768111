"""The changes that `join` makes to PyTorch: they are checked, spare other models, and end with the last training."""

import gc
import inspect

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.torch.loop.core import patches
from tests.torch.models import RANK, RANKS, joined, nn, seeded, torch

GradScaler = torch.amp.GradScaler


def functions_in_use():
    cells = [cell for name in patches.CLIPPING for cell in getattr(nn.utils, name).__closure__]
    return [*(cell.cell_contents for cell in cells), GradScaler.step, GradScaler._unscale_grads_]


@pytest.fixture
def stock():
    """Return PyTorch's own functions. Earlier tests may have left trainings open, which the next `join` frees."""
    for serial in list(patches._trainings):
        if training := patches._trainings[serial]():
            for undo in training.on_close:
                undo()
    gc.collect()
    return functions_in_use()


def test_the_changes_end_with_the_last_training(stock):
    first, second = joined(seeded())[1], joined(seeded())[1]
    first.close()
    assert all(now is not before for now, before in zip(functions_in_use(), stock, strict=True))
    second.close()
    assert functions_in_use() == stock
    with pytest.raises(decentral.DecentralError):
        joined(seeded(), compressor="nothing of the kind")
    assert functions_in_use() == stock


@pytest.mark.parametrize("name", patches.CLIPPING)
def test_join_refuses_a_function_that_it_cannot_change(name, stock, monkeypatch):
    monkeypatch.setattr(nn.utils, name, lambda *arguments: torch.ones(()))
    with pytest.raises(ConfigError, match=f"cannot intercept torch.nn.utils.{name} in PyTorch"):
        joined(seeded())
    monkeypatch.undo()
    assert functions_in_use() == stock


def test_join_refuses_a_scaler_that_has_lost_its_change(monkeypatch):
    with joined(seeded())[1]:
        monkeypatch.setattr(GradScaler, "step", GradScaler.step.__wrapped__)
        with pytest.raises(ConfigError, match="cannot intercept GradScaler.step in"):
            joined(seeded())
        monkeypatch.undo()


def test_another_library_may_wrap_a_function(stock, monkeypatch):
    monkeypatch.setattr(nn.utils, "clip_grad_norm_", torch.no_grad()(nn.utils.clip_grad_norm_))
    joined(seeded())[1].close()
    monkeypatch.undo()
    assert functions_in_use() == stock


def compiled_norm(model, fullgraph):
    def clip():
        nn.utils.clip_grad_value_(model.parameters(), 100.0)
        total = nn.utils.get_total_norm([p.grad for p in model.parameters()])
        nn.utils.clip_grads_with_norm_(model.parameters(), 100.0, total)
        return nn.utils.clip_grad_norm_(model.parameters(), 100.0)

    model[0].grad = (1.0 + RANK) * torch.eye(1, 8)[0]
    return torch.compile(clip, backend="eager", fullgraph=fullgraph)().item()


@pytest.mark.mpi
def test_other_models_compile_as_a_whole_and_a_joined_one_still_clips_the_mean():
    model, other = (nn.ParameterList([torch.zeros(8)]) for _ in range(2))
    try:
        assert compiled_norm(model, fullgraph=False) == 1 + RANK
        with joined(model)[1]:
            assert compiled_norm(other, fullgraph=True) == 1 + RANK
            assert compiled_norm(model, fullgraph=False) == pytest.approx((RANKS + 1) / 2)
        torch.compiler.reset()  # It skips a function whose graph has broken.
        assert compiled_norm(model, fullgraph=True) == 1 + RANK
    finally:
        torch.compiler.reset()


@pytest.mark.parametrize("name", patches.CLIPPING)
def test_a_replacement_takes_all_arguments_of_pytorchs_function(name):
    """The first argument has become a list. An older PyTorch may lack the last ones."""
    _, *theirs = inspect.signature(getattr(nn.utils, name)).parameters.values()
    _, _, _, *ours = inspect.signature(patches.CLIPPING[name]).parameters.values()
    assert [(p.name, p.kind, p.default) for p in ours[: len(theirs)]] == [(p.name, p.kind, p.default) for p in theirs]


@pytest.mark.mpi
def test_bfloat16_gradients_are_clipped_by_a_wider_norm():
    """From the second step on, `get_total_norm` itself returns the norm of the mean gradient."""
    model = nn.ParameterList([torch.zeros(8, dtype=torch.bfloat16)])
    optimizer, peers = joined(model)
    with peers:
        for _ in range(2):
            model[0].grad = (1.0 + RANK) * torch.eye(1, 8, dtype=torch.bfloat16)[0]
            norm = nn.utils.get_total_norm([model[0].grad], dtype=torch.float64)
            nn.utils.clip_grads_with_norm_(model.parameters(), 0.5, norm)
            assert norm.dtype == torch.float64
            assert norm.item() == pytest.approx((RANKS + 1) / 2)
            assert model[0].grad[0].item() == pytest.approx((1 + RANK) / (RANKS + 1), rel=0.01)
            optimizer.step()
