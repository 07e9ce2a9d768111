"""Models that are mostly frozen, the mean model in place, and the warning about identical data."""

import pytest

import decentral
from decentral.errors import ConfigError
from tests.torch.models import RANK, RANKS, batch, nn, row, seeded, torch, train

pytestmark = pytest.mark.mpi
BASE_BYTES = 4 * 4 * 50_000


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.randn(50_000, 4), requires_grad=False)
        self.adapter = nn.Linear(4, 3)
        self.norm = nn.BatchNorm1d(3)

    def forward(self, x):
        return self.norm(self.adapter(x) + nn.functional.linear(x, self.base)[:, :3])

    def get_extra_state(self):  # with it, a state has the model's `state_dict()` too
        return {"version": 1}

    def set_extra_state(self, state):
        assert state == {"version": 1}


def begin(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return model, optimizer, decentral.torch.join(model, optimizer)


def warnings(capfd):
    return [line for line in capfd.readouterr().err.splitlines() if "warning" in line]


def size(folder):
    return sum(path.stat().st_size for path in folder.iterdir())


@pytest.mark.parametrize("is_shared", [True, False])
def test_frozen_weights_are_saved_once_and_restored(shared, is_shared):
    folder = shared if is_shared else shared / f"host{RANK}"
    model, optimizer, peers = begin(seeded(Adapted))
    with peers:
        written = []
        for done in 1, 2:
            train(model, optimizer, 2)
            peers.save(folder, optimizer, done=done)
            written += [(path.name, path.stat().st_ino) for path in folder.glob("frozen-*")]
        assert len(written) == 2 and written[0] == written[1] and BASE_BYTES < size(folder) < 1.2 * BASE_BYTES
        model.base.data += 1
        peers.save(folder, optimizer, done=3)
        assert size(folder) < 1.2 * BASE_BYTES
        peers.close(average=False)
    other, optimizer, peers = begin(seeded(Adapted, seed=1))
    with peers:
        assert peers.resume(folder, optimizer) == 3 and torch.equal(row(other), row(model))


def test_frozen_weights_are_left_out_on_request(shared, capfd):
    model, optimizer, peers = begin(seeded(Adapted))
    with peers:
        train(model, optimizer, 2)
        peers.save(shared, optimizer, frozen=False)
        peers.close(average=False)
    assert size(shared) < 0.2 * BASE_BYTES
    for seed in 0, 1:
        other, optimizer, peers = begin(seeded(Adapted, seed))
        with peers:
            peers.resume(shared, optimizer)
            peers.close(average=False)
        assert torch.equal(row(other.adapter), row(model.adapter))
        said = warnings(capfd)
        assert len(said) == (seed == 1 and RANK == 0) and all('"base" has other values' in line for line in said)


def test_frozen_weights_that_differ_between_ranks_are_saved_by_each(shared):
    model, optimizer, peers = begin(seeded(Adapted))
    with peers:
        model.base.data[0, 0] = RANK
        peers.save(shared, optimizer, frozen=False)
        model.base.data[0, 0] = -1
        peers.resume(shared, optimizer)
        assert model.base[0, 0] == RANK


@pytest.mark.parametrize("mapped", [False, True])
def test_the_mean_shares_frozen_weights_until_they_are_written(tmp_path, mapped):
    model = seeded(Adapted)
    if mapped:
        torch.save(model.state_dict(), tmp_path / "base.pt")
        model.base.data = torch.load(tmp_path / "base.pt", mmap=True)["base"]
    model, optimizer, peers = begin(model)
    with peers:
        base = model.base.clone()
        mean = peers.average()
        mean(batch(0))
        train(model, optimizer, 2)
        assert torch._C._data_address(mean.base) == torch._C._data_address(model.base)
        mean.base.data += 1  # as merging an adapter does
        assert torch.equal(model.base, base) and torch.equal(mean.base, base + 1)


def test_averaged_puts_the_mean_into_the_model_and_does_not_disturb_training():
    ends = []
    for evaluates in False, True:
        model, optimizer, peers = begin(seeded(Adapted))
        train(model, optimizer, 3)
        if evaluates:
            mean = peers.average()
            with peers.averaged():
                assert torch.equal(row(model), row(mean)) and torch.equal(model.norm.running_var, mean.norm.running_var)
                with pytest.raises(ConfigError, match="inside `with peers.averaged"):
                    optimizer.step()
                with pytest.raises(ConfigError, match="inside `with peers.averaged"):
                    peers.state_dict()
        train(model, optimizer, 6, 3)
        ends.append(torch.cat([row(model), model.norm.running_var]))
        mean = peers.average()
        peers.close()
        assert torch.equal(row(model), row(mean))
    assert torch.equal(*ends)


@pytest.mark.parametrize("call", ["model", "keyword", "submodule"])
@pytest.mark.parametrize(
    ("inputs", "targets", "dropout_seed", "warns"),
    [
        ("same", "same", None, True),
        ("same", "same", 0, True),
        ("same", "same", RANK, True),
        ("same", "own", None, False),
        ("same", "own", 0, False),
        ("own", "same", RANK, False),
    ],
    ids=range(6),
)
def test_identical_batches_get_one_warning(capfd, call, inputs, targets, dropout_seed, warns):
    layers = seeded(lambda: nn.Sequential(nn.Linear(4, 32), nn.Dropout(0 if dropout_seed is None else 0.5)))
    model, optimizer, peers = begin(nn.ModuleList([layers]) if call == "submodule" else layers)
    torch.manual_seed(RANK if dropout_seed is None else dropout_seed)

    def loss(step):
        x = batch(step, rank=RANK if inputs == "own" else 0)
        output = layers(input=x) if call == "keyword" else layers(x)
        return (output - (RANK if targets == "own" else 0)).square().mean()

    with peers:
        with torch.no_grad():
            layers(torch.ones(2, 4))  # an evaluation on common data
        train(model, optimizer, 3, loss=loss)
    said = warnings(capfd)
    assert len(said) == (warns and RANK == 0 and RANKS > 1)
    assert all("ranks 0 and 1 train on identical data" in line for line in said)
