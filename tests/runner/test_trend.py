"""The reader of traces, on errors whose course is known from their formulas."""

import numpy as np
import pytest

from decentral.metrics.trend import Spans, Trend, read

pytestmark = pytest.mark.core

K = np.arange(0, 3001, 10)


def noise(seed=0):
    """The squared norm of a Gaussian vector with 10 entries, and the mean 1."""
    return np.random.default_rng(seed).chisquare(10, len(K)) / 10


ERRORS = {
    "linear rate": (np.exp(-K / 100), Trend.FALLS),
    "sublinear rate": (1 / (1 + K), Trend.FALLS),
    "noisy fall": (np.exp(-K / 500) * noise(), Trend.FALLS),
    "oscillating fall": (np.exp(-K / 400) * (np.cos(K / 37) ** 2 + 0.01), Trend.FALLS),
    "plateau, then a fall": (np.exp(-np.maximum(K - 2500, 0) / 100), Trend.FALLS),
    "plateau until the last row": (np.where(K < 3000, 1, 0.5), Trend.FALLS),
    "slow": (np.exp(-K / 1e7), Trend.CREEPS),
    "bias": (1e-3 + np.exp(-K / 5), Trend.FLOOR),
    "rounding errors": (1e-30 * (2 + np.sin(K)) + np.exp(-K / 5), Trend.FLOOR),
    "growth": (np.exp(K / 1000), Trend.GROWS),
    "fall, then growth": (np.exp(-K / 30) + 1e-12 * np.exp(K / 150), Trend.GROWS),
    "cycle": (2 + np.sin(K), Trend.CYCLES),
}


@pytest.mark.parametrize("name", ERRORS)
@pytest.mark.parametrize("scale", [1e-9, 1e9])
def test_a_trace_is_read_alike_at_any_scale(name, scale):
    errors, trend = ERRORS[name]
    assert read(K.tolist(), (scale * errors).tolist()) is trend


def test_a_noisy_error_that_falls_is_never_unstable():
    for seed in range(50):
        assert read(K.tolist(), (np.exp(-K / 500) * noise(seed)).tolist()) is Trend.FALLS


def test_two_rows_have_no_trend():
    assert read([0, 100], [1.0, 0.1]) is None


def test_spans_can_end_at_any_round():
    for last, starts in [(1, [0, 1, 2, 4, 8, 16, 32]), (48, [0, 1, 2, 3, 6, 12, 24, 48])]:
        spans = Spans(last)
        assert [k for k in range(49) if spans.note(k, 1.0)] == starts
        assert spans.end_of(2) == starts[-2]
