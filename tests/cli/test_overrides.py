"""What --set does to the file: another component starts from its defaults, an empty value takes a key away."""

from pathlib import Path

import numpy as np
import pytest

from decentral import algorithms, experiment, runner
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from tests.cases import ANYWHERE
from tests.commands import Command

FILE = """
[graph]
topology = "regular"
agents = 6
params = { degree = 3 }
weights = "lazy"
[problem]
l2 = 0.2
[data]
features = 3
split = "iid"
[algorithm]
name = "lt-admm-cc"
local_steps = 2
compressor = { name = "quantize", bits = 4 }
estimator = { name = "saga", batch = 8 }
"""


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "rich.toml"
    path.write_text(FILE)
    return path


def loaded(file: Path, *overrides: str) -> tuple[Experiment, list[str]]:
    said: list[str] = []
    return experiment.load(file, overrides, said.append), said


def test_another_component_starts_from_its_defaults(file: Path) -> None:
    e, (sentence,) = loaded(file, "problem.name=quadratic", "problem.d=4")
    assert e.problem.items() >= {"name": "quadratic", "d": 4, "L": 1.0, "mu": 0.1}.items() and not e.data
    assert sentence == (
        'problem.name = quadratic drops these keys of the file: problem.l2 = 0.2, data = {"features": 3, "split": "iid"}'
    )
    e, said = loaded(file, "graph.topology=torus")
    assert (e.graph.agents, e.graph.params, e.graph.weights) == (6, {}, "lazy") and "graph.params" in said[0]
    assert loaded(file, "graph.topology=ring:16")[0].graph.agents == 16
    assert loaded(file, "graph.topology=file:karate.edges")[0].graph.agents == 0
    e, said = loaded(file, "data.name=iris")
    assert e.data == {"name": "iris", "split": "iid"} and "data.features = 3" in said[0]


def test_a_number_after_the_name_of_a_compressor(file: Path) -> None:
    short = loaded(file, "algorithm.compressor=quantize:4")[0]
    assert short == loaded(file, "algorithm.compressor.name=quantize", "algorithm.compressor.bits=4")[0]
    e = loaded(file, "algorithm.compressor=quantize:4", "algorithm.compressor.norm='2'")[0]
    assert e.algorithm["compressor"]["bits"] == 4 and e.algorithm["compressor"]["norm"] == "2"
    with pytest.raises(ConfigError, match='unknown compressor "quantise".*did you mean "quantize"'):
        loaded(file, "algorithm.compressor=quantise:4")


def test_another_method_keeps_compressor_and_estimator_where_it_takes_them(file: Path) -> None:
    e, (sentence,) = loaded(file, "algorithm.name=lead")
    assert e.algorithm["compressor"]["bits"] == 4 and e.algorithm["estimator"]["batch"] == 8
    assert sentence == "algorithm.name = lead drops these keys of the file: algorithm.local_steps = 2"
    e, (sentence,) = loaded(file, "algorithm.name=d-psgd")
    assert "compressor" not in e.algorithm and "algorithm.compressor" in sentence


def test_what_the_command_line_says_stays(file: Path) -> None:
    same = loaded(file, "algorithm.name=lt-admm-cc", "problem.name=logistic", "graph.topology=regular")
    assert same == (loaded(file)[0], [])
    e, said = loaded(
        file, "problem.l2=0.3", "problem.name=least-squares", "algorithm.local_steps=7", "algorithm.name=lt-admm"
    )
    assert e.problem["l2"] == 0.3 and e.algorithm["local_steps"] == 7 and len(said) == 1  # of the compressor


def test_an_empty_value_takes_a_key_away(file: Path) -> None:
    e, said = loaded(file, "problem.l2=", "graph.params=", "graph.topology=ring", "algorithm.compressor=")
    assert (
        e.problem["l2"] == 0.1
        and e.graph.params == {}
        and e.algorithm["compressor"] == {"name": "identity"}
        and not said
    )


def test_the_command_says_it_once(file: Path, command: Command) -> None:
    result = command(
        "run", file, "--set", "problem.name=quadratic", "--set", "rounds=1e1", "--set", "algorithm.estimator="
    )
    assert result.status == 0 and result.err.count("drops") == 1 and "of the file: problem.l2 = 0.2" in result.err


@pytest.mark.parametrize("method", [name for name in ANYWHERE if name != "sparseloco"])  # it compresses its own steps
@pytest.mark.usefixtures("short_search")
def test_one_agent_is_plain_training(method: str, tmp_path: Path) -> None:
    """It has no neighbors, and every method finds the optimum of its loss; the proof is for all "auto" steps."""
    # steps of AdamW do not shrink with the gradient
    level = 1e-6 if hasattr(algorithms.load(method), "beta2") else 1e-12
    chosen = experiment.parse({
        "out": str(tmp_path), "rounds": 3000, "graph": {"topology": "ring", "agents": 1}, "target": {"grad_norm_sq": level},
        "problem": {"name": "quadratic", "d": 3}, "algorithm": {"name": method},
    })  # fmt: skip
    found = runner.run(chosen)
    assert found.status == "target" and found.x is not None and np.isfinite(found.x).all()
    assert found.row["wire_bytes"] == 0


def test_parameters_of_a_graph_may_have_any_name(file: Path) -> None:
    from decentral.experiment.assembly import build_graph

    graphs = [build_graph(loaded(file, f"graph.{seed}=5")[0]) for seed in ("params.seed", "seed")]
    assert graphs[0].edges.tolist() == graphs[1].edges.tolist()
