"""The tests of the stage `gpu`, which need the real CuPy. The ordinary suite does not collect this folder."""

import pytest


def pytest_sessionstart(session: pytest.Session) -> None:
    if not session.config.pluginmanager.has_plugin("tests.gpu.plugin"):
        raise pytest.UsageError("tests/gpu has an environment of its own: run bash launch/test.sh --stage gpu")
