"""The CUDA kernels of an exchange and their fallback give the bits of the NumPy code, on the stand-in and on a GPU if there is one."""

from importlib.util import find_spec

import numpy as np
import pytest

from decentral import kernels
from decentral.errors import ConfigError
from decentral.kernels import gpu, pairs
from decentral.self_check import gpu_kernels
from decentral.self_check.operations import OPERATIONS
from tests.kernels import pairs_cases as cases
from tests.kernels.gpu import plain, strict
from tests.kernels.pairs_cases import PASSES, REALS
from tests.support.operations import choose_unchecked

each_real = pytest.mark.parametrize("dtype", REALS)
emulated = pytest.mark.parametrize("selected", ["emulator"], indirect=True)


@pytest.fixture(params=["emulator", "cuda"] if find_spec("cupy") else ["emulator"])
def selected(request, monkeypatch):
    """The device of `kernels`, without the self-check."""
    monkeypatch.setattr(kernels, "device", None)
    if request.param == "emulator":
        module = plain.Cupy(request.getfixturevalue("emulator"), {})
        module.install(monkeypatch)
    gpu.kernel.cache_clear()
    try:
        device = choose_unchecked("cuda")
    except ConfigError as error:
        pytest.skip(f"no CUDA device ({error})")
    yield device
    gpu.kernel.cache_clear()


def compared_on(device):
    return cases.compared(device.give, lambda a: a.get())


def given_to(device, arguments):
    return [device.give(a) if isinstance(a, np.ndarray) else a for a in arguments]


@each_real
def test_cuda_has_the_bits_of_numpy(selected, dtype):
    cases.check_hard_exchanges(compared_on(selected), dtype, blocks=150)
    cases.check_limits_of_the_levels(compared_on(selected), dtype)


@emulated
@each_real
def test_the_fallback_has_the_bits_of_numpy(selected, dtype, monkeypatch):
    plain.allow_fallback(monkeypatch)
    monkeypatch.setattr(kernels, "disabled", True)
    gpu_kernels.Checked().equip(selected)
    cases.check_hard_exchanges(compared_on(selected), dtype, blocks=150)
    assert selected.functions.record["fallback"] == [f"pairs_{name}" for name in PASSES]


@emulated
@pytest.mark.parametrize(
    "name, output", [("propose", 2), ("encode", 4), ("verify", 4), ("integers", 4), ("widen", 7), ("apply", 4)]
)
def test_a_wrong_kernel_is_replaced_at_its_first_call(selected, name, output, monkeypatch):
    plain.allow_fallback(monkeypatch)
    monkeypatch.setattr(kernels, "disabled", False)
    selected.namespace.faults[f"pairs_{name}"] = output
    checked = gpu_kernels.Checked()
    checked.equip(selected)
    checked.quiet = True
    cases.check_limits_of_the_levels(compared_on(selected), np.float32)
    assert checked.record["fallback"] == [f"pairs_{name}"] and len(checked.record["passed"]) == len(PASSES) - 1


@pytest.mark.core
def test_the_samples_of_the_self_check_need_all_levels():
    for name, expected in ("verify", [0, 1, 1, 0, 0]), ("widen", [0, 0, 1, 0]):
        (arguments,) = OPERATIONS[f"pairs_{name}"].calls(())
        cases.reference(name, *arguments)
        assert arguments[-1].tolist() == expected


def test_the_helpers_work_on_a_device(selected):
    reaches = np.array([[0, 0.5, 3], [0, 0, 1]], np.float32)
    there = selected.give(reaches)
    assert pairs.begin(there, 1).get().tobytes() == pairs.begin(reaches, 1).tobytes()
    assert there.get().tobytes() == reaches.tobytes()
    gains = np.array([0.3, -1, np.nan], np.float32)
    found = pairs.to_float(pairs.narrow(selected.give(gains)))
    assert found.get().tobytes() == pairs.to_float(pairs.narrow(gains)).tobytes()


@emulated
@pytest.mark.parametrize("name", PASSES)
def test_a_pass_neither_copies_nor_waits(selected, name):
    arguments = given_to(selected, cases.calls(np.float32)[name])
    before = strict.counts.copy()
    getattr(pairs, name)(*arguments)
    assert strict.counts == before


@emulated
@pytest.mark.parametrize("name", PASSES)
def test_wrong_arguments_are_rejected(selected, name):
    for arguments in cases.wrong_arguments(cases.calls(np.float32)[name]):
        with pytest.raises(ValueError, match="must be a contiguous array"):
            getattr(pairs, name)(*(strict.there(a) for a in arguments))


def test_host_arrays_stay_on_the_cpu_while_a_device_is_selected(selected):
    cases.check_limits_of_the_levels(cases.compared(), np.float32)
