"""A script that gives the `parameters` of a release's run as values ends as well as that run did."""

import json
import shutil
import tomllib
from contextlib import chdir

import numpy as np
import pytest

import decentral
from tests.compat import drawn_programs
from tests.compat.archives import RELEASES, VERSIONS, unpacked
from tests.support.released_runs import FirstRound, read_trace

STRONG = [json.loads(line) for line in (RELEASES / "strong-compression.jsonl").read_text().splitlines()]
DRAWN = [json.loads(line) for line in (RELEASES / "drawn-programs.jsonl").read_text().splitlines()]
MORE_ROUNDS = 1.5
"""Another edge update has another noise, so a run may need this multiple of the recorded rounds."""
LARGER_ERROR = 1.5


def archived_runs():
    """Return the folders of the runs that reached a target, and of the finished ones of LT-ADMM-CC without a network."""
    found = []
    for release in VERSIONS:
        for path in sorted((unpacked(release) / "runs").glob("*/*/run.json")):
            record = json.loads(path.read_text())
            is_flagship = record.get("parameters", {}).get("name") == "lt-admm-cc"
            has_network = record.get("problem", {}).get("name") in ("torch", "task")
            if record["status"] == "target" or (record["status"] == "finished" and is_flagship and not has_network):
                found.append(pytest.param(path.parent, id=f"{release}-{path.parent.name}"))
    return found


def run_with(table, parameters, out, **changes):
    experiment = decentral.parse(table | changes | {"algorithm": parameters, "out": str(out)})
    return decentral.run(experiment, try_remedies=False)


@pytest.mark.parametrize("folder", archived_runs())
def test_an_archived_run_ends_as_it_did(folder, tmp_path):
    record = json.loads((folder / "run.json").read_text())
    table = tomllib.loads((folder / "config.toml").read_text())
    trace = read_trace(folder)
    if record["status"] == "target" and table["rounds"] != "auto":
        table["rounds"] = round(MORE_ROUNDS * trace["round"][-1])
    with chdir(folder.parents[1]):
        outcome = run_with(table, record["parameters"], tmp_path)
    assert outcome.status == record["status"]
    assert outcome.rounds <= MORE_ROUNDS * trace["round"][-1]
    if outcome.status == "finished":
        assert outcome.row["grad_norm_sq"] < LARGER_ERROR * trace["grad_norm_sq"][-1]


def name_of(run):
    algorithm = run["configuration"]["algorithm"]
    return f"{run['release']}-{algorithm['form']}-{algorithm['compressor']}"


@pytest.mark.parametrize("run", STRONG, ids=name_of)
def test_a_run_with_strong_compression_reaches_its_target(run, tmp_path):
    rounds = round(MORE_ROUNDS * run["rounds"])
    parameters = {key: value for key, value in run["parameters"].items() if key != "edge_update"}
    assert run_with(run["configuration"], parameters, tmp_path, rounds=rounds).status == "target"


@pytest.mark.long
@pytest.mark.parametrize("run", DRAWN, ids=lambda run: f"{run['release']}-{run['seed']}")
def test_a_drawn_program_that_gives_some_values_still_converges(run):
    rounds, _ = drawn_programs.solve(run["configuration"], rounds=max(drawn_programs.ROUNDS, 3 * run["rounds"]))
    assert rounds is not None and rounds <= 3 * run["rounds"]


def test_a_stopped_run_that_names_the_default_update_of_0_14_is_continued(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked("0.14.0") / "runs", tmp_path / "work"))
    watch = FirstRound()
    outcome = decentral.run("named-update.toml", resume=True, watch=watch)
    assert watch.first == 4 and "changes" not in outcome.record
    expected = json.loads((tmp_path / "work/expected.json").read_text())["named-update"]
    np.testing.assert_allclose(outcome.x, expected, rtol=1e-9, atol=1e-12)
