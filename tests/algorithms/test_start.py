"""Methods keep their starting points: equal or not, as published or not, and after a loss of agents."""

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.experiment.from_python import configure
from decentral.neighborhood.traffic import HEADER
from decentral.testing import Case, on_blocks

pytestmark = pytest.mark.core

PLACEMENTS = [[0] * 6, [2, 0, 1, 1, 0, 2], [3, 1, 4, 0, 5, 2]]


@pytest.mark.parametrize("placement", PLACEMENTS)
@pytest.mark.parametrize("different", [[], [5], [0, 5]])
def test_only_unequal_starting_points_are_sent(placement, different):
    case = Case()
    x = np.tile(case.x0[0], (6, 1))
    x[different, -1] += 1e-12

    def work(hood):
        np.testing.assert_array_equal(hood.starting_points(x[hood.agents]), x[hood.known])
        return hood.wire_bytes

    one_exchange = case.graph.n_arcs * (HEADER + x[0].nbytes)
    assert sum(on_blocks(work, case.graph, placement)) == (one_exchange if different else 0)


@pytest.mark.parametrize("form", "ABCDE")
def test_every_form_is_lt_admm_from_unequal_starts(form):
    case = Case()
    plain = algorithms.build({"name": "lt-admm", "penalty": 2.5}).tuned(case.facts())
    method = algorithms.build({"name": "lt-admm-cc", "form": form, "penalty": 2.5}).tuned(case.facts())
    expected = case.run(plain, case.alone(), 5).x
    np.testing.assert_allclose(case.run(method, case.alone(), 5).x, expected, rtol=0, atol=1e-13)


def consensus_problem(**keys):
    return decentral.setup(configure(graph="star:5", problem="consensus", rounds=300, **keys), formulas=True)


@pytest.mark.parametrize("name", ["lt-admm", "lt-admm-cc"])
def test_unequal_starts_meet_at_their_mean(name):
    setup = consensus_problem(algorithm=name)
    *_, (_, state) = decentral.rounds(setup)
    np.testing.assert_allclose(state.x - setup.start.mean(axis=0), 0, atol=1e-9)


def test_starting_points_arrive_on_a_lossy_network():
    setup = consensus_problem(algorithm="lt-admm-cc", network={"loss": 0.5, "sleep": 0.5})
    _, state = next(decentral.rounds(setup))
    np.testing.assert_array_equal(state.r, state.s[setup.graph.reverse])
    assert setup.hood.wire_bytes == setup.graph.n_arcs * (HEADER + setup.start[0].nbytes)


@pytest.mark.parametrize("published", [False, True])
@pytest.mark.parametrize(
    ("name", "reference"), [("choco-sgd", "xh"), ("beer", "h"), ("dpdc", "a"), ("dpdc2", "a"), ("dpdc3", "a")]
)
def test_published_keeps_references_of_zero(name, reference, published):
    setup = consensus_problem(algorithm=name, published=published)
    _, state = next(decentral.rounds(setup))
    np.testing.assert_array_equal(getattr(state, reference), 0 if published else setup.start)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lt-admm-cc", "lead", "choco-sgd"])
def test_a_loss_of_agents_keeps_the_models_and_costs_one_exchange(name, tmp_path):
    """All agents have the same optimum, so the remaining ones have nothing new to learn."""
    keys = {
        "graph": "complete:5",
        "problem": {"name": "quadratic", "d": 30, "mu": 0.5, "heterogeneity": 0.0, "distance": 10.0},
        "algorithm": {"name": name, "compressor": "quantize:4", "step_size": 0.2},
        "faults": [{"round": 20, "agents": [2]}],
        "record": {"every": 1, "metrics": ["grad_norm_sq_worst"]},
    }
    outcome = decentral.run(configure(rounds=25, out=str(tmp_path), **keys))
    trace = np.genfromtxt(outcome.folder / "trace.csv", delimiter=",", names=True)
    errors = trace["grad_norm_sq_worst"]
    assert errors[trace["round"] > 20].max() < errors[19]
    first_round, second_round = np.diff(trace["wire_bytes"])[20:22]
    assert first_round - second_round == 4 * 3 * (HEADER + 30 * 8)
