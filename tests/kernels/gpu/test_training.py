"""The CUDA kernels of the primal-dual method against the NumPy code, on the strict stand-in for CuPy and on a GPU if there is one."""

from importlib.util import find_spec

import numpy as np
import pytest

from decentral import kernels
from decentral.errors import ConfigError
from decentral.kernels import gpu, primal_dual
from decentral.kernels.primal_dual import BLOCK
from tests.kernels.gpu import primal_dual_cases as cases
from tests.kernels.gpu import strict
from tests.kernels.gpu.primal_dual_cases import OPTIONS, REALS, arguments, runner
from tests.support.operations import choose_unchecked


@pytest.fixture(params=["emulator", "cuda"] if find_spec("cupy") else ["emulator"])
def run(request, monkeypatch):
    """Call a pass on device arrays, through the dispatch of `primal_dual`."""
    monkeypatch.setattr(kernels, "device", None)
    if request.param == "emulator":
        module = strict.Cupy(request.getfixturevalue("emulator"))
        module.install(monkeypatch)
    gpu.kernel.cache_clear()
    try:
        device = choose_unchecked("cuda")
    except ConfigError as error:
        pytest.skip(f"no CUDA device ({error})")
    yield runner(device.give, lambda a: a.get())
    gpu.kernel.cache_clear()


@pytest.mark.parametrize("dtype", REALS)
@pytest.mark.parametrize("name", OPTIONS)
def test_cuda_matches_numpy(run, name, dtype):
    for n in (1, BLOCK, gpu.WARPS * BLOCK + 33):
        cases.check_all_options(run, name, n, dtype)


@pytest.mark.parametrize("dtype", REALS)
def test_nan_and_zero(run, dtype):
    cases.check_nan_and_zero(run, dtype)


@pytest.mark.parametrize("dtype", REALS)
@pytest.mark.parametrize("name", OPTIONS)
def test_wrong_arguments_are_rejected(run, name, dtype):
    for given in cases.wrong_arguments(name, dtype):
        with pytest.raises(ValueError, match="must"):
            run(name, given)


@pytest.mark.parametrize("run", ["emulator"], indirect=True)
@pytest.mark.parametrize("name", OPTIONS)
def test_a_pass_neither_copies_nor_waits(run, name):
    given = [
        strict.asarray(a) if isinstance(a, np.ndarray) else a for a in arguments(name, BLOCK + 1, np.float32).values()
    ]
    before = strict.counts.copy()
    getattr(primal_dual, name)(*given)
    assert strict.counts == before


@pytest.mark.parametrize("name", OPTIONS)
def test_host_arrays_stay_on_the_cpu_while_a_device_is_selected(run, name):
    cases.check_all_options(runner(), name, 5, np.float32)
