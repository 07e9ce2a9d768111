"""These tests check which ranks are treated as stragglers and skip rounds."""

import numpy as np
import pytest

from decentral.neighborhood.stragglers import Patience


@pytest.mark.core
@pytest.mark.parametrize("seconds", [[1, 8], [1, 8, 1], [8, 1, 1, 8]])
def test_up_to_half_of_the_ranks_can_be_stragglers(seconds):
    patience = Patience(3, 0, len(seconds), 0)
    assert patience.decide(1000, 1.0, np.array(seconds, float))
    assert patience.every.tolist() == seconds
