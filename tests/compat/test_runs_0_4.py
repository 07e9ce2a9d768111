"""The runs of 0.4.0 open and resume. Each is stored twice: stopped, and finished in "straight"."""

import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.compat.archives import unpacked
from tests.support.released_runs import stored_folder
from tests.support.watching import Watch

EXAMPLES = unpacked("0.4.0") / "runs"


@pytest.fixture(params=sorted(path.name for path in EXAMPLES.glob("*.toml")))
def config(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param.startswith("network-"):
        pytest.importorskip("torch", reason="PyTorch is not installed")
    monkeypatch.chdir(shutil.copytree(EXAMPLES, tmp_path / "work"))
    return request.param


def test_a_finished_run_is_returned_and_extended(config: str) -> None:
    experiment = decentral.load(config, ["out=straight"])
    with np.load(stored_folder("straight", Path(config).stem) / "final.npz") as final:
        stored = final["x"]
    outcome = decentral.run(experiment, resume=True)
    assert outcome.again
    np.testing.assert_array_equal(outcome.x, stored)
    watch = Watch()
    decentral.run(decentral.load(config, ["out=straight", "rounds=10"]), resume=True, watch=watch)
    assert watch.first == 8


def test_a_stopped_run_ends_with_the_models_and_statistics_of_the_release(config: str) -> None:
    finished = stored_folder("straight", Path(config).stem)
    watch = Watch()
    outcome = decentral.run(config, resume=True, watch=watch)
    assert watch.first == 4
    with np.load(finished / "final.npz") as expected, np.load(outcome.folder / "final.npz") as final:
        for name, stored in expected.items():
            if stored.dtype.kind == "f":
                np.testing.assert_allclose(final[name], stored, rtol=1e-9, atol=1e-12, err_msg=name)
            else:
                np.testing.assert_array_equal(final[name], stored, err_msg=name)
