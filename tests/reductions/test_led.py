"""LED against the methods that it generalizes."""

import numpy as np
import pytest

from decentral.algorithms.exact_diffusion import ExactDiffusion
from decentral.algorithms.lead import LEAD
from decentral.algorithms.led import LED
from tests.cases import run

pytestmark = pytest.mark.core


def test_one_local_step_is_exact_diffusion():
    led, plain = (run(m, 30, keep=True).x for m in (LED(1, 0.2, 1.0, 1.0), ExactDiffusion(0.2)))
    np.testing.assert_allclose(led, plain, atol=1e-12)


def test_it_is_uncompressed_lead_with_local_steps():
    led, lead = (
        run(m, 30, keep=True).x for m in (LED(4, 0.05, 0.5, 1.3), LEAD(0.05, 1.3, local_steps=4, dual_step=2.0))
    )
    np.testing.assert_allclose(led, lead, atol=1e-12)


def test_local_steps_leave_no_drift():
    assert run(LED(local_steps=10), 600, stop=1e-18).rounds_to(1e-18)
