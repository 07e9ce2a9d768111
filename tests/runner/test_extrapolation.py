"""The key `extrapolate`: what it computes, what it saves and costs, and where it is refused."""

from dataclasses import dataclass, replace

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.algorithms import extrapolation
from decentral.algorithms.lead import LEAD
from decentral.errors import ConfigError
from decentral.experiment import memory
from decentral.neighborhood.ranks import Ranks
from decentral.report import read_runs
from decentral.state import Agents, nbytes, rows, with_field
from tests.cases import hood_of
from tests.runner.histories import Mishap, Observer

SAGA = {"name": "saga", "batch": 20}
ADMM = {"name": "lt-admm-cc", "estimator": "saga", "compressor": "quantize:8"}
FORMS = [{"form": form} for form in "ABCDE"] + [{"name": "lead", "local_steps": "auto"}, {"name": "cedas"}]
FIXED = {"rounds": 40, "target": {}}


def configured(out, algorithm=None, **keys):
    job = {
        "graph": "ring:6",
        "data": {"name": "breast-cancer", "split": "sorted"},
        "problem": {"name": "logistic", "l2": 1e-3},
        "target": {"grad_norm_sq_worst": 1e-14},
        "rounds": "auto",
        "extrapolate": True,
    }
    return decentral.configure(algorithm=ADMM | (algorithm or {}), out=str(out), **job | keys)


def prepared(out, algorithm=None, **keys):
    return decentral.setup(configured(out, algorithm, **keys), formulas=True, optimum=False)


def run(out, algorithm=None, **keys):
    return decentral.run(configured(out, algorithm, **keys), try_remedies=False)


@pytest.mark.parametrize("method", FORMS, ids=str)
def test_it_reaches_the_target_in_far_fewer_rounds(method, tmp_path):
    plain, extrapolated = (run(tmp_path, method, extrapolate=value) for value in (False, True))
    assert plain.status == extrapolated.status == "target"
    assert extrapolated.rounds < 0.7 * plain.rounds


@pytest.mark.core
def test_the_weights_minimize_the_combined_change():
    changes = np.random.default_rng(0).normal(size=(10, 30)) * np.geomspace(1, 1e-3, 10)[:, None]
    changes[:4] = 0  # These blocks have not happened.
    products = changes @ changes.T
    known = products[4:, 4:]
    expected = np.linalg.solve(known + 1e-4 * np.diag(known.diagonal()), np.ones(6))
    assert extrapolation.weights_of(products) == pytest.approx([0, 0, 0, 0, *expected / expected.sum()], rel=1e-9)
    assert extrapolation.weights_of(np.zeros((10, 10))).tolist() == [0] * 9 + [1]


@pytest.mark.core
def test_its_sums_count_as_bytes_and_its_states_as_memory(tmp_path):
    method = {"estimator": SAGA}
    plain, extrapolated = (prepared(tmp_path, method, extrapolate=value, **FIXED) for value in (False, True))
    (*_, (_, small)), (*_, (_, large)) = decentral.rounds(plain), decentral.rounds(extrapolated)
    assert extrapolated.extrapolate_every == 4  # 95 samples, and 100 in a round
    assert extrapolated.hood.wire_bytes - plain.hood.wire_bytes == 9 * 6 * 2 * (16 + 80)
    assert extrapolated.hood.vectors == plain.hood.vectors
    assert nbytes(large) > 11 * nbytes(small)
    known = (569, 30, 2, True)
    before, after = (memory.takes(configured(tmp_path, extrapolate=on), 6, 12, known=known) for on in (False, True))
    assert after["state"] - before["state"] == pytest.approx(nbytes(large) - nbytes(small), rel=0.1)


@pytest.mark.core
def test_it_is_off_by_default_and_marks_a_variant(tmp_path):
    assert "extrapolate" not in configured(tmp_path, extrapolate=False).table()
    run(tmp_path, published=True, max_rounds=12)
    (stored,) = read_runs(tmp_path)
    assert "variant: extrapolated every 3 rounds" in stored.title
    assert "extrapolation" in stored.freedoms


@pytest.mark.parametrize("open_key", [{}, {"estimator": {"name": "saga", "batch": 1}}], ids=["batch", "local steps"])
def test_an_open_key_makes_the_rounds_long_enough(open_key, tmp_path):
    keys = {"data": {"name": "synthetic", "samples": 2000}, "l2": 0.1, "problem": "logistic"}
    assert prepared(tmp_path, open_key, **keys, extrapolate="auto").extrapolate_every == 0
    assert prepared(tmp_path, open_key, **keys).extrapolate_every == 5


REFUSED = [
    ({"name": "cold"}, {}, "does not declare"),
    ({"compressor": "quantize:3"}, {}, "nearly exact"),
    ({"compressor": "top-k:29"}, {}, "nearly exact"),
    ({"compressor": "auto"}, {}, "nearly exact"),
    ({"estimator": {"name": "sgd", "batch": 90}}, {}, '"sgd"'),
    ({"estimator": {"name": "saga", "batch": 7}}, {}, "at least 8"),
    ({"name": "cedas", "decay": 0.1}, {}, "constant step size"),
    ({}, {"schedule": {"b": 10.0}}, "constant step size"),
    ({}, {"network": {"loss": 0.1}}, "every message"),
    ({}, {"network": {"sleep": 0.1}}, "every message"),
    ({}, {"graph": "ring:6,active=0.5"}, "static graph"),
    ({}, {"l1": 0.01}, "smooth convex"),
]


@pytest.mark.parametrize(("method", "keys", "reason"), REFUSED)
def test_true_is_refused_where_auto_does_nothing(method, keys, reason, tmp_path):
    method = {"estimator": SAGA} | method
    with pytest.raises(ConfigError, match=f"extrapolate = true does not apply.*{reason}"):
        prepared(tmp_path, method, **FIXED | keys)
    if method.get("compressor") != "auto":  # Its trials take long.
        assert prepared(tmp_path, method, extrapolate="auto", **FIXED | keys).extrapolate_every == 0


@pytest.mark.core
def test_the_limits_admit_four_bits_and_ten_rounds(tmp_path, monkeypatch):
    method = {"compressor": "quantize:4", "estimator": {"name": "saga", "batch": 8}}
    automatic = configured(tmp_path, method, extrapolate="auto", **FIXED)
    assert decentral.setup(automatic, formulas=True).extrapolate_every == 10
    assert decentral.setup(automatic, formulas=True, again=1).extrapolate_every == 0
    monkeypatch.setattr("decentral.preparation.extrapolation.LARGEST_AUTO_HISTORY", 10_000)
    assert decentral.setup(automatic, formulas=True).extrapolate_every == 0


@dataclass(frozen=True)
class Copying(LEAD):
    def round(self, s, k, hood, oracle):
        s = super().round(s, k, hood, oracle)
        return self.state(s.x.copy(), s.dual.copy(), s.h, s.memory)


class Declaring(Copying):
    affine_state = True


def test_a_method_with_its_own_round_must_declare_its_state(tmp_path):
    setup = prepared(tmp_path, {"name": "lead", "estimator": "full"}, **FIXED)
    with pytest.raises(ConfigError, match="affine_state"):
        next(decentral.rounds(replace(setup, method=Copying(**vars(setup.method)))))
    *_, (_, own) = decentral.rounds(replace(setup, method=Declaring(**vars(setup.method))))
    *_, (_, built_in) = decentral.rounds(setup)
    assert own.x.tobytes() == built_in.x.tobytes()


@pytest.mark.parametrize("stop", [3, 8, 22])
def test_a_resumed_run_has_the_same_bits(stop, no_search, tmp_path):
    method = {"form": "A", "estimator": SAGA}
    whole = run(tmp_path / "whole", method, **FIXED)
    run(tmp_path, method, **FIXED | {"rounds": stop})
    observer = Observer(Mishap())
    resumed = decentral.run(configured(tmp_path, method, **FIXED), resume=True, watch=observer)
    assert observer.first == stop
    assert final_bits(resumed) == final_bits(whole)
    assert resumed.row["wire_bytes"] == whole.row["wire_bytes"]


def final_bits(outcome):
    with np.load(outcome.folder / "final.npz") as final:
        return final["x"].tobytes()


def test_the_survivors_of_a_fault_begin_a_new_history(no_search, tmp_path):
    faults = [{"round": 17, "agents": [2]}]
    plain, extrapolated = (run(tmp_path, faults=faults, extrapolate=value) for value in (False, True))
    assert plain.status == extrapolated.status == "target"
    assert extrapolated.rounds < 0.7 * plain.rounds


@pytest.mark.mpi
@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("method", [{"form": "A"}, {"form": "E"}, {"name": "lead", "local_steps": 5}], ids=str)
def test_the_bits_are_the_same_on_any_number_of_ranks(method, dtype, tmp_path):
    experiment = configured(tmp_path, method | {"estimator": SAGA}, dtype=dtype, placement="cyclic", **FIXED)
    alone, shared = (decentral.setup(experiment, ranks=ranks, formulas=True) for ranks in (Ranks(), None))
    *_, (_, whole) = decentral.rounds(alone)
    *_, (_, own) = decentral.rounds(shared, complete=False)
    expected = {name: array for name, _, array in rows(whole)}
    for name, kind, array in rows(own):
        if kind in ("agents", "known", "arcs"):
            assert array.tobytes() == expected[name][getattr(shared.hood, kind)].tobytes(), name
    assert shared.hood.sum(np.array([float(shared.hood.wire_bytes)]))[0] == alone.hood.wire_bytes
    shared.close()


def far_start(seed, x0):
    random = np.random.default_rng(seed)
    X = 5 * random.normal(size=(60, 3))
    y = (X @ random.normal(size=3) > random.logistic(size=60)).astype(int)
    return {
        "data": {"X": X, "y": y, "split": "sorted"}, "problem": {"name": "logistic", "l2": 0.01, "precondition": False},
        "graph": "complete:6", "x0": x0, "target": {"grad_norm_sq_worst": 1e-8}, "rounds": 2000,
    }  # fmt: skip


def test_from_a_far_start_it_still_saves_rounds(tmp_path):
    method = {"name": "cedas", "estimator": "full"}
    shares = []
    for seed in range(5):
        plain, extrapolated = (run(tmp_path, method, **far_start(seed, 30.0), extrapolate=on) for on in (False, True))
        assert plain.status == extrapolated.status == "target"
        shares.append(extrapolated.rounds / plain.rounds)
    assert np.median(shares) < 0.6  # Without the safeguards it is 1.3.


@dataclass
class Point:
    x: Agents


def after_blocks(*changes):
    """Return x at the end of the last block and after its extrapolation, if the blocks change x by these numbers."""
    hood, state = hood_of(nx.path_graph(2)), Point(np.zeros((2, 1)))
    state = with_field(state, "extrapolation", extrapolation.empty_history(state))
    for done, change in enumerate(changes, start=2):
        state.x += change
        reached = state.x[0, 0]
        extrapolation.after_round(state, done, 1, hood)
    return reached, state.x[0, 0]


@pytest.mark.core
def test_it_does_not_go_back_when_the_changes_grow():
    reached, combined = after_blocks(1.0, 1.1)
    assert combined == reached
    reached, combined = after_blocks(1.0, -0.5)  # An oscillation is still cancelled.
    assert combined == pytest.approx(2 / 3, rel=1e-3)


@pytest.mark.core
def test_a_long_jump_is_withdrawn_if_the_next_block_runs_back():
    before, jumped = after_blocks(1.0, 0.9)
    assert jumped > 9
    assert after_blocks(1.0, 0.9, -0.5)[1] == before
    assert after_blocks(1.0, 0.9, -0.4)[1] > 5
    before, _ = after_blocks(1.0, 0.5)  # a jump of one block
    assert after_blocks(1.0, 0.5, -0.3)[1] > before + 0.05


def test_a_checkpoint_of_0_17_without_positions_resumes(no_search, tmp_path, monkeypatch):
    method = {"estimator": SAGA}
    with monkeypatch.context() as patch:
        patch.setattr(extrapolation, "_consecutive", lambda agents: None)
        patch.setattr(extrapolation, "_extrapolate", lambda state, history, hood: None)
        run(tmp_path, method, **FIXED | {"rounds": 14})
    observer = Observer(Mishap())
    resumed = decentral.run(configured(tmp_path, method, **FIXED | {"rounds": 200}), resume=True, watch=observer)
    plain = run(tmp_path, method, **FIXED | {"rounds": 200}, extrapolate=False)
    assert observer.first == 14 and resumed.row["grad_norm_sq"] < 0.01 * plain.row["grad_norm_sq"]
