"""With `eden`, padding rows and weights whose gradients a hook masks keep their values."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import decentral
from decentral.errors import ProblemError
from decentral.neighborhood.ranks import Ranks
from tests.tasks import jobs

INNER = {"name": "lt-admm-cc-inner", "step_size": 0.03, "compressor": "eden:2"}
METHODS = {
    "neighbors": INNER | {"delay": True, "parts": 2},
    "common model": INNER | {"exchange": "mean", "delay": True, "outer_momentum": 0.5},
    "all-reduce": INNER | {"name": "all-reduce"},
    "diloco": INNER | {"name": "diloco", "local_steps": 2, "delay": True},
    "lead": INNER | {"name": "lead"},
}


def words(tied=False):
    """Return a task with a padding row and a half-pruned layer, and which weights of that layer are trained."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(20, 16, padding_idx=3), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 20))
    if tied:
        model[3].weight = model[0].weight
    kept = torch.rand(16, 16) > 0.5
    model[1].weight.data[:8] *= kept[:8]  # The other masked weights are frozen at their values.
    model[1].weight.register_hook(lambda gradient: gradient * kept)
    tokens = torch.randint(20, (80,))
    data = TensorDataset(tokens, tokens)
    return decentral.torch.Task(model, data, test=data, loss=jobs.cross_entropy), kept


@pytest.mark.parametrize("method", METHODS)
def test_masked_weights_keep_their_values(method):
    task, kept = words()
    before = task.model[1].weight.detach().clone()
    outcome = jobs.run(task, algorithm=METHODS[method], graph="complete:4", record={"best": "test_loss", "every": 1})
    for choice in {}, {"best": True}, {"agent": 2}:
        model = outcome.load_into(task.model, **choice)
        assert not model[0].weight[3].any()
        torch.testing.assert_close(model[1].weight[~kept], before[~kept], rtol=1e-6, atol=0)
        assert (model[1].weight != before)[kept].all()


def test_a_padding_row_that_the_output_layer_shares_is_trained():
    task, _ = words(tied=True)
    assert jobs.run(task, algorithm=INNER).load_into(task.model)[0].weight[3].all()


def test_a_hook_that_depends_on_the_gradient_masks_nothing():
    task, _ = words()
    before = task.model[3].weight.detach().clone()
    task.model[3].weight.register_hook(lambda gradient: gradient * (gradient.abs() > gradient.abs().median()))
    assert (jobs.run(task, algorithm=INNER).load_into(task.model)[3].weight != before).all()


def test_a_mask_that_ends_is_refused():
    task, kept = words()
    calls = iter(range(1000))
    task.model[3].bias.register_hook(lambda gradient: gradient * (next(calls) > 10))
    with pytest.raises(ProblemError, match='"3.bias" were masked at the start'):
        jobs.run(task, algorithm=INNER)


@pytest.mark.mpi
@pytest.mark.parametrize("method", ["neighbors", "common model"])
def test_the_ranks_agree_with_one_process(method, tmp_path):
    from mpi4py import MPI

    out = MPI.COMM_WORLD.bcast(str(tmp_path))
    keys = {"algorithm": METHODS[method], "graph": "complete:8"}
    spread = jobs.run(words()[0], out=f"{out}/ranks", **keys).load_into(words()[0].model)
    alone = decentral.run(jobs.configured(words()[0], out=str(tmp_path / "one"), **keys), ranks=Ranks())
    assert not spread[0].weight[3].any()
    torch.testing.assert_close(spread.state_dict(), alone.load_into(words()[0].model).state_dict())
