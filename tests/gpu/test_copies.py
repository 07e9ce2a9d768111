"""The copies between the host and the device, with the real CuPy."""

import cupy
import numpy as np
import pytest

from decentral.errors import NonFiniteError
from decentral.kernels import devices


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize(("columns", "kept_blocks"), [(512, 1), (513, 0), (5120, 0)])
def test_only_a_short_array_leaves_a_pinned_block(columns, kept_blocks, order):
    device, pool = devices.choose("cuda"), cupy.get_default_pinned_memory_pool()

    def free_blocks():
        device.wait()
        cupy.cuda.alloc_pinned_memory(0)  # CuPy now returns the blocks of finished copies to its pool.
        return pool.n_free_blocks()

    free_blocks()
    pool.free_all_blocks()
    array = np.asarray(np.arange(1024.0 * columns).reshape(1024, columns), order=order)
    assert (array.nbytes <= devices.STAGED) == bool(kept_blocks)
    copy = device.give(array)
    assert free_blocks() == kept_blocks
    assert copy.strides == array.strides
    np.testing.assert_array_equal(copy.get(), array)


@pytest.mark.parametrize("entry", [1.0, np.nan])
def test_outgoing_messages_become_zeros_after_an_error(entry):
    device = devices.choose("cuda")
    device.serve_in_background()
    device.all_finite(cupy.full((1, 4), entry), to_send=True)
    outgoing = device.start_sending(cupy.full(9, 7, np.uint8))
    assert outgoing.has_failed() == np.isnan(entry)
    assert outgoing.is_complete
    assert outgoing.messages.tolist() == [7 * (entry == 1)] * 9
    if outgoing.has_failed():
        with pytest.raises(NonFiniteError):
            device.fetch()
