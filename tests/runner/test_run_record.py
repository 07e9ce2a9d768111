"""The definition of run.json: it covers what runs write, mypy checks it, and nothing goes around it."""

import ast
import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.cli.preview import preview
from decentral.errors import BEGAN_AGAIN, ConfigError
from decentral.report import Run
from decentral.storage.record_migration import upgrade
from decentral.storage.recorder import Recorder
from decentral.storage.records import read_run_record
from decentral.storage.run_record import Inputs, Loss, RunRecord
from decentral.storage.typed_json import JsonObject
from tests.compat.archives import run_records

ROOT = Path(__file__).parents[2]
SMALL = {"algorithm": {"name": "nids", "step_size": 0.1}, "graph": "complete:4", "problem": "quadratic", "rounds": 6}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def undeclared(part: JsonObject) -> list[str]:
    """Read every key of a record through its field, and return the keys that have none."""
    found = []
    for key in part.content:
        name = {"from": "from_"}.get(key, key)
        if name not in type(part).__annotations__:
            found.append(key)
            continue
        value = getattr(part, name)
        for item in value if isinstance(value, list) else [value]:
            if isinstance(item, JsonObject):
                found += undeclared(item)
    return found


def test_every_key_of_every_release_has_a_field_of_its_type():
    paths = [*run_records(), *(ROOT / "tests").rglob("run.json")]
    assert len(paths) > 150
    for path in paths:
        record = read_run_record(path.parent)
        assert record and undeclared(record) == [], path


@pytest.mark.parametrize(
    "keys",
    [
        {"target": {"gap": 1e-2}, "rounds": 2000},
        {"algorithm": "d-psgd", "graph": "one-peer-exponential:4", "time": {"bandwidth": 1e6}},
        {"problem": "softmax", "data": "iris", "faults": [{"round": 2, "agents": [0]}], "record": {"best": "loss"}},
    ],
)
def test_every_key_of_a_new_run_has_a_field_of_its_type(keys):
    outcome = decentral.run(SMALL | keys, try_remedies=False)
    assert type(outcome.record) is dict
    assert undeclared(outcome.run_record) == undeclared(Run.read(outcome.folder).run_record) == []


def test_mypy_rejects_a_misspelled_field_and_a_wrong_type():
    pytest.importorskip("mypy")
    lines = [
        "from decentral.storage.run_record import RunRecord",
        "record = RunRecord(status='finished')",
        "gap: float | None = record.graph.gap",
        "record.rounds_ran",
        "record.graph.gpa",
        "record.lost[0].agent",
        "record.staus = 'failed'",
        "RunRecord(staus='failed')",
        "record.rounds = 'many'",
    ]
    # Only the definition is analyzed, which takes a second and not a minute.
    Path("mypy.ini").write_text(
        f"[mypy]\nmypy_path = {ROOT}\nfollow_imports = skip\nfollow_imports_for_stubs = True\n"
        "[mypy-builtins,typing,typing_extensions,collections.*,_collections_abc,abc,types,_typeshed.*,"
        "decentral.storage.run_record,decentral.storage.typed_json]\nfollow_imports = silent\n"
    )
    Path("reader.py").write_text("\n".join(lines))
    result = subprocess.run([sys.executable, "-m", "mypy", "reader.py"], capture_output=True, text=True, timeout=120)
    errors = [line.split(":")[:2] for line in result.stdout.splitlines() if ": error:" in line]
    assert errors == [["reader.py", str(number)] for number in range(4, 10)], result.stdout


def goes_around_the_definition(node: ast.AST) -> bool:
    """Whether an expression reads or writes a field of run.json by a string."""
    match node:
        case ast.Attribute(attr="fact") | ast.Name(id="read_record"):
            return True
        case ast.Call(func=ast.Name(id="getattr"), args=[owner, *_]):
            return ast.unparse(owner).endswith(("run_record", "run_record.graph", "run_record.cost"))
        case (
            ast.Subscript(value=owner, slice=ast.Constant(value=key))
            | ast.Call(func=ast.Attribute(value=owner, attr="get" | "pop"), args=[ast.Constant(value=key), *_])
            | ast.Compare(left=ast.Constant(value=key), ops=[ast.In() | ast.NotIn()], comparators=[owner])
            | ast.BinOp(left=owner, right=ast.Dict(keys=[ast.Constant(value=key), *_]))
        ):
            return ast.unparse(owner).endswith(("record", ".content")) and key in RunRecord.__annotations__
    return False


def test_no_source_file_reads_the_record_by_strings():
    places = []
    for path in (ROOT / "decentral").rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        is_definition = path.parent.name == "storage" and path.stem in ("run_record", "record_migration", "records")
        if is_definition or not any(word in text for word in ("record", ".fact")):
            continue
        nodes = filter(goes_around_the_definition, ast.walk(ast.parse(text)))
        places += [f"{path.relative_to(ROOT)}:{node.lineno}" for node in nodes]
    assert not places, " ".join(places)


@pytest.mark.core
def test_a_new_record_has_the_given_keys_in_the_given_order():
    record = RunRecord(why=None, inputs=Inputs(), maximize=[], lost=[Loss(round=2)], format=1)
    assert json.dumps(record.content) == '{"why": null, "lost": [{"round": 2}], "format": 1}'


@pytest.mark.core
def test_rewriting_keeps_unknown_keys_and_stores_no_upgrade():
    content = {"new": [1], "status": "diverged", "why": "NaN: try a smaller step_size", "cost": {"t_g": 1, "new": 2}}
    Recorder(Path()).write(RunRecord.of(content))
    record = read_run_record(Path())
    assert record.why == "NaN"
    record.cost.t_g = 3
    Recorder(Path()).write(record)
    assert json.dumps(json.loads(Path("run.json").read_text())) == json.dumps(content | {"cost": {"t_g": 3, "new": 2}})


@pytest.mark.core
def test_what_older_releases_recorded_otherwise():
    record = upgrade(
        {
            "label": "LT-ADMM-CC inside the optimizer (our variant)",
            "warnings": ["better ones may exist", BEGAN_AGAIN, "it grew: the step sizes are too large"],
            "down_bytes": 8,
            "parameters": {"cohort_rounds": 3},
        }
    )
    assert record.label == "LT-ADMM-CC with AdamW"
    assert record.search_failed and record.began_again
    assert record.warnings[2] == "it grew"
    assert record.cost.cohort_rounds == 3
    assert record.version == "0.1.0"
    assert upgrade({"status": "failed", "why": "unknown key"}).refused
    assert not upgrade({"status": "failed", "why": "KeyError: 1"}).refused


@pytest.mark.core
def test_a_value_of_the_wrong_type_is_reported_where_it_is_needed():
    outcome = decentral.run(SMALL, try_remedies=False)
    Recorder(outcome.folder).write(RunRecord.of(outcome.record | {"git": 5, "lost": "agent 3"}))
    run = Run.read(outcome.folder)
    assert run.label == "NIDS"
    with pytest.raises(ConfigError, match=f'{outcome.folder.name} cannot be read as a run folder: in run.json, "lost"'):
        run.along("bytes_per_agent")
    assert decentral.run(SMALL, force=True, try_remedies=False).record["lost"] == []


@pytest.mark.parametrize("k", [0, 2])
@pytest.mark.parametrize("keys", [{}, {"problem": "softmax", "data": "iris"}])
def test_names_and_holdings_are_those_of_the_remaining_agents(k, keys):
    Path("graph.txt").write_text("a b\nb c\nc d\nd a\n")
    keys = SMALL | keys | {"graph": "file:graph.txt", "faults": [{"round": k, "agents": [1]}]}
    outcome = decentral.run(keys, try_remedies=False)
    assert outcome.names == ["a", "c", "d"]
    assert [holding.agent for holding in outcome.run_record.holdings] == [0, 2, 3]
    assert "agents" in preview(decentral.configure(**keys))


def test_early_stopping_is_recognized_after_a_loss_of_agents():
    best = {"metric": "loss", "round": 0, "value": 1.0}
    content = {"status": "finished", "best": best, "rounds": 10, "lost": [{"round": 8, "agents": [0]}]}
    assert upgrade(content | {"rounds_run": 14}).stopped_early
    assert not upgrade(content | {"rounds_run": 18}).stopped_early


SITES = """
import numpy as np, torch
from decentral.torch import Task

def model(*sizes):
    return torch.nn.Sequential(torch.nn.BatchNorm1d(1), torch.nn.Linear(1, 2))

def site(agent):
    with np.load("sites.npz") as data:
        own = data["agent"] == agent
        return torch.utils.data.TensorDataset(torch.tensor(data["X"][own]).float(), torch.tensor(data["y"][own]))

def task():
    return Task(model=model(), train=site, loss=lambda net, batch: torch.nn.functional.cross_entropy(net(batch[0]), batch[1]))
"""
ARRAYS = {
    "problem": {"name": "torch", "model": "sites.py:model"},
    "data": {"name": "file", "path": "sites.npz", "weighting": "samples", "scale": "none", "intercept": False},
}
TASK = {"problem": {"task": "sites.py:task"}, "data": {"weighting": "samples"}}


def run_on_sites(keys, k):
    """Train on sites of 200, 8 and 80 rows with the means 0, 10 and 1. The first is lost in round k."""
    pytest.importorskip("torch")
    Path("sites.py").write_text(SITES)
    agent = np.repeat(range(3), [200, 8, 80])
    X = np.array([0.0, 10.0, 1.0])[agent, None] + 0.01 * np.random.default_rng(0).normal(size=(288, 1))
    np.savez("sites.npz", X=X, y=np.arange(288) % 2, agent=agent)
    method = {"name": "d-psgd", "step_size": 1e-3, "estimator": {"name": "sgd", "batch": 8}}
    common = {"rounds": 60, "graph": "complete:3", "algorithm": method, "faults": [{"round": k, "agents": [0]}]}
    return decentral.run(common | keys, try_remedies=False)


def exported_mean(outcome):
    return pytest.importorskip("safetensors.numpy").load_file(decentral.export(outcome))["0.running_mean"][0]


@pytest.mark.parametrize("keys, k", [(ARRAYS, 3), (ARRAYS, 0), (TASK, 3)])
def test_running_statistics_are_weighted_by_the_samples_of_their_own_agents(keys, k):
    outcome = run_on_sites(keys, k)
    assert exported_mean(outcome) == pytest.approx(160 / 88, abs=0.05)
    (outcome.folder / "final.npz").unlink()
    assert exported_mean(outcome) == pytest.approx(160 / 88, abs=0.05)


def test_a_checkpoint_from_before_a_loss_is_weighted_by_the_samples_of_that_time():
    whole = run_on_sites(TASK | {"faults": []}, 0)
    later = run_on_sites(TASK, 61)
    after_loss = run_on_sites(TASK, 3)
    (later.folder / "final.npz").unlink()
    Recorder(later.folder).write(after_loss.run_record)
    assert exported_mean(later) == pytest.approx(exported_mean(whole))
    assert exported_mean(later) == pytest.approx(160 / 288, abs=0.05)
