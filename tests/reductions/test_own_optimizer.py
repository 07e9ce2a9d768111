"""All-reduce, DiLoCo, NoLoCo and SparseLoCo: what they reduce to, what they conserve, and the bytes that they count."""

from dataclasses import replace
from typing import Any

import networkx as nx
import numpy as np
import pytest

import topologies
from decentral import algorithms, compressors, loop
from decentral.errors import ConfigError
from decentral.estimators import Full, Oracle
from decentral.graph import mixing
from decentral.neighborhood import HEADER, InProcess
from decentral.testing import on_blocks
from tests.cases import facts_of, hood_of, local_gradients, p100

pytestmark = pytest.mark.core

N, D = 10, 5
SGD = {"optimizer": "sgd", "beta1": 0.0, "weight_decay": 0.0}
FOUR_BITS = {"name": "quantize", "bits": 4}
PROBLEM = p100()


def states(name: str, rounds: int, hood: Any = None, **keys: Any) -> Any:
    """The state at the start, and after each round."""
    hood = hood or hood_of(nx.cycle_graph(N))
    method = algorithms.build({"name": name, "step_size": 0.05, **keys})
    setup = loop.Setup(method, hood, Oracle(PROBLEM, Full(), hood.agents, 7))
    return (state for _, state in loop.rounds(setup, rounds))


def last(name: str, rounds: int = 8, hood: Any = None, **keys: Any) -> Any:
    *_, state = states(name, rounds, hood, **keys)
    return state


def descended(x: Any, steps: int) -> Any:
    for _ in range(steps):
        x = x - 0.05 * local_gradients(PROBLEM, x)
    return x


def close(a: Any, b: Any) -> None:
    np.testing.assert_allclose(a, np.broadcast_to(b, a.shape), rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
def test_all_reduce_is_pytorch_on_the_mean_loss(optimizer: str) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    x = torch.zeros(D, dtype=torch.float64)
    theirs = (
        torch.optim.AdamW([x], 0.05, (0.9, 0.95), weight_decay=0.01)
        if optimizer == "adamw"
        else torch.optim.SGD([x], 0.05, momentum=0.9, weight_decay=0.01)
    )
    for _ in range(8):
        x.grad = torch.from_numpy(local_gradients(PROBLEM, np.tile(x.numpy(), (N, 1))).mean(axis=0))
        theirs.step()
    close(last("all-reduce", optimizer=optimizer).x, x.numpy())


@pytest.mark.parametrize("name", ["all-reduce", "diloco"])
@pytest.mark.parametrize("down", [True, False])
def test_a_mean_counts_one_message_each_way(name: str, down: bool) -> None:
    hood, packed = hood_of(nx.cycle_graph(N)), compressors.build(FOUR_BITS).nbytes(D, np.float64)
    x = last(name, 2, hood, compressor=FOUR_BITS, compress_down=down).x
    assert (x == x[0]).all()
    assert hood.down_bytes == 2 * N * (HEADER + (packed if down else 8 * D))
    assert hood.wire_bytes - hood.down_bytes == 2 * N * (HEADER + packed)


def test_diloco_without_its_optimizers_is_fedavg() -> None:
    found = last("diloco", local_steps=3, outer_step=1.0, outer_momentum=0.0, **SGD)
    close(found.x, last("fedavg", local_steps=3).x)


def test_diloco_is_pytorch_with_an_adamw_for_each_agent() -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    x, y = torch.zeros(D, dtype=torch.float64), torch.zeros(N, D, dtype=torch.float64)
    inner = torch.optim.AdamW([y], 0.05, (0.9, 0.95), weight_decay=0.01)  # entry by entry, so each row has its own
    outer = torch.optim.SGD([x], 0.7, momentum=0.9, nesterov=True)
    for _ in range(4):
        y[:] = x
        for _ in range(3):
            y.grad = torch.from_numpy(local_gradients(PROBLEM, y.numpy()))
            inner.step()
        x.grad = (x - y).mean(dim=0)
        outer.step()
    close(last("diloco", 4, local_steps=3).x, x.numpy())


def test_noloco_on_the_complete_graph_is_diloco() -> None:
    keys = {"local_steps": 3, "outer_momentum": 0.0}
    close(last("noloco", 8, hood_of(nx.complete_graph(N)), **keys).x, last("diloco", **keys).x)


def test_noloco_moves_towards_the_mean_of_a_pair() -> None:
    """In the authors' form, with the means of the slow weights and of their displacements apart."""
    graph = topologies.build(f"matchings:{N}")
    hood = InProcess(graph, mixing(graph), 7)
    x, delta = np.zeros((N, D)), np.zeros((N, D))
    for k in range(5):
        pairs, moved, before = mixing(graph).at(k).dense(), descended(x, 3) - x, delta.mean(axis=0)
        assert ((pairs == 0.5).sum(axis=1) == 2).all()
        delta = 0.5 * delta + 0.7 * pairs @ moved + 0.7 * (pairs @ x - x)
        close(delta.mean(axis=0), 0.5 * before + 0.7 * moved.mean(axis=0))
        x = x + delta
    close(last("noloco", 5, hood, local_steps=3, **SGD).x, x)
    assert hood.wire_bytes == 5 * N * (HEADER + 8 * D)


@pytest.mark.parametrize("average", ["senders", "all"])
def test_sparseloco_without_compression_is_diloco(average: str) -> None:
    keys = {"local_steps": 3, "outer_step": 0.7}
    found = last("sparseloco", compressor="identity", average=average, **keys)
    close(found.x, last("diloco", outer_momentum=0.0, **keys).x)


def test_sparseloco_loses_nothing_without_decay() -> None:
    expected = np.zeros(D)
    for s in states("sparseloco", 8, local_steps=3, outer_step=0.7, error_decay=1.0, average="all", **SGD):
        close(s.x[0] - 0.7 * s.e.mean(axis=0), expected)
        expected += 0.7 * (descended(s.x, 3) - s.x).mean(axis=0)
    assert np.abs(s.e).max() > 1e-3


def test_sparseloco_averages_an_entry_over_its_senders() -> None:
    hood, x, e = hood_of(nx.cycle_graph(N)), np.zeros((N, D)), np.zeros((N, D))
    for _ in range(4):
        e = 0.95 * e + x - descended(x, 3)
        sent = np.abs(e) == np.abs(e).max(axis=1, keepdims=True)
        x, e = x - (sent * e).sum(axis=0) / np.maximum(sent.sum(axis=0), 1), e * ~sent
    close(last("sparseloco", 4, hood, local_steps=3, compressor={"name": "top-k", "k": 1}, **SGD).x, x)
    assert hood.wire_bytes == 4 * N * (2 * HEADER + N * (8 + 1))  # a value and its index, from each agent


@pytest.mark.parametrize("spec", ["block-top-k", {"name": "hard-threshold", "threshold": 1.0}])
def test_gather_has_the_same_rows_and_bytes_on_blocks(spec: Any) -> None:
    compressor, v = compressors.build(spec), np.random.default_rng(0).normal(size=(N, 100))

    def work(hood: Any) -> Any:
        return hood.gather(hood.to_neighbors(compressor, v[hood.agents], 0)), hood.wire_bytes

    alone = hood_of(nx.cycle_graph(N))
    message, (rows, nbytes) = alone.to_neighbors(compressor, v, 0), work(alone)
    np.testing.assert_array_equal(rows, message.decode())
    sizes = np.broadcast_to(compressor.sizes(message.payload, 100, v.dtype)[0], N)
    assert nbytes == N * (2 * HEADER + sizes.sum()) and isinstance(nbytes, int)
    blocks = on_blocks(work, alone.graph, np.arange(N) % 3)
    assert all((found == rows).all() for found, _ in blocks) and sum(own for _, own in blocks) == nbytes


@pytest.mark.parametrize(
    ("name", "keys", "message"),
    [
        ("all-reduce", {"optimizer": "adam"}, "adamw"),
        ("all-reduce", {"beta1": 1.0}, "beta1 = 1.0: give a number from 0 to below 1"),
        ("diloco", {"outer_momentum": 1.0}, "outer_momentum = 1.0: give a number from 0 to below 1"),
        ("diloco", {"local_steps": 0}, "local_steps = 0"),
        ("noloco", {"outer_step": 0.0}, "outer_step = 0.0"),
        ("sparseloco", {"error_decay": 1.5}, "error_decay = 1.5: give a number from 0 to 1"),
        ("sparseloco", {"average": "some"}, "senders"),
    ],
)
def test_bad_keys_are_refused(name: str, keys: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        algorithms.build({"name": name, **keys})


@pytest.mark.parametrize("name", ["all-reduce", "diloco", "noloco", "sparseloco"])
def test_a_second_optimizer_is_refused(name: str) -> None:
    facts = replace(facts_of(hood_of(nx.cycle_graph(N)), PROBLEM), estimator="adamw")
    with pytest.raises(ConfigError, match='has its own optimizer, and so has estimator "adamw"'):
        algorithms.build({"name": name}).check(facts)
