"""Each value has its source, no "auto" is ignored silently, and the baselines are treated like LT-ADMM-CC."""

import warnings

import networkx as nx
import numpy as np
import pytest
from scipy import sparse
from scipy.stats import norm

import decentral
from decentral import runner
from decentral.cli.preview import preview
from decentral.errors import RunWarning
from decentral.experiment.named_run import NamedRun
from decentral.linear_model import Ridge
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import complete, load_problem
from decentral.preparation.reading import Reading

RNG = np.random.default_rng(0)
X = np.hstack([np.eye(5)[RNG.choice(5, 2000, p=RNG.dirichlet(np.ones(5)))] for _ in range(6)])
Y = (X @ RNG.normal(size=30) + RNG.logistic(size=2000) > 0).astype(int)
DATA = {"X": X, "y": Y, "split": "sorted"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(**keys):
    usual = {"rounds": "auto", "published": True, "graph": "ring:6", "data": DATA, "l2": 1e-3, "estimator": "saga"}
    usual["objective"] = "benchmark"
    return decentral.configure(**usual | {"target": {"grad_norm_sq_worst": 1e-8}} | keys)


def sources(record):
    return {key: source for key, (source, _) in record["sources"].items()}


def test_show_and_the_record_give_every_value_its_source():
    experiment = job(algorithm="lead", mixing_step=0.8, max_rounds=20)
    record = decentral.run(experiment, watch=runner.Silent()).record
    found = sources(record)
    expected = {"step_size": "derived", "mixing_step": "given", "reference_step": "formula", "local_steps": "paper"}
    expected |= {"compressor": "default", "estimator": "given", "estimator.batch": "formula"}
    assert expected.items() <= found.items()
    estimator_keys = {f"estimator.{key}" for key in record["parameters"]["estimator"]}
    assert {*record["parameters"], *estimator_keys} - {"name", "estimator.name"} <= found.keys()
    table = [line.split(maxsplit=2) for line in preview(experiment).splitlines()]
    assert ["mixing_step", "0.8", "given"] in table

    resumed = decentral.run(job(algorithm="lead", mixing_step=0.8, max_rounds=30), resume=True, watch=runner.Silent())
    kept = dict.fromkeys(["step_size", "reference_step", "estimator.batch"], "checkpoint")
    assert (expected | kept).items() <= sources(resumed.record).items()


def attempt(experiment, restart):
    return complete(load_problem(NamedRun(experiment), Ranks(), None, Reading()), None, restart=restart)


@pytest.mark.core
def test_a_restart_is_the_source_only_of_what_it_changes():
    origins = attempt(job(algorithm="lt-admm-cc"), restart=1).choice.origins
    assert origins["step_size"].source == "restart"
    assert origins["dual_step"].source == origins["local_steps"].source == "formula"


@pytest.mark.core
@pytest.mark.parametrize("key", ["momentum", "local_steps"])
def test_published_says_that_it_replaces_auto(key):
    with pytest.warns(RunWarning, match=f'published = true gives LEAD {key} = .* in place of "auto"'):
        experiment = job(algorithm="lead", **{key: "auto"})
    with warnings.catch_warnings(action="error"):
        assert job(algorithm="lead").folder == experiment.folder


@pytest.mark.usefixtures("no_search")
@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ({"algorithm": "lead", "momentum": "auto"}, 'default momentum = 0.0 in place of "auto", because rounds'),
        ({"algorithm": "lt-admm", "local_steps": "auto", "rounds": 9, "estimator": "sgd"}, "has an error floor"),
        ({"algorithm": "lt-admm-cc", "form": "A", "relaxation": 0.9}, "relaxation = 0.9 has no effect"),
    ],
)
def test_a_key_without_an_effect_says_why(keys, warning):
    (found,) = decentral.setup(job(published=False, **keys)).warnings
    assert warning in found


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("name", ["lead", "cedas"])
def test_a_sparsifier_gets_a_reference_step_below_the_damping_of_the_slowest_mode(name):
    """No trial reaches the target within this budget."""
    experiment = job(algorithm=name, compressor="top-k:3", l2=1e-4)
    threshold = norm.isf(0.1 / 2)
    share = 0.1 + 2 * threshold * norm.pdf(threshold)  # of a long normal vector
    gap = nx.laplacian_spectrum(nx.cycle_graph(6))[1] / 3
    first, second = (attempt(experiment, restart).method for restart in (0, 1))
    damping = share * first.mixing_step * gap / 2
    assert 0.5 * damping < first.reference_step < damping
    assert second.reference_step / second.mixing_step < 0.6 * first.reference_step / first.mixing_step


def test_lead_reaches_its_target_with_a_strong_sparsifier():
    outcome = decentral.run(job(algorithm="lead", compressor="top-k:3", max_rounds=8000), watch=runner.Silent())
    assert outcome.status == "target" and len(outcome.record["attempts"]) == 1


@pytest.mark.parametrize("name", ["lt-admm-cc", "lead"])
def test_much_fewer_samples_would_cost_rounds_or_save_few_gradients(name):
    keys = {"algorithm": name, "l2": 3e-3, "every": 10}
    chosen = decentral.run(job(**keys), watch=runner.Silent())
    values = {key: chosen.record["parameters"][key] for key in ("step_size", "local_steps")}
    batch = chosen.record["parameters"]["estimator"]["batch"] // 2
    fewer = decentral.run(job(**keys, **values, estimator={"name": "saga", "batch": batch}), watch=runner.Silent())
    assert fewer.rounds > 1.1 * chosen.rounds or chosen.row["gradients"] < 1.6 * fewer.row["gradients"]


def test_a_step_at_the_limit_of_a_quadratic_loss_gets_a_stable_batch():
    data = {"name": "diabetes", "split": "sorted"}
    experiment = job(algorithm="lead", data=data, problem="least-squares", graph="ring:4", max_rounds=600)
    assert len(decentral.run(experiment, watch=runner.Silent()).record["attempts"]) == 1


@pytest.mark.core
@pytest.mark.parametrize(("name", "ratio"), [("lead", 0.5**0.5), ("lt-admm-cc", 1.0)])
def test_the_length_of_a_round_follows_the_weights_if_the_method_uses_them(name, ratio):
    def length(weights):
        keys = {"algorithm": name, "local_steps": "auto", "published": False, "graph.weights": weights}
        method = decentral.setup(job(**keys)).method
        return method.local_steps * method.step_size

    assert length("lazy") / length("metropolis") == pytest.approx(ratio, rel=0.01)


@pytest.mark.core
@pytest.mark.parametrize(
    ("keys", "relaxation"), [({}, 0.75), ({"compressor": "quantize:4"}, 0.5), ({"published": True}, 0.5)]
)
def test_form_e_is_over_relaxed_if_its_messages_are_nearly_exact(keys, relaxation):
    keys = {"algorithm": "lt-admm-cc", "published": False, "compressor": "quantize:8"} | keys
    assert decentral.setup(job(**keys)).method.relaxation == relaxation


@pytest.mark.core
def test_lead_with_local_steps_gets_the_same_freedom():
    assert decentral.setup(job(algorithm="lead", local_steps="auto", published=False)).method.mixing_step > 1


def test_least_squares_on_nearly_orthogonal_rows_gets_a_stable_batch():
    """Preconditioned, rows of rare codes are about equally long, and hardly overlap."""
    rng = np.random.default_rng(0)
    rows, levels = 8000, 2200
    X = sparse.csr_array((np.ones(rows), (np.arange(rows), rng.integers(levels, size=rows))), shape=(rows, levels))
    X = sparse.hstack([rng.lognormal(10, 0.6, (rows, 1)), X]).tocsr()
    y = X[:, 1:] @ rng.normal(size=levels) + rng.normal(size=rows)
    assert Ridge(alpha=0.3, max_iter=300).fit(X, y).n_iter_[0] < 150
