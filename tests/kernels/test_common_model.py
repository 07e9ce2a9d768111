"""The fused passes of the common model give the values of its NumPy code."""

import tracemalloc

import numpy as np
import pytest

from decentral import kernels
from decentral.algorithms.common_model import Ranges
from decentral.compressors.eden import Eden
from decentral.errors import NonFiniteError, TransportError
from tests.support.common_model import Exchanges

pytestmark = pytest.mark.skipif(kernels.eden is None, reason="the kernels are not compiled")


@pytest.mark.parametrize(
    "case",
    [
        (3, 2700),
        (5, 1100, "float64", Eden(3)),
        (4, 3072, "float32", Eden(1), False, 0.0),
        (2, 600_001, "float32", Eden(4)),
    ],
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
