"""The training states of the releases from 0.2.0 on resume, and end as the runs that were not stopped."""

import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.compat.archives import unpacked, versions_since
from tests.support.mpirun import MPIRUN, mpirun

pytest.importorskip("torch", reason="PyTorch is not installed")
HERE = Path(__file__).parent
RELEASES = [*versions_since("0.2.0"), "join-defaults"]
CHECK_ALL = """
import contextlib, sys
from tests.compat.released_training import main
for release in sys.argv[2:]:
    print("release", release, file=sys.stderr, flush=True)
    with contextlib.chdir(release):
        main("check", release, int(sys.argv[1]))
"""


@pytest.mark.core
@pytest.mark.parametrize("release", RELEASES)
def test_states_resume_on_one_rank(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.compat.released_training import main

    shutil.copytree(unpacked(release) / "states", tmp_path / "states")
    monkeypatch.chdir(tmp_path)
    main("check", release, 1)


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.warm
def test_states_resume_on_several_ranks(ranks: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One job checks all releases, because its start takes longer than the check of one."""
    for release in RELEASES:
        shutil.copytree(unpacked(release) / "states", tmp_path / release / "states")
    monkeypatch.chdir(tmp_path)
    status, _, err = mpirun(ranks, "-c", CHECK_ALL, str(ranks), *RELEASES, seconds=400)
    assert status == 0, err
    if ranks == 2:  # The state "absent-site" remembers who was away.
        assert "missed steps 8 to 14, and did not return" in err, err


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.skipif(not find_spec("pytorch_lightning"), reason="Lightning is not installed")
@pytest.mark.skipif(
    not find_spec("transformers") or not find_spec("accelerate"), reason="Transformers is not installed"
)
@pytest.mark.warm
def test_checkpoints_of_the_integrations_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(unpacked("0.3.0") / "frameworks", tmp_path / "work"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    status, _, err = mpirun(2, str(HERE / "released_frameworks.py"), "check", seconds=300)
    assert status == 0, err
