"""A GPU has the CPU's iterates where edges fail or change, also in rounds without any edge."""

import numpy as np
import pytest

import decentral

MIXING = {"step_size": 0.1, "mixing_step": 0.6, "compressor": "quantize:4"}
ADMM = {"step_size": 0.1, "dual_step": 0.02, "relaxation": 0.6, "local_steps": 2}
METHODS = [
    {"name": "lead", "reference_step": 0.7} | MIXING,
    {"name": "cold"} | MIXING | {"compressor": "top-k:2"},
    {"name": "lt-admm"} | ADMM,
    {"name": "lt-admm-cc", "compressor": "quantize:4", "reference_step": 0.7} | ADMM,
]


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method["name"])
def test_the_iterates_are_those_of_the_cpu(cuda, method):
    def final_models(device):
        job = {"graph": "ring:4,active=0.4", "problem": {"name": "quadratic", "d": 4}, "rounds": 12, "device": device}
        job |= {"algorithm": method, "network": {"loss": 0.2, "retransmit": False}}
        setup = decentral.setup(job, optimum=False)
        assert any(setup.weights.at(k).graph.n_arcs == 0 for k in range(12))
        *_, (_, state) = decentral.rounds(setup)
        return setup.hood.take(state.x)

    expected = final_models("cpu")

    np.testing.assert_allclose(final_models("cuda"), expected, atol=1e-12)
