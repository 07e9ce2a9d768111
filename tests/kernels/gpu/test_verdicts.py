"""The check of a kernel, with NumPy in the place of CuPy. It needs no emulator."""

from types import SimpleNamespace

import numpy as np
import pytest

from decentral import kernels
from decentral.cli import gpu_check
from decentral.kernels import gpu
from decentral.problems.linear_models import LinearModel
from decentral.self_check import gpu_kernels
from decentral.self_check.operations import OPERATIONS

pytestmark = pytest.mark.core


def test_one_wrong_bit_fails_the_check(monkeypatch):
    total = OPERATIONS["total"]

    def wrong_total(z, ptr, out):
        total.numpy(z, ptr, out)
        out.view(np.uint32)[0, 0] ^= 1

    monkeypatch.setattr(gpu, "cupy", lambda: SimpleNamespace(asarray=np.array, asnumpy=np.array))
    assert gpu_kernels.check(total, ("f",), total.numpy).failure == ""
    verdict = gpu_kernels.check(total, ("f",), wrong_total)
    assert verdict.failure == "total differs from the CPU in 1 entry of a sample"


@pytest.mark.parametrize("exchange", gpu_check.GRAPHS)
def test_the_rounds_of_the_check_do_not_depend_on_the_order_of_a_sum(exchange, monkeypatch):
    def combine(problem, coefficients, index=None):
        by_agent = coefficients.reshape(problem.n, 8)
        return sum(by_agent[:, [sample]] * problem.X[sample::8] for sample in rng.permutation(8))

    rng = np.random.default_rng(0)
    monkeypatch.setattr(kernels, "c", None)
    monkeypatch.setattr(LinearModel, "combine", combine)
    first, *others = [gpu_check._models_after_rounds("cpu", exchange) for _ in range(6)]
    errors = [np.linalg.norm(other - first) / np.linalg.norm(first) for other in others]
    assert 0 < max(errors) < gpu_check.ROUNDS_TOLERANCE
