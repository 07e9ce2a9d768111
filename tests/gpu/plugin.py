"""The rules of the stage `gpu`: which tests it runs, and that a race or a missing device is a failure."""

import sys
from pathlib import Path

import cupy
import pytest

from decentral import kernels
from tests import skips

KERNEL_TESTS = Path(__file__).parents[1] / "kernels" / "gpu"
SIMULATED = "simgpu" in sys.modules


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "simulated: needs the simulated GPU, and is left out on a real one")
    del skips.ALLOWED["no CUDA device"]


def uses_real_cupy(item: pytest.Function) -> bool:
    """Return whether a fixture of the test has the parameter "cuda". As a plain argument, it is only a setting."""
    if not hasattr(item, "callspec"):
        return False
    parameters = dict(item.callspec.params)
    for marker in item.iter_markers("parametrize"):
        names = marker.args[0]
        if isinstance(names, str):
            names = names.replace(",", " ").split()
        if not marker.kwargs.get("indirect"):
            for name in names:
                del parameters[name]
    return any(isinstance(value, str) and value == "cuda" for value in parameters.values())


def is_selected(item: pytest.Function) -> bool:
    if item.path.is_relative_to(KERNEL_TESTS):
        return uses_real_cupy(item)
    return SIMULATED or item.get_closest_marker("simulated") is None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = [item for item in items if is_selected(item)]


@pytest.fixture(autouse=True)
def race_log(tmp_path_factory, monkeypatch):
    """The file in which the simulator lists the races of this test and its subprocesses. The test fails unless it stays empty."""
    log = tmp_path_factory.getbasetemp() / "races.txt"
    log.write_text("")
    monkeypatch.setenv("SIMGPU_RACES", str(log))
    yield log
    try:
        cupy.cuda.runtime.deviceSynchronize()  # runs the kernels that the test has not waited for
    finally:  # a race may be the cause of a fault
        if races := log.read_text().splitlines():
            pytest.fail("\n".join(sorted(set(races))), pytrace=False)


@pytest.fixture(autouse=True)
def without_earlier_device(monkeypatch):
    """The device that one test chooses must not stay selected in the next."""
    monkeypatch.setattr(kernels, "device", None)
