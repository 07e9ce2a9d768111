"""What earlier releases stored opens, resumes and is never lost."""

import dataclasses
import json
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest

import decentral
from decentral import algorithms, compressors, estimators, experiment, problems, runner
from decentral.algorithms import lead
from decentral.cli import main
from decentral.errors import ConfigError, FormatError, RunWarning
from decentral.registry import first_keys
from decentral.storage import checkpoint
from decentral.study import grid as study
from tests.compat.archives import unpacked
from tests.support.folders import contents
from tests.support.released_runs import stored_folder
from tests.support.watching import Watch

HERE = Path(__file__).parent
EXPECTED = json.loads((unpacked("0.1.0") / "runs" / "expected.json").read_text())
OLD = f"decentral 0.1.0 (this is {decentral.__version__})"


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    shutil.copytree(unpacked("0.1.0") / "runs", tmp_path / "work")
    monkeypatch.chdir(tmp_path / "work")


def edit_facts(path, change):
    with np.load(path) as file:
        arrays = dict(file)
    np.savez(path, **arrays | {"facts": np.array(json.dumps(change(json.loads(str(arrays["facts"])))))})


def edit_json(path, **entries):
    path.write_text(json.dumps(json.loads(path.read_text()) | entries))


# --- format 1 opens ---


@pytest.mark.core
def test_a_finished_run_is_returned_with_its_version_and_predicts():
    with pytest.warns(RunWarning, match="this result was computed by decentral 0.1.0"):
        outcome = decentral.run("finished.toml", resume=True)
    assert (
        outcome.again
        and outcome.x.tolist() == EXPECTED["finished"]
        and outcome.trace["round"].tolist() == [0, 10, 20, 30, 40]
    )
    assert decentral.predict(outcome.folder, EXPECTED["rows"]).tolist() == EXPECTED["predicted"]


@pytest.mark.core
def test_a_result_of_this_version_has_no_such_warning():
    decentral.run("finished.toml", force=True, watch=Watch())
    assert decentral.run("finished.toml", watch=(watch := Watch())).again and not watch.said


@pytest.mark.core
@pytest.mark.parametrize("name", ["stopped", "parts"])
def test_a_checkpoint_resumes(name):
    outcome = decentral.run(f"{name}.toml", resume=True, watch=(watch := Watch()))
    assert watch.first == 20 and any(OLD in said for said in watch.said)
    np.testing.assert_allclose(outcome.x, EXPECTED[name], rtol=1e-9, atol=1e-12)
    assert outcome.trace["round"].tolist() == [0, 10, 20, 30, 40]


@pytest.mark.core
def test_a_finished_run_is_extended():
    decentral.run(decentral.load("finished.toml", ["rounds=60"]), resume=True, watch=(watch := Watch()))
    assert watch.first == 40


def test_a_study_continues_and_is_compared(capsys):
    first, *others = (run.experiment.folder for run in study.load("study.toml").runs)
    before = [contents(folder) for folder in others]
    assert main(["study", "study.toml", "--resume"]) == 0
    assert f"4 runs came from {OLD}" in capsys.readouterr().out
    assert [contents(folder) for folder in others] == before
    np.testing.assert_allclose(np.load(first / "final.npz")["x"], EXPECTED["study"], rtol=1e-9, atol=1e-12)
    assert main(["compare", "results/study", "--csv"]) == 0
    out, err = capsys.readouterr()
    assert out.startswith("method,seed,status") and out.count(",finished,") == 4
    assert f"4 of 4 runs were computed by {OLD}" in err


def test_a_report_is_drawn():
    assert main(["report", "results/finished-05b7cdad"]) == 0
    assert "NIDS" in Path("results/finished-05b7cdad/report.html").read_text()


@pytest.mark.core
def test_a_tuning_continues():
    with pytest.warns(RunWarning, match="the trials of nids were begun by decentral 0.1.0"):
        (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=4, goal="grad_norm_sq", workers=1, resume=True)
    assert [trial["cost"] for trial in tuning.done().values()][:3] == EXPECTED["trials"]
    assert len(list(Path("results/tuned-tune").glob("*/run.json"))) == 4


@pytest.mark.core
def test_a_checkpoint_of_the_prerelease_resumes_or_is_kept(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked("0.1.0") / "prerelease", tmp_path / "older"))
    outcome = decentral.run("form-A.toml", resume=True, watch=(watch := Watch()))
    assert watch.first == 20
    np.testing.assert_allclose(outcome.x, json.loads(Path("expected.json").read_text())["A"], rtol=1e-9, atol=1e-12)
    before = contents(decentral.load("form-E.toml").folder / "checkpoint")
    with pytest.raises(ConfigError, match="it holds r, u, x, z, and the method needs dual, p, u, x. It is kept"):
        decentral.run("form-E.toml", resume=True)
    assert before and contents(decentral.load("form-E.toml").folder / "checkpoint") == before


# --- new keys and fields ---


@pytest.mark.core
def test_digests_stay():
    for digest, table in json.loads(Path("digests.json").read_text()):
        assert decentral.parse(table).digest == digest, table


@pytest.mark.core
@pytest.mark.parametrize("registry", [algorithms, compressors, estimators, problems])
def test_every_component_has_its_first_keys_listed(registry):
    kind = registry.__name__.rpartition(".")[2].removesuffix("s")
    assert set(first_keys.COMPONENTS[kind]) == set(registry.NAMES), (
        "add a line with its keys to decentral/registry/first_keys.py"
    )


@pytest.mark.core
def test_a_new_key_of_a_method_counts_only_if_it_is_used(monkeypatch):
    def digests():
        return [decentral.parse({"algorithm": name}).digest for name in ("lead", "mine.py:Mine")]

    Path("mine.py").write_text(
        "from dataclasses import dataclass\nfrom decentral.algorithms.lead import LEAD\n"
        "@dataclass(frozen=True)\nclass Mine(LEAD):\n    own: int = 1\n"
    )
    before = digests()
    newer = dataclasses.make_dataclass("LEAD", [("extra", float, 0.5)], bases=(lead.LEAD,), frozen=True)
    newer.__module__, newer.name = lead.__name__, lead.LEAD.name
    monkeypatch.setattr(lead, "LEAD", newer)
    assert digests() == before and decentral.parse({"algorithm": "mine.py:Mine"}).algorithm["own"] == 1
    same, other = (decentral.parse({"algorithm": {"name": "lead", "extra": extra}}) for extra in (0.5, 0.6))
    assert same.digest == before[0] != other.digest and decentral.parse(other.table()).method()[0].extra == 0.6


@pytest.mark.core
def test_a_new_key_of_a_table_counts_only_if_it_is_used(monkeypatch):
    before = decentral.load("stopped.toml").digest
    newer = msgspec.defstruct("RecordTable", [("extra", int, 1)], bases=(experiment.RecordTable,))
    monkeypatch.setitem(experiment.schema.TABLES, "record", newer)
    assert decentral.load("stopped.toml").digest == before != decentral.load("stopped.toml", ["record.extra=2"]).digest


@pytest.mark.core
def test_facts_of_a_checkpoint_may_be_missing_or_unknown():
    (path,) = checkpoint.checkpoints(stored_folder("results", "stopped"))
    edit_facts(
        path,
        lambda facts: (
            {k: v for k, v in facts.items() if k not in ("down_bytes", "errors")} | {"later": 1, "version": "9"}
        ),
    )
    np.testing.assert_allclose(decentral.run("stopped.toml", resume=True).x, EXPECTED["stopped"], rtol=1e-9, atol=1e-12)


def test_new_files_have_a_format_and_a_version():
    outcome = decentral.run(decentral.load("finished.toml", ["seed=3"]))
    record = json.loads((outcome.folder / "run.json").read_text())
    with np.load(checkpoint.checkpoints(outcome.folder)[0]) as stored:
        facts = json.loads(str(stored["facts"]))
    main(["study", "study.toml"])
    (tuning,) = decentral.tune(decentral.load("tuned.toml", ["seed=3"]), trials=1, goal="grad_norm_sq", workers=1)
    assert record["format"] == 1 and record["versions"]["decentral"] == decentral.__version__
    for stamped in facts, json.loads(Path("results/study/study.json").read_text()), tuning.study.user_attrs["start"]:
        assert (stamped["format"], stamped["version"]) == (1, decentral.__version__)


# --- what cannot be used is kept ---

DAMAGE = {
    "is damaged": lambda path: path.write_bytes(path.read_bytes()[:-100]),
    "checkpoint of format 99, written by decentral 7.0": lambda path: edit_facts(
        path, lambda f: f | {"format": 99, "version": "7.0"}
    ),
    "another configuration": lambda path: edit_facts(path, lambda f: f | {"origin": "other"}),
    "older version of this method": lambda path: edit_facts(path, lambda f: f | {"kinds": {"x": "agents"}}),
    'was computed on "iris"': lambda path: edit_facts(path, lambda f: f | {"data": "iris"}),
}


@pytest.mark.parametrize("why", DAMAGE)
def test_a_checkpoint_that_cannot_be_used_is_never_deleted(why, capsys):
    e = study.load("study.toml").runs[0].experiment
    (path,) = checkpoint.checkpoints(e.folder)
    DAMAGE[why](path)
    before = path.read_bytes()
    assert main(["study", "study.toml", "--resume"]) == 1
    out = capsys.readouterr().out
    assert why in out and "away" in out and path.read_bytes() == before
    assert runner.run(e, force=True, watch=(watch := Watch())).status == "finished"
    assert (e.folder / "unused" / "1" / path.name).read_bytes() == before and any(
        "was moved to" in said for said in watch.said
    )


@pytest.mark.core
def test_a_damaged_checkpoint_outlives_a_resume_from_an_older_one():
    folder = stored_folder("results", "stopped")
    (folder / "checkpoint" / "round-30.npz").write_bytes(b"damaged")
    decentral.run("stopped.toml", resume=True, watch=Watch())
    assert (folder / "unused" / "1" / "round-30.npz").read_bytes() == b"damaged"


@pytest.mark.core
def test_a_study_says_that_it_has_passed_over_a_checkpoint(capsys):
    (study.load("study.toml").runs[0].experiment.folder / "checkpoint" / "round-30.npz").write_bytes(b"damaged")
    assert main(["study", "study.toml", "--resume"]) == 0
    assert "1 run left unused checkpoints" in capsys.readouterr().out


@pytest.mark.core
@pytest.mark.parametrize(
    "command",
    [
        "run finished.toml --resume",
        "run finished.toml --force --set data.objective=benchmark",
        "compare results/finished-05b7cdad",
        "study study.toml",
    ],
)
def test_a_run_folder_of_a_newer_format_is_left_alone(command, capsys):
    for record in Path("results").rglob("run.json"):
        edit_json(record, format=99)
    before = contents("results")
    assert main(command.split()) == 2
    assert "is a run folder of format 99" in capsys.readouterr().err and contents("results") == before


@pytest.mark.core
@pytest.mark.parametrize("command", ["study study.toml", "compare results/study"])
def test_a_study_of_a_newer_format_is_left_alone(command, capsys):
    Path("results/study/study.json").write_text('{"format": 99, "version": "7.0"}')
    before = contents("results")
    assert main(command.split()) == 2
    assert (
        "is a study of format 99, written by decentral 7.0" in capsys.readouterr().err and contents("results") == before
    )


@pytest.mark.core
def test_a_journal_of_a_newer_format_is_refused():
    journal = Path("results/tuned-tune/journal.log")
    journal.write_text(journal.read_text().replace('"start":{', '"start":{"format":99,'))
    with pytest.raises(FormatError, match="is a tuning journal of format 99"):
        decentral.tune(decentral.load("tuned.toml"), trials=4, goal="grad_norm_sq", workers=1, resume=True)


# --- versions ---


def test_a_built_package_knows_its_version_and_commit(tmp_path):
    root, clone = HERE.parents[1], tmp_path / "clone"
    for name in "decentral", "topologies":
        shutil.copytree(root / name, clone / name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in "setup.py", "README.md", "LICENSE":
        shutil.copy(root / name, clone)

    def output(*command, cwd=clone):
        return subprocess.run(command, cwd=cwd, check=True, capture_output=True, text=True).stdout.strip()

    output("git", "init")
    output("git", "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "--allow-empty", "-m", "a")
    output(sys.executable, "setup.py", "build_py", "--build-lib", str(tmp_path / "built"))
    (tmp_path / "built" / "tiny.toml").write_text('algorithm = "nids"\ngraph = "ring:3"\nrounds = 1\n')
    code = "import decentral; r = decentral.run('tiny.toml').record; print(r['versions']['decentral'], r['git'])"
    expected = [output(sys.executable, "setup.py", "--version"), output("git", "rev-parse", "HEAD")[:12]]
    assert output(sys.executable, "-c", code, cwd=tmp_path / "built").split() == expected
    assert f"\n## {decentral.__version__}\n" in (root / "CHANGELOG.md").read_text()
