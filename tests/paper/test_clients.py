"""What is known of federated methods: which are exact, what stays constant in every round, and what local steps save."""

from itertools import pairwise
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms
from decentral.compressors import build as compressor
from decentral.problems import Logistic, gradient
from decentral.problems.reference import optimum
from tests.cases import hood_of, p100, run

TOP, RAND, Q4 = (
    compressor(c) for c in ({"name": "top-k", "k": 3}, {"name": "rand-k", "k": 2}, {"name": "quantize", "bits": 4})
)


def distance(name: str, rounds: int, problem: Any = None, each: Any = None, **parameters: Any) -> float:
    """‖x − x*‖/‖x*‖ after so many rounds."""
    problem = problem or p100()
    star, _ = optimum(problem, hood_of(nx.cycle_graph(problem.n)))
    state = run(algorithms.load(name)(**parameters), rounds, problem, each=each, stop=1e-30).state
    return float(np.linalg.norm(state.x - star, axis=1).max() / np.linalg.norm(star))


@pytest.mark.parametrize(("name", "more"), [
    ("scaffold", {}), ("scaffold", {"option": "I"}), ("scaffold", {"clients": 3}), ("scaffold", {"clients": 0.3, "option": "I"}),
    ("scaffnew", {}), ("scaffnew", {"clients": 3}), ("scaffnew", {"clients": 3, "fixed_steps": True}),
    ("ef-bv", {"compressor": TOP}), ("ef-bv", {"compressor": RAND}), ("ef21", {"compressor": TOP}), ("diana", {"compressor": Q4}),
], ids=lambda v: v if isinstance(v, str) else "-".join(str(getattr(x, "name", x)) for x in v.values()))  # fmt: skip
def test_exact_methods_reach_the_optimum_and_know_the_gradients_there(name: str, more: dict[str, Any]) -> None:
    """h_i → ∇f_i(x*), also with partial participation. In every round, the shared control variate is the mean of the h_i."""
    problem = p100()
    star, _ = optimum(problem, hood_of(nx.cycle_graph(10)))
    last = []

    def each(s: Any, k: int) -> None:
        own, common = (s.h, 0) if name == "scaffnew" else (s.own, s.common)
        np.testing.assert_allclose((own - common).mean(axis=0), 0, atol=1e-14)
        last[:] = [own]

    assert distance(name, 2500, each=each, **more) < 1e-11
    np.testing.assert_allclose(last[0], gradient(problem, np.repeat(star[None], 10, axis=0)), atol=1e-11)


def test_scafflix_minimizes_what_personal_models_cost() -> None:
    """The gradient Σ_i α_i ∇f_i(x_i) goes to zero, sooner for a small α, and for steps that suit each agent."""
    problem = p100()

    def needed(part: Any, rounds: int = 120, **more: bool) -> int:
        slopes = []

        def each(s: Any, k: int) -> None:
            slopes.append(np.linalg.norm((s.part * gradient(problem, s.x)).mean(axis=0)))
            assert np.abs((s.part * s.h).sum(axis=0)).max() < 1e-12

        s = run(
            algorithms.load("scafflix")(probability=0.3, common_part=part, **more), rounds, problem, each=each
        ).state
        np.testing.assert_allclose(s.h, gradient(problem, s.x), atol=1e-10)
        assert np.ndim(part) == 0 or np.abs(s.h.sum(axis=0)).max() > 0.01  # so it is α that makes the sum zero
        return int(np.argmax(np.array(slopes) < 1e-8))

    needed(tuple(np.linspace(0.1, 1, 10)))
    needed(tuple(np.linspace(0.5, 1, 10)), 1300, gossip=True)
    assert needed(0.01) < 0.6 * needed(1.0) and needed(1.0) < 0.7 * needed(1.0, own_steps=False)


@pytest.mark.parametrize("cohorts", ["nice", "stratified", "block"])
def test_a_cohort_reaches_its_proximal_point_and_costs_what_all_do_on_average(cohorts: str) -> None:
    """The gradient of f_S(x) + (μ/2)‖x − c‖² ends at zero, and E f_S = F, also where strata and blocks are not equally large."""
    problem, method = p100(), algorithms.load("sppm-as")(clients=3, cohorts=cohorts, cohort_rounds=40, penalty=0.03)

    def shares(number: int) -> Any:
        who, weights = method.cohort(10, 7, number)
        return who * (1.0 if weights is None else weights) / (who * (1.0 if weights is None else weights)).sum()

    state = run(method, 40, problem).state
    assert (
        np.abs(shares(0) @ gradient(problem, state.x) + 0.03 * state.x[0]).max() < 1e-8 and np.abs(state.x).max() > 0.1
    )
    np.testing.assert_allclose(np.mean([shares(j) for j in range(4000)], axis=0), 0.1, atol=0.02)  # 6 standard errors


def test_a_cohort_that_talks_longer_saves_communications() -> None:
    """With similar agents and κ = 338, the error falls to a tenth in less than a fifth of the rounds."""
    rng, n, scales = np.random.default_rng(0), 20, np.logspace(0, -1.5, 15)
    X, w = rng.normal(size=(n, 60, 15)) * scales, 3 * rng.normal(size=15) + 0.1 * rng.normal(size=(n, 1, 15))
    y = np.where(rng.random((n, 60)) < 1 / (1 + np.exp(-(X * w).sum(axis=2) / scales.mean())), 1.0, -1.0)
    problem = Logistic(X.reshape(-1, 15), y.ravel(), np.arange(n + 1) * 60, l2=1e-3)
    star, _ = optimum(problem, hood_of(nx.cycle_graph(n)))

    def needed(rounds: int) -> int:
        x = run(algorithms.load("sppm-as")(clients=5, cohort_rounds=rounds, penalty=1e-3), 400, problem, keep=True).x
        return int(np.argmax(np.linalg.norm(np.array(x)[:, 0] - star, axis=1) < 0.1 * np.linalg.norm(star)))

    assert 0 < needed(8) < 0.2 * needed(1)


def test_fedavg_ends_where_its_steps_leave_it() -> None:
    """The error floor is about proportional to the step size."""
    coarse, fine = distance("fedavg", 500, step_size=0.1), distance("fedavg", 3000, step_size=0.01)
    assert 1e-4 < fine < coarse / 7


@pytest.mark.parametrize(("more", "low", "high"), [
    ({"compressor": TOP}, 0.1, 0.6), ({"compressor": TOP, "every_step": True}, 0.1, 0.6), ({"compressor": TOP, "variant": "local"}, 0.1, 2),
    ({"compressor": compressor({"name": "quantize", "bits": 8})}, 1e-4, 0.02),
])  # fmt: skip
def test_fedcomloc_ends_where_its_compressor_leaves_it(more: dict[str, Any], low: float, high: float) -> None:
    def each(s: Any, k: int) -> None:
        assert np.abs(s.h.sum(axis=0)).max() < 1e-12

    assert low < distance("fedcomloc", 500, each=each, **more) < high


@pytest.mark.parametrize("ahead", [0.0, 0.85])
def test_what_sa_pef_has_not_sent_is_not_lost(ahead: float) -> None:
    """x + mean(e) moves by the mean of the local steps, for any compressor. An agent that does not take part keeps its e."""
    problem, before = p100(), [np.zeros(5), np.zeros((10, 5))]

    def each(s: Any, k: int) -> None:
        x, e = before
        y = x + ahead * e
        np.testing.assert_allclose(
            s.x[0] + s.e.mean(axis=0), x + e.mean(axis=0) - 0.05 * gradient(problem, y).mean(axis=0), atol=1e-14
        )
        before[:] = s.x[0].copy(), s.e.copy()

    run(
        algorithms.load("sa-pef")(local_steps=1, step_size=0.05, step_ahead=ahead, compressor=TOP),
        50,
        problem,
        each=each,
    )
    kept = []
    run(algorithms.load("sa-pef")(clients=1, compressor=TOP), 8, problem, each=lambda s, k: kept.append(s.e.copy()))
    assert all(np.count_nonzero((a != b).any(axis=1)) <= 1 for a, b in pairwise(kept))


def test_a_constant_threshold_leaves_the_least_error_for_what_is_sent_in_a_run() -> None:
    """Σ_k ‖e_k‖² is 40 % below that of top-k, which sends more; no entry of e is above the threshold."""
    found = []
    for c in ({"name": "top-k", "k": 1}, {"name": "hard-threshold", "threshold": 0.02}):
        hood, errors = hood_of(nx.cycle_graph(10)), []
        method = algorithms.load("ef")(step_size=0.1, compressor=compressor(c))
        state = run(method, 400, hood=hood, each=lambda s, k, errors=errors: errors.append(s.e.copy())).state
        found.append(((np.array(errors) ** 2).sum(), hood.ideal_bits))
        assert state.total_error.sum() == pytest.approx(found[-1][0])
    (top, more), (least, fewer) = found
    assert least < 0.6 * top and fewer < more and np.abs(errors).max() < 0.02


def test_energy_is_what_the_budget_pays_for() -> None:
    """Each of four messages spends its budget, up to the price of one entry. Top-k has no prices."""
    cwmp = compressor({"name": "cwmp", "fraction": 0.4, "costs": [1, 3]})
    budget = 4 * cwmp.budget(p100().d)
    cheap, none = (run(algorithms.load("ef")(step_size=0.1, compressor=c), 4).state.energy for c in (cwmp, TOP))
    assert ((cheap > budget - 4 * 3) & (cheap <= budget)).all() and none is None


def test_what_fedcomloc_sends_back_is_sparse_in_the_global_variant() -> None:
    def each(s: Any, k: int) -> None:
        assert np.count_nonzero(s.x[0]) <= 3

    run(algorithms.load("fedcomloc")(compressor=TOP, variant="global"), 20, each=each)


def test_the_global_variant_of_fedcomloc_drifts_and_does_not_where_the_mean_comes_back_whole() -> None:
    """Σ h_i grows by (p/η) N (C(x̄) − x̄) in each round, and leads far from the optimum."""

    def drift(**more: Any) -> float:
        method = algorithms.load("fedcomloc")(variant="global", probability=0.3, **more)
        return float(np.abs(run(method, 300, stop=1e-30).state.h.sum(axis=0)).max())

    assert drift(compressor=TOP) > 0.1 and drift(compressor=TOP, whole_mean=True) < 1e-12
    coarse = {"compressor": compressor({"name": "qsgd", "levels": 16}), "variant": "global"}
    assert distance("fedcomloc", 500, whole_mean=True, **coarse) < 0.1 < 1 < distance("fedcomloc", 500, **coarse)


def test_what_a_client_of_fedp3_sends_tells_little_of_its_samples() -> None:
    """Other samples change a client's model by at most 2 η C, and the noise has the variance η² σ² in each entry."""
    rng, d, clip, noise = np.random.default_rng(0), 5000, 0.1, 0.3
    X, y = rng.normal(size=(12, d)), np.ones(12)

    def sent(labels: Any, **more: float) -> Any:
        hood, messages = hood_of(nx.cycle_graph(4)), []
        mean = hood.mean
        hood.mean = lambda message: (messages.append(message.decode()), mean(message))[1]  # type: ignore[method-assign, func-returns-value]
        method = algorithms.load("fedp3")(local_steps=1, step_size=0.5, clip=clip, **more)
        run(method, 1, Logistic(X, labels, np.arange(5) * 3), hood)
        return messages[0]

    # the worst case: opposite gradients
    np.testing.assert_allclose(np.linalg.norm(sent(y) - sent(-y), axis=1), 2 * 0.5 * clip)
    drawn = (sent(y, noise=noise) - sent(y)) / (0.5 * noise)
    np.testing.assert_allclose(drawn @ drawn.T / d, np.eye(4), atol=0.12)  # 6 standard errors


def test_agents_learn_from_those_who_predict_like_them() -> None:
    """Two groups disagree on half of the samples. Distilling from one's own group is better than distilling from all agents."""
    rng = np.random.default_rng(0)
    rules = np.repeat([[1.0, 1.0], [1.0, -1.0]], 6, axis=0)  # of 12 agents, on the first two of 20 features

    def labels(X: Any) -> Any:
        return np.sign(np.einsum("nsf,nf->ns", X[..., :2], rules))

    X, test = rng.normal(size=(12, 15, 20)), np.broadcast_to(rng.normal(size=(500, 20)), (12, 500, 20))
    problem = Logistic(X.reshape(-1, 20), labels(X).ravel(), 15 * np.arange(13), l2=0.01)
    problem.public = rng.normal(size=(100, 20)), np.zeros(100, np.int64)

    def right(**parameters: Any) -> float:
        kta = algorithms.load("kta")(accuracy=0.0, **parameters)
        x = run(kta, 60, problem, hood_of(nx.complete_graph(12))).state.x
        return float((np.einsum("nsf,nf->ns", test, x) * labels(test) > 0).mean())

    alone, mean, alike = right(distill=0.0), right(likeness=0.0), right(likeness=20.0)
    assert alone < mean < alike - 0.02


@pytest.mark.parametrize("kappa", [100, 1000])
def test_local_steps_save_communications(kappa: int) -> None:
    """Scaffnew needs √κ/2 times fewer than gradient descent, and more, where no direction is better conditioned than L/μ says."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(10, 50, 15)) * np.logspace(0, -np.log10(kappa) / 2, 15)
    y = np.where(
        rng.random((10, 50)) < 1 / (1 + np.exp(-3 * (X @ rng.normal(size=(10, 15, 1)))[:, :, 0])), 1.0, -1.0
    ).ravel()
    X, ptr = X.reshape(-1, 15), np.arange(11) * 50
    problem = Logistic(X / np.sqrt(Logistic(X, y, ptr, l2=0.0).constants()[0].max()), y, ptr, l2=1 / (kappa - 1))
    star, _ = optimum(problem, hood_of(nx.cycle_graph(10)))

    def needed(name: str, **more: Any) -> int:
        x = run(algorithms.load(name)(**more), 4000, problem, keep=True, stop=1e-12).x
        errors = [float(((at - star) ** 2).sum()) for at in x]
        return next(k for k, error in enumerate(errors) if error <= 1e-6 * errors[0])

    assert needed("fedavg", local_steps=1) > 0.5 * kappa**0.5 * needed("scaffnew", probability=kappa**-0.5)
