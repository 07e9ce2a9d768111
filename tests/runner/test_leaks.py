"""No message of a rank holds one of its rows."""

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.preparation.preconditioning import Rows, _products
from tests.support.recording import multiples_in, recording_communicator


def sent_by_run(X, y, folder, **keys):
    sent = []
    ranks = recording_communicator(sent)
    data = {"X": X, "y": y, "per_rank": True}
    decentral.run({"data": data, "graph": f"path:{ranks.size}", "rounds": 10, "out": folder} | keys, ranks=ranks)
    ranks.Free()
    assert len(sent) > 10
    return sent


def with_differences(sent):
    """SAGA's estimates of successive steps differ by a multiple of a row."""
    vectors = [np.frombuffer(message) for message in sent if len(message) % 8 == 0]
    with np.errstate(all="ignore"):
        changes = [new - old for old, new in zip(vectors, vectors[1:], strict=False) if len(old) == len(new)]
    return [*sent, np.concatenate(changes).tobytes()]


@pytest.fixture
def world(tmp_path, monkeypatch):
    from mpi4py import MPI

    monkeypatch.chdir(MPI.COMM_WORLD.bcast(tmp_path))
    return MPI.COMM_WORLD


@pytest.mark.mpi
@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("estimator", ["full", "saga"])
def test_neither_the_optimum_nor_the_search_sends_a_row(world, estimator, monkeypatch):
    monkeypatch.setattr("decentral.autotune.surrogate.MAX_DATA_ENTRIES", 100)  # The search wants a subsample.
    rng = np.random.default_rng(world.rank)
    X = rng.normal(size=(8 if world.rank else 400, 6))
    algorithm = {"name": "lt-admm-cc", "estimator": estimator}
    sent = sent_by_run(X, np.arange(len(X)) % 2, "results", algorithm=algorithm, l2=0.0, precondition=False)
    assert not multiples_in(with_differences(sent), X)


@pytest.mark.mpi
@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("precondition", [False, True])
def test_the_only_row_of_a_level_is_not_sent(world, precondition):
    rng = np.random.default_rng(world.rank)
    numbers = rng.normal(size=(40, 6))
    levels = np.eye(3)[np.where(np.arange(40) == 7, 2, np.arange(40) % 2)]
    keys = {"algorithm": "nids", "precondition": precondition}
    sent = sent_by_run(np.column_stack((numbers, levels)), np.arange(40) % 3 == 0, "results", **keys)
    assert not multiples_in(sent, numbers, 1e-9)


@pytest.mark.parametrize(("rare_rows", "is_hidden"), [(1, True), (2, True), (3, False)])
@pytest.mark.parametrize("weights", [None, np.linspace(0.5, 2, 40)])
def test_no_combination_of_the_second_moments_has_fewer_than_three_rows(rare_rows, is_hidden, weights):
    numbers = np.random.default_rng(0).normal(size=(40, 5))
    level = np.where(np.arange(40) >= 40 - rare_rows, 2, np.arange(40) % 2)
    X = np.column_stack((numbers, np.eye(3)[level]))
    sent, exact = (_products(Rows(X, weights, fewest), np.zeros(8), np.ones(8), 2) for fewest in (3, 1))
    np.testing.assert_allclose(sent[:5, :5], exact[:5, :5])
    np.testing.assert_allclose(np.diag(sent), np.diag(exact))
    total = exact[5:, :5].sum(axis=0)
    known = np.vstack([sent[5:, :5], total])
    secret = exact[7, :5]
    residual = secret - known.T @ np.linalg.lstsq(known.T, secret, rcond=None)[0]
    assert (np.linalg.norm(residual) > 1e-3) == is_hidden


@pytest.mark.mpi
@pytest.mark.parametrize("key", ["data", "x0"])
def test_ranks_with_other_inputs_are_refused(world, key):
    X = np.random.default_rng(0).normal(size=(30, 2))
    keys = {"data": (X, X[:, 0] > 0), "x0": np.zeros(3), "graph": f"path:{world.size}", "algorithm": "nids"}
    keys[key] = {"data": (X + world.rank, X[:, 0] > 0), "x0": np.full(3, world.rank)}[key]
    with pytest.raises(ConfigError, match=f"{key} differs? on rank 1"):
        decentral.run(keys)
