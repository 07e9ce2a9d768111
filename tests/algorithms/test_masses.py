"""graph.weights = "uniform": every method is exact with it, or refuses it."""

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.errors import ConfigError, GraphError
from decentral.graph import Graph, mixing, spectrum
from decentral.graph.effective import effective_neighbors

HUBS = nx.barabasi_albert_graph(12, 1, seed=3)
HUBS.add_edge(7, 9)
RNG = np.random.default_rng(0)
OWNER = np.repeat(np.arange(12), 8)
X = RNG.normal(size=(96, 4))
Y = X @ np.ones(4) + (X * RNG.normal(size=(12, 4))[OWNER]).sum(axis=1)
OPTIMUM = np.linalg.solve(X.T @ X / 96 + 0.1 * np.eye(4), X.T @ Y / 96)
SERVED = {"lt-admm", "lt-admm-cc", "lt-admm-cc-inner", "lead", "cedas", "cold", "dyna-cold", "nids"}
SERVED |= {"exact-diffusion", "d2", "extra", "diging", "atc-tracking"}


def configured(folder, algorithm, **keys):
    table = {"graph": HUBS, "graph.weights": "uniform", "problem": {"name": "least-squares"}, "rounds": 1500, "x0": 2.0}
    table |= {"data": (X, Y, OWNER), "record": {"every": 500}, "out": str(folder)}
    return decentral.configure(algorithm=algorithm, objective="benchmark", **(table | keys))


def by_formulas(experiment):
    *_, (_, state) = decentral.rounds(decentral.setup(experiment, formulas=True))
    return state.x


@pytest.mark.parametrize("name", sorted(set(algorithms.NAMES) - SERVED))
def test_other_methods_refuse_by_name(name, tmp_path):
    with pytest.raises(ConfigError, match=r'does not support graph.weights = "uniform".*"lt-admm-cc"'):
        decentral.setup(configured(tmp_path, name))


EIGHT_BITS = {"compressor": "quantize:8"}
EXACT = [
    *({"name": name} for name in ("lt-admm", "nids", "exact-diffusion", "extra", "dyna-cold")),
    *({"name": name, "step_size": 0.02} for name in ("diging", "atc-tracking")),
    {"name": "d2", "mixing_step": 0.7},
    *({"name": name, **EIGHT_BITS} for name in ("lead", "cedas", "cold")),
    *({"name": "lt-admm-cc", "form": form, **EIGHT_BITS} for form in "ABCDE"),
    {"name": "lt-admm-cc", "estimator": {"name": "saga", "batch": 2}, "compressor": "quantize:4"},
    {"name": "lead", "local_steps": 3, "momentum": 0.4, "dual_step": 2.0, **EIGHT_BITS},
    {"name": "lt-admm-cc-inner", "optimizer": "sgd", "step_size": 0.005, "weight_decay": 0.0, **EIGHT_BITS},
]


@pytest.mark.parametrize("algorithm", EXACT, ids=str)
def test_every_agent_reaches_the_optimum(algorithm, tmp_path):
    assert abs(by_formulas(configured(tmp_path, algorithm)) - OPTIMUM).max() < 1e-7


def test_the_optimum_of_the_degree_weighted_loss_is_far_away():
    weights = np.array([HUBS.degree(i) + 1.0 for i in range(12)])[OWNER]
    weighted = X.T * weights / weights.sum()
    assert abs(np.linalg.solve(weighted @ X + 0.1 * np.eye(4), weighted @ Y) - OPTIMUM).max() > 0.05


def test_adamw_reaches_the_optimum_and_keeps_the_sum_of_the_duals(tmp_path):
    algorithm = {"name": "lt-admm-cc-inner", "step_size": 0.01, "weight_decay": 0.0, "beta2": 0.9999, **EIGHT_BITS}
    *_, (_, state) = decentral.rounds(decentral.setup(configured(tmp_path, algorithm, rounds=3000)))
    assert abs(state.dual.sum(axis=0)).max() < 1e-10
    assert abs(state.x - OPTIMUM).max() < 1e-6


@pytest.mark.parametrize(
    ("weights", "keys", "warns"),
    [
        ("uniform", {}, True),
        ("uniform", {"estimator": {"name": "sgd", "batch": 2}}, False),
        ("uniform", {"optimizer": "sgd"}, False),
        ("metropolis", {}, False),
    ],
)
@pytest.mark.usefixtures("no_search")
def test_adamw_warns_that_it_may_stall_with_full_gradients(weights, keys, warns, tmp_path):
    algorithm = {"name": "lt-admm-cc-inner", "step_size": 0.01, **keys}
    outcome = decentral.run(configured(tmp_path, algorithm, rounds=1, **{"graph.weights": weights}))
    assert any("may stall" in warning for warning in outcome.record["warnings"]) == warns


def test_adamw_divides_its_first_step_by_the_mass(tmp_path):
    algorithm = {"name": "lt-admm-cc-inner", "step_size": 0.01, "weight_decay": 0.0, "mixing_step": 1e-12}
    setup = decentral.setup(configured(tmp_path, algorithm, rounds=1))
    *_, (_, state) = decentral.rounds(setup)
    np.testing.assert_allclose(abs(state.x - 2.0) * setup.hood.masses, 0.01, rtol=1e-5)


@pytest.mark.parametrize("name", ["lt-admm-cc", "lead", "nids"])
def test_a_nonsmooth_term_keeps_its_optimum(name, tmp_path):
    from sklearn.linear_model import Lasso

    right = Lasso(alpha=0.9, fit_intercept=False, tol=1e-14).fit(X, Y).coef_
    x = by_formulas(configured(tmp_path, name, problem={"name": "least-squares", "l2": 0.0, "l1": 0.9}, rounds=4000))
    assert (right == 0).any()
    assert abs(x - right).max() < 1e-7


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"network": {"loss": 0.1}}, "needs all edges"),
        ({"network": {"sleep": 0.1}}, "needs all edges"),
        ({"transport": {"patience": 2.0}}, "needs all edges"),
        ({"graph": "one-peer-exponential:16", "data": "synthetic"}, "needs a static graph"),
    ],
)
def test_edges_that_come_and_go_are_refused(keys, message, tmp_path):
    with pytest.raises((ConfigError, GraphError), match=message):
        decentral.setup(configured(tmp_path, "atc-tracking", **keys))


def test_retransmitted_messages_and_lost_agents_stay_exact(tmp_path):
    keys = {"network": {"loss": 0.2, "retransmit": True}, "faults": [{"round": 20, "agents": [0]}]}
    outcome = decentral.run(configured(tmp_path, "lead", **keys))
    X_left, Y_left = X[8:], Y[8:]
    right = np.linalg.solve(X_left.T @ X_left / 88 + 0.1 * np.eye(4), X_left.T @ Y_left / 88)
    assert abs(outcome.x - right).max() < 1e-7


def test_a_resumed_run_has_the_same_bits_and_is_marked(tmp_path):
    algorithm = {"name": "lt-admm-cc", "estimator": {"name": "sgd", "batch": 2}, **EIGHT_BITS}
    whole = decentral.run(configured(tmp_path / "whole", algorithm, rounds=30))
    decentral.run(configured(tmp_path, algorithm, rounds=12))
    resumed = decentral.run(configured(tmp_path, algorithm, rounds=30), resume=True)
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert "uniform weights" in whole.record["variant"]


def test_a_star_needs_a_third_of_the_rounds_and_a_run_says_so(tmp_path):
    def run(graph, weights):
        said = []
        keys = {"graph": {"topology": graph, "weights": weights}, "target": {"grad_norm_sq_worst": 1e-6}}
        experiment = decentral.configure(problem="quadratic", algorithm="lt-admm-cc", out=str(tmp_path), **keys)
        decentral.setup(experiment, say=said.append, formulas=True)
        return decentral.run(experiment).rounds, any('"uniform"' in line for line in said)

    plain, is_advised = run("star:64", "metropolis")
    uniform, is_advised_again = run("star:64", "uniform")
    assert 3 * uniform < plain
    assert is_advised
    assert not is_advised_again
    assert not run("grid:4x4", "metropolis")[1]


@pytest.mark.parametrize("agents", [40, spectrum.DENSE + 100])
@pytest.mark.parametrize("kind", ["scale-free", "lollipop"])
def test_the_spectrum_is_that_of_the_dense_matrix(kind, agents):
    graph = nx.barabasi_albert_graph(agents, 2, seed=1)
    if kind == "lollipop":  # It mixes so slowly that Lanczos needs the inverse.
        graph = nx.lollipop_graph(10, agents - 10)
    w = mixing(Graph.from_networkx(graph), "uniform")
    values = np.sort(np.linalg.eigvals(w.dense()).real)
    assert (1 - w.lambda_2, w.lambda_min) == pytest.approx((1 - values[-2], values[0]), rel=1e-7)
    laplacian = nx.laplacian_matrix(graph).toarray() / w.masses[:, None]
    assert w.laplacian_extremes == pytest.approx(np.sort(np.linalg.eigvals(laplacian).real)[[1, -1]], rel=1e-7)
    right = 2 / np.mean(values**2 / (1 - 0.5 * values**2))
    assert effective_neighbors(w, [0.5])[0] == pytest.approx(right, rel=0.02)


@pytest.mark.mpi
@pytest.mark.parametrize("name", ["lt-admm-cc", "lt-admm-cc-inner", "cedas"])
def test_ranks_give_the_bits_of_one_process(name):
    from decentral.neighborhood.ranks import Ranks

    experiment = decentral.configure(
        graph={"topology": "star:9", "weights": "uniform"},
        data={"name": "synthetic", "split": "dirichlet", "weighting": "samples"},
        algorithm={"name": name, "compressor": "quantize:6"},
        transport={"placement": "cyclic"},
        rounds=15,
    )
    setup = decentral.setup(experiment)
    *_, (_, state) = decentral.rounds(setup)
    alone = decentral.setup(experiment, ranks=Ranks())
    *_, (_, whole) = decentral.rounds(alone)
    np.testing.assert_array_equal(state.x, whole.x[setup.hood.agents])
    assert setup.f_star == pytest.approx(alone.f_star, rel=1e-12)
    setup.close()
