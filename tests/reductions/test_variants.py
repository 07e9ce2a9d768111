"""Our variants of published methods: their equations, their reductions, and the names that reports give them."""

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.algorithms.base import freedoms
from decentral.errors import ConfigError
from decentral.estimators import SAGA
from decentral.graph import Graph, mixing
from decentral.neighborhood import InProcess
from decentral.problems import gradient
from tests.cases import p100, run

pytestmark = pytest.mark.core

VARIANTS = [{"local_steps": 3}, {"momentum": 0.6}, {"local_steps": 3, "momentum": 0.6}, {"dual_step": 3.0}]
STEPS = {"step_size": 0.05, "mixing_step": 0.8, "reference_step": 0.5}


def method(name, **keys):
    return algorithms.build({"name": name, **keys})


def iterates(name, **keys):
    return np.array(run(method(name, **keys), 30, keep=True).x)


@pytest.mark.parametrize("name", ["lead", "cedas"])
@pytest.mark.parametrize("keys", [{}, *VARIANTS], ids=str)
def test_local_steps_and_momentum_follow_their_equations(name, keys):
    tau, beta = keys.get("local_steps", 1), keys.get("momentum", 0.0)
    problem, apart = p100(), nx.laplacian_matrix(nx.cycle_graph(10)).toarray() / 3
    x = v = dual = np.zeros((10, 5))
    for _ in range(30):
        y = x
        for _ in range(tau):
            y = y - 0.05 * (gradient(problem, y) + dual)
        y = y + beta * v
        t = 0.4 * apart @ y
        x, v, dual = y - t, y - t - x, dual + keys.get("dual_step", 1.0) * (1 - beta) * t / (0.05 * tau)
    np.testing.assert_allclose(iterates(name, **STEPS, **keys)[-1], x, atol=1e-12)


@pytest.mark.parametrize("name", ["lead", "cedas"])
@pytest.mark.parametrize("keys", VARIANTS, ids=str)
def test_variants_reach_the_optimum_with_compression_and_saga(name, keys):
    variant = method(name, compressor={"name": "quantize", "bits": 4}, **keys)
    assert run(variant, 1500, estimator=SAGA(batch=10), stop=1e-12).rounds_to(1e-12)


@pytest.mark.parametrize(
    ("name", "keys", "variant", "used"),
    [
        ("lead", {}, "", set()),
        ("lead", {"local_steps": "auto", "momentum": "auto"}, "", set()),
        ("lead", {"local_steps": 5, "momentum": 0.7}, "5 local steps, momentum 0.7", {"local steps", "momentum"}),
        ("cedas", {"mixing_step": 1.5}, "over-relaxed", {"over-relaxation"}),
        ("lead", {"dual_step": 4.0}, "dual step 4", {"a longer dual step"}),
        ("lt-admm", {}, "", {"local steps"}),
        ("lt-admm", {"relaxation": 1.0}, "relaxation 1", {"local steps", "over-relaxation"}),
        ("lt-admm-cc", {"form": "A", "relaxation": 1.0}, "", {"local steps"}),
        ("lt-admm-cc", {"form": "B", "local_steps": 1}, "form B", set()),
        ("lt-admm-cc", {"relaxation": 0.25}, "form E, relaxation 0.25", {"local steps"}),
        ("lt-admm-cc", {"relaxation": 1.0}, "form E, relaxation 1", {"local steps", "over-relaxation"}),
        ("proxskip", {"probability": 0.2}, "", {"local steps"}),
    ],
)
def test_variant_and_freedoms(name, keys, variant, used):
    built = method(name, **keys)
    assert (built.departure, freedoms(built)) == (variant, used)


@pytest.mark.parametrize("name", ["lead", "cedas"])
@pytest.mark.parametrize(("key", "value"), [("momentum", 1.0), ("momentum", -0.1), ("local_steps", 0)])
def test_values_out_of_range_are_refused(name, key, value):
    with pytest.raises(ConfigError, match=f"algorithm.{key} = {value}: give"):
        method(name, **{key: value})


@pytest.mark.parametrize("name", ["nids", "d2", "extra", "diging", "atc-tracking", "proxskip", "d-psgd", "atc"])
def test_mixing_step_scales_the_mixing_matrix(name):
    graph, apart = Graph.from_networkx(nx.cycle_graph(10)), nx.laplacian_matrix(nx.cycle_graph(10)).toarray() / 3
    hood = InProcess(graph, mixing(graph, "given", matrix=np.eye(10) - 0.7 * apart), 7)
    given = run(method(name, step_size=0.05), 30, hood=hood, keep=True).x
    np.testing.assert_allclose(iterates(name, step_size=0.05, mixing_step=0.7), given, atol=1e-12)
    assert method(name, mixing_step=1.2).departure == "over-relaxed"
    assert method(name).departure == ""


@pytest.mark.slow
def test_uncompressed_lead_and_nids_need_about_equal_rounds_under_equal_keys():
    def rounds(name, mixing_step):
        experiment = decentral.configure(
            algorithm={"name": name, "mixing_step": mixing_step},
            graph={"topology": "ring", "agents": 16},
            data={"name": "synthetic", "features": 5, "samples": 20},
            problem={"name": "logistic", "l2": 0.1},
        )
        setup = decentral.setup(experiment)
        return run(setup.method, 2000, setup.problem, setup.hood, stop=1e-12).rounds_to(1e-12)

    searched, fixed = rounds("nids", "auto"), rounds("nids", 1.0)
    assert searched < fixed
    assert rounds("lead", "auto") == pytest.approx(searched, rel=0.15)
    assert rounds("lead", 1.0) == pytest.approx(fixed, rel=0.15)
