"""The formulas behind "auto" are stable on a flat loss with real compressors, and not far below the limit."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms, compressors, loop
from decentral.algorithms.facts import Facts, graph_facts
from decentral.algorithms.lt_admm import LTADMM, stability_limit
from decentral.algorithms.stability import typical_variance
from decentral.errors import NonFiniteError
from decentral.random import Key, Purpose
from tests.all_cases import covering
from tests.cases import hood_of

D = 512
GRAPHS = {
    "ring": (nx.cycle_graph(8), "metropolis"),
    "clique": (nx.complete_graph(5), "metropolis"),
    "pair": (nx.path_graph(2), "metropolis"),
    "star": (nx.star_graph(11), "metropolis"),
    "star with masses": (nx.star_graph(11), "uniform"),
    "scale-free with masses": (nx.barabasi_albert_graph(14, 2, seed=1), "uniform"),
}


class Curved:
    """f_i(x) = curvature ‖x‖²/2."""

    def __init__(self, agents, curvature):
        self.problem, self.evaluations, self.d, self.curvature = self, np.zeros(agents), D, curvature

    def init(self, x):
        return None

    def begin(self, memory, x, k, who=None):
        pass

    def __call__(self, memory, x, k, t=0):
        return self.curvature * x


def tuned(hood, name, compressor, **keys):
    method = algorithms.build({"name": name, "compressor": compressors.spelled_out(compressor), **keys})
    L = 1.0
    if hood.masses is not None:
        L /= hood.masses.min()
    return method.tuned(Facts(L=L, mu=0.01, L_max=L, d=D, samples=1.0, **graph_facts(hood)))


def shrinkage(hood, method, rounds=300, curvature=0.0):
    """The squared disagreement at the end, relative to that at the start."""
    start = np.random.default_rng(0).normal(size=(hood.n, D))
    try:
        with np.errstate(all="ignore"):
            *_, (_, state) = loop.rounds(loop.Setup(method, hood, Curved(hood.n, curvature), start), rounds)
    except NonFiniteError:
        return np.inf
    return state.x.var(axis=0).sum() / start.var(axis=0).sum()


METHODS = [
    ("lt-admm-cc", {}),
    *(("lt-admm-cc", {"form": form}) for form in "ABCD"),
    ("lt-admm-cc", {"relaxation": 0.75}),
    *(("lt-admm-cc", {"form": form, "edge_update": "plain"}) for form in "AE"),
    ("lead", {}),
    ("lead", {"local_steps": 5, "dual_step": 4.0}),
    ("cedas", {"momentum": 0.6}),
    ("cold", {}),
]


@pytest.mark.parametrize(("method", "compressor"), covering(METHODS, ["eden:1", "quantize:4", "eden:2"]), ids=str)
def test_defaults_are_stable_on_a_flat_loss(method, compressor):
    name, keys = method
    for label, (graph, weights) in GRAPHS.items():
        hood = hood_of(graph, weights)
        assert shrinkage(hood, tuned(hood, name, compressor, **keys), 500) < 0.3, label


@pytest.mark.parametrize(
    ("method", "compressor"),
    covering(
        [("lt-admm-cc", {}), ("lt-admm-cc", {"form": "D"}), ("lead", {})],
        [{"name": "rand-k", "fraction": 0.25}, "quantize:2"],
    ),
    ids=str,
)
def test_defaults_are_stable_with_a_variance_above_one(method, compressor):
    name, keys = method
    for label in ("pair", "clique", "star with masses"):
        hood = hood_of(*GRAPHS[label])
        assert shrinkage(hood, tuned(hood, name, compressor, **keys), 1500) < 0.1, label


@pytest.mark.parametrize("compressor", ["identity", "quantize:4", "eden:2", "eden:1", "quantize:2"])
def test_one_local_step_is_stable_at_the_largest_curvature(compressor):
    for label, (graph, weights) in GRAPHS.items():
        hood = hood_of(graph, weights)
        assert shrinkage(hood, tuned(hood, "lt-admm-cc", compressor, local_steps=1), curvature=1.0) < 1e-3, label


@pytest.mark.parametrize("compressor", ["quantize:4", "eden:2", "eden:1"])
def test_one_local_step_leaves_room_for_a_given_step_size_of_one_over_the_curvature(compressor):
    hood = hood_of(nx.star_graph(11))
    method = tuned(hood, "lt-admm-cc", compressor, local_steps=1, step_size=1.0)
    assert shrinkage(hood, method, curvature=1.0) < 1e-3


@pytest.mark.parametrize("compressor", ["quantize:4", "eden:2", "eden:1"])
@pytest.mark.parametrize(
    ("name", "key"), [("lt-admm-cc", "dual_step"), ("lead", "mixing_step"), ("cold", "mixing_step")]
)
def test_defaults_are_within_a_factor_of_the_limit(name, key, compressor):
    hood = hood_of(nx.complete_graph(12))
    method = tuned(hood, name, compressor)
    assert shrinkage(hood, replace(method, **{key: 2.5 * getattr(method, key)})) > 1


@pytest.mark.parametrize("form", "AE")
def test_the_dual_step_is_within_a_factor_of_the_limit_on_a_ring(form):
    hood = hood_of(nx.cycle_graph(8))
    method = tuned(hood, "lt-admm-cc", "eden:1", form=form)
    assert shrinkage(hood, replace(method, dual_step=2.5 * method.dual_step), 500) > 1


def test_a_given_relaxation_lowers_the_dual_step_at_a_hub():
    hood = hood_of(nx.star_graph(11))
    assert shrinkage(hood, tuned(hood, "lt-admm-cc", "identity", relaxation=0.9)) < 1e-3


@pytest.mark.parametrize(
    "table",
    ["quantize:1", "quantize:2", "quantize:4", {"name": "quantize", "bits": 4, "norm": "2"}, {"name": "qsgd"}],
    ids=str,
)
@pytest.mark.parametrize("d", [30, 20_000])
def test_the_typical_variance_is_near_the_measured_one(table, d):
    compressor = compressors.build(compressors.spelled_out(table))
    v = np.random.default_rng(0).laplace(size=(40, d))
    decoded = compressor.decode(compressor.encode(v, Key(0, Purpose.TEST, 0, np.arange(40))), d, v.dtype)
    measured = np.square(decoded - v).sum() / np.square(v).sum()
    assert typical_variance(compressor, d) == pytest.approx(measured, rel=0.25)


def test_the_search_does_not_over_relax_into_a_slow_mode(tmp_path):
    def rounds(**keys):
        experiment = decentral.configure(
            out=str(tmp_path),
            rounds=1000,
            graph="star:48",
            target={"grad_norm_sq_worst": 1e-12},
            record={"every": 5},
            problem={"name": "logistic", "l2": 0.05},
            data={"name": "breast-cancer", "split": "sorted"},
            algorithm={"name": "lt-admm-cc", "compressor": "quantize:8", **keys},
        )
        return decentral.run(experiment).rounds

    assert rounds() <= 1.5 * rounds(relaxation=0.5) < 1000


@pytest.mark.long
def test_the_search_backs_off_from_the_limit_of_the_mixing(tmp_path):
    """Short trials choose a dual step near its limit here. With a smaller step size as the remedy, one seed needs 878 rounds."""

    def rounds(seed):
        experiment = decentral.configure(
            out=str(tmp_path),
            seed=seed,
            rounds=1000,
            dtype="float32",
            graph="ring:8",
            target={"grad_norm_sq_worst": 1e-6},
            record={"every": 2, "metrics": ["grad_norm_sq_worst"]},
            problem={"name": "softmax", "l2": 0.01},
            data={"name": "digits", "split": {"name": "dirichlet", "alpha": 0.3}},
            algorithm={"name": "lt-admm-cc", "compressor": "quantize:2", "estimator": {"name": "saga", "batch": 8}},
        )
        return decentral.run(experiment).rounds

    assert max(rounds(seed) for seed in range(3)) < 500


def radius_of_lt_admm(graph, c, alpha):
    """Return the spectral radius of a round on a flat loss, from the paper's equations in the variables (x, z)."""
    arcs = [*graph.edges, *(edge[::-1] for edge in graph.edges)]
    tails = np.eye(len(graph))[[i for i, _ in arcs]]
    reverse = np.eye(len(arcs))[[arcs.index(arc[::-1]) for arc in arcs]]
    beta = 2 * c / nx.laplacian_spectrum(graph).max()
    x = np.hstack([np.eye(len(graph)) - beta * tails.T @ tails, beta * tails.T])
    z = np.hstack([np.zeros_like(tails), np.eye(len(arcs))])
    z = (1 - alpha) * z - alpha * reverse @ (z - 2 * tails @ x)
    return abs(np.linalg.eigvals(np.vstack([x, z]))).max()


@pytest.mark.core
@pytest.mark.parametrize("alpha", [0.2, 0.5, 0.6, 0.9])
@pytest.mark.parametrize("name", ["ring", "clique", "star"])
def test_lt_admm_is_stable_up_to_its_stated_limit(name, alpha):
    graph, weights = GRAPHS[name]
    facts = Facts(L=1.0, mu=0.0, L_max=1.0, d=1, samples=1, **graph_facts(hood_of(graph, weights)))
    limit = stability_limit(LTADMM(relaxation=alpha), facts)
    assert radius_of_lt_admm(graph, 0.99 * limit, alpha) < 1 + 1e-6
    if name == "ring":
        assert radius_of_lt_admm(graph, 1.01 * limit, alpha) > 1.001
