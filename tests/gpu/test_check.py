"""`decentral check --gpu` passes on a sound device, and names a faulty kernel."""

import pytest

from decentral.cli import gpu_check, main
from decentral.kernels import cuda_source, gpu
from decentral.self_check.operations import OPERATIONS


@pytest.fixture(autouse=True)
def short_timings(monkeypatch):
    monkeypatch.setattr(gpu_check, "SIZE", 50_000)
    monkeypatch.setattr(gpu_check, "SIDE", 3)
    monkeypatch.setattr(gpu_check, "SECONDS", 0.01)


@pytest.fixture
def shortened(monkeypatch):
    """Leave out the timings, and the samples of all functions but `total`. The rounds remain."""
    monkeypatch.setattr(gpu_check, "OPERATIONS", {"total": OPERATIONS["total"]})
    monkeypatch.setattr(gpu_check, "_print_times", lambda *arguments: 0)


@pytest.fixture
def faulty_total(monkeypatch):
    """Plant a fault in the source of the kernel `total`: one thread of each block does nothing."""

    def program(names):
        source = cuda_source.program(names)
        if not names[0].startswith("total<"):
            return source
        body = source.index("{", source.rindex('extern "C"')) + 1
        return source[:body] + "if (threadIdx.x == 1) return;" + source[body:]

    monkeypatch.setattr(gpu, "program", program)
    gpu.kernel.cache_clear()
    yield
    gpu.kernel.cache_clear()


def check(capsys):
    status = main(["check", "--gpu"])
    return status, capsys.readouterr().out


def test_the_whole_check_passes(capsys, monkeypatch):
    monkeypatch.setenv("SIMGPU_SUMS", "4")
    status, report = check(capsys)
    assert status == 0, report
    assert report.split()[-2:] == ["result", "passed"]


@pytest.mark.simulated
@pytest.mark.parametrize("sums", ["1", "32"])
def test_the_rounds_pass_with_another_order_of_sums(shortened, sums, capsys, monkeypatch):
    monkeypatch.setenv("SIMGPU_SUMS", sums)
    status, report = check(capsys)
    assert status == 0, report
    assert "the models agree with the CPU's" in report


def test_a_fault_in_a_kernel_fails_the_check(shortened, faulty_total, capsys):
    status, report = check(capsys)
    assert status == 1, report
    assert "total<float> differs from the CPU" in report
