"""The committed studies still load and start."""

import tomllib
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from decentral import data, load, study
from decentral.experiment import Experiment
from decentral.loop import rounds
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import setup
from tests.results.folders import FOLDERS, ROOT, read

FILES = [file for folder in FOLDERS for file in sorted(folder.glob("*.toml"))]
STUDIES = [file for file in FILES if "study" in tomllib.loads(read(file))]


def named(file: Path) -> str:
    return f"{file.parent.name}/{file.name}"


@pytest.fixture(autouse=True)
def in_the_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)


@cache
def not_here() -> set[str]:
    """Named data sets that would have to be fetched."""
    return {line.name for line in data.available() if not line.cached}


@pytest.mark.parametrize("file", [file for file in FILES if file not in STUDIES], ids=named)
def test_configuration_loads(file: Path) -> None:
    load(file)


@pytest.mark.parametrize("file", STUDIES, ids=named)
def test_study_starts(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each method makes two rounds on the smallest of its graphs; of those that train networks, one does."""
    assert "\n# It takes " in read(file) or "\n# It needs " in read(file), "launch/reproduce.sh would leave it out"
    missing, obtain = not_here(), data.obtain

    def obtained(name: str, *arguments: Any) -> Any:  # also for a study whose own function loads a named set
        if name in missing:
            pytest.skip(f"{name} is not on this machine: decentral data fetch {name}")
        return obtain(name, *arguments)

    monkeypatch.setattr(data, "obtain", obtained)
    loaded = study.load(file, ["study.seeds=1"])
    assert loaded.folder.resolve() not in FOLDERS, "its runs would be written into a committed folder"
    smallest: dict[str, Experiment] = {}
    for e in sorted((run.experiment for run in loaded.runs), key=lambda e: e.graph.agents or np.inf):  # a file has 0
        if e.is_task:  # It downloads a pretrained model.
            continue
        if e.problem["name"] == "torch":
            pytest.importorskip("torch", reason="PyTorch is not installed")
            algorithm = e.algorithm | {"step_size": 0.01}  # to choose it takes long
            rows = 40 * (e.graph.agents or 16)
            smallest = smallest or {"": replace(e, data=e.data | {"rows": rows}, algorithm=algorithm)}
        else:
            smallest.setdefault(e.algorithm["name"], e)
    for e in smallest.values():
        made = setup(e, ranks=Ranks(), formulas=True, optimum=False)
        assert [bool(np.isfinite(state.x).all()) for _, state in rounds(made, 2)] == [True] * 3
