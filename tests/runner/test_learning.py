"""The verdict on whether the agents' own models have learned."""

from types import SimpleNamespace

import pytest

from decentral.algorithms import build
from decentral.runner.judging.final_checks import losses_if_unlearned


@pytest.mark.parametrize(
    ("loss_of_mean", "expected"), [(0.98, []), (0.3, [1.0, 1.0])], ids=["fine-tuning", "only the mean learned"]
)
def test_an_unchanged_loss_is_a_failure_only_if_the_mean_model_clearly_gained(loss_of_mean, expected):
    setup = SimpleNamespace(method=build({"name": "lead"}), problem=None)
    metrics = SimpleNamespace(
        final_losses={"agents": 1.0, "mean_model": loss_of_mean}, shared=SimpleNamespace(last_round=100)
    )
    losses = losses_if_unlearned(setup, metrics, {"test_loss": 1.0}, {"round": 100, "test_loss": loss_of_mean}, 0)
    assert losses == pytest.approx(expected)
