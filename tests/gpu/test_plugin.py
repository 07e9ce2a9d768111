"""The stage selects the tests of the real CuPy, and fails on a race or a missing device."""

import pytest

from tests.support.nested_pytest import run_pytest

SAMPLE = """
import cupy
import pytest

def increment(blocks):
    kernel = cupy.RawKernel('extern "C" __global__ void increment(int *a) { a[threadIdx.x] += 1; }', "increment")
    kernel((blocks,), (32,), (cupy.zeros(32, "int32"),))

def test_two_blocks():
    increment(2)

def test_one_block():
    increment(1)

def test_without_device():
    pytest.skip("no CUDA device")
"""
PARAMETRIZED = """
from pathlib import Path
import pytest
from tests.gpu import plugin

plugin.KERNEL_TESTS = Path(__file__).parent

@pytest.fixture(params=["emulator", "cuda"])
def device(): pass

@pytest.mark.parametrize("rows, columns", [(1, 2)])
def test_kernel(device, rows, columns): pass

@pytest.mark.parametrize("name", ["cuda"])
def test_setting(name): pass

def test_cuda_in_the_name(): pass
"""


def test_kernel_tests_are_selected_by_the_parameter_of_their_fixture(tmp_path):
    _, out = run_pytest(tmp_path, PARAMETRIZED, "-p", "tests.gpu.plugin", "--collect-only")
    assert [line for line in out.splitlines() if "::" in line] == ["test_sample.py::test_kernel[cuda-1-2]"], out


@pytest.mark.simulated
def test_a_race_fails_its_test_and_no_other(tmp_path):
    status, out = run_pytest(tmp_path, SAMPLE, "-p", "tests.gpu.plugin", "-k", "block")
    assert status == 1, out
    assert "race, read after write, in increment" in out
    assert "test_two_blocks" in out
    assert "test_one_block" not in out


def test_a_missing_device_is_no_reason_to_skip(tmp_path):
    status, out = run_pytest(tmp_path, SAMPLE, "-p", "tests.gpu.plugin", "--strict-skips", "-k", "without_device")
    assert status == 1, out
    assert 'The skip "no CUDA device" is not allowed' in out
