"""The table of kernels is complete, and the C version of each row agrees with its NumPy definition."""

import re

import numpy as np
import pytest

from decentral import kernels
from decentral.kernels import cuda_source
from decentral.self_check.gpu_kernels import mismatches
from decentral.self_check.operations import OPERATIONS
from tests.support.operations import kernel_names

pytestmark = pytest.mark.core


def test_the_table_launches_every_cuda_kernel():
    defined = {found["name"] for found in cuda_source.DEFINITION.finditer(cuda_source.source())}
    assert {re.match(r"\w+", name)[0] for name in kernel_names((4,))} == defined


@pytest.mark.parametrize("name", OPERATIONS)
def test_a_sample_has_the_parameters_of_its_case(name):
    operation = OPERATIONS[name]
    for case in operation.cases((4,)):
        assert {operation.parameters(*call) for call in operation.calls(case)} == {case}


@pytest.mark.parametrize("name", [name for name, operation in OPERATIONS.items() if operation.c])
def test_c_agrees_with_numpy(name):
    operation = OPERATIONS[name]
    extension = getattr(kernels, operation.c)
    if extension is None:
        pytest.skip(kernels.why)
    for case in operation.cases((4,)):
        for expected, found in zip(operation.calls(case), operation.calls(case), strict=True):
            operation.numpy(*expected)
            getattr(extension, name)(*as_c_takes_them(operation, found))
            for a, b in zip(expected, found, strict=True):
                assert not isinstance(a, np.ndarray) or not mismatches(a, b, operation.is_exact), case


def as_c_takes_them(operation, call):
    if operation.name == "blend" and isinstance(call[4], np.ndarray):  # The factors of the rows come last.
        return *call[:4], 0.0, *call[5:], call[4][:, 0]
    return call[:-1] if operation.flags else call
