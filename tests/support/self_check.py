"""Run the self-check of a GPU on the stand-in."""

import json
import warnings

import pytest

import decentral
from decentral import kernels
from decentral.experiment import parse
from decentral.kernels import gpu
from decentral.neighborhood.ranks import Ranks
from tests.kernels.gpu import plain

QUANTIZE = {"name": "quantize", "bits": 7}


@pytest.fixture
def cupy(emulator, monkeypatch):
    """Put the stand-in in the place of CuPy, with some faults."""
    plain.allow_fallback(monkeypatch)
    monkeypatch.setattr(kernels, "device", None)
    monkeypatch.setattr(kernels, "disabled", False)

    def put(faults=None, forced=False):
        module = plain.Cupy(emulator, faults or {})
        module.install(monkeypatch)
        monkeypatch.setattr(kernels, "disabled", forced)
        gpu.kernel.cache_clear()
        return module

    yield put
    gpu.kernel.cache_clear()


def run(folder, device, c=QUANTIZE, name="choco-sgd", ranks=None, **keys):
    """The outcome, its run.json, and its warnings about kernels."""
    table = {
        "rounds": 4, "out": str(folder), "device": device, "graph": {"topology": "star", "agents": 4},
        "problem": {"name": "quadratic", "d": 40}, "algorithm": {"name": name, "compressor": c, "step_size": 0.01},
    }  # fmt: skip
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        outcome = decentral.run(parse(table | keys), ranks=ranks or Ranks())
    record = None if outcome.x is None else json.loads((outcome.folder / "run.json").read_text(encoding="utf-8"))
    return outcome, record, [str(w.message) for w in caught if "CUDA" in str(w.message)]
