"""Scripts that would be wrong without a word: changes inside `averaged`, and loops over `Peers.range`."""

import numpy as np
import pytest

from tests.torch.models import RANK, joined, nn, row, seeded, torch, train


class Calibrated(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        for name in ("filled", "replaced", "resized", "untouched"):
            self.register_buffer(name, torch.zeros(2))
        self.extra = {"best": 0.0, "label": "old", "own": float(RANK)}

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state


@pytest.mark.core
@pytest.mark.mpi
def test_buffers_that_a_block_changes_keep_their_values(capfd):
    model = seeded(Calibrated)
    optimizer, peers = joined(model)
    with peers:
        train(model, optimizer, 3)
        model.untouched.fill_(RANK)
        own = row(model)
        with peers.averaged():
            model.filled.data.fill_(7)
            model.replaced = torch.ones(2)
            model.resized.resize_(3).fill_(2)
            model.extra.update(best=0.9, label="new")
            model.bias.data.zero_()
        peers.close(average=False)
    assert [t.tolist() for t in model.buffers()] == [[7, 7], [1, 1], [2, 2, 2], [RANK, RANK]]
    assert model.extra == {"best": 0.9, "label": "new", "own": RANK}
    assert torch.equal(row(model), own)
    assert ('"bias" was changed inside averaged()' in capfd.readouterr().err) == (RANK == 0)


@pytest.mark.mpi
def test_a_mean_travels_in_float32(monkeypatch):
    model = seeded().bfloat16()
    optimizer, peers = joined(model)
    with peers:
        train(model, optimizer, 2)
        ranks = peers._training.ranks
        add = ranks.sum
        types = set()
        monkeypatch.setattr(ranks, "sum", lambda values: types.add(values.dtype.name) or add(values))
        peers.average()
        peers.close(average=False)
    assert types == {"float32"}


def test_resume_does_not_hold_two_states_of_the_optimizer(tmp_path):
    model = seeded()
    optimizer, peers = joined(model)
    held = []
    optimizer.register_load_state_dict_pre_hook(lambda *_: held.append(len(optimizer.state)))
    with peers:
        train(model, optimizer, 2)
        peers.save(tmp_path, optimizer)
        peers.resume(tmp_path, optimizer)
    assert held == [0] and len(optimizer.state) == 4


def test_an_empty_range_is_explained_unless_a_resume_has_passed_it(tmp_path, capfd):
    model = seeded()
    optimizer, peers = joined(model)
    with peers:
        for stop in (2, 4):
            for _ in peers.range(stop):
                train(model, optimizer, 1)
        peers.save(tmp_path, optimizer)
        peers.resume(tmp_path, optimizer)
        for stop in (2, 4, 6):
            for _ in peers.range(stop):
                train(model, optimizer, 1)
        assert "range" not in capfd.readouterr().err
        assert not list(peers.range(6))
    assert "peers.range(6) is empty" in capfd.readouterr().err


@pytest.mark.parametrize(("keep", "steps"), [(None, [6, 13, 20]), (lambda step: step % 10 == 0, [0, 7, 10, 17, 20])])
def test_a_straggler_makes_the_steps_to_keep_or_is_warned(keep, steps, capfd):
    with joined(seeded())[1] as peers:
        peers._training.membership.skip_to = lambda step, stop: min(step + 6, stop)
        assert list(peers.range(25, keep=keep)) == steps
    assert capfd.readouterr().err.count("rank 0 is behind") == (keep is None)


@pytest.mark.parametrize(("distances", "warns"), [([0.2, 0.31, 0.32, 0.2, 0.04], False), ([0.2] + [0.4] * 10, True)])
def test_a_passing_distance_is_no_drift(distances, warns, capfd):
    with joined(seeded())[1] as peers:
        for step, distance in enumerate([0.05] * 30 + distances):
            peers._training.monitor.compare(step, np.ones(3), {1: np.full(3, 1 - distance)})
    assert ("drifted" in capfd.readouterr().err) == warns


class Merging(nn.Module):
    """Like a layer of LoRA, it adds its adapter to the frozen weight in evaluation mode."""

    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.ones(1), requires_grad=False)
        self.adapter = nn.Parameter(torch.zeros(1))

    def train(self, mode=True):
        self.base.data += (self.training - mode) * self.adapter.data
        return super().train(mode)


@pytest.mark.mpi
def test_a_layer_merges_the_mean_adapter_and_keeps_its_base():
    model = Merging()
    optimizer, peers = joined(model)
    with peers:
        train(model, optimizer, 1, loss=lambda _: model.adapter.sum())
        model.adapter.data.fill_(2 * RANK)
        merged = [peers.average().base.item()]
        with peers.averaged():
            merged.append(model.eval().base.item())
        assert not model.training
        assert (merged, model.train().base.item()) == ([peers.ranks] * 2, 1)


def test_a_score_with_the_shape_of_a_parameter_is_no_copy_of_it():
    model = nn.Linear(4, 3)
    model.temperature = nn.Parameter(torch.tensor(1.0))
    copies = {
        "listed": list(model.parameters()),
        "nested": [{"slow": p} for p in model.parameters()],
        "named": {"module.temperature": model.temperature},
    }
    scores = {"best": torch.tensor(0.5), "by_label": torch.ones(3), "last": [torch.tensor(0.5)]}
    with joined(model)[1] as peers:
        found = peers._training.parameters.copies_in({"copies": copies, "scores": scores})
    assert len(found) == 7 and not any("scores" in path for path in found)
