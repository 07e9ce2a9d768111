"""After the set-up, a run on a GPU reads its samples there, downloads no models, and records the trace of the CPU."""

from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest
from msgspec.structs import replace

import decentral
from decentral import algorithms
from decentral.metrics import suspects
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import losses, prepare
from decentral.problems import LeastSquares, Logistic, Softmax, linear_objective, sides
from decentral.problems.on_device import OnDevice
from decentral.runner.running.attempt import Attempt
from tests.cases import hood_of
from tests.kernels.gpu import strict

AGENTS, FEATURES = 6, 7
OF_TRAINING = ["grad_norm_sq", "consensus", "loss", "loss_agents", "loss_worst", "grad_norm_sq_worst"]
OF_OPTIMUM = ["gap", "gap_worst", "distance_sq"]
OF_CLASSES = ["error_rate", "test_loss", "test_error", "test_loss_agents", "test_error_worst"]
FIXED = {"rounds": 10, "algorithm": {"name": "nids", "step_size": 0.5}}
AUTO = {"rounds": "auto", "algorithm": {"name": "nids", "step_size": 1.0}}


def data(classes, rows=125, **keys):
    """The agents get unequally many rows."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(rows, FEATURES))
    scores = X @ rng.normal(size=(FEATURES, max(classes, 1)))
    scores += 3 * rng.gumbel(size=scores.shape)
    return {"X": X, "y": scores.argmax(axis=1) if classes else scores[:, 0], "test": 0.2} | keys


def problem(name, **keys):
    return {"problem": {"name": name, "l2": 0.1} | keys}


JOBS = {
    "logistic": FIXED | problem("logistic") | {"data": data(2), "metrics": OF_TRAINING + OF_OPTIMUM + OF_CLASSES},
    "softmax": FIXED | problem("softmax") | {"data": data(3), "metrics": OF_TRAINING + OF_OPTIMUM[:2] + OF_CLASSES},
    "least squares": FIXED | problem("least-squares") | {"data": data(0, weighting="equal"), "metrics": OF_TRAINING},
    "nonconvex": FIXED | problem("nonconvex-logistic") | {"data": data(2), "metrics": OF_TRAINING},
    "l1": AUTO | problem("logistic", l1=0.01) | {"data": data(2), "target": {"grad_norm_sq": 1e-9}, "rounds": 200},
    "quadratic": FIXED | {"problem": {"name": "quadratic", "d": FEATURES}, "metrics": OF_TRAINING + OF_OPTIMUM},
    "mean at the target": AUTO | problem("logistic") | {"data": data(2), "target": {"grad_norm_sq": 1e-9}},
    "worst at the target": AUTO | problem("softmax") | {"data": data(3), "target": {"grad_norm_sq_worst": 1e-9}},
    "not preconditioned": AUTO | problem("logistic", precondition=False) | {"data": data(2), "target": {"gap": 1e-4}},
}


def run(job, device, folder, agents=AGENTS, ranks=None):
    keys = {"graph": f"complete:{agents}", "device": device, "out": str(folder), "extrapolate": False}
    return decentral.run(decentral.configure(**job | keys), ranks=ranks or Ranks(), try_remedies=False)


def assert_same_trace(found, expected, rtol=1e-6):
    assert found.status == expected.status and found.trace.keys() == expected.trace.keys()
    for name in expected.trace.keys() - {"seconds"}:
        np.testing.assert_allclose(found.trace[name], expected.trace[name], rtol=rtol, atol=1e-13, err_msg=name)


@pytest.fixture
def poison(monkeypatch):
    """Return a function after whose call the rows on the host are NaN during each attempt."""
    run_attempt = Attempt.run

    def poisoned(attempt):
        setup = attempt.setup
        with monkeypatch.context() as patch:  # The next set-up may share the rows.
            name = setup.problem.arrays[0]
            patch.setattr(setup.problem, name, np.full_like(getattr(setup.problem, name), np.nan))
            if setup.data is not None:
                if hasattr(setup.problem, "_wrap_data"):
                    patch.setattr(setup.problem, "_X", setup.problem._X * np.nan)
                dataset = setup.data.dataset
                patch.setattr(setup.data, "dataset", replace(dataset, X=np.full_like(dataset.X, np.nan)))
                assert isinstance(attempt.metrics.evaluator.rows.X, strict.ndarray)
            return run_attempt(attempt)

    return lambda: monkeypatch.setattr(Attempt, "run", poisoned)


@pytest.mark.parametrize("name", JOBS)
def test_poisoned_host_rows_leave_the_trace_of_the_cpu(cuda, no_search, poison, tmp_path, name):
    expected = run(JOBS[name], "cpu", tmp_path)
    poison()
    assert_same_trace(run(JOBS[name], "cuda", tmp_path), expected)
    assert expected.status == ("target" if "target" in JOBS[name] else "finished")


@pytest.mark.mpi
@pytest.mark.parametrize("name", ["logistic", "worst at the target"])
def test_so_do_they_on_ranks(cuda, no_search, poison, tmp_path, name):
    ranks = Ranks.start()
    folder = ranks.all_gather(str(tmp_path))[0]
    expected = run(JOBS[name], "cpu", folder, ranks=ranks)
    poison()
    found = run(JOBS[name], "cuda", folder, ranks=ranks)
    if ranks.rank == 0:
        assert_same_trace(found, expected)


@pytest.mark.parametrize("name", ["logistic", "softmax", "nonconvex", "l1"])
def test_the_set_up_of_large_data_and_small_blocks_change_nothing(cuda, no_search, monkeypatch, tmp_path, name):
    job = JOBS[name] | {"algorithm": {"name": "nids"}}
    expected = run(job, "cpu", tmp_path)
    monkeypatch.setattr(losses, "LARGE_DATA", 0)
    monkeypatch.setattr(sides, "DEVICE_BLOCK", 300)
    monkeypatch.setattr("decentral.preparation.prepare.cache_for", lambda *_: prepare.Cache())
    found = run(job, "cuda", tmp_path)
    assert_same_trace(found, expected)
    assert found.record["problem"]["L"] == pytest.approx(expected.record["problem"]["L"], rel=1e-12)


def test_the_suspects_of_many_agents_are_found_on_the_device(cuda, no_search, poison, monkeypatch, tmp_path):
    monkeypatch.setattr(suspects, "LEAST_AGENTS", 0)
    job = FIXED | problem("logistic") | {"data": data(2), "metrics": ["gap_worst", "grad_norm_sq_worst"]}
    expected = run(job, "cpu", tmp_path, agents=20)
    poison()
    assert_same_trace(run(job, "cuda", tmp_path, agents=20), expected)


def test_the_time_of_queued_rounds_is_shared_among_their_rows(cuda, no_search, monkeypatch, tmp_path):
    """Each round leaves a second of work in the queue, and only a wait moves the clock."""
    clock = SimpleNamespace(now=0.0, queued=0)
    method = type(algorithms.build({"name": "nids"}))
    make_round, synchronize = method.round, strict.synchronize

    def queue(*arguments):
        clock.queued += 1
        return make_round(*arguments)

    def wait():
        clock.now = float(clock.queued)
        synchronize()

    def start(attempt):
        clock.now = clock.queued = 0
        return run_attempt(attempt)

    run_attempt = Attempt.run
    monkeypatch.setattr(Attempt, "run", start)
    monkeypatch.setattr(method, "round", queue)
    monkeypatch.setattr(strict, "synchronize", wait)
    monkeypatch.setattr("decentral.runner.running.attempt.time", SimpleNamespace(perf_counter=lambda: clock.now))
    trace = run(JOBS["logistic"] | {"rounds": 40}, "cuda", tmp_path).trace
    np.testing.assert_allclose(trace["seconds"], trace["round"])


@pytest.mark.parametrize("name", ["logistic", "softmax"])
def test_rows_download_no_model_and_share_their_waits(cuda, no_search, monkeypatch, tmp_path, name):
    shapes = []
    get, rounds = strict.ndarray.get, Attempt._rounds

    def watched(attempt):
        with monkeypatch.context() as patch:
            patch.setattr(strict.ndarray, "get", lambda a, **keys: shapes.append(a.shape) or get(a, **keys))
            strict.counts.clear()
            ending = rounds(attempt)
            shapes.append((strict.counts["waited"],))
            return ending

    monkeypatch.setattr(Attempt, "_rounds", watched)
    job = JOBS[name] | {"rounds": 40, "metrics": ["grad_norm_sq", "consensus", "grad_norm_sq_worst", "test_loss"]}
    outcome = run(job, "cuda", tmp_path)
    *fetched, (waits,) = shapes
    assert len(outcome.trace["round"]) == 41 and waits < 41
    assert not [shape for shape in fetched if len(shape) > 1 and shape[-1] == outcome.x.shape[1]]


def losses_and_models(kind, sizes):
    rng = np.random.default_rng(1)
    X = rng.normal(size=(sum(sizes), 3))
    ptr = np.append(0, np.cumsum(sizes))
    if kind is Softmax:
        host = Softmax(X, rng.integers(4, size=len(X)), ptr, 4)
    else:
        host = kind(X, rng.choice([-1.0, 1.0], len(X)), ptr)
    return host, rng.normal(size=(host.n, host.d))


@pytest.mark.parametrize("kind", [Logistic, LeastSquares, Softmax])
def test_the_passes_of_the_test_of_accuracy_equal_those_of_the_cpu(cuda, monkeypatch, kind):
    monkeypatch.setattr(sides, "DEVICE_BLOCK", 50)
    host, x = losses_and_models(kind, [9, 30])
    model, step = x.reshape(2, -1, 3)

    def passes(problem):
        sums = linear_objective.of_problem(problem, None, 0.1, False, hood_of(nx.path_graph(2))).sums
        return sums.gradient(model), sums.hessian_times(step), sums.moments(model), sums.reach(step)

    for found, expected in zip(passes(host.to_device(cuda)), passes(host), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-12)


@pytest.mark.parametrize("sizes", [[5, 5, 5], [1, 40, 3, 17, 8], [2, 1] * 512], ids=["equal", "skewed", "many"])
@pytest.mark.parametrize("kind", [Logistic, LeastSquares, Softmax])
def test_full_gradients_take_few_operations_for_any_sizes(cuda, monkeypatch, kind, sizes):
    host, x = losses_and_models(kind, sizes)
    moved = host.to_device(cuda)
    operations = []
    monkeypatch.setattr(strict, "work", lambda: operations.append(1))
    gradients = moved.estimate(cuda.give(x))
    assert len(operations) < 30
    np.testing.assert_allclose(gradients.get(), host.estimate(x), rtol=1e-12, atol=1e-14)
    for found, expected in zip(OnDevice(moved).constants(), host.constants(), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-11)


@pytest.mark.parametrize("norm", ["Identity()", "BatchNorm1d(4)"])
def test_a_network_is_evaluated_on_the_device(on_gpu, no_search, poison, monkeypatch, tmp_path, norm):
    from tests.kernels.gpu import torch_cuda

    model = tmp_path / "model.py"
    layers = f"nn.Linear(features, 4), nn.{norm}, nn.Tanh(), nn.Linear(4, outputs)"
    model.write_text(f"from torch import nn\n\ndef net(features, outputs):\n    return nn.Sequential({layers})\n")
    algorithm = {"name": "d-psgd", "step_size": 0.1, "estimator": {"name": "sgd", "batch": 4}}
    job = problem("torch", model=f"{model}:net") | {"data": data(3), "algorithm": algorithm, "rounds": 20}
    job |= {"metrics": OF_TRAINING + OF_CLASSES, "record": {"every": 10}, "dtype": "float64"}
    expected = run(job, "cpu", tmp_path, agents=2)
    poison()
    monkeypatch.setattr(torch_cuda.Cuda, "check", lambda _: None)  # the rules of `join`
    with on_gpu.configured():
        assert_same_trace(run(job, str(on_gpu.device), tmp_path, agents=2), expected)


class OfUser(Logistic):
    def loss(self, t, b):
        return np.logaddexp(0.0, -np.asarray(b) * np.asarray(t))


def test_the_class_of_a_user_is_evaluated_on_the_host(cuda, no_search, tmp_path):
    job = FIXED | problem(f"{__file__}:OfUser") | {"data": data(2), "metrics": OF_TRAINING}
    assert_same_trace(run(job, "cuda", tmp_path), run(job, "cpu", tmp_path))
