"""Delay, noise and the examples of the guide against a plain loop; attackers; and the refusals."""

import re
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import decentral
from decentral.errors import ConfigError
from decentral.estimators.steps import is_compiled
from decentral.interventions import Intervention
from decentral.neighborhood.ranks import Ranks
from decentral.random import Key
from tests.all_cases import covering
from tests.support import arc_loop
from tests.support.drawn_graphs import METHODS, SEEDS, Drawn

GUIDE = re.findall(r"(?s)```python\n(.*?)```", (Path(__file__).parents[2] / "docs/interventions.md").read_text())
ATTACKERS = [0, 5]
LATE = {"delay": [0, 3], "noise": 0.01}


@cache
def of_guide():
    """Return the classes of the guide, without its runs."""
    names = {"__name__": __name__}
    for block in GUIDE:
        exec(block.rpartition("\n\n")[0], names)
    return names


def with_keys(drawn, **keys):
    return replace(drawn, network=drawn.network | keys)


def key_of(seed, stream, k, number, step=0):
    return Key(seed, 16 * stream, k, np.array([number]), step)


def normal(key):
    return stats.norm.ppf((key.words(3).view(np.uint16)[0] + 0.5) / 65536)


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("seed", [None, *SEEDS])
def test_delay_and_noise_are_those_of_a_plain_loop(name, seed, tmp_path):
    drawn = with_keys(Drawn.complete(0) if seed is None else Drawn.of(seed), **LATE)

    def links_of(setup):
        """The draws for a message are those of the opposite arc."""
        arcs = {arc: number for number, arc in enumerate(zip(setup.graph.head, setup.graph.tail, strict=True))}
        return arc_loop.Late(
            lambda k, *arc: int(key_of(drawn.seed, 6, k, arcs[arc]).words(1)[0, 0]) % 4,
            lambda k, *arc: 0.01 * normal(key_of(drawn.seed, 2, k, arcs[arc])),
        )

    drawn.compare(name, tmp_path, links_of)


class Flipping(arc_loop.Links):
    def deliver(self, k, i, j, v):
        return -v if i in ATTACKERS else v


class Halving(arc_loop.Links):
    def send(self, i, v):
        return v / 2 if i in ATTACKERS else v


class Clipping(Flipping):
    def combine(self, weights, differences):
        return super().combine(weights, [one * min(1, 0.02 / (np.linalg.norm(one) or 1)) for one in differences])


class Trimming(Flipping):
    def combine(self, weights, differences):
        return np.array([np.mean(sorted([0, *column])[2:-2]) for column in zip(*differences, strict=True)])


class Noisy(arc_loop.Links):
    def gradient(self, k, t, i, g):
        return g * min(1, 1 / np.linalg.norm(g)) + 0.01 * normal(key_of(0, 0, k, i, t))


@pytest.mark.parametrize(
    ("example", "links", "name"),
    [
        *(("FlipAndClip", Clipping(), name) for name in ("lead", "cedas", "cold", "choco-sgd", "nids")),
        *(("FlipAndTrim", Trimming(), name) for name in ("lead", "choco-sgd")),
        *(("NoisyGradients", Noisy(), name) for name in ("cold", "lt-admm", "lt-admm-cc")),
    ],
)
def test_an_example_of_the_guide_is_a_plain_loop(example, links, name, tmp_path):
    drawn = with_keys(Drawn.complete(0), intervention=of_guide()[example], attackers=ATTACKERS)
    drawn.compare(name, tmp_path, lambda setup: links)


def test_the_examples_have_at_most_20_lines():
    assert len(GUIDE) == 3 and max(block.count("\n") for block in GUIDE) <= 20


@dataclass
class Halve(Intervention):
    def outgoing(self, v, at):
        return np.where(at.from_attacker, v / 2, v)


@pytest.mark.parametrize("name", ["lt-admm", "lt-admm-cc", "lead"])
def test_a_hook_on_what_is_sent_along_changing_arcs_is_a_plain_loop(name, tmp_path):
    drawn = with_keys(Drawn.of(3), intervention=Halve, attackers=ATTACKERS)
    drawn.compare(name, tmp_path, lambda setup: Halving())


def everything(seed):
    drawn = Drawn.complete(0) if seed == 0 else Drawn.of(seed)
    return with_keys(drawn, **LATE, intervention=Halve, attackers=[0])


@pytest.mark.parametrize(("name", "seed"), covering(["lead", "cold", "nids", "lt-admm-cc"], SEEDS))
def test_a_resumed_run_has_the_same_bits(name, seed, tmp_path):
    everything(seed).resumes_with_the_same_bits(name, tmp_path, Ranks())


@pytest.mark.mpi
@pytest.mark.parametrize(("name", "seed"), [("lead", 0), ("lt-admm-cc", 0), ("cold", 3), ("lt-admm-cc", 3)])
def test_ranks_have_the_same_bits(name, seed, tmp_path):
    everything(seed).resumes_with_the_same_bits(name, tmp_path, Ranks.start())


def job(algorithm, network, **keys):
    return {
        "algorithm": algorithm,
        "network": network,
        "graph": "ring:6",
        "problem": {"name": "quadratic", "d": 4},
    } | keys


@pytest.mark.parametrize(
    ("algorithm", "network"),
    [("lt-admm", {"delay": 3}), ({"name": "lt-admm-cc", "compressor": "quantize:4"}, {"delay": [0, 4], "loss": 0.2})],
)
def test_lt_admm_stays_exact_under_delays(algorithm, network, tmp_path, short_search):
    keys = {"rounds": 5000, "target": {"grad_norm_sq_worst": 1e-20}, "out": str(tmp_path)}
    outcome = decentral.run(job(algorithm, network, **keys))
    assert outcome.status == "target" and outcome.record["exact"] and len(outcome.record["attempts"]) == 1


@pytest.mark.parametrize(
    ("algorithm", "network", "cause"), [("lead", {"delay": 1}, "late"), ("lt-admm", {"noise": 1e-3}, "noise")]
)
def test_a_floor_is_named_and_no_failure(algorithm, network, cause, tmp_path, short_search):
    said = []
    outcome = decentral.run(job(algorithm, network, rounds=400, out=str(tmp_path)))
    decentral.setup(job(algorithm, network), formulas=True, optimum=False, say=said.append)
    assert f"the run has an error floor: {outcome.record['floor_reason']}" in said
    assert outcome.status == "finished" and cause in outcome.record["floor_reason"]
    assert (
        len(outcome.record["attempts"]) == 1 and 1e-12 < outcome.row["grad_norm_sq"] < outcome.trace["grad_norm_sq"][0]
    )


def test_a_run_measures_and_exports_only_the_honest_agents(tmp_path):
    rng = np.random.default_rng(0)
    X, agent = rng.normal(size=(60, 3)), np.repeat(np.arange(5), [6, 9, 12, 15, 18])
    y = X[:, 0] + 0.1 * rng.normal(size=60) + 3 * (agent == 1)
    keys = {"data": (X, y, agent), "graph": "ring:5", "rounds": 30, "out": str(tmp_path)}
    keys |= {"problem": {"name": "least-squares", "l2": 0.0}, "metrics": ["loss", "gap", "consensus", "distance_sq"]}
    method = {"name": "d-psgd", "step_size": 0.1}
    outcome = decentral.run(job(method, {"intervention": Halve, "attackers": [1]}) | keys, try_remedies=False)

    rows, labels = np.column_stack((X, np.ones(60)))[agent != 1], y[agent != 1]
    mean, best = outcome.x.mean(axis=0), np.linalg.lstsq(rows, labels)[0]
    losses = [np.mean((rows @ x - labels) ** 2) / 2 for x in (mean, best)]
    assert outcome.x.shape == (4, 4) and outcome.record["attackers"] == [1]
    assert outcome.row["loss"] == pytest.approx(losses[0]) and outcome.row["gap"] == pytest.approx(
        losses[0] - losses[1]
    )
    np.testing.assert_allclose(decentral.predict(outcome, X), X @ mean[:3] + mean[3])
    np.testing.assert_allclose(decentral.coefficients(outcome, agent=2).coef, outcome.x[1, :3])
    with pytest.raises(ConfigError, match="no final model of agent 1"):
        decentral.coefficients(outcome, agent=1)


def test_no_newton_steps_undo_an_attack(tmp_path):
    keys = {
        "data": (np.eye(4), np.linspace(0, 1, 4)),
        "problem": "least-squares",
        "algorithm": "lead",
        "out": str(tmp_path),
    }
    assert decentral.configure(**keys).newton_finish
    assert not decentral.configure(**keys, network={"noise": 0.1}).newton_finish


@dataclass
class Gradients(Intervention):
    def gradient(self, g, at):
        return g


@dataclass
class Combines(Intervention):
    def combine(self, differences, weights, at):
        return differences


@dataclass
class Nothing(Intervention):
    pass


@pytest.mark.parametrize(("network", "is_fused"), [({"noise": 0.1}, True), ({"intervention": Gradients}, False)])
def test_only_a_hook_on_gradients_turns_off_the_compiled_steps(network, is_fused, monkeypatch):
    seen = set()
    monkeypatch.setattr("decentral.estimators.steps.is_compiled", lambda *given: seen.add(is_compiled(*given)))
    method = {"name": "lead", "local_steps": 5, "estimator": {"name": "saga", "batch": 2}}
    keys = {"problem": "logistic", "data": {"name": "breast-cancer", "rows": 60}}
    list(decentral.rounds(decentral.setup(job(method, network) | keys, formulas=True, optimum=False), 1))
    assert seen == {is_fused and decentral.kernels.c is not None}


@pytest.mark.core
@pytest.mark.parametrize(
    ("algorithm", "network", "keys", "reason"),
    [
        ("lead", {"delay": [3, 1]}, {}, r"a range such as \[0, 4\]"),
        ("lead", {"delay": -1}, {}, "at least 0"),
        ("lead", {"noise": -0.1}, {}, "standard deviation, at least 0"),
        ("lead", {"intervention": "flip"}, {}, '"file.py:Class"'),
        ("lead", {"intervention": Nothing}, {}, "Nothing changes nothing"),
        ("lead", {"intervention": {"name": Halve, "size": 1}}, {}, 'accepts no keys, but "size"'),
        ("lead", {"intervention": Combines}, {}, r"Combines.combine returned the shape \(12, 4\)"),
        ("lead", {"attackers": [6]}, {}, "from 0 to 5"),
        ("lead", {"attackers": [0, 1, 2, 3, 4, 5]}, {}, "without an honest agent"),
        ("lead", {"attackers": [0]}, {"faults": [{"round": 3, "agents": [1]}]}, "lost agents"),
        ("lead", {"noise": 0.1}, {"device": "cuda"}, "CPU only|CuPy"),
        ("d-psgd", {"delay": 1}, {"transport": {"patience": 2}}, "depends on timing"),
        ("lt-admm", {"intervention": Combines}, {}, "LT-ADMM cannot honor Combines.combine"),
        ("primal-dual", {"delay": 1}, {}, "cannot honor network.delay"),
        ("pairs", {"intervention": Halve}, {}, "cannot honor Halve.outgoing"),
        ("fedavg", {"noise": 0.1}, {}, "FedAvg averages over all agents"),
        ({"name": "lt-admm-cc", "form": "A"}, {"delay": 1}, {}, 'give form = "D"'),
    ],
)
def test_refusals(algorithm, network, keys, reason):
    with pytest.raises(ConfigError, match=reason):
        decentral.setup(job(algorithm, network, **keys), ranks=Ranks(), formulas=True, optimum=False)
