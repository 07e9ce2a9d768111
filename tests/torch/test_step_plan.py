"""A step keeps its views of the model and the optimizer, and makes them again when a script changes their memory."""

import sys
from copy import deepcopy

import pytest

import decentral
from tests.torch.models import RANK, batch, nn, row, seeded, torch

# isort: split
# The import above skips this file if PyTorch is missing.
from decentral.torch import rows, views

pytestmark = pytest.mark.mpi
CALLS = {
    "default": {},
    "ring": {"algorithm": "lt-admm-cc-inner", "graph": "ring", "delay": True, "compressor": "eden:2"},
}


def calls_of_a_step(layers, keys):
    """Count the calls of clipping and the optimizer in a step that measures nothing. `keys` is None without `join`."""
    model = seeded(lambda: nn.Sequential(*(nn.Linear(4, 4) for _ in range(layers))))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    peers = None if keys is None else decentral.torch.join(model, optimizer, **keys)
    for step in range(7):
        optimizer.zero_grad()
        sum(layer(batch(step)).square().mean() for layer in model).backward()
        if peers:
            peers.mean(0.0)  # The step then does not poll for the messages of a slower rank.
        events = []
        sys.setprofile(lambda frame, event, argument, events=events: events.append(event))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        sys.setprofile(None)
    if peers:
        peers.close()
    return events.count("call") + events.count("c_call")


@pytest.mark.parametrize("call", CALLS)
def test_a_tensor_adds_few_calls_to_a_step(call):
    alone, joined = (calls_of_a_step(105, keys) - calls_of_a_step(5, keys) for keys in (None, CALLS[call]))
    assert 0 < (joined - alone) / 200 <= 80


def replace_memory(model, optimizer):
    model[0].weight.data = model[0].weight.data.clone()


def change_strides(model, optimizer):
    model[1].weight.data = model[1].weight.data.t()


def replace_moments(model, optimizer):
    for state in optimizer.state.values():
        state |= deepcopy(state)


def forget_moments(model, optimizer):
    del optimizer.state[model[1].bias]


def drop_gradient(model, optimizer):
    model[RANK % 2].bias.grad = None


def edited_training(keys, edit, before_step):
    model = seeded(lambda: nn.Sequential(nn.Linear(4, 80), nn.Linear(80, 80)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with decentral.torch.join(model, optimizer, **keys) as peers:
        for step in range(7):
            optimizer.zero_grad()
            model(batch(step)).square().mean().backward()
            if step == 4:
                edit(model, optimizer)
            before_step()
            optimizer.step()
        peers.close(average=False)
    return row(model)


@pytest.mark.parametrize("edit", [replace_memory, change_strides, replace_moments, forget_moments, drop_gradient])
@pytest.mark.parametrize("call", CALLS)
def test_kept_views_give_the_bits_of_new_ones(call, edit):
    assert torch.equal(*(edited_training(CALLS[call], edit, step) for step in (lambda: None, views.forget_all)))


@pytest.mark.parametrize("edit", [replace_memory, change_strides, forget_moments, drop_gradient])
@pytest.mark.parametrize("call", CALLS)
def test_tables_of_addresses_give_the_bits_of_pytorch(call, edit, monkeypatch):
    with_tables = edited_training(CALLS[call], edit, lambda: None)
    monkeypatch.setattr(rows, "SHORT_VECTOR", 0)
    assert torch.equal(with_tables, edited_training(CALLS[call], edit, lambda: None))


@pytest.mark.parametrize("call", CALLS)
def test_an_exchange_leaves_lazy_clones_unchanged(call):
    """The copy of a frozen parameter is such a clone, and the script may train that parameter later."""
    pairs = []

    def clone_lazily(model, optimizer):
        moments = [state["exp_avg"] for state in optimizer.state.values()]
        pairs.extend((t.data._lazy_clone(), t.detach().clone()) for t in (*model.parameters(), *moments))

    result = edited_training(CALLS[call], clone_lazily, lambda: None)
    assert all(torch.equal(lazy, copy) for lazy, copy in pairs)
    assert torch.equal(result, edited_training(CALLS[call], lambda *_: None, lambda: None))


def test_a_step_count_that_is_written_through_data_is_noticed():
    from decentral.torch.loop.optimizer.optimizers import Scalars

    p = nn.Parameter(torch.ones(2))
    p.grad = torch.ones(2)
    optimizer = torch.optim.Adam([p])
    optimizer.step()
    count, scalars = optimizer.state[p]["step"], Scalars(optimizer)
    found = []
    for step in range(3):
        if step == 1:
            count.data.fill_(10)
        scalars.forget_settings()
        scalars.read(count)
        scalars.expect_step([count])
        optimizer.step()
        scalars.after_step()
        found.append(scalars.read(count))
    assert found == [2, 3, 12]
