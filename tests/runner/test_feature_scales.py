"""A run on badly scaled features says so before its first round, and any other run is quiet."""

import re
import warnings
from pathlib import Path

import numpy as np
import pytest
from scipy.sparse import csr_array

import decentral
from decentral.errors import RunWarning
from decentral.preparation import prepare
from tests.commands import command  # noqa: F401
from tests.support.mpirun import mpirun
from tests.support.mpirun import pytestmark as needs_mpirun

RNG = np.random.default_rng(0)
X = RNG.normal(size=(2000, 4))
Y = (X @ [1, -1, 1, 1] + RNG.normal(size=2000) > 0).astype(int)
RARE = (np.arange(2000)[:, None] < [1, 3, 30]).astype(float)
THIN = X * (RNG.random(X.shape) < 0.2)
KEYS = {"algorithm": "nids", "step_size": 1e-9, "graph": "star:3", "rounds": 1, "l2": 1e-3, "precondition": False}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def said(features, keys=None, **data):
    messages = []
    experiment = decentral.configure(**KEYS | (keys or {}), data={"X": features, "y": Y, **data})
    decentral.setup(experiment, say=messages.append, optimum=False, formulas=True).close()
    return [message for message in messages if "badly scaled" in message]


BAD = {
    "large": (X * [1, 1, 1e3, 1], {}, r"large in X\[:, 2\] \(about (9\d\d|1,0\d\d)\)"),
    "small": (X * [1, 1e-4, 1, 1], {}, r"far smaller in X\[:, 1\] \("),
    "huge": (X * 1e4, {}, "large in .* and 1 more"),
    "tiny": (X * 1e-5, {"intercept": True}, "all values are tiny"),
    "offset": (X + np.array([0, 0, 0, 30]), {}, r"far from zero for their spread in X\[:, 3\] \(30"),
    "offset after maxabs": (X + 300, {"scale": "maxabs"}, "far from zero"),
    "rows of norm 1": (X * [1, 1, 1e4, 1e4], {"scale": "unit"}, r"far smaller in X\[:, [01]\]"),
    "sparse large": (
        csr_array(THIN * [1, 1, 1e3, 1]),
        {},
        r'large in X\[:, 2\].*Set data.scale = "maxabs". Or set problem.prec',
    ),
    "sparse small": (
        csr_array(THIN * [1, 1e-4, 1, 1]),
        {},
        r'smaller in X\[:, 1\].*Set data.scale = "maxabs". Or set problem.prec',
    ),
    "sparse offset": (csr_array(np.c_[THIN, X[:, 0] + 2000]), {}, r"spread in X\[:, 4\].*Subtract the mean"),
}


@pytest.mark.parametrize("case", BAD)
def test_the_columns_are_named_and_the_remedy_works(case):
    features, data, expected = BAD[case]
    (message,) = said(features, **data)
    assert re.search(expected, message)
    data = data | {"scale": re.search(r'data.scale = "(\w+)"', message)[1]}
    if 'data.intercept = "free"' in message:
        data["intercept"] = "free"
    if "Subtract" in message:
        features = csr_array(np.c_[THIN, X[:, 0] - X[:, 0].mean()])
    assert not said(features, **data)


HARMLESS = {
    "normal": X,
    "times 10": 10 * X,
    "times 0.1": X / 10,
    "uniform": RNG.random(X.shape),
    "rare ones": np.c_[X, RARE],
    "rare zeros": np.c_[X, 1 - RARE, 1 - 2 * RARE],
    "standardized rare": (RARE - RARE.mean(axis=0)) / RARE.std(axis=0),
    "constants": np.c_[X, np.zeros(2000), np.full(2000, 0.1), np.full(2000, -0.002)],
    "corner pixels": np.c_[RNG.random(X.shape), RARE / 255],
    "sparse": csr_array(np.c_[THIN, RARE]),
}


@pytest.mark.parametrize("case", HARMLESS)
def test_harmless_features_are_quiet(case):
    assert not said(HARMLESS[case], {"dtype": "float32"})


@pytest.mark.parametrize("keys", [{"problem": "softmax"}, {"problem": "least-squares"}, {"l1": 0.01}])
def test_other_problems_warn(keys):
    assert said(X * 1e3, keys, weighting="samples")


def test_the_warning_precedes_the_search(monkeypatch):
    monkeypatch.setattr(prepare, "resolve", lambda *_: pytest.fail("the search began"))
    keys = {"algorithm": "lt-admm-cc", "graph": "ring:4", "rounds": "auto", "target": {"grad_norm_sq": 1e-8}}
    with warnings.catch_warnings(action="error"), pytest.raises(RunWarning, match="badly scaled"):
        decentral.run(keys | {"data": (X * 1e3, Y), "precondition": False})


def test_the_commands_name_the_column_once(command):  # noqa: F811
    np.savetxt("t.csv", np.c_[X * [1, 1, 1e3, 1], Y], delimiter=",", header="a,b,income,d,label", comments="")
    Path("job.toml").write_text(
        'rounds = 1\ngraph = "ring:3"\ndata.path = "t.csv"\nalgorithm = { name = "nids", step_size = 1e-6 }'
        "\nproblem.precondition = false"
    )
    for name in ("show", "run"):
        _, out, err = command(name, "job.toml")
        assert (out + err).count('large in "income"') == 1


RANKS = """
import warnings, numpy as np, pytest, decentral
from mpi4py import MPI
rank = MPI.COMM_WORLD.rank
X = np.random.default_rng(rank).normal(size=([40, 90, 1][rank], 3))
keys = dict(problem="least-squares", algorithm="nids", step_size=1e-7, precondition=False, graph="ring:3", rounds=1)

def run(X, y):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        decentral.run(keys | {"data": {"X": X, "y": y, "per_rank": True, "fewest_rows": 1}}, try_remedies=False)
    return [str(one.message) for one in caught if "badly scaled" in str(one.message)]

messages = run(X * [1, [1, 1e3, 1][rank], [1, 1, 1e3][rank]], X[:, 0])
if rank == 0:  # The single row of rank 2 stays there.
    assert len(messages) == 1 and "large in X[:, 1] (about" in messages[0].split(";")[0], messages
    assert "X[:, 2]" not in messages[0].split(";")[0], messages
with pytest.raises(decentral.DecentralError, match=r"rank 1: data: y has 2 masked .* first at .3."):
    run(X, np.ma.array(X[:, 0], mask=np.isin(np.arange(len(X)), [3, 5]) & (rank == 1)))
"""


@needs_mpirun
def test_all_ranks_learn_of_the_scales_and_masks_of_one():
    Path("fit.py").write_text(RANKS)
    status, _, err = mpirun(3, "fit.py", seconds=100)
    assert status == 0, err
