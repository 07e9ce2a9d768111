"""The run folders, studies and tunings of 0.2.0 and 0.3.0 open and resume."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.cli import main
from decentral.study import grid
from tests.compat.archives import unpacked
from tests.support.folders import contents
from tests.support.released_runs import stored_folder
from tests.support.watching import Watch

EXAMPLES = {release: unpacked(release) / "runs" for release in ("0.2.0", "0.3.0")}
EXPECTED = {release: json.loads((folder / "expected.json").read_text()) for release, folder in EXAMPLES.items()}
STOPPED = [(release, name) for release in EXAMPLES for name in EXPECTED[release]["stopped"]]


@pytest.fixture(params=EXAMPLES)
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(autouse=True)
def examples(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(EXAMPLES[release], tmp_path / "work"))


@pytest.mark.core
def test_a_finished_run_is_returned_and_predicts_from_text_columns(release: str) -> None:
    outcome = decentral.run("finished.toml", resume=True, watch=Watch())
    assert outcome.again
    assert outcome.x.tolist() == EXPECTED[release]["finished"]
    assert decentral.predict(outcome.folder, EXPECTED[release]["rows"]).tolist() == EXPECTED[release]["predicted"]


@pytest.mark.core
def test_a_finished_run_is_extended() -> None:
    watch = Watch()
    decentral.run(decentral.load("finished.toml", ["rounds=60"]), resume=True, watch=watch)
    assert watch.first == 40


@pytest.mark.core
@pytest.mark.parametrize(("release", "name"), STOPPED)
def test_a_checkpoint_resumes(release: str, name: str) -> None:
    if name.startswith("network-"):
        pytest.importorskip("torch", reason="PyTorch is not installed")
    experiment = decentral.load(f"{name}.toml")
    stored = json.loads((stored_folder("results", name) / "run.json").read_text())
    watch = Watch()
    outcome = decentral.run(experiment, resume=True, watch=watch)
    assert watch.first == 20
    np.testing.assert_allclose(outcome.x, EXPECTED[release]["stopped"][name], rtol=1e-9, atol=1e-12)
    assert outcome.trace["round"].tolist()[:5] == [0, 10, 20, 30, 40]
    assert outcome.record["attempts"][:-1] == stored["attempts"][:-1]
    assert len(outcome.record["attempts"]) == (2 if name == "attempts" else 1)


def test_a_study_continues_and_is_compared(release: str, capsys: pytest.CaptureFixture[str]) -> None:
    stopped, finished = (run.experiment.folder for run in grid.with_stored_defaults(grid.load("study.toml")).runs)
    before = contents(finished)
    assert main(["study", "study.toml", "--resume"]) == 0
    assert contents(finished) == before
    with np.load(stopped / "final.npz") as final:
        np.testing.assert_allclose(final["x"], EXPECTED[release]["study"], rtol=1e-9, atol=1e-12)
    capsys.readouterr()
    assert main(["compare", "results/study", "--csv"]) == 0
    assert capsys.readouterr().out.count(",finished,") == 2


@pytest.mark.usefixtures("blank_figures")
def test_a_report_is_drawn() -> None:
    folder = stored_folder("results", "finished")
    assert main(["report", str(folder)]) == 0
    assert "NIDS" in (folder / "report.html").read_text()


def test_a_tuning_continues(release: str) -> None:
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", workers=1, resume=True)
    costs = [trial["cost"] for trial in tuning.done().values()]
    assert costs[:2] == EXPECTED[release]["trials"]
    assert len(list(Path("results/tuned-tune").glob("*/run.json"))) == 3
