"""The attempts of retransmitted messages follow the model of the losses."""

import numpy as np
import pytest

import topologies
from decentral.graph.weights import mixing
from decentral.neighborhood.meter import Meter
from decentral.neighborhood.unreliable import Unreliable

pytestmark = pytest.mark.core


@pytest.mark.parametrize(("burst", "length"), [(0, 1 / 0.7), (1, 1), (5, 5)])
def test_the_share_of_lost_attempts_and_the_length_of_bursts(burst, length):
    meter = Meter(200_000, 0.3, burst)
    meter.turn(3, 7)
    lost = meter.attempts - 1
    assert lost.sum() / meter.attempts.sum() == pytest.approx(0.3, abs=0.01)
    assert lost[lost > 0].mean() == pytest.approx(length, rel=0.03)


def test_first_attempts_meet_the_losses_of_the_methods_that_ignore_them():
    network = Unreliable(mixing(topologies.build("ring:50")), 0.3)
    meter = Meter(100, 0.3)
    meter.turn(3, 7)
    np.testing.assert_array_equal(meter.attempts > 1, network.lost(3, 7))
