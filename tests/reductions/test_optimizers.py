"""AdamW and momentum agree with PyTorch, in methods and in estimators, and gossip keeps the moments valid."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms, estimators
from decentral.compressors import LowBit
from decentral.estimators import AdamW, Full, Momentum
from decentral.estimators.optimizers import LAST, scheduled
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix
from decentral.neighborhood import InProcess
from decentral.problems import gradient
from tests.cases import hood_of, p100, run

pytestmark = pytest.mark.core

ALONE = nx.empty_graph(1)


def by_torch(kind: str, steps: int, **parameters: Any) -> np.ndarray:
    """Where an optimizer of PyTorch leads from zero, with full gradients of the first agent's loss."""
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    problem, x = p100(own=[0]), torch.zeros((1, 5), dtype=torch.float64, requires_grad=True)
    optimizer = getattr(torch.optim, kind)([x], **parameters)
    for _ in range(steps):
        x.grad = torch.from_numpy(gradient(problem, x.detach().numpy()))
        optimizer.step()
    return x.detach().numpy()


def test_gossip_adamw_of_one_agent_is_adamw() -> None:
    """The clipping in (6) is never active here."""
    method = algorithms.load("gossip-adamw")(step_size=0.01, local_steps=3, weight_decay=0.1)
    found = run(method, 10, p100(own=[0]), hood_of(ALONE)).state.x
    np.testing.assert_allclose(found, by_torch("AdamW", 30, lr=0.01, weight_decay=0.1, betas=(0.9, 0.95)), rtol=1e-9)


@pytest.mark.parametrize("estimator, kind, parameters", [
    (AdamW(steps=3, batch=100, step_size=0.01), "AdamW", {"lr": 0.01}),
    (Momentum(steps=3, batch=100, step_size=0.1, momentum=0.8), "SGD", {"lr": 0.1, "momentum": 0.8}),
], ids=["adamw", "momentum"])  # fmt: skip
def test_local_steps_are_those_of_the_optimizer(estimator: Any, kind: str, parameters: dict[str, float]) -> None:
    """Batches of all samples are full gradients; the method goes where the optimizer has been."""
    found = run(
        algorithms.load("choco-sgd")(step_size=1.0, mixing_step=1.0), 10, p100(own=[0]), hood_of(ALONE), estimator
    ).state.x
    np.testing.assert_allclose(found, by_torch(kind, 30, **parameters), rtol=1e-9)


def test_one_step_without_memory_is_a_gradient() -> None:
    estimator = Momentum(steps=1, batch=7, step_size=0.05, momentum=0.0)
    moved = run(algorithms.load("lead")(step_size=1.0, mixing_step=1.0), 20, estimator=estimator).state.x
    stepped = run(algorithms.load("lead")(step_size=0.05, mixing_step=1.0), 20, estimator=estimators.SGD(7)).state.x
    np.testing.assert_allclose(moved, stepped, rtol=1e-9)


def test_outer_momentum_on_a_complete_graph_is_diloco() -> None:
    """Each agent makes three steps from a common x, and Nesterov's momentum acts on the mean of what they moved by."""
    inner, problem, x, v = (
        Momentum(steps=3, batch=100, step_size=0.1, momentum=0.0, outer_momentum=0.9),
        p100(),
        np.zeros(5),
        np.zeros(5),
    )
    for _ in range(8):
        at = np.repeat(x[None], 10, axis=0)
        for _ in range(3):
            at -= 0.1 * gradient(problem, at)
        moved = x - at.mean(axis=0)
        v = 0.9 * v + moved
        x = x - 0.7 * (moved + 0.9 * v)
    found = run(algorithms.load("atc")(step_size=0.7), 8, problem, hood_of(nx.complete_graph(10)), inner).state.x
    np.testing.assert_allclose(found, np.repeat(x[None], 10, axis=0), rtol=1e-9)


def test_moments_are_kept_from_errors_of_one_bit() -> None:
    """(6): roots stay positive, and no agent makes a step much longer than AdamW's. The mean of x is not moved by mixing."""
    method = algorithms.load("gossip-adamw")(step_size=0.01, compressor=LowBit(1))
    hood, problem = hood_of(nx.cycle_graph(10)), p100()
    before = run(method, 60, problem, hood).state
    assert (before.s > 0).all()
    assert (np.abs(before.m) / (1 - 0.9**60) <= 1.5 * (1 + 1e-12) * before.s / np.sqrt(1 - 0.95**60)).all()


def test_exchanges_after_a_step_mix_as_often() -> None:
    """Uncompressed, two exchanges are one with the square of the mixing matrix. In one round, as (6) is not linear."""
    hood, method = hood_of(nx.cycle_graph(10)), algorithms.load("gossip-adamw")
    squared = np.linalg.matrix_power(hood.mixing.dense(), 2)
    graph = Graph.from_networkx(nx.circulant_graph(10, [1, 2]))
    once = InProcess(graph, MixingMatrix(graph, squared[graph.tail, graph.head]), 7, np.float64)
    found, expected = (run(method(step_size=0.01, exchanges=e), 1, p100(), h).state for e, h in ((2, hood), (1, once)))
    np.testing.assert_allclose(found.x, expected.x, rtol=1e-9)


def test_a_schedule_rises_and_falls() -> None:
    o = AdamW(step_size=2.0, warm_up=4, cosine=100)
    assert [scheduled(o, k) for k in (0, 3)] == pytest.approx([0.5, 2.0], rel=0.01)
    assert scheduled(o, 50) == pytest.approx(2 * (1 + LAST) / 2) and scheduled(o, 100) == scheduled(
        o, 1000
    ) == pytest.approx(2 * LAST)
    assert scheduled(AdamW(), 10**6) == 0.001


def test_auto_is_a_step_of_one(tmp_path: Any) -> None:
    import decentral

    setup = decentral.setup(decentral.configure(
        graph="ring:4", data={"name": "iris"}, problem="softmax", out=str(tmp_path),
        algorithm={"name": "lead", "estimator": {"name": "adamw", "batch": 5}},
    ))  # fmt: skip
    assert setup.method.step_size == 1 and Full.name not in estimators.LOCAL


def test_more_exchanges_after_a_step_bring_agents_nearer() -> None:
    """Also with more than five, whose messages would need more streams of draws than there are."""

    def consensus_error(exchanges: int) -> float:
        x = run(
            algorithms.load("gossip-adamw")(step_size=0.01, exchanges=exchanges, compressor=LowBit(4)), 20, p100()
        ).state.x
        return float(((x - x.mean(axis=0)) ** 2).sum())

    assert consensus_error(7) < 0.5 * consensus_error(2) < 0.25 * consensus_error(1)
