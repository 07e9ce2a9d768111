"""The key `x0`, the metric `distance_sq`, users' metrics, and the worst of many agents."""

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError, RunWarning
from decentral.neighborhood.ranks import Ranks
from tests.experiment import own_functions
from tests.experiment.regression import AGENT, FUNCTIONS, X, Y, configured, iterates, run

ROWS = np.arange(48.0).reshape(6, 8) / 7


def start(out, x0, algorithm="nids", **keys):
    return iterates(out, algorithm, x0=x0, rounds=0, **keys)[0]


def test_random_starts(tmp_path):
    each = start(tmp_path, "random")
    assert len(np.unique(each)) == 48 and 0.7 < each.std() < 1.3
    assert not np.isin(start(tmp_path, "random", seed=1), each).any()
    assert (start(tmp_path, {"name": "random", "common": True, "scale": 2}) == 2 * each[0]).all()
    np.testing.assert_allclose(start(tmp_path, "random", "fedavg"), [each.mean(axis=0)] * 6)
    assert np.array_equal(start(tmp_path, "random", faults=[{"round": 0, "agents": [1]}]), np.delete(each, 1, axis=0))


@pytest.mark.parametrize("number", [2, -0.5, np.float32(1.5)])
def test_a_constant_start(tmp_path, number):
    assert np.array_equal(start(tmp_path, number), np.full((6, 8), number))


def start_of_two(folder, text):
    (folder / "x.csv").write_text(text)
    keys = {"graph": "path:2", "data": (X[:, :4], Y), "step_size": 0.1}
    return run(folder, "nids", x0=folder / "x.csv", rounds=0, **keys).x.tolist()


@pytest.mark.parametrize("text", ["0,1,2,3\n7,7,7,7", "1,5;2,5", "1,5\t2,5", '"1,5","2,5"'])
def test_a_header_and_decimal_commas_are_no_values(tmp_path, text):
    with pytest.raises(ConfigError, match="x0 = .*(number the columns|decimal commas)"):
        start_of_two(tmp_path, text)
    assert start_of_two(tmp_path, "0.0,1, 2 ,3\n7;7;7;7") == [[0, 1, 2, 3], [7] * 4]


@pytest.mark.core
@pytest.mark.parametrize("text", ["0\n7\n7\n7", "0,7,7,7\n1,7,7,7"])
def test_numbering_that_completes_the_shape_is_a_warning(tmp_path, text):
    with pytest.warns(RunWarning, match="x0 = .* may number the"):
        start_of_two(tmp_path, text)


def test_a_run_that_began_with_a_doubtful_file_resumes(tmp_path, monkeypatch):
    (tmp_path / "x.csv").write_text("0,1,2,3\n7,7,7,7")
    keys = {"graph": "path:2", "data": (X[:, :4], Y), "step_size": 0.1, "x0": tmp_path / "x.csv"}
    with monkeypatch.context() as unchecked:
        unchecked.setattr("decentral.experiment.starts.check_text", lambda x0: {})
        run(tmp_path, "nids", rounds=2, **keys)
        whole = run(tmp_path / "whole", "nids", rounds=4, **keys)
    resumed = decentral.run(configured(tmp_path, "nids", rounds=4, **keys), resume=True)
    assert np.array_equal(resumed.x, whole.x)


def test_a_network_draws_its_own_initialization(tmp_path):
    pytest.importorskip("torch")
    keys = {"problem": {"name": "torch", "model": "mlp"}, "data": "digits", "step_size": 0.1}
    each = start(tmp_path, "random", **keys)
    assert len(np.unique(each, axis=0)) == 6
    assert each.std(axis=1) == pytest.approx([start(tmp_path, "model", **keys).std()] * 6, rel=0.05)


@pytest.mark.parametrize("rows", [ROWS, ROWS[1]], ids=["each", "common"])
def test_arrays_and_files(tmp_path, rows):
    np.save(tmp_path / "x.npy", rows)
    np.savetxt(tmp_path / "x.csv", rows, delimiter=",")
    for x0 in rows, rows.tolist(), tmp_path / "x.npy", tmp_path / "x.csv":
        assert (start(tmp_path, x0) == rows).all()
    before = configured(tmp_path, x0=tmp_path / "x.npy").digest
    np.save(tmp_path / "x.npy", rows + 1)
    assert configured(tmp_path, x0=tmp_path / "x.npy").digest != before


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"x0": "randm"}, 'did you mean "random"'),
        ({"x0": ROWS.T}, r"shape \(8, 6\): give 8 finite numbers"),
        ({"x0": np.inf}, "give a finite number"),
        ({"x0": [np.nan] * 8}, "contains NaN"),
        ({"x0": ["1"] * 8}, "not an array of numbers"),
        ({"x0": "missing.npy"}, "there is no file"),
        ({"metrics": [f"{FUNCTIONS}:loss"]}, "no other column"),
        ({"metrics": [f"{FUNCTIONS}:forgetful"]}, "returned None: return one number"),
        ({"metrics": ["distance_sq"], "problem": "nonconvex-logistic", "data": "synthetic"}, "not unique"),
    ],
)
def test_wrong_values_are_refused(tmp_path, keys, message):
    with pytest.raises(ConfigError, match=message):
        run(tmp_path, **keys)


def test_distance_and_a_users_metric_begin_at_x0_and_end_the_run(tmp_path):
    keys = {"x0": ROWS, "published": True, "metrics": ["distance_sq", own_functions.last_agent]}
    outcome = run(tmp_path, "lead", target={"last_agent": 6}, **keys)
    solution = np.linalg.lstsq(X, Y, rcond=None)[0]
    assert outcome.status == "target"
    for row, x in (0, ROWS), (-1, outcome.x):
        assert outcome.trace["distance_sq"][row] == pytest.approx(np.square(x - solution).sum() / 6)
        assert outcome.trace["last_agent"][row] == pytest.approx(x[-1] @ x[-1])


@pytest.mark.parametrize(("column", "warns"), [(X[:, 0], True), (AGENT == 0, False)], ids=["repeated", "of one agent"])
@pytest.mark.parametrize("l1", [0, 0.001])
def test_a_minimizer_that_is_not_unique_is_reported(tmp_path, column, warns, l1):
    data = np.column_stack([X, column]), Y, AGENT
    setup = decentral.setup(configured(tmp_path, data=data, l1=l1, metrics=["distance_sq"]), formulas=True)
    assert any("may not be unique" in text for text in setup.warnings) == warns


@pytest.mark.mpi
@pytest.mark.parametrize("name", ["grad_norm_sq_worst", "gap_worst"])
def test_the_worst_of_many_agents_is_rarely_evaluated(tmp_path, monkeypatch, name):
    monkeypatch.setattr("decentral.preparation.trace.FEW_AGENTS", 2)
    ranks = Ranks.start()
    out = ranks.all_gather(str(tmp_path))[0]
    keys = {"graph": "grid:30", "data": (X, Y), "step_size": 0.05, "target": {name: 1e-7}}
    outcomes = run(out, **keys), run(out, metrics=[name], **keys)
    if ranks.rank == 0:
        thinned, complete = (outcome.trace[name] for outcome in outcomes)
        known = ~np.isnan(thinned)
        assert outcomes[0].status == "target" and len(thinned) == len(complete)
        assert known[::15].all() and known[-1] and known.mean() < 0.1
        np.testing.assert_allclose(thinned[known], complete[known], rtol=1e-6)
