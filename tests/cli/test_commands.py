"""show, list, data, check, cite, compare: what a user types after a look at the README."""

import gc
import json
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import topologies
from decentral import algorithms, experiment, report
from decentral.cli import main
from decentral.cli.parser import NAMESPACES
from decentral.cli.preview import skew
from decentral.experiment import memory
from decentral.graph.weights import mixing
from decentral.storage.run_record import Holding
from tests.commands import Command

pytestmark = pytest.mark.core


def test_show_graph(command: Command) -> None:
    result = command("show", "ring:16")
    assert result.status == 0 and "l_l = 0.152241" in result.out  # 2 − 2 cos(2π/16)


@pytest.mark.parametrize("option", [("--set", "graph.agents=4"), ("--ranks", "3")])
def test_show_graph_takes_no_options_of_a_configuration(command: Command, option: tuple[str, str]) -> None:
    result = command("show", "ring:8", *option)
    assert result.status == 2 and option[0] in result.err and "configuration" in result.err


@pytest.mark.slow
def test_show_graph_with_a_method(command: Command) -> None:
    """The better a graph mixes, the fewer rounds."""
    needed = []
    for graph in ("ring:12", "complete:12"):
        result = command("show", graph, "--method", "lead")
        assert result.status == 0, result.err
        needed.append(int(re.findall(r"metropolis .* (\d+) rounds for ten digits", result.out)[0]))
    assert needed[0] > 1.5 * needed[1]
    assert command("show", "ring:8", "--method", "leed").status == 2


def test_labels_of_agents_and_neighborhoods() -> None:
    holdings = [
        {"classes": {"a": 4}},
        {"classes": {"b": 2}},
        {"classes": {"a": 1, "b": 1}},
        {"classes": {"a": 0, "b": 2}},
    ]
    own, together = skew([Holding.of(one) for one in holdings], mixing(topologies.build("complete", 4)))  # type: ignore[misc]
    assert own == pytest.approx([0.5, 0.5, 0, 0.5]) and together == pytest.approx([0.125] * 4)
    assert skew([Holding()], mixing(topologies.build("ring", 1))) is None


def test_show_config_says_what_a_run_then_does(config: Path, command: Command) -> None:
    shown = command("show", config, "--ranks", 3)
    assert shown.status == 0, shown.err
    assert "56 bytes per arc" in shown.out  # 16 of framing, 5 numbers of 8
    assert "rank 2     agents 4, 5; neighbors on other ranks: 2" in shown.out
    assert re.search(r"\n +step_size +0\.\d{1,5} +formula\n", shown.out)
    assert re.search(r"\n +estimator +full +default\n", shown.out)
    assert not Path("results").exists()
    assert command("show", config, "--ranks", 7).status == 2
    for ranks in (0, -2):
        refused = command("show", config, "--ranks", ranks)
        assert refused.status == 2 and f"--ranks {ranks}: give an integer, at least 1" in refused.err


@pytest.mark.slow
def test_show_says_what_auto_chose_and_where(config: Path, command: Command) -> None:
    shown = command("show", config, "--set", "algorithm.name=lead", "--set", "algorithm.compressor=auto", "--ranks", 3)
    assert shown.out.count("compressor auto: ") == 4 and shown.out.count("<- chosen") == 1
    assert "measured here, in one process" in shown.out


@pytest.mark.slow
def test_show_averages_over_rounds_that_communicate(config: Path, command: Command) -> None:
    shown = command("show", config, "--set", "algorithm.name=proxskip", "--set", "algorithm.probability=0.25")
    assert "14 bytes per arc (headers included, on average)" in shown.out  # a quarter of 56


def test_show_leaves_out_what_a_method_does_once(config: Path, command: Command) -> None:
    """Agents that keep a part of their own model make 100 steps for it in the first round."""
    method = "--set", "algorithm.name=scafflix", "--set", "algorithm.probability=0.5", "--set"
    whole, half = (command("show", config, *method, f"algorithm.common_part={part}").out for part in (1, 0.5))
    assert re.findall(r"per round +\S+ gradients", whole) == re.findall(r"per round +\S+ gradients", half) != []


@pytest.mark.parametrize("what", NAMESPACES)
def test_list(command: Command, what: str) -> None:
    result = command("list", what)
    assert result.status == 0 and len(result.out.splitlines()) > 2


def test_list_names_every_algorithm(command: Command) -> None:
    found = command("list", "algorithms").out
    assert all(f"  {name} " in found for name in algorithms.NAMES)
    columns = [re.search(r"  (compressed|plain)  ", line) for line in found.splitlines()]
    starts = [column.start() for column in columns if column]
    assert len(starts) == len(algorithms.NAMES) and len(set(starts)) == 1  # also after a long label


def test_data(command: Command) -> None:
    result = command("data")
    assert result.status == 0 and "a9a" in result.out and "DECENTRAL_DATA" in result.out
    head, *lines = result.out.splitlines()[:-1]
    begin = head.index("source")
    assert all(line[begin - 2 : begin] == "  " and line[begin] != " " for line in lines)  # columns do not run together
    assert command("data", "fetch", "a9b").status == 2
    assert command("data", "fetch").status == 2


def test_check(command: Command) -> None:
    result = command("check")
    assert result.status == 0, result.out
    assert "self-test     passed" in result.out
    assert result.out.splitlines()[-1].startswith("result        ready to run")


def test_cite(config: Path, command: Command) -> None:
    assert "@" in command("cite", "lt-admm-cc").out
    command("run", config)
    assert command("cite", experiment.load(config).folder).out.startswith("@")
    assert command("cite", "nobody").status == 2


def test_compare(config: Path, command: Command) -> None:
    command("run", config)
    command("run", config, "--set", "algorithm.name=nids")
    found = json.loads(command("compare", "results", "--to", "grad_norm_sq=1e-2", "--json").out)
    assert {row["method"] for row in found["rows"]} == {"D-PSGD", "NIDS"}
    assert command("compare", "results", "--to", "nonsense").status == 2
    command("run", config, "--set", "out=own", "--set", "target.loss=0.69", "--set", "record.every=1")
    (own,) = json.loads(command("compare", "own", "--json").out)["rows"]
    assert own["reached"] and own["best"] <= 0.69
    assert command("compare", "results", "--to", "gap=1e-1", "--to", "gap=1e-2,grad_norm_sq=1").out.count("D-PSGD") >= 2
    assert command("compare", "results", "--csv").out.startswith("method,")


@pytest.mark.parametrize(
    ("given", "asked"),
    [
        ([], ["png"]),
        (["--format", "pdf"], ["pdf"]),
        (["--format", "svg, pdf", "--format", "png"], ["svg", "pdf", "png"]),
    ],
    ids=["default", "pdf", "all"],
)
def test_report_in_the_formats_asked_for(
    config: Path, command: Command, monkeypatch: pytest.MonkeyPatch, given: list[str], asked: list[str]
) -> None:
    """What is made of them is tested in tests/report."""
    seen: list[object] = []
    monkeypatch.setattr(
        report, "report", lambda *arguments, **options: seen.append(arguments[3]) or Path("report.html")
    )
    command("run", config)
    assert command("report", experiment.load(config).folder, *given).status == 0 and seen == [asked]


def test_report_in_an_unknown_format(config: Path, command: Command) -> None:
    command("run", config)
    result = command("report", experiment.load(config).folder, "--format", "jpg")
    assert (
        result.status == 2 and 'unknown figure format "jpg" (did you mean "png"?); known: pdf, png, svg' in result.err
    )


@pytest.mark.slow
def test_starts_without_heavy_imports() -> None:
    """A run in one process needs neither MPI nor SciPy, networkx, rich and the like to say what is wrong."""
    code = "import sys; from decentral.cli import main; main(['run', 'missing.toml']); print(*sys.modules)"
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    heavy = {"mpi4py", "scipy", "networkx", "matplotlib", "rich", "sklearn", "pandas", "torch", "numba"}
    assert not heavy & set(found)


@pytest.mark.slow
def test_a_run_imports_only_what_it_uses(config: Path) -> None:
    """Eight ranks start as quickly as their imports: no networkx for a ring, no numpy.ma, no compressor that is not used."""
    code = f"import sys; from decentral.cli import main; main(['run', {str(config)!r}]); print(*sys.modules)"
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert "decentral.algorithms.d_psgd" in found
    heavy = {"mpi4py", "scipy", "networkx", "numpy.ma", "rich", "decentral.compressors.quantize"}
    assert not heavy & set(found)


def test_a_component_within_a_component(config: Path, command: Command) -> None:
    """The resolved configuration names the inner one, and can be run."""
    inner = "algorithm.compressor={name='top-k-quantize', k=2, quantize={bits=3}}"
    assert command("run", config, "--set", "algorithm.name=choco-sgd", "--set", inner).status == 0
    shown = command("show", config, "--set", "algorithm.name=choco-sgd", "--set", inner).out
    assert re.search(r"compressor +top-k-quantize\(k=2, quantize=quantize\(bits=3, ", shown)
    (resolved,) = Path("results").glob("*/config.toml")
    assert 'name = "quantize"' in resolved.read_text()
    assert "was run already" in command("run", resolved).out


def test_what_a_start_keeps_from_the_collector_is_collected_again_after_it(config: Path, command: Command) -> None:
    assert command("run", config).status == 0 and gc.isenabled()
    assert command("run", "missing.toml").status == 2 and gc.isenabled()


def test_module_is_the_command() -> None:
    found = subprocess.run([sys.executable, "-m", "decentral", "--version"], capture_output=True, text=True, check=True)
    assert found.stdout.startswith("decentral ")


def test_help_of_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("run", "show", "list", "compare", "report", "data", "check", "cite", "bench"):
        with pytest.raises(SystemExit) as stop:
            main([name, "--help"])
        assert stop.value.code == 0 and name in capsys.readouterr().out


@pytest.mark.parametrize("arguments", [[], ["--help"]])
def test_benches_are_listed(command: Command, arguments: list[str]) -> None:
    from decentral.cli.bench import WHAT

    found = command("bench", *arguments)
    assert found.status == 0 and "--seconds" in found.out
    for name in WHAT:
        assert sum(f"bench {name} " in line for line in found.out.splitlines()) == 1, name


def test_own_data_file(config: Path, command: Command) -> None:
    rng = np.random.default_rng(1)
    X = rng.normal(size=(60, 3))
    np.savez("mine.npz", X=X, y=np.sign(X[:, 0] + 0.1), agent=np.arange(60) % 6)
    result = command("run", config, "--set", "data.name=file", "--set", "data.path=mine.npz")
    assert result.status == 0, result.err
    assert "split as the data says" in result.out


def test_memory_that_does_not_suffice_is_said(config: Path, command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    """The estimate comes first; here it is wrong."""
    monkeypatch.setattr(memory, "available_memory", lambda: 1 << 60)
    result = command("run", config, "--set", "data.features=1099511627776")
    assert result.status == 2 and result.err.startswith("decentral: out of memory: Unable to allocate")
