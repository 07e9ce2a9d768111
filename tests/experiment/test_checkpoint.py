"""A state saved on one layout continues on another with the same bits, for every registered method."""

import os
from contextlib import suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.errors import ConfigError
from decentral.estimators import SAGA, Oracle
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess, Neighborhood
from decentral.problems import Logistic, Problem
from decentral.random import Key, Purpose
from decentral.state import Agents, rows
from decentral.storage import npz
from decentral.storage.checkpoint import Checkpoint, save_part
from decentral.testing import Case, on_blocks
from tests.support.checkpoints import latest

pytestmark = pytest.mark.core

CASE = Case()
SIZES = np.array([5, 9, 4, 7, 6, 5])
HALF = 6


def problem(own: np.ndarray) -> Problem:
    """Logistic regression with unequal sample counts, so that sample rows are tested too."""
    X, y = [], []
    for i in own:
        draw = Key(11, Purpose.TEST, 0, np.array([i])).uniform(SIZES[i] * 5).reshape(SIZES[i], 5) - 0.5
        X.append(draw[:, :4])
        y.append(np.sign(draw[:, 4]))
    made = Logistic(np.concatenate(X), np.concatenate(y), np.concatenate(([0], np.cumsum(SIZES[own]))), l2=0.1)
    made.public = Key(11, Purpose.TEST, 1, np.arange(8)).uniform(4) - 0.5, np.arange(8) % 2
    return made


def method(name: str, case: Case) -> Any:
    kind = algorithms.load(name)
    table: dict[str, Any] = {"name": name}
    if "compressor" in {f.name for f in fields(kind)}:
        table["compressor"] = {"name": "quantize", "bits": 6}
    return algorithms.build(table).tuned(case.facts())


def setup(chosen: Any, hood: Neighborhood) -> Setup:
    return Setup(chosen, hood, Oracle(problem(hood.agents), SAGA(batch=2), hood.agents, CASE.seed))


@pytest.mark.slow
def test_no_changed_byte_goes_unnoticed(tmp_path: Path) -> None:
    """Every fifth is tried."""
    path, x = tmp_path / "state.npz", np.arange(12.0).reshape(4, 3)
    Checkpoint(HALF, 1.5, 10, 80.0, 12, {"a": 0.1}, {"x": "agents"}, {"x": x}, np.arange(4), np.arange(4)).save(path)
    content = path.read_bytes()
    for place in range(0, len(content), 5):
        path.write_bytes(content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :])
        with suppress(ConfigError):  # a time stamp, say, is nothing that is read
            found = Checkpoint.load(path)
            np.testing.assert_array_equal(found.arrays["x"][:], x)
            assert (found.round, found.parameters, found.evaluations.tolist()) == (HALF, {"a": 0.1}, [0, 1, 2, 3])


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs Linux")
def test_a_checkpoint_of_many_ranks_keeps_one_file_open(tmp_path: Path) -> None:
    """A process may open 1024, where nobody has asked for more."""

    (tmp_path / "checkpoint").mkdir()
    x, ranks = np.arange(12.0).reshape(6, 2), np.arange(6)
    parts = [save_part(tmp_path, HALF, {"x": x[r : r + 1]})[0] for r in ranks[1:]]
    saved = Checkpoint(
        HALF,
        1.5,
        10,
        80.0,
        12,
        {},
        {"x": "agents"},
        {"x": x[:1]},
        ranks,
        ranks,
        degrees=ranks,
        ranks=ranks,
        parts=parts,
    )
    saved.save(tmp_path / "checkpoint" / "all.npz")
    found = Checkpoint.load(tmp_path / "checkpoint" / "all.npz")
    assert (
        sum(Path(os.path.realpath(link)).is_relative_to(tmp_path.resolve()) for link in Path("/proc/self/fd").iterdir())
        == 1
    )
    np.testing.assert_array_equal(found.arrays["x"][np.array([0, 2, 5])], x[[0, 2, 5]])


@pytest.mark.slow
@pytest.mark.parametrize("name", algorithms.NAMES)
def test_other_layout_continues(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(npz, "PIECE", 3)  # Rows are then read in pieces, into the arrays of `init`.
    case = Case(algorithms.load(name))
    chosen = method(name, case)
    hood = InProcess(case.graph, case.weights, CASE.seed)
    *_, (_, state) = rounds(setup(chosen, hood), 2 * HALF)
    straight = state.x
    assert np.isfinite(straight).all() and np.abs(straight).max() > 0

    def first_half(hood: Neighborhood) -> tuple[dict[str, str], dict[str, Any], Any]:
        made = setup(chosen, hood)
        *_, (_, state) = rounds(made, HALF)
        kinds = {name: kind for name, kind, _ in rows(state)}
        sizes = SIZES[hood.agents]
        return (
            kinds,
            {n: hood.collect(kind, a, sizes) for n, kind, a in rows(state)},
            hood.collect("agents", made.oracle.evaluations),
        )

    kinds, arrays, evaluations = on_blocks(first_half, case.graph, [1, 0, 2, 0, 1, 2], seed=CASE.seed)[0]
    Checkpoint(HALF, 1.5, 10, 80.0, 12, {"a": 0.1}, kinds, arrays, evaluations, SIZES).save(tmp_path / "state.npz")
    saved = Checkpoint.load(tmp_path / "state.npz")
    assert (saved.round, saved.seconds, saved.wire_bytes, saved.parameters) == (HALF, 1.5, 10, {"a": 0.1})
    np.testing.assert_array_equal(saved.evaluations, evaluations)

    def second_half(hood: Neighborhood) -> tuple[Any, Any]:
        made = setup(chosen, hood)
        first, *_, (last, state) = rounds(made, 2 * HALF, saved)
        assert (first[0], last) == (HALF, 2 * HALF) and (made.oracle.evaluations > evaluations[hood.agents]).all()
        return hood.agents, state.x

    for own, x in on_blocks(second_half, case.graph, [0, 3, 1, 1, 2, 0], seed=CASE.seed):
        np.testing.assert_array_equal(x, straight[own])


@dataclass
class Twins:
    x: Agents
    previous: Agents


@pytest.mark.parametrize("order", "CF")
def test_a_state_is_restored_in_place_unless_its_arrays_overlap(order, tmp_path, monkeypatch):
    monkeypatch.setattr(npz, "PIECE", 16)
    x = np.arange(24.0).reshape(6, 4).copy(order)
    arrays = {"x": x, "previous": -x}
    Checkpoint(1, 0.0, 0, 0.0, 0, {}, dict.fromkeys(arrays, "agents"), arrays, SIZES, SIZES).save(tmp_path / "a.npz")
    initial = np.ones((6, 4))
    twins = algorithms.build({"name": "d-psgd", "step_size": 0.1})
    monkeypatch.setattr(type(twins), "init", lambda *_: Twins(initial, initial[:]))
    _, state = next(rounds(setup(twins, CASE.alone()), 1, Checkpoint.load(tmp_path / "a.npz")))
    assert state.x is initial
    np.testing.assert_array_equal([state.x, state.previous], [x, -x])


def test_the_state_of_an_older_version_is_refused() -> None:
    """Its rows have other names, and would be left out without a word."""
    case = Case()
    method = algorithms.build({"name": "lt-admm-cc"}).tuned(case.facts())
    x = case.x0
    old = Checkpoint(5, 0.0, 0, 0.0, 0, {}, {"x": "agents", "z": "arcs"}, {"x": x, "z": np.zeros((16, x.shape[1]))})
    with pytest.raises(ConfigError, match="of an older version"):
        next(rounds(case.setup(method, case.alone()), 10, old))


def test_a_run_with_faults_is_extended_from_its_end(tmp_path):
    keys = {"graph": "ring:4", "problem": "quadratic", "algorithm": "nids", "step_size": 0.1, "out": str(tmp_path)}
    keys["faults"] = [{"round": 30, "agents": [1]}]
    decentral.run(decentral.configure(rounds=40, **keys))
    assert latest(decentral.configure(rounds=50, **keys)).round == 70
