"""The formulas use the error that a compressor makes, and not its worst case."""

from dataclasses import replace

import numpy as np
import pytest

import decentral

pytestmark = pytest.mark.core
D = 400


def by_formulas(name, compressor, **keys):
    algorithm = {"name": name, "compressor": compressor, **keys}
    experiment = decentral.configure(graph="star:3", problem={"name": "consensus", "d": D}, algorithm=algorithm)
    return decentral.setup(experiment, formulas=True)


def test_the_error_is_that_of_error_feedback_on_the_vectors_of_the_run():
    setup = by_formulas("choco-sgd", "scaled-sign")
    left = np.zeros_like(setup.start)
    for _ in range(4):
        message = setup.start + left
        left = message - np.sign(message) * abs(message).mean(axis=1, keepdims=True)
    error = np.mean((left**2).sum(axis=1) / (message**2).sum(axis=1))
    assert setup.method.mixing_step == pytest.approx(1 - error, abs=1e-3)


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("lead", "reference_step"),
        ("cedas", "mixing_step"),
        ("cold", "mixing_step"),
        ("beer", "mixing_step"),
        ("lt-admm-cc", "dual_step"),
    ],
)
def test_a_biased_compressor_is_neither_exact_nor_its_worst_case(name, key):
    exact, signs = (getattr(by_formulas(name, one).method, key) for one in ("identity", "scaled-sign"))
    assert 10 * exact / D < signs < 0.95 * exact


def test_a_measurement_does_not_apply_to_another_compressor():
    setup = by_formulas("lead", "top-k:4")
    other = replace(
        setup, method=type(setup.method)(compressor=decentral.compressors.build({"name": "top-k", "k": D - 1}))
    )
    assert other.method.reference_step == 0.5 > setup.method.reference_step


def test_given_values_need_no_measurement():
    assert by_formulas("choco-sgd", "top-k:4", mixing_step=0.1).facts.compression_error is None
