"""A key of a user's method is searched within the range that the method declares."""

from dataclasses import dataclass, replace

import pytest

import decentral
from decentral.algorithms import LEAD, NIDS
from decentral.algorithms.base import AUTO, Number, auto
from decentral.algorithms.search_range import SearchRange
from decentral.autotune.own_models import Score, Scorer, Stage
from decentral.errors import ConfigError

pytestmark = pytest.mark.usefixtures("short_search")
JOB = {"graph": "ring:6", "problem": {"name": "quadratic", "d": 6, "mu": 0.05}, "target": {"grad_norm_sq_worst": 1e-8}}


@dataclass(frozen=True)
class Boosted(NIDS):
    """It lengthens its step as a momentum weight `beta` would."""

    beta: Number = AUTO
    first: float = 0.5
    search_ranges = {"beta": (0, 0.9)}

    def tuned(self, facts):
        return replace(super().tuned(facts), beta=auto(self.beta, self.first))

    def round(self, s, k, hood, oracle):
        return NIDS.round(replace(self, step_size=self.step_size / (1 - self.beta)), s, k, hood, oracle)


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("first", [0.0, 0.5, 0.9])
def test_it_ends_at_its_best_value_within_the_range_and_a_resumed_run_keeps_it(first):
    keys = JOB | {"algorithm": {"name": Boosted, "step_size": 0.05, "first": first}}
    short = decentral.run(keys | {"rounds": 5}, try_remedies=False).record
    assert short["parameters"]["beta"] <= 0.9
    resumed = decentral.run(keys | {"rounds": 1000}, resume=True)
    assert resumed.status == "target" and resumed.record["parameters"] == short["parameters"]
    at_end = decentral.run(JOB | {"algorithm": keys["algorithm"] | {"beta": 0.9}})
    assert resumed.rounds <= 1.1 * at_end.rounds


def test_a_given_value_stays_even_outside_the_range():
    assert decentral.setup(JOB | {"algorithm": {"name": Boosted, "beta": 0.95}}).method.beta == 0.95


def test_it_moves_on_a_network(monkeypatch):
    pytest.importorskip("torch", reason="PyTorch is not installed")
    monkeypatch.setattr(Scorer, "_by_loss", lambda _, trial, *__: Score(Stage.LEARNED, abs(trial.method.beta - 0.7)))
    keys = {"graph": "ring:3", "data": "iris", "problem": {"name": "torch", "model": "mlp"}}
    chosen = decentral.setup(keys | {"algorithm": {"name": Boosted, "step_size": 0.1}}).method
    assert chosen.beta == pytest.approx(0.7, abs=0.02)


def test_a_range_takes_precedence_over_the_choices_of_a_parent():
    @dataclass(frozen=True)
    class Heavy(LEAD):
        momentum: Number = AUTO
        search_ranges = {"momentum": (0.11, 0.19)}

        def tuned(self, facts):
            return LEAD.tuned(replace(self, momentum=auto(self.momentum, 0.15)), facts)

    assert 0.11 < decentral.setup(JOB | {"algorithm": Heavy}).method.momentum < 0.19


@pytest.mark.core
@pytest.mark.parametrize("start", [-1.0, 0.2, 3.0])
def test_a_factor_leads_to_a_value_and_back(start):
    search_range = SearchRange(-1.0, 3.0)
    for factor in (1e-3, 0.5, 1.0, 2.0, 1e3):
        value = search_range.moved(start, factor)
        assert -1 <= value <= 3 and search_range.factor(start, value) == pytest.approx(factor)


@pytest.mark.core
@pytest.mark.parametrize(
    ("ranges", "message"),
    [
        ({"bet": (0, 1)}, 'search_ranges.*"bet".*"beta"'),
        ({"compressor": (0, 1)}, "of the type Number"),
        ({"beta": (1, 0)}, "the lower one first"),
        ({"beta": 0.9}, "two finite numbers"),
        ({"beta": (0, float("inf"))}, "two finite numbers"),
        ({"beta": (0.6, 1)}, "tuned sets beta = 0.5: give a value from 0.6 to 1"),
        ({"step_size": (0, 1)}, "limit it in ceilings"),
        (["beta"], "give a dictionary"),
    ],
)
def test_a_wrong_declaration_is_refused(ranges, message, monkeypatch):
    monkeypatch.setattr(Boosted, "search_ranges", ranges)
    with pytest.raises(ConfigError, match=message):
        decentral.setup(JOB | {"algorithm": Boosted})
