"""The primal-dual method and LT-ADMM-CC inside the optimizer: their equations, invariants, reductions and messages."""

import tracemalloc
from copy import deepcopy
from dataclasses import replace
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import Setup, algorithms, compressors, estimators, kernels, loop
from decentral.algorithms.lt_admm_cc_adamw import GossipState, LocalGains, LTADMMCCInner
from decentral.algorithms.primal_dual import PrimalDual
from decentral.algorithms.replicas import FOUR_BITS, suits
from decentral.algorithms.schedule import Schedule
from decentral.compressors.eden import Eden
from decentral.errors import ConfigError
from decentral.estimators import Oracle
from decentral.estimators.optimizers import scheduled
from decentral.kernels import columns
from decentral.neighborhood import HEADER
from decentral.problems import Logistic, Problem, gradient
from decentral.testing import check_algorithm
from tests.all_cases import covering
from tests.cases import facts_of, hood_of, p100, run

NAMES = ["primal-dual", "lt-admm-cc-inner"]
both = pytest.mark.parametrize("name", NAMES)
optimizers = pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
delays = pytest.mark.parametrize("delay", [False, True], ids=["blocking", "delayed"])
GRAPHS = {
    "ring": nx.cycle_graph(10),
    "star": nx.star_graph(9),
    "exponential": nx.circulant_graph(10, [1, 2, 4]),
    "random": nx.erdos_renyi_graph(10, 0.4, seed=1),
}


def make(name: str, **fields: Any) -> Any:
    return algorithms.build({"name": name, **fields})


def uneven(d: int = 300, dtype: Any = np.float64) -> Problem:
    """Ten agents whose gradients differ in size by a factor of 100. Rows of 300 entries have a full block and a short one."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(10, 8, d)) * np.geomspace(0.003, 0.3, 10)[:, None, None]
    return Logistic(
        X.reshape(-1, d).astype(dtype), rng.choice([-1.0, 1.0], 80).astype(dtype), 8 * np.arange(11), l2=0.001
    )


def by_the_equations(o: Any, rounds: int, problem: Problem, graph: nx.Graph, x: np.ndarray) -> np.ndarray:
    """The iterates from the equations with a dense W, replicas that start at x, and 15 levels per block."""
    hood, inner, K = hood_of(graph), o.name == "lt-admm-cc-inner", o.local_steps
    o, N = o.tuned(facts_of(hood, problem)), len(x)
    W = hood.mixing.dense()
    x, xh = x.copy(), x.copy()
    m, v, raw, dual, b, G = np.zeros((6, *x.shape))

    def by_block(reduce: Any, a: np.ndarray) -> np.ndarray:
        return np.hstack(
            [np.broadcast_to(reduce(part, axis=1, keepdims=True), part.shape) for part in np.hsplit(a, [256])]
        )

    parts, has_exponents = getattr(o, "parts", 1), inner and o.gains == "entry" and o.optimizer == "adamw"
    e, entries = np.zeros_like(x), np.arange(x.shape[1])
    part = np.ones(x.shape[1], bool)

    def pull() -> None:
        apart = W[..., None] * (xh[:, None] - xh) * part
        edges = np.minimum(G[:, None], G)
        if has_exponents:
            edges = np.maximum(edges, 0.9 * W[..., None] * np.maximum(abs(G[:, None]), abs(G)))
        change = (edges * 2 ** np.ceil((e[:, None] + e) / 2) * apart).sum(axis=1)
        dual[...] += change
        b[...] = np.where(part, change, b) if inner else o.mixing_momentum * b + apart.sum(axis=1)
        x[...] -= o.mixing_step * apart.sum(axis=1) if inner else b

    for n in range(1, rounds * K + 1):
        eta, g = scheduled(o, (n - 1) // K), gradient(problem, x)
        if o.delay and n > 1 and (n - 1) % K == 0:
            pull()
        c = dual + b if inner else dual
        if o.optimizer == "sgd":
            m = o.beta1 * m + (1 - o.beta1) * (g + o.weight_decay * x)
            P = np.full_like(x, 1 - o.beta1)
            x -= eta * (m + c) / P
        else:
            m = o.beta1 * m + (1 - o.beta1) * g
            mh, unbias = m / (1 - o.beta1**n), 1 - o.beta2**n
            v = o.beta2 * v + (1 - o.beta2) * (mh + (g - mh) / N**0.5 + c) ** 2
            raw = o.beta2 * raw + (1 - o.beta2) * by_block(np.mean, g**2)
            P = np.minimum(by_block(np.mean, np.sqrt(v / unbias)), np.sqrt(raw / unbias))
            x[...] = (1 - eta * o.weight_decay) * x - eta * (mh + c) / (np.sqrt(v / unbias) + o.epsilon)
        if n % K == 0:
            cycle, turn = divmod(n // K - 1, parts)
            part[:] = entries // 256 % parts == turn  # There are two blocks.
            if o.compressor.name == "identity":
                xh[:, part] = x[:, part]
            else:
                unit = by_block(np.max, np.abs(x - xh)) / 7
                xh += np.round((x - xh) / unit) * unit
            gains = o.dual_step * (o.penalty if inner else 1) * P / (parts * K * eta)
            if has_exponents:
                relayed = 0.9 * ((W - np.diag(W.diagonal()))[..., None] * abs(G)).max(axis=1)
                gains = np.where(relayed > gains, -relayed, gains)
                exponents = np.log2(np.sqrt(v) / by_block(np.mean, np.sqrt(v))).round().clip(-11, 4)
                sent = part & (entries % 256 // 8 == (cycle - 1) % 32)
                if cycle == 0:
                    exponents, sent = np.floor(by_block(np.mean, exponents) + 0.5), part
                e[:, sent] = exponents[:, sent]
            G[:, part] = gains[:, part]
            if not o.delay:
                pull()
    return x


@pytest.mark.core
@both
@optimizers
@delays
@pytest.mark.parametrize("local_steps", [1, 3])
def test_rounds_follow_the_equations(name: str, optimizer: str, delay: bool, local_steps: int) -> None:
    """The agents start at different points. The tolerance allows for gains that are sent in float32."""
    method = make(
        name,
        step_size=0.02,
        optimizer=optimizer,
        delay=delay,
        local_steps=local_steps,
        warm_up=3,
        compressor="identity",
    )
    problem, x0 = uneven(), 0.1 * np.random.default_rng(1).normal(size=(10, 300))
    found = run(method, 6, problem, hood_of(GRAPHS["random"]), x0=x0).state.x
    np.testing.assert_allclose(found, by_the_equations(method, 6, problem, GRAPHS["random"], x0), atol=1e-5)


@pytest.mark.core
@delays
@pytest.mark.parametrize(
    "keys",
    [{}, {"parts": 2}, {"parts": 2, "local_steps": 2}, {"parts": 2, "optimizer": "sgd"}, {"gains": "block"}],
    ids=str,
)
def test_parts_and_exponents_follow_the_equations(keys, delay):
    """With one part, 36 rounds renew every exponent."""
    method = make("lt-admm-cc-inner", step_size=0.002, delay=delay, warm_up=3, compressor="identity", **keys)
    x0 = 0.1 * np.random.default_rng(1).normal(size=(10, 300))
    found = run(method, 36, uneven(), hood_of(GRAPHS["random"]), x0=x0).state.x
    np.testing.assert_allclose(found, by_the_equations(method, 36, uneven(), GRAPHS["random"], x0), atol=1e-5)


@pytest.mark.parametrize("parts", [1, 7])
def test_no_message_of_two_bits_takes_more_than_2_4_bits_per_parameter(parts):
    d, hood, sent = 7 * 40 * 256, hood_of(GRAPHS["ring"], dtype=np.float32), [0]
    method = make("lt-admm-cc-inner", step_size=0.01, parts=parts, compressor={"name": "eden", "bits": 2})
    run(method, 8, uneven(d, np.float32), hood, each=lambda s, k: sent.append(hood.wire_bytes))
    assert 2.375 < 8 * np.diff(sent).max() / hood.m / (d / parts) <= 2.4


@pytest.mark.core
@pytest.mark.skipif(kernels.training is None, reason=kernels.why)
@pytest.mark.parametrize("compressor", [Eden(2), FOUR_BITS], ids=str)
def test_an_exchange_changes_only_its_part_and_copies_none_of_it(compressor):
    hood, problem = hood_of(GRAPHS["random"], dtype=np.float32), uneven(3 * 2**14, np.float32)
    method = LTADMMCCInner(step_size=0.01, parts=3, compressor=compressor, mixing_step=0.75)
    s = run(method, 4, problem, hood).state
    before = deepcopy(s)
    tracemalloc.start()
    remembered = GossipState(s.xh, s.b, s.gains, s.exponents)
    method.gossip().send(remembered, s.x, LocalGains(s.roots, s.v, s.roots), 4, hood)()
    method.gossip().pull(remembered, s.x, s.dual, 4, hood)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 0.5 * s.x.nbytes / 3
    for name in "x", "xh", "dual", "b", "gains", "exponents":
        changed = np.hsplit(getattr(s, name) != getattr(before, name), 3)
        assert [part.any() for part in changed] == [False, True, False]


@pytest.mark.core
@pytest.mark.parametrize(("parts", "allowed"), [(0, "at least 1"), (3, "at most 2, because the model has 300")])
def test_impossible_parts_are_refused(parts, allowed):
    with pytest.raises(ConfigError, match=f"algorithm.parts = {parts}: give .*{allowed}"):
        run(make("lt-admm-cc-inner", parts=parts), 1, uneven())


def final_spread(method, graph, rounds):
    """The share of their first disagreement that the agents keep, with SGD on a flat loss. That is a linear system."""
    agents = len(graph)
    flat = Logistic(np.zeros((agents, 512)), np.ones(agents), np.arange(agents + 1), l2=0.0)
    x0 = np.random.default_rng(0).normal(size=(agents, 512))
    return run(method, rounds, flat, hood_of(graph), x0=x0).state.x.std(axis=0).mean()


LINEAR = {"step_size": 0.01, "optimizer": "sgd", "weight_decay": 0.0, "delay": True}
FAMILIES = {
    "ring": nx.cycle_graph,
    "star": lambda n: nx.star_graph(n - 1),
    "torus": lambda n: nx.convert_node_labels_to_integers(nx.grid_2d_graph(min(4, n // 2), max(2, n // 4), True)),
    "complete": nx.complete_graph,
    "bipartite": lambda n: nx.complete_bipartite_graph(n // 2, n // 2),
}


@pytest.mark.parametrize(
    ("compressor", "parts", "agents", "family"), covering([Eden(2), FOUR_BITS], [1, 2], [4, 32], FAMILIES)
)
def test_the_default_mixing_is_stable_with_delay_and_parts(family, agents, parts, compressor):
    method = LTADMMCCInner(compressor=compressor, parts=parts, **LINEAR)
    graph = FAMILIES[family](agents)
    assert not method.tuned(facts := facts_of(hood_of(graph), uneven())).check(facts)
    assert final_spread(method, graph, 300 * parts) < 0.1


@pytest.mark.core
def test_a_mixing_step_draws_a_warning_if_and_only_if_it_is_unstable():
    """The ring has the eigenvalue 4/3, so the bound is 1.125."""
    facts = facts_of(hood_of(GRAPHS["ring"]), uneven())
    stable = make("lt-admm-cc-inner", mixing_step=1.12, compressor="identity", **LINEAR)
    unstable = replace(stable, mixing_step=1.14)
    assert not stable.check(facts)
    assert final_spread(stable, GRAPHS["ring"], 300) < 0.2
    (warning,) = unstable.check(facts)
    assert "mixing_step = 1.14" in warning and "at most 1.12" in warning
    assert final_spread(unstable, GRAPHS["ring"], 300) > 10


@pytest.mark.core
@both
def test_replicas_start_at_the_starting_points(name: str) -> None:
    """The median ignores entries that round to another level."""
    method, problem, x0 = (
        make(name, step_size=0.02, optimizer="sgd"),
        uneven(),
        np.random.default_rng(1).normal(size=(10, 300)),
    )
    found = run(method, 3, problem, x0=x0).state.x
    assert np.median(np.abs(found - by_the_equations(method, 3, problem, GRAPHS["ring"], x0))) < 1e-6


@pytest.mark.core
@both
@delays
@pytest.mark.parametrize("graph", GRAPHS)
def test_duals_sum_to_zero(name: str, delay: bool, graph: str) -> None:
    def each(s: Any, k: int) -> None:
        assert np.abs(s.dual.sum(axis=0)).max() < 1e-13
        assert k < 1 or np.abs(s.dual).max() > 1e-6
        assert s.raw.max() > 100 * s.raw.min(), "the second moments must differ"

    run(make(name, step_size=0.01, delay=delay, warm_up=5, cosine=40), 40, uneven(), hood_of(GRAPHS[graph]), each=each)


@pytest.mark.core
@both
@delays
@pytest.mark.parametrize(("optimizer", "beta1"), [("adamw", 0.9), ("adamw", 0.0), ("sgd", 0.8), ("sgd", 0.0)])
def test_one_agent_is_the_optimizer_of_pytorch(name: str, delay: bool, optimizer: str, beta1: float) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    problem, x = p100(own=[0]), torch.zeros((1, 5), dtype=torch.float64, requires_grad=True)
    if optimizer == "adamw":
        plain = torch.optim.AdamW([x], lr=0.01, betas=(beta1, 0.95), weight_decay=0.1)
    else:
        plain = torch.optim.SGD([x], lr=0.01, momentum=beta1, weight_decay=0.1)
    for _ in range(30):
        x.grad = torch.from_numpy(gradient(problem, x.detach().numpy()))
        plain.step()
    method = make(name, step_size=0.01, local_steps=3, optimizer=optimizer, beta1=beta1, weight_decay=0.1, delay=delay)
    np.testing.assert_allclose(
        run(method, 10, problem, hood_of(nx.empty_graph(1))).state.x, x.detach().numpy(), rtol=1e-9
    )


@pytest.mark.parametrize(("name", "delay", "graph"), covering(NAMES, [False, True], GRAPHS))
def test_sgd_reaches_the_optimum(name: str, delay: bool, graph: str) -> None:
    method = make(name, step_size=0.02, optimizer="sgd", beta1=0.5, weight_decay=0.0, delay=delay)
    assert run(method, 4000, hood=hood_of(GRAPHS[graph]), stop=1e-16).rounds_to(1e-16) is not None


@pytest.mark.parametrize(("name", "graph"), covering(NAMES, GRAPHS))
def test_adamw_needs_the_dual_variable_to_reach_the_optimum(name: str, graph: str) -> None:
    def error(method: str, **fields: Any) -> float:
        trace = run(
            make(method, step_size=0.003, cosine=1500, weight_decay=0.0, **fields), 2000, hood=hood_of(GRAPHS[graph])
        )
        return float(np.median(trace.grad[-100:] + trace.consensus[-100:]))

    fields = {}
    if (name, graph) == ("lt-admm-cc-inner", "star"):  # It mixes slowly, and the default leaves a floor of 1.2e-5.
        fields = {"mixing_step": 1.0, "penalty": 4 / 3}
    assert error(name, **fields) < 1e-5 and error("primal-dual", dual_step=1e-12) > 5e-5


@pytest.mark.core
@pytest.mark.parametrize("mixing_step", [0.0, "auto"])
def test_the_inner_variant_mixes_where_the_gain_is_zero(mixing_step: Any) -> None:
    """Without gradients AdamW has no second moment, and the agents must still agree."""
    flat = Logistic(np.zeros((10, 5)), np.ones(10), np.arange(11), l2=0.0)
    x0 = np.random.default_rng(0).normal(size=(10, 5))
    found = run(
        make("lt-admm-cc-inner", step_size=0.01, weight_decay=0.0, mixing_step=mixing_step), 400, flat, x0=x0
    ).state
    assert not found.dual.any()
    np.testing.assert_allclose(found.x, np.tile(x0.mean(axis=0), (10, 1)), atol=1e-8)


@pytest.mark.core
@pytest.mark.parametrize(("name", "bits"), [("primal-dual", 4.25), ("lt-admm-cc-inner", 4.375)])
def test_the_bits_per_entry_of_a_message(name: str, bits: float) -> None:
    d, hood = 1024, hood_of(GRAPHS["ring"], dtype=np.float32)
    run(make(name, step_size=0.01), 5, uneven(d, np.float32), hood)
    assert hood.wire_bytes == hood.m * 5 * (HEADER + bits * d / 8)
    assert hood.vectors == 5


@pytest.mark.core
def test_mixing_momentum_follows_the_spectrum() -> None:
    def momentum(graph: nx.Graph, **fields: Any) -> float:
        return PrimalDual(**fields).tuned(facts_of(hood_of(graph), p100())).mixing_momentum

    root = 1 / np.sin(np.pi / 10)  # the eigenvalues of a ring are proportional to sin²(π j/N)
    assert momentum(GRAPHS["ring"]) == pytest.approx(((root - 1) / (root + 1)) ** 2)
    assert momentum(nx.complete_graph(10)) == momentum(nx.empty_graph(1)) == 0.0
    assert momentum(GRAPHS["ring"], mixing_momentum=0.1) == 0.1


@pytest.mark.core
@both
@pytest.mark.parametrize(("compressor", "works"), [
    ("identity", True), ("quantize", True), ({"name": "quantize", "bits": 4}, True),
    ({"name": "quantize", "bits": 3, "rounding": "nearest"}, True), ({"name": "quantize", "bits": 3}, False),
    ({"name": "quantize", "bits": 2, "rounding": "nearest"}, False), ({"name": "quantize", "norm": "2"}, False), ("low-bit", False),
    ({"name": "top-k", "fraction": 0.1}, False), ("scaled-sign", False), ("absolute", False),
], ids=str)  # fmt: skip
def test_unsuitable_compressors_warn(name: str, compressor: Any, works: bool) -> None:
    assert suits(compressors.build(compressor)) == works
    warnings = make(name, compressor=compressor).check(facts_of(hood_of(GRAPHS["ring"]), p100()))
    assert len(warnings) == (not works) and all("may diverge" in warning for warning in warnings)


@pytest.mark.core
@pytest.mark.parametrize(
    "fields", [{"optimizer": "lion"}, {"mixing_momentum": 1.0}, {"dual_step": 0.0}, {"beta1": 1.0}], ids=str
)
def test_invalid_fields_are_named(fields: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=f"algorithm.{next(iter(fields))}"):
        make("primal-dual", **fields)


@both
@optimizers
def test_delayed_exchanges_keep_the_contract(name: str, optimizer: str) -> None:
    """The pending exchange is part of the state, so a run resumes with the same bits on any layout."""
    check_algorithm(name, delay=True, local_steps=2, optimizer=optimizer)


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("graph", [nx.star_graph(9), nx.complete_bipartite_graph(5, 5)], ids=["star", "bipartite"])
def test_the_inner_variant_is_stable_with_eden(bits: int, graph: nx.Graph) -> None:
    """The agents stay about as close as they do with the same mixing step, block gains and no compression."""

    def spread(method: Any) -> float:
        x = run(method, 100, uneven(), hood_of(graph), x0=np.full((10, 300), 0.1)).state.x
        return float(x.std(axis=0).mean())

    facts = facts_of(hood_of(graph), uneven())
    method = make("lt-admm-cc-inner", step_size=0.01, compressor={"name": "eden", "bits": bits}).tuned(facts)
    assert not method.check(facts)
    assert spread(method) < 2 * spread(replace(method, compressor=compressors.Identity(), gains="block"))


@pytest.mark.core
@pytest.mark.parametrize("name", ["primal-dual", "lt-admm-cc-inner", "gossip-adamw"])
def test_column_ranges_change_no_bit(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def iterates() -> np.ndarray:
        hood = hood_of(GRAPHS["random"], dtype=np.float32)
        return run(make(name, step_size=0.01, local_steps=2), 4, uneven(1100, np.float32), hood).state.x

    whole = iterates()
    monkeypatch.setattr(columns, "ENTRIES", 0)
    monkeypatch.setattr(columns, "NARROWEST", 512)
    np.testing.assert_array_equal(iterates(), whole)


@pytest.mark.core
@pytest.mark.skipif(kernels.training is None, reason=kernels.why)
@both
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_compiled_step_changes_no_bit(name: str, dtype: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def iterates() -> np.ndarray:
        hood = hood_of(GRAPHS["random"], dtype=dtype)
        return run(make(name, step_size=0.01, local_steps=2), 4, uneven(301, dtype), hood).state.x

    with monkeypatch.context() as patched:
        patched.delattr("decentral.kernels.inner_dual.plain_step")
        patched.delattr("decentral.kernels.inner_dual.plain_pull")
        compiled = iterates()
    monkeypatch.setattr(kernels, "training", None)
    np.testing.assert_array_equal(iterates(), compiled)


@pytest.mark.parametrize(
    ("compressor", "graph"),
    covering(
        [Eden(2), Eden(3), FOUR_BITS, compressors.Quantize(3, block=256, rounding="nearest"), compressors.Identity()],
        [GRAPHS["ring"], nx.complete_graph(10), nx.complete_bipartite_graph(5, 5)],
    ),
    ids=str,
)
def test_the_default_mixing_does_not_amplify_the_compression_error(compressor, graph) -> None:
    """SGD without gradients is linear, so nothing bounds an unstable feedback."""
    flat = Logistic(np.zeros((10, 300)), np.ones(10), np.arange(11), l2=0.0)
    x0 = np.random.default_rng(0).normal(size=(10, 300))
    method = make("lt-admm-cc-inner", step_size=0.01, optimizer="sgd", weight_decay=0.0)
    method = replace(method, compressor=compressor)
    x = run(method, 600, flat, hood_of(graph), x0=x0).state.x
    np.testing.assert_allclose(x, np.tile(x0.mean(axis=0), (10, 1)), atol=1e-4)


@pytest.mark.core
@pytest.mark.parametrize(
    ("fields", "mixing_step", "penalty"),
    [
        ({"compressor": {"name": "eden", "bits": 2}, "gains": "block"}, 1.0, 4 / 3),
        ({"optimizer": "sgd"}, 0.925, 4 / 3),
        ({}, 0.75, 1.0),
        ({"dual_step": 0.5, "gains": "block"}, 0.675, 1.0),
        ({"dual_step": 0.5}, 0.6, 1.0),
        ({"local_steps": 5}, 0.75, 1.0),
        ({"delay": True}, 0.75, 1.0),
        ({"parts": 2}, 0.75, 1.0),
        ({"delay": True, "gains": "block"}, 0.5, 1.0),
        ({"mixing_step": 0.0}, 0.0, 1.0),
    ],
)
def test_the_defaults_on_a_ring(fields, mixing_step, penalty) -> None:
    method = make("lt-admm-cc-inner", **fields).tuned(facts_of(hood_of(GRAPHS["ring"]), uneven()))
    assert (method.mixing_step, method.penalty) == pytest.approx((mixing_step, penalty))


def test_the_label_names_the_optimizer():
    assert LTADMMCCInner.label == LTADMMCCInner().label == "LT-ADMM-CC with AdamW"
    assert LTADMMCCInner(optimizer="sgd").label == "LT-ADMM-CC with SGD in place of AdamW"


@pytest.mark.core
@pytest.mark.parametrize(
    "keys", [{"name": "primal-dual"}, {"name": "pairs"}, {"name": "lt-admm-cc-inner", "parts": 2}], ids=str
)
def test_a_step_size_that_falls_to_zero_does_not_wind_up_the_dual_variables(keys):
    """A run that is extended afterwards would begin with them."""

    def largest_dual(schedule):
        hood, problem = hood_of(GRAPHS["ring"]), uneven()
        oracle = Oracle(problem, estimators.build({"name": "sgd", "batch": 2}), hood.agents, 0)
        method = algorithms.build(keys | {"step_size": 0.01, "delay": True})
        setup = Setup(method, hood, oracle, rounds=50, facts=facts_of(hood, problem), schedule=schedule)
        *_, (_, state) = loop.rounds(setup)
        return np.abs(state.dual).max()

    assert largest_dual(Schedule(linear=40, final=0)) < 2 * largest_dual(Schedule(linear=40, final=0.5))
