"""The pairs method: its equations, bytes, invariants and reductions."""

from typing import Any

import numpy as np
import pytest

import decentral
import topologies
from decentral import random
from decentral.algorithms.pairs import Pairs
from decentral.errors import ConfigError
from decentral.estimators.optimizers import scheduled
from decentral.graph import mixing
from decentral.graph.pairing import Pairing
from decentral.kernels import pairs as passes
from decentral.neighborhood import HEADER, InProcess
from decentral.problems import Logistic, Problem, gradient
from decentral.testing import check_algorithm
from tests.cases import facts_of, p100, run

optimizers = pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
delays = pytest.mark.parametrize("delay", [False, True], ids=["blocking", "delayed"])
GRAPHS = ["one-peer:8", "one-peer:7", "matchings:9", "base-3:10", "star:10", "torus:3x3", "ring:10,active=0.5"]


def hood_on(spec: str) -> InProcess:
    graph = topologies.build(spec)
    return InProcess(graph, mixing(graph), seed=7)


def uneven(agents: int, d: int = 300) -> Problem:
    """Agents whose gradients differ in size by a factor of 100. Rows of 300 entries have a full block and a short one."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(agents, 8, d)) * np.geomspace(0.003, 0.3, agents)[:, None, None]
    return Logistic(X.reshape(-1, d), rng.choice([-1.0, 1.0], 8 * agents), 8 * np.arange(agents + 1), l2=0.001)


class ByTheEquations:
    """The method for rows of two blocks, with whole integers in place of residues and checksums.

    Attributes:
        sent: The bytes that the messages would take.
        repairs: The blocks that would need a first repair, and a second one.
    """

    def __init__(self, method: Pairs, problem: Problem, hood: InProcess, start: np.ndarray):
        self.method, self.problem, self.seed = method.tuned(facts_of(hood, problem)), problem, hood.seed
        self.pairing = Pairing(hood.mixing)
        self.x = start.copy()
        self.m, self.v, self.dual, self.d, self.gain = np.zeros((5, *start.shape))
        self.raw = np.zeros((len(start), 2))
        self.reaches = np.zeros((len(start), self.pairing.slots, 2), np.float32)
        self.block = np.arange(start.shape[1]) // 256
        self.sent, self.repairs = 0, [0, 0]

    def by_block(self, reduce: Any, a: np.ndarray) -> np.ndarray:
        return np.stack([reduce(a[:, :256], axis=1), reduce(a[:, 256:], axis=1)], axis=1)

    def round(self, k: int) -> None:
        eta, steps = scheduled(self.method, k), self.method.local_steps
        for t in range(steps):
            g = gradient(self.problem, self.x)
            if self.method.delay and t == 0:
                self.apply()
            P = self.step(g, eta, k * steps + t + 1)
        self.exchange(P * self.method.dual_step / (eta * steps * self.pairing.cycle), k)
        if not self.method.delay:
            self.apply()

    def step(self, g: np.ndarray, eta: float, n: int) -> np.ndarray:
        """(1) to (3). Returns P of (4)."""
        o = self.method
        if o.optimizer == "sgd":
            self.m = o.beta1 * self.m + (1 - o.beta1) * (g + o.weight_decay * self.x)
            self.x -= eta * (self.m + self.dual) / (1 - o.beta1)
            return np.full_like(self.raw, 1 - o.beta1)
        self.m = o.beta1 * self.m + (1 - o.beta1) * g
        m, unbias = self.m / (1 - o.beta1**n), 1 - o.beta2**n
        self.v = o.beta2 * self.v + (1 - o.beta2) * (m + (g - m) / len(g) ** 0.5 + self.dual) ** 2
        self.raw = o.beta2 * self.raw + (1 - o.beta2) * self.by_block(np.mean, g**2)
        root = np.sqrt(self.v / unbias)
        self.x = (1 - eta * o.weight_decay) * self.x - eta * (m + self.dual) / (root + o.epsilon)
        return np.minimum(self.by_block(np.mean, root), np.sqrt(self.raw / unbias))

    def exchange(self, G: np.ndarray, k: int) -> None:
        """(5) to (8)."""
        partners, slot = self.pairing.partners(k), self.pairing.slot(k)
        paired = partners != np.arange(len(partners))
        units = np.full(G.shape, 0x3F80, np.uint16)  # Δ = 1 for an agent that sits out
        for i in np.flatnonzero(paired):
            passes.plain_propose(self.x[i], passes.begin(self.reaches[i], slot), units[i])
        spacing = passes.to_float(np.maximum(units, units[partners]))[:, self.block]
        u = np.resize(random.dither(self.seed, k), self.x.shape[1])
        a = np.floor(self.x / spacing + u)
        e = a - a[partners]
        self.d = spacing * e
        G = passes.to_float(passes.narrow(G.astype(np.float32)))
        self.gain = np.minimum(G, G[partners])[:, self.block]
        reach = np.maximum(self.by_block(np.max, np.abs(self.d)), np.float32(0.8) * self.reaches[:, slot])
        self.reaches[paired, slot] = reach[paired]
        for largest in self.by_block(np.max, np.abs(e))[paired]:
            self.count(first=np.count_nonzero(largest > 7), second=np.count_nonzero(largest > 2047))

    def count(self, first: int, second: int) -> None:
        """Count the messages of one agent: units and gains, codes and checksums, and the repairs."""
        sizes = [2 * (2 + 2), 2 * (128 + 4), 256 * first, 1024 * second]
        self.sent += sum(HEADER + size for size in sizes if size)
        self.repairs[0] += first
        self.repairs[1] += second

    def apply(self) -> None:
        """(9) and (10)."""
        self.x -= self.method.mixing_step * self.d
        self.dual += self.gain * self.d


@pytest.mark.core
@optimizers
@delays
@pytest.mark.parametrize(("spec", "local_steps"), [("one-peer:7", 1), ("one-peer:4", 3), ("ring:6,active=0.6", 1)])
def test_rounds_and_bytes_follow_the_equations(optimizer: str, delay: bool, spec: str, local_steps: int) -> None:
    """The agents start far apart in the first block and closer in the second, so that both repairs occur."""
    hood = hood_on(spec)
    method = Pairs(step_size=0.02, optimizer=optimizer, delay=delay, local_steps=local_steps, warm_up=3)
    problem, start = uneven(hood.n), 0.1 * np.random.default_rng(1).normal(size=(hood.n, 300))
    start[:, 256:] += 3
    expected = ByTheEquations(method, problem, hood, start)
    for k in range(12):
        expected.round(k)
    found = run(method, 12, problem, hood, x0=start).state
    np.testing.assert_allclose(found.x, expected.x, atol=1e-12)
    np.testing.assert_allclose(found.dual, expected.dual, atol=1e-12)
    assert expected.repairs[0] > expected.repairs[1] > 0
    assert hood.wire_bytes == expected.sent and hood.vectors == 12


@pytest.mark.core
def test_equal_partners_send_four_and_a_quarter_bits_per_entry() -> None:
    d, hood = 1024, hood_on("one-peer:5")
    flat = Logistic(np.zeros((5, d)), np.ones(5), np.arange(6), l2=0.1)
    run(Pairs(step_size=0.01), 6, flat, hood, x0=np.ones((5, d)))
    assert hood.ideal_bits == 6 * 4 * 4.25 * d  # one of the five sits out
    assert hood.wire_bytes == hood.ideal_bits / 8 + 6 * 4 * 2 * HEADER


@delays
@pytest.mark.parametrize("spec", GRAPHS)
def test_duals_sum_to_zero(delay: bool, spec: str) -> None:
    def each(s: Any, k: int) -> None:
        assert np.abs(s.dual.sum(axis=0)).max() < 1e-13
        assert k < 10 or np.abs(s.dual).max() > 1e-6

    hood = hood_on(spec)
    run(Pairs(step_size=0.01, delay=delay, warm_up=5, cosine=30), 30, uneven(hood.n), hood, each=each)


@delays
@pytest.mark.parametrize("spec", GRAPHS)
def test_exchanges_keep_the_mean(delay: bool, spec: str) -> None:
    """Without gradients, only the exchanges and the dual variables move the agents."""
    hood = hood_on(spec)
    flat = Logistic(np.zeros((hood.n, 300)), np.ones(hood.n), np.arange(hood.n + 1), l2=0.0)
    start = np.random.default_rng(0).normal(size=(hood.n, 300))
    method = Pairs(step_size=0.01, optimizer="sgd", weight_decay=0.0, delay=delay)
    for x in run(method, 30, flat, hood, x0=start, keep=True).x:
        np.testing.assert_allclose(x.mean(axis=0), start.mean(axis=0), atol=1e-12)
    assert np.abs(x - start).mean() > 0.3


@pytest.mark.core
@delays
@pytest.mark.parametrize(("optimizer", "beta1"), [("adamw", 0.9), ("sgd", 0.8), ("sgd", 0.0)])
def test_one_agent_is_the_optimizer_of_pytorch(delay: bool, optimizer: Any, beta1: float) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    problem, x = p100(own=[0]), torch.zeros((1, 5), dtype=torch.float64, requires_grad=True)
    if optimizer == "adamw":
        plain = torch.optim.AdamW([x], lr=0.01, betas=(beta1, 0.95), weight_decay=0.1)
    else:
        plain = torch.optim.SGD([x], lr=0.01, momentum=beta1, weight_decay=0.1)
    for _ in range(30):
        x.grad = torch.from_numpy(gradient(problem, x.detach().numpy()))
        plain.step()
    method = Pairs(step_size=0.01, local_steps=3, optimizer=optimizer, beta1=beta1, weight_decay=0.1, delay=delay)
    hood = hood_on("one-peer:1")
    np.testing.assert_allclose(run(method, 10, problem, hood).state.x, x.detach().numpy(), rtol=1e-9)
    assert hood.wire_bytes == 0


@pytest.mark.parametrize(
    ("spec", "delay"),
    [("one-peer:10", False), ("one-peer:10", True), ("star:10", False), ("ring:10,active=0.5", False)],
)
def test_sgd_reaches_the_optimum(spec: str, delay: bool) -> None:
    method = Pairs(step_size=0.02, optimizer="sgd", beta1=0.5, weight_decay=0.0, delay=delay)
    assert run(method, 4000, hood=hood_on(spec), stop=1e-12).rounds_to(1e-12) is not None


@pytest.mark.core
def test_auto_depends_on_the_delay() -> None:
    facts = facts_of(hood_on("one-peer:10"), p100())
    methods = [Pairs(), Pairs(delay=True), Pairs(delay=True, dual_step=0.3, mixing_step=0.4)]
    tuned = [method.tuned(facts) for method in methods]
    assert [(method.dual_step, method.mixing_step) for method in tuned] == [(0.5, 0.55), (0.125, 0.5), (0.3, 0.4)]


@pytest.mark.core
@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"algorithm": {"name": "pairs", "mixing_step": 1.0}}, "algorithm.mixing_step = 1.0"),
        ({"algorithm": {"name": "pairs", "dual_step": 0.0}}, "algorithm.dual_step = 0.0"),
        ({"algorithm": {"name": "pairs", "compressor": "quantize"}}, "Pairs has its own encoding"),
        ({"algorithm": {"name": "pairs", "estimator": "adamw"}}, "Pairs has its own optimizer"),
        ({"algorithm": "pairs", "transport": {"patience": 2}}, "transport.patience lets stragglers skip rounds"),
    ],
)
def test_what_cannot_work_is_refused(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        decentral.setup(decentral.configure(graph="ring:4", **keys))


@pytest.mark.core
@pytest.mark.parametrize(
    ("graph", "warns"), [("star:24", True), ("tree:100,arity=9", True), ("star:10", False), ("complete:24", False)]
)
def test_a_graph_on_which_agents_wait_long_gets_a_warning(graph: str, warns: bool) -> None:
    experiment = decentral.configure(graph=graph, algorithm={"name": "pairs", "step_size": 0.01})
    assert any('Use the graph "one-peer"' in warning for warning in decentral.setup(experiment).warnings) == warns


@pytest.mark.core
def test_the_configured_graph_is_kept() -> None:
    assert decentral.setup(decentral.configure(graph="star:4", algorithm="pairs")).graph.degree.max() == 3


@optimizers
def test_delayed_exchanges_keep_the_contract(optimizer: str) -> None:
    """The pending exchange is part of the state, so a run resumes with the same bits on any layout."""
    check_algorithm("pairs", delay=True, local_steps=2, optimizer=optimizer)
