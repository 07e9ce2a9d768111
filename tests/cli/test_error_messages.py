"""Bad input: exit status 2, one sentence that names the key and the nearest known one, no traceback."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from decentral.cli import main
from tests.commands import TEXT

pytestmark = pytest.mark.core

CASES = [
    (["roundz=3"], 'unknown top-level key "roundz"', '"rounds"'),
    (["agents=3"], '"agents" is not a top-level key', "graph.agents?"),
    (["algorithm.name=lead", "compressor=auto"], '"compressor" is not a top-level key', "algorithm.compressor?"),
    (["graph.topologi=ring"], 'unknown key in [graph] "topologi"', '"topology"'),
    (["graph.topology=rnig"], 'unknown topology "rnig"', '"ring"'),
    (["graph.weights=metropols"], '"metropols"', '"metropolis"'),
    (["problem.name=logistik"], 'unknown problem "logistik"', '"logistic"'),
    (["problem.l3=1"], 'unknown key in [problem] "l3"', '"l2"'),
    (["problem.l2=-1"], "problem.l2 = -1", "at least 0"),
    (["algorithm.name=d-psdg"], 'unknown algorithm "d-psdg"', '"d-psgd"'),
    (["algorithm.stepsize=1"], '"stepsize"', '"step_size"'),
    (["algorithm.step_size=-1"], "algorithm.step_size = -1", "positive"),
    (["algorithm.step_size=inf"], "algorithm.step_size = inf", "finite"),
    (["algorithm.decay=-1"], "algorithm.decay = -1", "at least 0"),
    (["algorithm.step_size=nan"], "algorithm.step_size = nan", "finite"),
    (["algorithm.name=proxskip", "algorithm.chi=nan"], "algorithm.chi = nan", "at least 1"),
    (["algorithm.step_size=fast"], 'algorithm.step_size = "fast"', 'give a number or "auto"'),
    (['algorithm.step_size="0.1"'], 'step_size = "0.1"', "did you mean 0.1?"),
    (["algorithm.step_size=[0.1]"], "step_size = [0.1]", 'give a number or "auto"'),
    (["algorithm.step_size=autto"], 'step_size = "autto"', 'did you mean "auto"?'),
    (
        ["algorithm.name=lead", "algorithm.warm_start=True"],
        'algorithm.warm_start = "True"',
        "true or false (did you mean true?)",
    ),
    (["algorithm.name=lt-admm", "algorithm.local_steps=2.5"], "local_steps = 2.5", "give an integer"),
    (
        ["algorithm.name=fedavg", "algorithm.clients=2.5"],
        "algorithm.clients = 2.5",
        "the number of agents that take part in a round",
    ),
    (["algorithm.name=scaffnew", "algorithm.clients=-1"], "algorithm.clients = -1", "or 0 for all"),
    (["algorithm.compressor.name=quantize"], "uncompressed", "lt-admm-cc"),
    (["algorithm.name=choco-sgd", "algorithm.compressor.name=quantise"], 'unknown compressor "quantise"', '"quantize"'),
    (["algorithm.name=choco-sgd", "algorithm.compressor.name=quantize", "algorithm.compressor.bits=77"], "bits", "16"),
    (["graph.topology=base-2", "algorithm.name=extra"], "base-2:6 changes from round to round", '"atc-tracking"'),
    (["graph.topology=base-2", "algorithm.name=beer"], "keeps variables of its neighbors", '"d-psgd"'),
    (["x0=randm"], 'x0 = "randm"', '"random"'),
    (["graph.topology=regular", "graph.degree=3"], 'unknown key in [graph] "degree"', "graph.params.degree"),
    (
        ["algorithm.name=lead", "algorithm.compressor={name='quantize', norm=2}"],
        "norm = 2",
        'did you mean "2", with quotes?',
    ),
    (
        ["algorithm.name=choco-sgd", "algorithm.compressor={name='top-k-quantize', k=1, quantize={bits='many'}}"],
        'algorithm.compressor.quantize.bits = "many"',
        "give an integer",
    ),
    (
        ["algorithm.name=choco-sgd", "algorithm.compressor={name='top-k-quantize', k=1, quantize={bits=99}}"],
        "algorithm.compressor.quantize.bits = 99",
        "give an integer from 1 to 16",
    ),
    (
        ["algorithm.name=lead", "algorithm.compressor=quantize:x"],
        'algorithm.compressor = "quantize:x"',
        "integer after the colon",
    ),
    (["faults=[{round=5,agents=[]}]"], "[[faults]] has no agents", "agents = [6, 7]"),
    (["problem.l2=1e308"], "curvature of the losses overflows", "too large"),
    (["algorithm.estimator.name=sage"], 'unknown estimator "sage"', '"saga"'),
    (
        ["data=", "problem={name='consensus'}", "algorithm.estimator.name=sgd"],
        'estimator "sgd" draws samples',
        '"full"',
    ),
    (["algorithm={name='gossip-adamw', estimator='adamw'}"], "Gossip AdamW has its own optimizer", '"sgd"'),
    (["algorithm.name=choco-sgd", "algorithm.compressor=3"], "algorithm.compressor = 3", "give a name or a table"),
    (["algorithm.name=choco-sgd", "algorithm.compressor=[1]"], "algorithm.compressor = [1]", "give a name or a table"),
    (
        ["algorithm.name=choco-sgd", "algorithm.compressor={name=[1]}"],
        "algorithm.compressor.name = [1]",
        "give a string",
    ),
    (["algorithm.estimator=5"], "algorithm.estimator = 5", "give a name or a table"),
    (["algorithm.estimator.name=5"], "algorithm.estimator.name = 5", "give a string"),
    (["algorithm.name=mine.py:Mine"], "mine.py", "no file"),
    (
        ["data={name='diabetes', public=9}", "problem={name='least-squares'}", "algorithm.name=kta"],
        "KTA sends predictions",
        "with classes",
    ),
    (
        ["algorithm.name=diana", "transport.patience=2"],
        "transport.patience lets stragglers skip rounds, and DIANA",
        'use "d-psgd"',
    ),
    (
        ["algorithm.name=json:Mine"],
        'algorithm.name = "json:Mine": a configuration runs code of files',
        "DECENTRAL_TRUST=json",
    ),
    (["algorithm.estimator=saga:99"], "no such short form", '{ name = "saga", ... }'),
    (["algorithm.name=trusted:Mine"], "class in trusted", "Mine"),
    (["algorithm.name=trusted:Path"], "Path is not a dataclass", "its fields"),
    (
        ["algorithm.name=lead", "algorithm.compressor=subprocess:Popen"],
        "a configuration runs code of files",
        "TRUST=subprocess",
    ),
    (["problem.name=subprocess:Popen"], "a configuration runs code of files", "TRUST=subprocess"),
    (
        ["problem.l2=", "problem.name=torch", "problem.model=subprocess:getoutput"],
        "a configuration runs code of files",
        "TRUST=subprocess",
    ),
    (
        ["graph.topology=subprocess:getoutput", 'graph.params.cmd="touch ran"'],
        "a configuration runs code of files",
        "TRUST=subprocess",
    ),
    (["algorithm.name=:Mine"], 'unknown algorithm ":Mine"', "file.py:Class"),
    (
        ["algorithm.name=choco-sgd", "algorithm.compressor.bits=40"],
        "algorithm.compressor has bits and no name",
        "quantize",
    ),
    (["algorithm.name=.mine:Mine"], "cannot import .mine", "relative"),
    (["algorithm.name=syntax.py:Mine"], "cannot import syntax.py", "line 2"),
    (["algorithm.name=undefined.py:Mine"], "cannot import undefined.py (NameError", "line 2"),
    (["graph.topology=:make"], 'unknown topology ":make"', "package.module:function"),
    (["graph.topology=syntax.py:make"], "cannot import syntax.py", "line 2"),
    (["graph.topology=undefined.py:make"], "cannot import undefined.py (NameError", "line 2"),
    (["data.name=a9b"], 'unknown data "a9b"', '"a9a"'),
    (["data.name=file", "data.path=missing.npz"], "missing.npz", ""),
    (["data.splitt=iid"], '"splitt"', ""),
    (["rounds=many"], 'rounds = "many"', "give an integer"),
    (["rounds=true"], "rounds = true", "give an integer"),
    (["name=3"], "name = 3", "give a string"),
    (["record.metrics=loss"], 'record.metrics = "loss"', "give a list of strings"),
    (["record.metrics=[1]"], "record.metrics = [1]", "give a list of strings"),
    (["graph.params=3"], "graph.params = 3", "give a table"),
    (["graph.seed=x"], 'graph.seed = "x"', "give an integer"),
    (["rounds=-1"], "rounds = -1", "at least 0"),
    (["seed=-1"], "seed = -1", "from 0 to 18446744073709551615"),
    (["seed=18446744073709551616"], "seed = 18446744073709551616", "from 0 to 18446744073709551615"),
    (["graph.seed=18446744073709551616"], "graph.seed = 18446744073709551616", "from 0 to"),
    (["record.every=0"], "record.every = 0", "at least 1"),
    (["study.seeds=3"], "a table [study]", "decentral study"),
    (['record.metrics=["lost"]'], 'unknown metric "lost"', '"loss"'),
    (["target=1e-3"], "target", "table"),
    (["target.grad_norm_sq=0"], "target.grad_norm_sq", "above 0"),
    (["target.gap=1e-3", "problem.name=nonconvex-logistic"], "target.gap = 0.001", "grad_norm_sq"),
    (["target.grad_norm_sq=small"], 'target.grad_norm_sq = "small"', "give a number"),
    (["dtype=float16"], 'dtype = "float16"', 'give one of "float64", "float32", "model" (did you mean "float'),
    (["transport.placement=3"], "transport.placement = 3", "give a string or a list of integers"),
    (["faults=3"], "faults = 3", "a list of tables"),
    (["faults=[{rounds=3, agents=[1]}]"], 'unknown key in [faults] "rounds"', '"round"'),
    (["faults=[{round=3}]"], "[faults] needs agents", ""),
    (["faults=[{round=3, agents=[17]}]"], "agent 17 cannot be lost", "0 to 5"),
    (["faults=[{round=3, agents=[1, 1]}]"], "agent 1 twice", "once"),
    (["faults=[{round=3, agents=[0, 1, 2, 3, 4, 5]}]"], "all 6 agents", "leave at least one"),
    (["transport.on_loss=go"], 'transport.on_loss = "go"', 'give one of "stop", "continue"'),
    (["name=a/b"], 'name = "a/b"', ""),
    (['name=""'], 'name = ""', "printable"),
    (["problem.l3="], "cannot remove problem.l3", '"l2"'),
    (["data.split=1.5"], "data.split = 1.5", "give a name or a table"),
    (['data.fallback=["a"]'], "unknown data.fallback", "breast-cancer"),
    (["data.name=file", "data.path=/dev/zero"], 'cannot read "/dev/zero"', "not a regular file"),
    (["data.name=file", "data.path=pipe"], 'cannot read "pipe"', "not a regular file"),
    (
        ["data.name=file", "data.path=large.npz", "problem.precondition=false"],
        "the curvature of the loss overflows float64",
        "data.scale",
    ),
    (["data=", "problem={name='quadratic', L=1e300, mu=1e300}", "dtype=float32"], "overflows float32", "problem.L"),
    (["data.samples=100000000"], "would take about 48 GB of memory, most of it for the data", "this machine has"),
    (["data.features=2147483648"], "TB of memory, most of it for the data", "this machine has"),
    (
        ["problem={name='quadratic', d=10000000}", "data="],
        "TB of memory, most of it for the losses (problem.d)",
        "this machine has",
    ),
    (["graph.agents=1000000000"], "TB of memory", "this machine has"),
    (
        ["graph.agents=1000000", "graph.topology=complete", "data.samples=1"],
        "most of it for the graph",
        "this machine has",
    ),
    (["rounds=1e300"], "rounds = 1e+300", "give an integer"),
    (["name=-a"], 'name = "-a"', "leading"),
    (['name="a\\u0000b"'], 'name = "a\\u0000b"', "printable"),
    (["transport.placement=blok"], 'unknown placement "blok"', '"block"'),
    (["transport.placement=[0, 1]"], "transport.placement", "one rank for each of 6 agents"),
    (["rounds"], '"rounds" is not PATH=VALUE', ""),
    (["out=/proc/nothing"], "/proc/nothing", "cannot write"),
]


def run(arguments: list[str], capfd: pytest.CaptureFixture[str]) -> tuple[int, str]:
    try:
        status = main(arguments)
    except SystemExit as stop:
        status = int(stop.code or 0)
    return status, capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("overrides", "names", "helps"), CASES, ids=[" ".join(case[0]) for case in CASES])
def test_bad_value(
    overrides: list[str],
    names: str,
    helps: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(TEXT)
    Path("syntax.py").write_text("x = 1\ndef make(:\n")
    Path("undefined.py").write_text("x = 1\nx = y\n")
    Path("trusted.py").write_text("from pathlib import Path\n")
    os.mkfifo("pipe")
    np.savez("large.npz", X=np.full((12, 2), 1e200), y=np.arange(12) % 2)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("DECENTRAL_TRUST", "trusted")
    status, err = run(["run", "small.toml", *(part for o in overrides for part in ("--set", o))], capfd)
    assert status == 2, err
    assert err.startswith("decentral: ") and len(err.strip().splitlines()) == 1, err
    assert names in err and helps in err
    assert not list(Path(".").glob("results/*/final.npz")) and not Path("ran").exists()


@pytest.mark.parametrize(("arguments", "sentence"), [
    (
        "rnu",
        'unknown command "rnu" (did you mean "run"?); known: bench, check, cite, compare, completion, data, demo, '
        "export, help, init, launch, list, prune, report, run, show, study, tune",
    ),
    ("list algoritms", '(did you mean "algorithms"?); known: '),
    ("bench kernel", '(did you mean "kernels"?); known: '),
    ("bench local --size 5000", "--size 5000 is for bench kernels: leave it out for bench local"),
    ("bench kernels --size 5", "--size 5: give an integer, at least 1000"),
    ("bench kernels --size 400000000000000", "arrays of this length do not fit into memory"),
    ("run", "arguments are required: config. See: decentral run --help"),
    ("run small.toml --sed rounds=3", '--sed rounds=3 (did you mean "--set"?). See: decentral run --help'),
    ("run small.toml --rounds 3", "unrecognized arguments: --rounds 3: set configuration keys with --set rounds=3"),
    ("run small.toml --time-limit 3", "unrecognized arguments: --time-limit 3. See: "),
    ("compare results --rounds 3", "unrecognized arguments: --rounds 3. See: "),
    ("small.toml", "small.toml is not a command; use: decentral run small.toml"),
    ("show ring:4 --ranks two", "invalid int value: 'two'. See: decentral show --help"),
])  # fmt: skip
def test_bad_command_line(arguments: str, sentence: str, capfd: pytest.CaptureFixture[str]) -> None:
    status, err = run(arguments.split(), capfd)
    assert status == 2 and sentence in err
    assert err.startswith("decentral: ") and len(err.strip().splitlines()) == 1, err


@pytest.mark.parametrize("name", ["top-k", "rand-k"])
def test_what_does_not_fit_a_row_is_refused_before_there_is_a_folder(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(TEXT.replace('"d-psgd"', f'"lead"\ncompressor = {{ name = "{name}", k = 100 }}'))
    status, err = run(["run", "small.toml"], capfd)
    assert status == 2 and "k = 100, but a message has only 5 entries: give at most 5" in err
    assert not Path("results").exists()


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("rounds = ", "is not valid TOML"),
        ("rounds = 3", "[algorithm] requires a name"),
        ("algorithm = 3", "give a name or a table, [algorithm]"),
        (TEXT.replace("agents = 6", ""), "agents"),
        (TEXT.replace('name = "synthetic"', 'name = "file"'), "data.path"),
        (TEXT.replace('[data]\nname = "synthetic"', "").replace("l2 = 0.1", 'name = "quadratic"\nmu = 3.0'), "mu"),
    ],
)
def test_bad_file(
    text: str, sentence: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("bad.toml").write_text(text)
    status, err = run(["run", "bad.toml"], capfd)
    assert status == 2 and sentence in err and len(err.strip().splitlines()) == 1, err


def test_missing_file_names_those_nearby(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(TEXT)
    Path("pyproject.toml").write_text("")
    status, err = run(["run", "smal.toml"], capfd)
    assert status == 2 and "small.toml" in err and "pyproject" not in err


@pytest.mark.slow
@pytest.mark.parametrize("asked, status", [("nump", 2), ("C", 2), ("numpy", 0), ("c", 0), ("", 0)])
def test_kernels_that_are_not(asked: str, status: int) -> None:
    """They are chosen at the first import."""
    found = subprocess.run(
        [sys.executable, "-m", "decentral", "list", "compressors"],
        env={**os.environ, "DECENTRAL_KERNELS": asked}, capture_output=True, text=True,
    )  # fmt: skip
    assert found.returncode == status, found.stderr
    if status:
        (line,) = found.stderr.splitlines()
        assert line.startswith(f'decentral: DECENTRAL_KERNELS = "{asked}": give numpy or c')


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_unwritable_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(TEXT)
    Path("locked").mkdir(mode=0o500)
    status, err = run(["run", "small.toml", "--set", "out=locked"], capfd)
    assert status == 2 and "locked" in err
