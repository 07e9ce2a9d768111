"""Configured runs of networks on the stand-ins for a GPU."""

from functools import partial

import numpy as np
import pytest

import decentral
from decentral.autotune import own_models
from decentral.errors import ConfigError, RunWarning
from decentral.networks import tensors
from decentral.networks.array_problem import TorchModule, cross_entropy
from decentral.networks.task import Task
from decentral.networks.task_problem import TaskKeys, TaskProblem
from tests.support.operations import choose_unchecked

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
X = np.random.default_rng(0).normal(size=(12, 5))
Y = np.arange(12) % 3


class OtherKernels(torch.nn.Linear):
    """On a GPU it does something that vmap does not support."""

    def forward(self, X):
        self.last_device = X.device.type
        if X.is_cuda:
            X.sum().item()
        return super().forward(X)


def of_arrays():
    return TorchModule(X, Y, np.array([0, 5, 12]), OtherKernels(5, 3), cross_entropy, 0.1, classes=3)


def of_task():
    task = Task(torch.nn.Linear(5, 3), list(zip(X, Y, strict=True)), loss=lambda model, batch: model(batch[0]).mean())
    return TaskProblem(task, TaskKeys("task"), [], "float32", 0)


@pytest.mark.parametrize("problem", [of_arrays, of_task])
@pytest.mark.parametrize("asked", [False, True])
def test_tf32_only_on_request(request, monkeypatch, problem, asked):
    for backend, value in ((torch.backends.cudnn, True), (torch.backends.cuda.matmul, asked)):
        request.addfinalizer(partial(setattr, backend, "allow_tf32", backend.allow_tf32))
        backend.allow_tf32 = value
    monkeypatch.setattr(tensors, "_cudnn_has_default", lambda: True)  # PyTorch cannot return to its default.
    problem().to_device(request.getfixturevalue("cuda"))
    assert torch.backends.cudnn.allow_tf32 == asked


@pytest.mark.skipif(torch.cuda.is_available(), reason="PyTorch can use a GPU")
@pytest.mark.parametrize("problem", [of_arrays, of_task])
def test_a_pytorch_without_cuda_is_refused(request, monkeypatch, problem):
    device = request.getfixturevalue("cuda")
    monkeypatch.setattr(type(device.give(X)), "__dlpack_device__", lambda _: (2, 0))  # as CuPy answers
    with pytest.raises(ConfigError, match="cannot use cuda:0.*install a CUDA build"):
        problem().to_device(device)


def test_vmap_is_tried_and_metrics_run_on_the_device(on_stand_in, monkeypatch):
    monkeypatch.setattr("tests.kernels.gpu.torch_cuda.Cuda.check", lambda _: None)  # the rules of `join`
    problem = of_arrays()
    with on_stand_in() as gpu:
        gpu.cupy_allocator = lambda size: None
        x = problem.start + np.array([[0.1], [-0.3]]) * np.arange(problem.d)
        metrics = (problem.loss_sums, problem.error_rate, lambda x: problem.judge(x, X, Y))
        expected = [metric(x) for metric in metrics]
        device = choose_unchecked("cuda:1")
        moved = problem.to_device(device)
        assert problem.model.use_vmap and not moved.model.use_vmap
        for metric, values in zip(metrics, expected, strict=True):
            moved.module.last_device = None
            np.testing.assert_array_equal(metric(x), values)
            assert moved.module.last_device == "cuda"


@pytest.mark.mpi
@pytest.mark.usefixtures("cuda")
@pytest.mark.parametrize("compressor", ["identity", "quantize:7"])
def test_a_trial_that_diverges_on_one_rank_fails_on_all(compressor, monkeypatch):
    algorithm = {"name": "lt-admm-cc", "step_size": 0.1, "compressor": compressor}
    table = {"device": "cuda", "graph": {"topology": "ring:4"}, "algorithm": algorithm, "record": {"metrics": []}}
    trial = decentral.setup(decentral.parse(table), formulas=True)

    class Poisoned(own_models.TrialOracle):
        def __call__(self, *arguments):
            return super().__call__(*arguments) * (np.nan if 0 in trial.hood.agents else 1.0)

    def loss(oracle):
        monkeypatch.setattr(own_models, "TrialOracle", oracle)
        scorer = own_models.Scorer(trial, trial.facts.with_smoothness(np.nan), trial.problem, trains_on_all=True)
        return scorer.score(trial.method, [], 5, agents=2).value

    sound = own_models.TrialOracle
    before = loss(sound)
    assert loss(Poisoned) == np.inf
    assert loss(sound) == before < np.inf


def test_a_model_on_a_gpu_without_the_key_device_warns(on_gpu, tmp_path, monkeypatch):
    def make(features, outputs):
        return torch.nn.Sequential(torch.nn.BatchNorm1d(features), torch.nn.Linear(features, outputs)).to(on_gpu.device)

    monkeypatch.setattr("decentral.networks.modules.function_of", lambda *_: make)
    algorithm = {"name": "d-psgd", "step_size": 0.1, "estimator": {"name": "sgd", "batch": 4}}
    table = {"problem": {"name": "torch", "model": "mlp"}, "data": "iris", "graph": "path:2", "algorithm": algorithm}
    with on_gpu(), pytest.warns(RunWarning, match='the model has tensors on a GPU.*Set device = "cuda"'):
        decentral.run(table | {"rounds": 1, "out": str(tmp_path)})
