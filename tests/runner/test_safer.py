"""The steps back from values that have failed."""

import math
from dataclasses import replace
from itertools import count, pairwise, takewhile

import pytest

import decentral
from decentral.autotune.safer import safer

pytestmark = pytest.mark.core

EXACT = {"name": "lead"}
NOISY = {"name": "lt-admm-cc", "compressor": "quantize:4"}
STRONG = {"name": "cold", "compressor": "rand-k:3"}
DELAYED = {"name": "lead", "compressor": "top-k:3"}


def case(algorithm):
    """Return a method with its keys on "auto", its facts, and the values of its formulas."""
    experiment = decentral.configure(graph="ring:6", problem="quadratic", rounds=10, algorithm=algorithm)
    setup = decentral.setup(experiment, optimum=False, formulas=True)
    return experiment.method()[0], setup.facts, setup.parameters


def all_steps(method, facts, values):
    return list(takewhile(bool, (safer(method, facts, values, n) for n in count(1))))


@pytest.mark.parametrize("algorithm", [EXACT, NOISY, STRONG, DELAYED])
@pytest.mark.parametrize("knows_smoothness", [True, False])
def test_each_step_lowers_a_value_until_a_millionfold_step_is_back(algorithm, knows_smoothness):
    method, facts, usual = case(algorithm)
    if not knows_smoothness:
        facts = replace(facts, L=math.nan, L_max=math.nan, mu=math.nan)
    failed = usual | {"step_size": 1e6 * usual["step_size"]}
    steps = all_steps(method, facts, failed)
    for before, after in pairwise([{key: failed[key] for key in steps[0]}, *steps]):
        assert any(after[key] < before[key] for key in before) and min(after.values()) > 0
    assert steps[4 if knows_smoothness else 10]["step_size"] <= usual["step_size"]


@pytest.mark.parametrize(
    ("algorithm", "divisors"),
    [
        (EXACT, {"step_size": 2}),
        (NOISY, {"step_size": 2, "dual_step": 2}),
        (STRONG, {"step_size": 1.5, "mixing_step": 4}),
        (DELAYED, {"step_size": 1.25, "mixing_step": 1.25, "reference_step": 2}),
    ],
)
def test_the_key_that_amplifies_the_error_falls_most(algorithm, divisors):
    method, facts, usual = case(algorithm)
    failed = usual | {"step_size": 3 * usual["step_size"]}
    first = safer(method, facts, failed, 1)
    assert {key: failed[key] / first[key] for key in first if first[key] != failed[key]} == pytest.approx(divisors)


def test_under_strong_compression_a_usual_step_size_stays_because_it_damps_the_error():
    method, facts, usual = case(STRONG)
    assert safer(method, facts, usual, 5) == {
        "step_size": usual["step_size"],
        "mixing_step": usual["mixing_step"] / 1024,
    }


def test_an_unsafe_over_relaxation_goes_first_and_a_safe_one_second():
    method, facts, usual = case(EXACT)
    for mixing, step in ((3.5, 0.5), (1.9, 0.25)):
        first, second, *_ = all_steps(method, facts, usual | {"step_size": 0.5, "mixing_step": mixing})
        assert (first["step_size"], first["mixing_step"]) == pytest.approx((step, 1.9))
        assert (second["step_size"], second["mixing_step"]) == (0.0625, 1.0)


def test_the_formulas_follow_only_if_a_value_still_exceeds_them():
    method, facts, usual = case(EXACT)
    formula = usual["step_size"]
    for factor, expected in ((9, [4.5, 1.125, 1, 0.1]), (4, [2, 0.5, 0.05, 0.005])):
        steps = all_steps(method, facts, usual | {"step_size": factor * formula})
        assert [step["step_size"] / formula for step in steps[:4]] == pytest.approx(expected)


def test_given_values_stay():
    method, facts, usual = case(STRONG | {"step_size": 9.0})
    assert all(step.keys() == {"mixing_step"} for step in all_steps(method, facts, usual))
    assert safer(replace(method, mixing_step=0.5), facts, usual, 1) is None


def test_without_facts_any_number_moves():
    method, _, _ = case(EXACT | {"step_size": 8.0})
    steps = all_steps(method, None, {"step_size": 8.0, "local_steps": 4})
    assert steps[:3] == [{"step_size": size} for size in (0.8, 0.08, 0.008)]
