"""With a small model, the time of a round on a GPU is that of its launches, copies and waits."""

import cupy
import numpy as np
import pytest

import decentral
from tests.gpu.counting import Counts, count_round
from tests.gpu.jobs import job
from tests.gpu.simulator import simgpu

pytestmark = pytest.mark.simulated


def test_each_operation_is_counted_once():
    array = cupy.empty((2, 2))
    counts = Counts()
    with simgpu.tracing(counts.add):
        array.set(np.ones((2, 2)))
        array[0] = array[1]
        (array @ array + array).get()
    assert counts.by_kind["launch"] == 2, str(counts)
    assert counts.by_kind["to device"] == counts.by_kind["device copy"] == counts.by_kind["to host"] == 1, str(counts)
    assert counts.by_kind["wait"] > 0


@pytest.mark.mpi
def test_a_round_of_lt_admm_cc_stays_within_its_limits():
    table = job("lt-admm-cc", "quantize:8", local_steps=5) | {"graph": "ring:3", "device": "cuda"}
    counts = count_round(decentral.parse(table))
    kinds = counts.by_kind
    assert kinds["wait"] <= 1, str(counts)
    assert kinds["to device"] + kinds["to host"] + kinds["device copy"] + kinds["memset"] <= 8, str(counts)
    assert 0 < kinds["launch"] <= 26, str(counts)
