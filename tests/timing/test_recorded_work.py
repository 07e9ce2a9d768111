"""The time of a stored run on a network uses the gradients that each agent has computed."""

import json
from dataclasses import dataclass

import numpy as np
import pytest

import decentral
from decentral.algorithms import DPSGD
from decentral.algorithms.base import PLAIN
from decentral.errors import ConfigError

pytestmark = pytest.mark.core


@dataclass(frozen=True)
class Uneven(DPSGD):
    is_silent: bool = False

    def round(self, s, k, hood, oracle):
        for t in range(5):
            who = (hood.agents == 0) | (t == 0)
            oracle.begin(s.memory, s.x, k, who)
            s.x[who] -= self.step_size * oracle(s.memory, s.x[who], k, t)
        silent = hood.agents == 1 if self.is_silent else None
        s.x -= hood.exchange(hood.to_neighbors(PLAIN, s.x, k), then=hood.disagreement, silent=silent)
        return s


def run(out, name, **keys):
    X = np.random.default_rng(0).normal(size=(40, 2))
    method = {"name": name, "step_size": 0.01, "estimator": {"name": "sgd", "batch": 2}, **keys}
    return decentral.run(
        {"algorithm": method, "graph": "ring:4", "data": (X, X[:, 0] > X[:, 1] ** 2), "rounds": 10, "out": out}
    )


def seconds(outcome):
    return decentral.results(outcome, network="8gbit,1us", t_g=1.0, at="end")["modelled"].item()


def forget_work(outcome):
    del outcome.record["cost"]["gradients_by_agent"], outcome.record["cost"]["counted_rounds"]
    (outcome.folder / "run.json").write_text(json.dumps(outcome.record))
    return outcome


def test_all_wait_for_the_agent_with_the_most_steps(tmp_path):
    outcome = run(tmp_path, Uneven)
    assert outcome.record["cost"]["gradients_by_agent"] == [100, 20, 20, 20]
    assert seconds(outcome) == pytest.approx(100, rel=1e-4)
    with pytest.raises(ConfigError, match="no record of each agent's gradients"):
        seconds(forget_work(outcome))


def test_an_older_run_of_a_built_in_method_keeps_its_time(tmp_path):
    assert seconds(forget_work(run(tmp_path, "d-psgd"))) == pytest.approx(20, rel=1e-4)


def test_a_run_with_silent_agents_is_timed_only_while_it_runs(tmp_path):
    with pytest.raises(ConfigError, match="silent agents, and no record of who took part"):
        seconds(run(tmp_path, Uneven, is_silent=True))
