"""What real scripts do around `join`: rollbacks, wrappers of optimizers, and optimizers with their own step size."""

import io
import sys
from collections import OrderedDict
from copy import deepcopy
from unittest import mock

import pytest

from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.transport.watchdog import watch
from tests.torch.models import RANK, RANKS, batch, duals, joined, nn, row, seeded, torch, train

# isort: split
# The import above skips this file if PyTorch is missing.
from decentral.torch.loop.ranks.roster import LOADED

pytestmark = pytest.mark.mpi
MEAN = {"parts": 3, "delay": 2, "exchange": "mean", "graph": "complete"}
METHODS = [
    {"parts": 3},
    MEAN,
    {"algorithm": "pairs"},
    {"algorithm": "pairs", "delay": True},
    {"algorithm": "pairs", "on_loss": "continue"},
    {"every": 2},
    {"algorithm": "lead"},
]


def said(capfd):
    return "".join(Ranks.start().all_gather(capfd.readouterr().err))


def hear_of_all_loads(peers):
    """Return a hook for the optimizer that waits until this rank knows that every rank has loaded weights."""

    def wait(*_):
        while len(peers._training.membership._facts(LOADED)) < RANKS:
            peers._training.membership.roster.poll()

    return wait


def rolled_back(keys, spike, loads_on=range(RANKS)):
    model = seeded()
    optimizer, peers = joined(model, **keys)
    with peers:
        train(model, optimizer, 4)
        moments = deepcopy(optimizer.state_dict())  # A delayed exchange may or may not end during the average.
        good = peers.average().state_dict(), moments
        optimizer.param_groups[0]["lr"] = spike
        train(model, optimizer, 8, 4)
        if RANK in loads_on:
            model.load_state_dict(good[0])
        optimizer.load_state_dict(good[1])
        if "on_loss" in keys:  # Each piece of that news resets the dual variables, in whichever step it arrives.
            optimizer.register_step_pre_hook(hear_of_all_loads(peers))
        train(model, optimizer, 14, 8)
        peers.close(average=False)
    return row(model)


@pytest.mark.parametrize("keys", METHODS, ids=str)
def test_a_rollback_leaves_no_trace_of_the_spike(keys):
    assert torch.equal(rolled_back(keys, spike=30.0), rolled_back(keys, spike=0.001))


def test_a_load_on_one_rank_is_named_and_nobody_waits_for_it(capfd):
    rolled_back({"parts": 3}, 0.01, loads_on=[1])
    assert "rank 1 has loaded weights after step 8, but not all ranks have" in said(capfd)


def test_loads_at_different_steps_between_two_exchanges_do_not_wait_for_each_other():
    model = seeded()
    optimizer, peers = joined(model, every=4)
    with peers:
        loads_at = 1 + min(RANK, 1)
        train(model, optimizer, loads_at)
        model.load_state_dict(seeded(seed=1).state_dict())
        train(model, optimizer, 5, loads_at)
        assert peers.steps == 5


@pytest.mark.parametrize("period", [1, 5, 15])
def test_regular_writes_restart_nothing(period):
    """They are those of Lookahead."""
    model, slow = seeded(), seeded()
    optimizer, peers = joined(model, **MEAN)
    with peers:
        for step in range(1, 32):
            train(model, optimizer, step, step - 1)
            if step % period == 0:
                for p, kept in zip(model.parameters(), slow.parameters(), strict=True):
                    p.data.copy_(kept.data.lerp_(p.data, 0.5))
        assert peers.state_dict()["engine"]["round"] == 31


@pytest.mark.parametrize("sign", ["earlier weights", "optimizer", "spike", "spike on one rank"])
def test_a_direct_copy_restarts_the_method_at_any_sign_of_a_rollback(sign, capfd):
    model = seeded()
    optimizer, peers = joined(model, lr=0.001, **MEAN)
    with peers:
        train(model, optimizer, 13)
        good = peers.average()
        if sign == "earlier weights":
            good = deepcopy(model)
        if sign == "spike" or (sign == "spike on one rank" and RANK == 1):
            optimizer.param_groups[0]["lr"] = 0.03
        train(model, optimizer, 15, 13)
        if sign == "optimizer":
            optimizer.load_state_dict(optimizer.state_dict())
        for p, value in zip(model.parameters(), good.parameters(), strict=True):
            p.data.copy_(value.data)
        train(model, optimizer, 1)
        assert peers.state_dict()["engine"]["round"] == 1
    assert said(capfd).count("after step 15: the method restarts") == 1


@pytest.mark.parametrize("ranks", [[0], range(RANKS)])
def test_evaluating_other_weights_changes_nothing(ranks):
    ends = []
    for evaluates in False, RANK in ranks:
        model = seeded()
        optimizer, peers = joined(model, parts=3)
        with peers:
            train(model, optimizer, 4)
            for weights in (seeded(seed=1).state_dict(), deepcopy(model.state_dict())) if evaluates else ():
                model.load_state_dict(weights)
            train(model, optimizer, 8, 4)
            torch.save(model, file := io.BytesIO())
            peers.close(average=False)
        ends.append(row(model))
    assert torch.equal(*ends)
    assert b"decentral" not in file.getvalue()


class Shifting(torch.optim.SGD):
    """Like SAM, it calls its closure at shifted weights, and restores them."""

    def step(self, closure):
        parameters = self.param_groups[0]["params"]
        before = [p.data.clone() for p in parameters]
        for p in parameters:
            p.data += 0.001
        closure()
        for p, value in zip(parameters, before, strict=True):
            p.data.copy_(value)
        super().step()


class Bare(torch.optim.Optimizer):
    """Like timm's Lookahead, it skips `Optimizer.__init__`."""

    def __init__(self, parameters, lr):
        self._optimizer_step_pre_hooks, self._optimizer_step_post_hooks = OrderedDict(), OrderedDict()
        self._base = torch.optim.SGD(parameters, lr)
        self.param_groups, self.defaults = self._base.param_groups, self._base.defaults

    def step(self, closure):
        self._base.step(closure)


@pytest.mark.parametrize("kind", [Shifting, Bare])
def test_a_wrapper_gets_the_whole_method(kind):
    """The gradient does not depend on the weights, so a shift changes nothing."""
    ends = []
    for make in torch.optim.SGD, kind:
        model = nn.ParameterList([torch.ones(600, dtype=torch.float64)])
        optimizer, peers = joined(model, make, parts=2, compressor="identity")
        with peers:
            for step in range(8):
                optimizer.step(lambda model=model, step=step: setattr(model[0], "grad", batch(step, 600).double()))
            peers.close(average=False)
        ends.append(row(model))
    torch.testing.assert_close(*ends)


class Growing(torch.optim.Optimizer):
    def step(self):
        for p in self.param_groups[0]["params"]:
            p.data *= 1.5


@pytest.mark.parametrize(
    ("defaults", "keys", "is_corrected"),
    [({"d": 1}, {"parts": 3}, False), ({"d": 1}, MEAN, True), ({"d": 1}, {"parts": 1}, True), ({}, {"parts": 3}, True)],
)
def test_an_optimizer_does_not_diverge_in_silence(defaults, keys, is_corrected, capfd):
    model = seeded()
    optimizer, peers = joined(model, lambda parameters, lr: Growing(parameters, defaults), **keys)
    with peers:
        train(model, optimizer, 20)
        assert bool(duals(peers)) == is_corrected
    text = said(capfd)
    assert "LT-ADMM-CC with Growing" in text
    assert ("Growing may be diverging" in text) == is_corrected
    assert ("Growing finds its own step size, and is not corrected" in text) != is_corrected


def test_patience_without_an_effect_draws_a_warning(capfd):
    joined(seeded(), algorithm="d-psgd", patience=1.5)[1].close()
    assert 'patience has no effect with "d-psgd"' in said(capfd)


def test_the_text_of_a_script_causes_no_warning(tmp_path, monkeypatch, capfd):
    (tmp_path / "train.py").write_text('print("RANK", peers.rank)')
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(tmp_path / "train.py"))
    monkeypatch.delenv("RANK", raising=False)
    joined(seeded())[1].close()
    assert "RANK" not in said(capfd)


def test_calls_and_states_of_release_0_9():
    with joined(seeded(), algorithm="lt-admm-cc", penalty=0.1, estimator="sgd")[1] as peers:
        assert peers.state_dict()["method"] == "lt-admm-cc"
    with joined(seeded(), algorithm="lt-admm-cc", form="A", compressor="eden:2")[1] as peers:
        state = peers.state_dict()
        assert peers._training.engine.method.edge_reference == "full"
        assert peers._training.engine.method.edge_update == "zero-sum"
        del state["entry_gains"]  # Release 0.10.0 has added it.
        peers.load_state_dict(state)
        assert peers._training.engine.method.edge_reference == "damped"


@pytest.mark.parametrize("update", ["plain", "zero-sum"])
def test_a_state_resumes_with_its_edge_update(update):
    keys = {"algorithm": "lt-admm-cc", "form": "A", "compressor": "eden:2"}
    with joined(seeded(), **keys, edge_update=update)[1] as peers:
        state = peers.state_dict()
    with joined(seeded(), **keys)[1] as peers:
        peers.load_state_dict(state)
        assert peers._training.engine.method.edge_update == update
        del state["engine"]["edge_update"]  # Release 0.15.0 has added it.
        peers.load_state_dict(state)
        assert peers._training.engine.method.edge_update == "plain"


def test_a_zero_sum_update_that_cannot_hold_is_refused_unless_a_state_has_begun_with_it():
    keys = {"algorithm": "lt-admm-cc", "form": "A", "compressor": "top-k:2"}
    with pytest.raises(ConfigError, match="needs an unbiased compressor"):
        joined(seeded(), **keys, edge_update="zero-sum")
    with joined(seeded(), **keys)[1] as peers:
        state = peers.state_dict()
        state["engine"]["edge_update"] = "zero-sum"  # Release 0.20.0 accepted it.
        peers.load_state_dict(state)
        assert peers._training.engine.method.edge_update == "plain"


def test_the_timeout_covers_the_ranks_of_one_host_and_their_process_group(monkeypatch):
    """NCCL's `wait` returns at once, so only the group's own timeout ends a transfer that is stuck."""
    monkeypatch.setattr(watch, "limit", 60.0)
    with mock.patch("torch.distributed.ProcessGroupGloo", wraps=torch.distributed.ProcessGroupGloo) as group:
        joined(seeded(), agent="host", timeout=300, **MEAN)[1].close()
    assert watch.limit == 300
    assert 300 <= group.call_args.args[-1].total_seconds() <= 330
