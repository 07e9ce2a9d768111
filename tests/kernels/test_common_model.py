"""The fused passes of the common model give the values of its NumPy code."""

import tracemalloc

import numpy as np
import pytest

import decentral
from decentral import kernels
from decentral.algorithms.common_model import CommonModel, CommonState, Ranges
from decentral.algorithms.inner_dual import LocalGains
from decentral.compressors.eden import Eden
from decentral.errors import NonFiniteError, TransportError

pytestmark = pytest.mark.skipif(kernels.eden is None, reason="the kernels are not compiled")


class Exchanges:
    def __init__(self, agents, d, dtype="float32", bits=2, has_exponents=True, momentum=0.5):
        experiment = decentral.configure(graph=f"complete:{agents}", problem="consensus", dtype=dtype)
        self.hood = decentral.setup(experiment, formulas=True).hood
        self.model = CommonModel(Eden(bits), 1.0, has_exponents, 2, momentum)
        layout = self.model.layout(d, self.hood)
        arrays = {name: np.zeros((agents, width), kind) for name, (width, kind) in layout.items()}
        self.state = CommonState(common=np.zeros((agents, d), dtype), **arrays)
        rng = np.random.default_rng(0)
        self.x, self.dual, v = rng.standard_normal((3, agents, d), dtype)
        gains = rng.random((agents, -(-d // 256)), dtype)
        gains[:, 0] = 0
        self.gains = LocalGains(gains, np.exp(4 * v), np.ones_like(gains))

    def send(self, k):
        self.model.send(self.state, self.x, self.gains, k, self.hood)()

    def pull(self, k, mask=None):
        self.model.pull(self.state, self.x, self.dual, k, self.hood, mask)

    def arrays(self):
        for k in range(4):
            self.send(k)
            self.pull(k)
        self.model.pull(self.state, None, self.dual, 0, self.hood)
        size = decentral.algorithms.parts.part_sizes(self.x.shape[1], 2)[0]
        self.pull(0, mask=(np.arange(size)[None] % 3 > 0).astype(self.x.dtype))
        return vars(self.state) | {"x": self.x, "dual": self.dual}


@pytest.mark.parametrize(
    "case",
    [(3, 2700), (5, 1100, "float64", 3), (4, 3072, "float32", 1, False, 0.0), (2, 600_001, "float32", 4)],
    ids=["padding", "agents without a range", "block gains", "threads"],
)
def test_they_agree_with_numpy(case, monkeypatch):
    exchanges = Exchanges(*case)
    before = kernels.threads
    kernels.use_threads(3)
    try:
        fused = exchanges.arrays()
    finally:
        kernels.use_threads(before)
    monkeypatch.setattr(Ranges, "has_kernels", lambda *_: False)
    np.testing.assert_equal(fused, Exchanges(*case).arrays())


def test_no_temporary_has_the_size_of_a_part():
    exchanges = Exchanges(2, 1 << 19)
    tracemalloc.start()
    try:
        exchanges.send(0)
        exchanges.pull(0)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 0.5 * exchanges.x.nbytes / 2


def test_bad_entries_and_damaged_messages_are_refused():
    exchanges = Exchanges(3, 2700)
    exchanges.send(0)
    exchanges.state.received[:, 4:8] = 255
    with pytest.raises(TransportError, match="scale"):
        exchanges.pull(0)
    exchanges.x[1, -1] = np.inf
    with pytest.raises(NonFiniteError, match="agent 1 would send"):
        exchanges.send(1)
