"""A compressor, a problem and an estimator from a user's file: their contracts, and runs in one process and on ranks."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral import experiment, runner
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.testing import check_compressor, check_problem

FILE = Path(__file__).with_name("own_parts.py")


def configured(tmp_path: Path, file: Path = FILE, **more: Any) -> experiment.Experiment:
    return experiment.parse({
        "rounds": 200, "out": str(tmp_path), "graph": {"topology": "ring", "agents": 6}, "target": {"gap": 1e-6},
        "problem": {"name": f"{file}:Huber", "width": 0.5, "l2": 0.05},
        "algorithm": {"name": "lead", "compressor": {"name": f"{file}:Short", "size": 3}}, **more,
    })  # fmt: skip


@pytest.mark.core
def test_they_keep_their_contracts() -> None:
    for size in (2, 3, 4):
        check_compressor(f"{FILE}:Short", size=size)
    check_problem(f"{FILE}:Huber", width=0.5)


def test_a_run(tmp_path: Path) -> None:
    chosen = configured(tmp_path)
    assert experiment.parse(chosen.table()) == chosen
    done = runner.run(chosen)
    assert (
        done.status == "target"
        and done.record["problem"]["description"]
        == "Huber regression, l2 = 0.05, width = 0.5, no intercept, agents weighted equally"
    )
    assert runner.run(chosen, resume=True).again


def clipped(file: Path, **more: Any) -> dict[str, Any]:
    return {
        "algorithm": {"name": "d-psgd", "step_size": 0.01, "estimator": {"name": f"{file}:Clipped", **more}},
        "target": {},
        "rounds": 5,
    }


def test_an_estimator(tmp_path: Path) -> None:
    found = [runner.run(configured(tmp_path, **clipped(FILE, batch=3, longest=longest))) for longest in (1e-3, 1e3)]
    assert np.abs(found[0].x).max() <= 5e-5 < np.abs(found[1].x).max()
    assert found[0].trace["gradients"][-1] == 15


def test_files_count_by_their_content(tmp_path: Path) -> None:
    copy = Path(shutil.copy(FILE, tmp_path / "other.py"))
    before = [configured(tmp_path, FILE, **more(FILE)).digest for more in (lambda _: {}, clipped)]
    assert [configured(tmp_path, copy, **more(copy)).digest for more in (lambda _: {}, clipped)] == before
    copy.write_text(copy.read_text() + "\n")
    for more, digest in zip((lambda _: {}, clipped), before, strict=True):
        assert configured(tmp_path, copy, **more(copy)).digest != digest


STATE = """
from __future__ import annotations
from dataclasses import dataclass
from typing import TYPE_CHECKING
from decentral.algorithms.d_psgd import DPSGD
if TYPE_CHECKING:
    from decentral.state import Agents
@dataclass
class State:
    x: {kind}
    memory: Memory | None
@dataclass(frozen=True)
class Own(DPSGD):
    def init(self, x, hood, oracle):
        return State(x, oracle.init(x))
"""


def test_a_state_that_cannot_be_saved_is_refused_before_the_run(tmp_path: Path) -> None:
    """An annotation that is imported only under TYPE_CHECKING is accepted."""
    (own := tmp_path / "own.py").write_text(STATE.format(kind="Agents"))
    method = {"name": f"{own}:Own", "step_size": 0.1}
    assert runner.run(configured(tmp_path, algorithm=method, rounds=3, target={})).status == "finished"
    (other := tmp_path / "other.py").write_text(STATE.format(kind="object"))
    with pytest.raises(
        ConfigError, match=r"other.State.x: give Agents, Known, Arcs or Samples from decentral.state as its type"
    ):
        runner.run(configured(tmp_path, algorithm=method | {"name": f"{other}:Own"}, rounds=3, target={}))


@pytest.mark.core
@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"problem": {"name": f"{FILE}:Hubber"}}, 'unknown class in .* "Hubber".*did you mean "Huber"'),
        ({"problem": {"name": f"{FILE}:Huber", "widht": 1}}, 'unknown key in .problem. "widht".*did you mean "width"'),
        ({"problem": {"name": f"{FILE}:Huber", "width": "wide"}}, 'problem.width = "wide": give a number'),
        ({"problem": {"name": f"{FILE}:Short"}}, "does not derive from decentral.problems.Problem"),
        ({"problem": {"name": "nowhere.py:Huber"}}, 'problem.name = "nowhere.py:Huber": there is no file nowhere.py'),
        (
            {"algorithm": {"name": "lead", "compressor": f"{FILE}:LinearModel"}},
            "does not derive from decentral.compressors.Compressor",
        ),
        ({"algorithm": {"name": "lead", "compressor": f"{FILE}:Array"}}, "Array is not a dataclass"),
        ({"algorithm": {"name": "lead", "compressor": {"name": f"{FILE}:Short", "sise": 1}}}, 'did you mean "size"'),
        (
            {"algorithm": {"name": "lead", "estimator": f"{FILE}:Short"}},
            "Short has no init and no begin and no estimate and no cost",
        ),
        ({"algorithm": {"name": "lead", "estimator": f"{FILE}:LinearModel"}}, "LinearModel has no init and no begin"),
        ({"algorithm": f"{FILE}:Short"}, "Short does not derive from decentral.algorithms.Algorithm"),
    ],
)
def test_mistakes_raise_a_config_error(tmp_path: Path, table: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        configured(tmp_path, **table)


@pytest.mark.mpi
def test_on_ranks(tmp_path: Path) -> None:
    """The same bits as in one process."""
    ranks = Ranks.start()
    found = runner.run(configured(tmp_path / "ranks"), ranks=ranks)
    if ranks.rank == 0:
        alone = runner.run(configured(tmp_path / "alone"), ranks=Ranks())
        assert found.status == alone.status == "target" and found.record["ranks"] == ranks.size > 1
        np.testing.assert_array_equal(found.x, alone.x)
