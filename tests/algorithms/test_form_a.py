"""Form A of LT-ADMM-CC against its equations in NumPy, with a compressor that draws no random numbers."""

import numpy as np
import pytest

import decentral

pytestmark = pytest.mark.core
TAU, GAMMA, BETA, RHO, ETA = 2, 0.05, 0.02, 1.5, 0.6


def top_two(v):
    return np.where(np.abs(v) >= np.sort(np.abs(v))[-2], v, 0)


@pytest.mark.parametrize(("keys", "gain"), [({}, 1), ({"edge_reference": "damped"}, ETA)])
@pytest.mark.usefixtures("no_search")
def test_the_references_have_their_gains(keys, gain):
    method = {"name": "lt-admm-cc", "form": "A", "local_steps": TAU, "step_size": GAMMA, "dual_step": BETA}
    method |= {"penalty": RHO, "reference_step": ETA, "compressor": "top-k:2"}
    setup = decentral.setup(decentral.parse({"graph": "star:4", "problem": "quadratic", "algorithm": method | keys}))
    setup = setup.amended(start=np.random.default_rng(0).standard_normal(setup.start.shape))
    arcs = list(zip(setup.graph.tail.tolist(), setup.graph.head.tolist(), strict=True))
    x, u = setup.start.copy(), setup.start.copy()
    z = {(i, j): RHO * x[i] for i, j in arcs}
    s = dict(z)
    for _, state in decentral.rounds(setup, 8):
        np.testing.assert_allclose(state.x, x, atol=1e-12)
        c = np.array([sum(RHO * x[i] - z[i, j] for tail, j in arcs if tail == i) for i in range(4)])
        for _ in range(TAU):
            x = x - GAMMA * setup.problem.estimate(x) - BETA * c
        xh = u + np.array(list(map(top_two, x - u)))
        zh = {arc: s[arc] + top_two(z[arc] - s[arc]) for arc in arcs}
        u = (1 - ETA) * u + ETA * xh
        s = {arc: (1 - gain) * s[arc] + gain * zh[arc] for arc in arcs}
        z = {(i, j): (zh[i, j] - zh[j, i]) / 2 + RHO * xh[j] for i, j in arcs}
