"""`~` and environment variables in the paths of a configuration."""

import subprocess
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.experiment import parse
from decentral.study import grid
from decentral.timing.network import Network

pytestmark = pytest.mark.core

BASE = {"graph": "ring:3", "algorithm": "lead"}
OWN = "from decentral.algorithms import load\nMine = load('lead')\n"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    home = tmp_path / "home"
    home.mkdir()
    (home / "own.py").write_text(OWN)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("SCRATCH", str(home))
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.delenv("UNSET", raising=False)
    return home


@pytest.mark.parametrize(("key", "value"), [
    ("out", "@/runs"), ("x0", "@/x.npy"), ("data.path", "@/{agent}.csv"), ("data.test", "@/test.csv"),
    ("data.labels", "@/y.npy"), ("data.name", "@/own.py:rows"), ("graph.topology", "file:@/g.csv"),
    ("graph.topology", "@/g.csv,component=largest"), ("graph.topology", "@/own.py:graph:4"), ("graph.weights", "@/w.csv"),
    ("algorithm.name", "@/own.py:Mine"), ("record.log", "@/own.py:log"), ("record.metrics", '["@/own.py:mine"]'),
])  # fmt: skip
def test_a_path_is_expanded(key, value, home):
    expected = parse(BASE, [f"{key}={value.replace('@', str(home))}"])
    for start in ("~", "$SCRATCH", "${SCRATCH}", "${SCRATCH:-.}", "${UNSET:-~}"):
        assert parse(BASE, [f"{key}={value.replace('@', start)}"]) == expected


@pytest.mark.parametrize("name", ["UNSET", "EMPTY"])
def test_a_variable_without_a_value_is_named_unless_its_key_is_overridden(name):
    for path in (f"${name}/runs", f"${{UNSET:-${name}}}/runs"):
        table = BASE | {"out": path}
        with pytest.raises(ConfigError, match=f"out = .* variable {name} is"):
            parse(table)
        assert parse(table, ["out=here"]).out == "here"


@pytest.mark.parametrize("path", [
    "${SCRATCH:-$UNSET}/a", "${UNSET:-.}/a", "${EMPTY:-/b/c}/a", "${UNSET:-$SCRATCH}a", "${UNSET:-${SCRATCH}/b}/a",
    "${UNSET:-${EMPTY:-~/b}}/a", "a${UNSET:-}/${EMPTY:-b:-c}", "${UNSET:-a$EMPTY}",
])  # fmt: skip
def test_a_default_is_used_as_in_a_shell(path):
    expected = subprocess.check_output(["bash", "-c", f"printf %s {path}"], text=True)
    assert parse(BASE | {"out": path}).out == expected


@pytest.mark.parametrize(
    "form", ["${SCRATCH-a}", "${UNSET:=a}", "${SCRATCH%/}", "${}", "${1}", "${SCRATCH", "${UNSET:-{agent}}"]
)
def test_other_forms_are_refused_unless_they_exist(form):
    table = BASE | {"out": f"a/{form}/runs"}
    with pytest.raises(ConfigError, match="out = .* cannot expand .*NAME:-default"):
        parse(table)
    Path(table["out"]).mkdir(parents=True)
    assert parse(table).out == table["out"]


def test_existing_paths_and_other_text_stay(home):
    for folder in ("~/runs", "$SCRATCH/0", "a$UNSET"):
        Path(folder).mkdir(parents=True)
    kept = {"out": "~/runs", "data.path": "$SCRATCH/{agent}", "x0": "a$UNSET/new.npy", "name": "$SCRATCH"}
    kept |= {"algorithm.label": "$SCRATCH/own.py:Mine", "graph.label": "$K_n$", "data.label": "$UNSET"}
    assert kept.items() <= parse(BASE, kept.items()).by_key.items()
    assert parse(BASE, ["out=~/other"]).out == f"{home}/other"


def test_two_spellings_of_a_file_name_one_method():
    table = BASE | {"algorithm": {"name": "~/own.py:Mine", "step_size": 0.25}}
    expected = decentral.configure(graph="ring:3", algorithm="~/own.py:Mine", step_size=0.25)
    assert parse(table, ["algorithm=$SCRATCH/own.py:Mine"]) == expected


def test_a_study(home):
    (home / "base.toml").write_text('graph = "ring:3"\nout = "$SCRATCH/runs"')
    vary = 'algorithm.name = ["~/own.py:Mine"]\nalgorithm.step_size = [0.1, 0.2]'
    (home / "steps.toml").write_text(f'[study]\nbase = "~/base.toml"\n[study.vary]\n{vary}')
    study = grid.load("~/steps.toml")
    assert [folder.parent for folder in study.folders] == [home / "runs/steps"] * 2


def test_the_files_of_a_network(home):
    (home / "m.csv").write_text(",a,b,c\na,0,5,6\nb,5,0,7\nc,6,7,0\n")
    assert Network.parse("$SCRATCH/m.csv,1ms,bandwidths=$SCRATCH/m.csv:mbit").map is not None
    assert Network.parse("${UNSET:-~}/m.csv,1ms,bandwidths=${SCRATCH:-.}/m.csv:mbit").map is not None


def test_configure_saves_arrays_below_the_expanded_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCRATCH", str(tmp_path / "scratch"))
    decentral.configure(algorithm="lead", graph="ring:3", data=(np.eye(6), np.arange(6) % 2), out="$SCRATCH/runs")
    assert len(list((tmp_path / "scratch" / "runs").glob("data-*.npz"))) == 1
    assert not (tmp_path / "$SCRATCH").exists()
