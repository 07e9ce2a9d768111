"""A call without `algorithm` runs LT-ADMM-CC in the optimizer, and trains where all-reduce does."""

from functools import partial

import pytest

import decentral
from decentral.errors import ConfigError
from tests.torch.models import RANK, RANKS, nn, row, seeded, torch, train

INNER = "lt-admm-cc-inner"
SGD = partial(torch.optim.SGD, lr=0.01, momentum=0.9)


def chosen(keys, optimizer=torch.optim.AdamW, agents=4):
    """Return the table [algorithm] and the topology."""
    from decentral.torch.loop.choice.method import choose

    model = seeded()
    with decentral.torch.join(model, optimizer(model.parameters()), **keys) as peers:
        experiment = choose(peers._training.options, agents).experiment
    return experiment.algorithm, experiment.graph.topology


@pytest.mark.parametrize(
    ("keys", "exchange", "topology"),
    [
        ({}, "mean", "complete"),
        ({"every": 2, "delay": False, "timeout": 9, "seed": 3, "agent": "rank"}, "mean", "complete"),
        ({"patience": 0}, "mean", "complete"),
        ({"on_loss": "continue"}, "mean", "complete"),
        ({"transport": {"on_loss": "continue"}}, "mean", "complete"),
        ({"dual_step": 0.1}, "mean", "complete"),
        ({"compressor": "quantize:8"}, "mean", "complete"),
        ({"algorithm": {"compressor": "identity"}}, "mean", "complete"),
        ({"parts": 2, "delay": 2, "outer_momentum": 0.5}, "mean", "complete"),
        ({"exchange": "neighbors"}, "neighbors", "ring"),
        ({"graph": "ring"}, "neighbors", "ring"),
        ({"graph": "complete"}, "neighbors", "complete"),
        ({"weights": "lazy"}, "neighbors", "ring"),
        ({"graph": "path", "parts": 2, "mixing_step": 0.5}, "neighbors", "path"),
    ],
    ids=str,
)
def test_the_default_uses_the_mean_unless_the_call_names_a_graph(keys, exchange, topology, capfd):
    table, graph = chosen(keys)
    assert (table["name"], table.get("exchange", "neighbors"), graph) == (INNER, exchange, topology)
    assert "selects" not in capfd.readouterr().err


def test_a_file_without_a_method_gets_the_default(tmp_path):
    (tmp_path / "join.toml").write_text('[graph]\ntopology = "path"\n')
    table, graph = chosen({"config": str(tmp_path / "join.toml")})
    assert (table["name"], table["delay"], graph) == (INNER, True, "path")


@pytest.mark.parametrize(
    "keys",
    [
        {"patience": 1.5},
        {"patience": 1.5, "graph": "ring"},
        {"graph": "one-peer"},
        {"graph": "base-7", "on_loss": "continue"},
        {"graph": "ring:active=0.5"},
        {"graph": [[(0, 1), (2, 3)], [(1, 2), (3, 0)]]},
    ],
    ids=str,
)
def test_only_patience_and_a_time_varying_graph_select_pairs(keys, capfd, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert chosen(keys)[0]["name"] == "pairs"
    assert 'selects algorithm="pairs"' in capfd.readouterr().err


@pytest.mark.parametrize(
    ("keys", "method"),
    [
        ({"algorithm": "pairs", "graph": "ring"}, "pairs"),
        ({"algorithm": "lead"}, "lead"),
        ({"algorithm": "lt-admm-cc"}, INNER),
        ({"algorithm": "lt-admm-cc", "compressor": "eden:2"}, INNER),
        ({"algorithm": "lt-admm-cc", "form": "A"}, "lt-admm-cc"),
    ],
    ids=str,
)
def test_a_named_method_runs_without_a_word(keys, method, capfd):
    assert chosen(keys)[0]["name"] == method
    assert not capfd.readouterr().err


@pytest.mark.parametrize(
    ("keys", "method"),
    [
        ({"step_size": 0.5}, "lead"),
        ({"estimator": "full"}, "lead"),
        ({"mixing_step": 0.5}, "lead"),
        ({"penalty": 0.5}, "lt-admm"),
        ({"reference_step": 0.5, "weights": "lazy"}, "lead"),
        ({"compressor": "quantize:2"}, "lead"),
        ({"compressor": {"name": "top-k", "fraction": 0.1}, "graph": "ring"}, "lead"),
        ({"compressor": "quantize:2", "parts": 2}, INNER),
        ({"mixing_momentum": 0.1}, "primal-dual"),
        ({"form": "A"}, "lt-admm-cc"),
        ({"probability": 0.5}, "proxskip"),
    ],
    ids=str,
)
def test_a_refusal_names_a_method_that_takes_the_call(keys, method):
    with pytest.raises(ConfigError, match=f'algorithm="{method}"'):
        chosen(keys)
    assert chosen(keys | {"algorithm": method})[0]["name"] == method


@pytest.mark.parametrize("keys", [{"patience": 1.5, "compressor": "eden:2"}, {"graph": "one-peer", "parts": 2}])
def test_pairs_does_not_drop_a_key_that_it_lacks(keys):
    with pytest.raises(ConfigError, match=f"does not have the key {list(keys)[1]}"):
        chosen(keys)


def test_an_optimizer_without_hooks_must_name_its_method():
    class Plain:
        def __init__(self, parameters):
            self.param_groups = [{"params": list(parameters)}]

    with pytest.raises(ConfigError, match='algorithm="lead"'):
        chosen({}, Plain)
    assert chosen({"algorithm": "lead"}, Plain)[0]["name"] == "lead"


class Unknown(torch.optim.Optimizer):
    def __init__(self, parameters, **defaults):
        super().__init__(parameters, {"lr": 0.1, **defaults})


@pytest.mark.parametrize(
    ("optimizer", "delay", "bits"),
    [
        (torch.optim.Adam, True, 2),
        (torch.optim.RMSprop, True, 2),
        (partial(Unknown, betas=(0.9, 0.99)), True, 2),
        (SGD, False, 4),
        (torch.optim.ASGD, False, 4),
        (Unknown, False, 4),
    ],
)
def test_only_an_optimizer_that_normalizes_its_steps_gets_a_delay_and_two_bits(optimizer, delay, bits):
    for keys in {}, {"graph": "ring"}, {"parts": 2}:
        table, _ = chosen(keys, optimizer)
        assert (table["delay"], table["compressor"]["bits"]) == (delay, bits)


def regression_loss(optimizer, keys):
    """The Hessian of the loss is about 2, and its least value 0.01. Without `keys`, one process has all ranks' batches."""
    torch.manual_seed(1)
    X = torch.randn(2000, 3)
    y = X @ torch.tensor([3.0, -2.0, 0.5]) + 5 + 0.1 * torch.randn(2000)
    model = nn.Linear(3, 1)
    optimizer = optimizer(model.parameters())
    peers = keys is not None and decentral.torch.join(model, optimizer, **keys)
    draws = [torch.Generator().manual_seed(rank) for rank in ([RANK] if peers else range(RANKS))]

    def loss(step):
        rows = torch.cat([torch.randint(len(y), (128,), generator=generator) for generator in draws])
        return (model(X[rows])[:, 0] - y[rows]).square().mean()

    train(model, optimizer, 60, loss=loss)
    if peers:
        peers.close()
    return (model(X)[:, 0] - y).square().mean().item()


@pytest.mark.mpi
@pytest.mark.parametrize("keys", [{}, {"graph": "ring"}], ids=str)
@pytest.mark.parametrize(
    "optimizer",
    [partial(SGD, lr=0.6, momentum=0), partial(SGD, lr=0.9, momentum=0.5), partial(torch.optim.ASGD, lr=0.6)],
    ids=["plain", "momentum", "ASGD"],
)
def test_sgd_trains_at_a_rate_that_suits_all_reduce(optimizer, keys):
    limit = 1.5 * regression_loss(optimizer, None)
    assert regression_loss(optimizer, keys) < limit


@pytest.mark.mpi
def test_that_rate_is_too_large_for_the_defaults_of_adam():
    optimizer = partial(SGD, lr=0.6, momentum=0)
    assert not regression_loss(optimizer, {"delay": True, "compressor": "eden:2"}) < 1


@pytest.mark.mpi
def test_a_ring_trains_the_words_that_only_one_rank_sees():
    labels = torch.randint(4, (4 * RANKS,), generator=torch.Generator().manual_seed(5))

    def final_loss(keys):
        model = seeded(lambda: nn.Sequential(nn.Embedding(len(labels), 256), nn.Linear(256, 4, bias=False)))
        nn.init.normal_(model[0].weight, std=0.02)
        optimizer = torch.optim.AdamW(model.parameters(), 0.002)
        peers = keys and decentral.torch.join(model, optimizer, **keys)
        words = torch.arange(len(labels))
        own = words[words // 4 == RANK] if peers else words
        train(model, optimizer, 80, loss=lambda _: nn.functional.cross_entropy(model(own), labels[own]))
        if peers:
            peers.close()
        return nn.functional.cross_entropy(model(words), labels).item()

    limit = 3 * final_loss(None)
    assert final_loss({"graph": "ring"}) < limit < final_loss({"graph": "ring", "algorithm": "primal-dual"})


@pytest.mark.mpi
def test_resume_restores_the_interval_that_the_loop_has_set(shared):
    def trained(folder, stop, **keys):
        model = seeded()
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        with decentral.torch.join(model, optimizer, **keys) as peers:
            for step in range(peers.resume(shared / folder, optimizer), stop):
                if step == 4:
                    peers.every = 3
                train(model, optimizer, step + 1, begin=step)
            peers.save(shared / folder, optimizer, done=stop)
        return peers.every, row(model).tolist()

    trained("broken", 8)
    assert trained("broken", 16) == trained("unbroken", 16)
    trained("early", 2)
    assert trained("early", 4, every=2)[0] == 2  # The call decides as long as the loop has not.
