"""SVRG on networks with dropout, BatchNorm and augmentation."""

import numpy as np
import pytest

import decentral
from tests.all_cases import long
from tests.tasks import jobs


def estimates(count, job="noisy", samples=10, **estimator):
    """Return estimates at a point near the snapshot, each with a new snapshot."""
    keys = [("algorithm.estimator", {"batch": 4, **estimator})]
    keys += [("problem.params.samples", samples)] if job == "noisy" else []
    setup = decentral.setup(jobs.configured(job, keys, graph="complete:1"))
    snapshot = setup.start.copy()
    x = snapshot + 0.03 * np.random.default_rng(0).normal(size=snapshot.shape).astype("float32")
    memory = setup.oracle.init(snapshot)
    rows = []
    for k in range(count):
        setup.oracle.begin(memory, snapshot, k)
        rows.append(setup.oracle(memory, x, k)[0])
    return np.array(rows, np.float64)


@pytest.mark.parametrize("snapshot_samples", [5, long(0)])
def test_svrg_is_unbiased(snapshot_samples):
    """Ten samples do not fill their batches. One of 160 means is off by 5 standard errors with a probability of 1e-4."""
    sgd = estimates(1200, name="sgd")
    svrg = estimates(400, name="svrg", snapshot_samples=snapshot_samples)
    error = np.sqrt(sgd.var(axis=0) / len(sgd) + svrg.var(axis=0) / len(svrg))
    assert (np.abs(sgd.mean(axis=0) - svrg.mean(axis=0)) <= 5 * error).all()


def test_svrg_reduces_the_variance():
    sgd = estimates(200, samples=320, batch=16, name="sgd").var(axis=0).sum()
    whole = estimates(40, samples=320, batch=16, name="svrg").var(axis=0).sum() / sgd
    sampled = estimates(40, samples=320, batch=16, name="svrg", snapshot_samples=64).var(axis=0).sum() / sgd
    assert whole < sampled < 0.3


@pytest.mark.core
def test_without_noise_the_snapshot_is_the_full_gradient():
    setup = decentral.setup(jobs.configured("plain", ["algorithm.estimator.name=svrg"]))
    memory = setup.oracle.init(setup.start.copy())
    _, gradient = setup.problem.evaluate(setup.start[:1])
    np.testing.assert_allclose(memory.mean.sum(axis=0), gradient[0], atol=1e-6)


NETWORK = {"name": "torch", "model": "resnet20", "params": {"width": 2, "dropout": 0.3}, "crop": 1}


@pytest.mark.core
@pytest.mark.parametrize(
    "keys", [{}, {"problem": NETWORK, "data": {"name": "digits", "rows": 34}}], ids=["task", "model"]
)
def test_the_two_gradients_share_their_noise_and_one_updates_buffers(keys):
    statistics = []
    for name in ("sgd", "svrg"):
        setup = decentral.setup(jobs.configured("noisy", [("algorithm.estimator", {"name": name, "batch": 4})], **keys))
        x = setup.start.copy()
        memory = setup.oracle.init(x)
        setup.oracle.begin(memory, x, 0)
        g = setup.oracle(memory, x, 0)
        statistics.append(memory.statistics)
    assert g.any()
    np.testing.assert_array_equal(g, memory.mean)
    np.testing.assert_array_equal(*statistics)
