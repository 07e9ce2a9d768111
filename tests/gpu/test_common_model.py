"""exchange = "mean" with the real CuPy. On ranks, the background thread averages on a stream of its own."""

import numpy as np
import pytest

from tests.gpu.jobs import check_against_cpu
from tests.support.common_model import resumed_on_another_device


def job(compressor):
    method = {"name": "lt-admm-cc-inner", "step_size": 0.01, "exchange": "mean", "delay": 2, "parts": 2}
    return {
        "graph": "complete:4",
        "problem": {"name": "least-squares", "l2": 0.1},
        "data": {"name": "synthetic", "features": 1300, "samples": 4},
        "algorithm": method | {"compressor": compressor},
        "rounds": 6,
        "record": {"every": 6},
    }


@pytest.mark.mpi
@pytest.mark.parametrize("compressor", ["eden:2", "quantize:7"])
def test_on_ranks(compressor, tmp_path):
    from mpi4py import MPI

    check_against_cpu(job(compressor), MPI.COMM_WORLD.bcast(tmp_path))


@pytest.mark.parametrize("devices", [("cpu", "cuda"), ("cuda", "cpu")], ids=" to ".join)
def test_a_run_resumes_on_the_other_device(tmp_path, devices):
    resumed, straight = resumed_on_another_device(tmp_path, *devices)
    np.testing.assert_allclose(resumed.x, straight.x, rtol=1e-9)
