"""Configured runs of tasks, on a GPU and on stand-ins that refuse a tensor on the wrong device."""

import warnings
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

import decentral
from decentral.cli.preview import preview
from decentral.errors import RunWarning
from decentral.launcher import launched
from decentral.runner.running.attempt import Attempt

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
from decentral.networks.task_buffers import Buffers  # noqa: E402
from decentral.networks.task_reader import copied_to  # noqa: E402
from decentral.storage.records import TRAINING, read_rows  # noqa: E402
from tests.kernels.gpu import strict, torch_cuda  # noqa: E402
from tests.tasks import jobs  # noqa: E402


@pytest.fixture
def gpu(on_stand_in, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    @contextmanager
    def provided():
        with on_stand_in() as cuda, torch_cuda.configured(cuda) as seeds:
            yield SimpleNamespace(cuda=cuda, seeds=seeds)

    return provided


@pytest.fixture
def any_gpu(on_gpu, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if on_gpu.is_real:  # Its generator draws other masks than the CPU's.
        monkeypatch.setattr(torch.nn.Dropout, "forward", lambda self, x: x)
    return on_gpu


def weighted():
    return replace(jobs.noisy(), weight=lambda batch: 1 + batch[1].numpy().sum())


def wide():
    """A row is long, and the first parameter shifts all others off their alignment."""
    model = torch.nn.Sequential(torch.nn.Linear(5, 2000), torch.nn.Linear(2000, 3))
    model.shift = torch.nn.Parameter(torch.zeros(1))
    return replace(
        jobs.plain(), model=model, loss=lambda model, batch: jobs.cross_entropy(model, batch) + 0 * model.shift
    )


def method(name, **keys):
    return {"algorithm": {"name": name, "step_size": 0.02, "estimator": {"batch": 5}, **keys}}


MICRO = ["problem.micro_batch=2"]
LOCAL = {"name": "adamw", "steps": 2, "batch": 4, "step_size": 0.02}
CASES = {
    "clipping": ("noisy", ["problem.clip_norm=1"], {}),
    "svrg": ("noisy", ["algorithm.estimator.name=svrg", "problem.clip_norm=1"], {}),
    "search": ("noisy", ["algorithm.step_size=auto"], {}),
    "groups in SGD": ("recipe", MICRO, {}),
    "groups in the inner optimizer": ("recipe", MICRO, method("lt-admm-cc-inner", compressor="identity")),
    "groups in all-reduce": ("recipe", MICRO, method("all-reduce", weight_decay=0.1)),
    "groups in SGD of all-reduce": ("recipe", MICRO, method("all-reduce", optimizer="sgd", weight_decay=0.1)),
    "groups in a local optimizer": ("recipe", MICRO, {"algorithm": {"name": "d-psgd", "estimator": LOCAL}}),
    "parts": (wide, ["rounds=7"], method("lt-admm-cc-inner", step_size=1e-4, parts=3, delay=True, compressor="identity")),
    "mean": (wide, ["rounds=7"], method("lt-admm-cc-inner", step_size=1e-4, parts=3, delay=2, compressor="identity", exchange="mean")),
    "parts of DiLoCo": (wide, ["rounds=7"], method("diloco", step_size=1e-4, parts=3, delay=2, local_steps=1)),
    "a batch for each site": ("noisy", ["algorithm.estimator.batch=[2,5]"], {}),
    "epochs and weight": (weighted, [*MICRO, "rounds="], {"epochs": 0.5}),
    "scores": ("scored", [], {"record": {"best": "test_f1", "every": 1}}),
    "best and mean with buffers": ("noisy", [], {"record": {"best": "test_loss", "every": 1, "final": "mean"}}),
}  # fmt: skip


def assert_same_result(on_gpu, on_cpu):
    assert on_gpu.status == "finished" and on_gpu.record["device"].startswith("cuda:")
    assert on_gpu.rounds == on_cpu.rounds
    assert on_gpu.row | {"seconds": 0} == pytest.approx(on_cpu.row | {"seconds": 0}, rel=1e-5)
    for found, expected in zip(*(read_rows(one.folder / TRAINING) for one in (on_gpu, on_cpu)), strict=True):
        assert found == pytest.approx(expected, rel=1e-5)
    for path in on_cpu.folder.glob("[bf]*.npz"):  # best and final
        with np.load(path) as expected, np.load(on_gpu.folder / path.name) as found:
            assert found.files == expected.files
            for name in {"x", "statistics"} & set(expected):
                np.testing.assert_allclose(found[name], expected[name], atol=1e-5)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.usefixtures("short_search")
def test_a_task_trains_as_on_the_cpu(any_gpu, case):
    job, overrides, keys = CASES[case]
    keys = keys | {"graph": "path:2"}
    if callable(job):
        keys["problem"] = {"task": f"{__file__}:{job.__name__}"}
    on_cpu = jobs.run(job, overrides, out="cpu", **keys)
    with any_gpu.configured():
        on_gpu = jobs.run(job, overrides, device=str(any_gpu.device), **keys)
    assert_same_result(on_gpu, on_cpu)


def wide_with_test():
    return replace(wide(), test=jobs.points(6))


def wide_with_site_tests():
    tests = [jobs.points(6) for _ in range(3)]
    return replace(wide(), test=tests.__getitem__)


ALL_METRICS = ["loss", "consensus", "test_loss", "loss_agents", "test_loss_agents"]
GRADIENTS = ["grad_norm_sq", "grad_norm_sq_worst"]
MEANS = {
    "exact": (wide_with_test, method("lt-admm-cc-inner", step_size=1e-4, compressor="identity")),
    "estimated": (wide_with_test, method("lt-admm-cc-inner", step_size=1e-4, compressor="eden:2")),
    "common": (wide_with_test, method("lt-admm-cc-inner", step_size=1e-4, compressor="eden:2", exchange="mean")),
    "equal": (wide_with_test, method("all-reduce", step_size=1e-4)),
    "at the sites": (wide_with_site_tests, method("d-psgd", step_size=1e-4)),
}


@pytest.fixture
def downloads(monkeypatch):
    """The numbers of entries of the floating-point arrays that the rows of the trace copy to the host."""
    sizes = []
    get = strict.ndarray.get

    def noting(a, *arguments, **keys):
        if a.dtype.kind == "f":
            sizes.append(a.size)
        return get(a, *arguments, **keys)

    def watch(name):
        original = getattr(Attempt, name)

        def watched(attempt, *arguments, **keys):
            with monkeypatch.context() as patch:
                if 1 < attempt.k < attempt.end:  # The first rows check kernels, and the last has the result.
                    patch.setattr(strict.ndarray, "get", noting)
                return original(attempt, *arguments, **keys)

        monkeypatch.setattr(Attempt, name, watched)

    for name in "_models_for_row", "_take_row", "_flush":
        watch(name)
    return sizes


def run_with_mean(mean, metrics, graph, **keys):
    job, algorithm = MEANS[mean]
    problem = {"task": f"{__file__}:{job.__name__}", "loss_samples": 8}
    record = {"every": 1, "metrics": metrics}
    return jobs.run(graph=graph, rounds=3, problem=problem, record=record, **algorithm, **keys)


@pytest.mark.parametrize("mean", MEANS)
def test_the_rows_of_a_task_download_no_model(any_gpu, downloads, mean):
    on_cpu = run_with_mean(mean, ALL_METRICS + GRADIENTS, "complete:3", out="cpu")
    with any_gpu.configured():
        on_gpu = run_with_mean(mean, ALL_METRICS + GRADIENTS, "complete:3", device=str(any_gpu.device))
    assert any_gpu.is_real or 0 < max(downloads) < 100
    assert on_gpu.trace.keys() == on_cpu.trace.keys()
    rtol = 1e-2 if any_gpu.is_real else 1e-5  # There, other rounding changes some codes of the messages.
    for name in on_cpu.trace.keys() - {"seconds"}:
        np.testing.assert_allclose(on_gpu.trace[name], on_cpu.trace[name], rtol=rtol, atol=1e-12, err_msg=name)


@pytest.mark.mpi
@pytest.mark.parametrize("mean", ["estimated", "common"])
def test_on_ranks_only_compressed_models_reach_the_host(gpu, downloads, mean):
    graph = f"complete:{max(launched(), 2)}"
    on_cpu = run_with_mean(mean, ALL_METRICS, graph, out="cpu")
    with gpu():
        on_gpu = run_with_mean(mean, ALL_METRICS, graph, device="cuda:1")
    assert 0 < max(downloads) < 100
    assert on_gpu.row | {"seconds": 0} == pytest.approx(on_cpu.row | {"seconds": 0}, rel=1e-5)


def test_cupy_works_on_the_stream_of_pytorch(gpu, monkeypatch):
    """The stand-in refuses CuPy's work on another stream. The check of the GPU shares no array, and precedes the switch."""
    with gpu() as provided, monkeypatch.context() as patch:
        set_device = torch.cuda.set_device

        def set_device_with_stream(device):
            set_device(device)
            provided.cuda.stream = torch_cuda.Stream(7, follows=provided.cuda.counts["work"])

        patch.setattr(torch.cuda, "set_device", set_device_with_stream)
        assert jobs.run("noisy", device="cuda:1", graph="path:2").status == "finished"
        assert provided.cuda.stream.cuda_stream == 7
        assert provided.cuda.cupy_stream == 0  # The script has its own stream back.


def wide_run(overrides=(), resume=False, **keys):
    keys = method("lt-admm-cc-inner", step_size=1e-4, parts=3, delay=True, compressor="eden:2") | keys
    problem = {"task": f"{__file__}:wide"}
    graph = "path:3"
    if launched() > 1:
        graph = f"path:{launched()}"
    return jobs.run("noisy", overrides, graph=graph, device="cuda:1", problem=problem, resume=resume, **keys)


def test_no_step_reduces_a_model_along_an_axis(gpu):
    with gpu():
        wide_run(**method("all-reduce", step_size=1e-4))
        assert not strict.counts["long reductions"]


def test_a_parameter_has_the_same_alignment_in_every_training_pass(gpu, monkeypatch):
    offsets = set()
    loss = jobs.cross_entropy

    def noting(model, batch):
        if model.training and model[1].weight.is_cuda:
            offsets.add(model[1].weight.storage_offset() % 4)
        return loss(model, batch)

    monkeypatch.setattr(jobs, "cross_entropy", noting)
    with gpu():
        wide_run(MICRO)
    assert offsets == {1}


@pytest.mark.mpi
def test_ranks_return_a_diverged_run_and_resume_the_next_in_pieces(gpu, monkeypatch):
    """Each rank has its own working folder, and so its own disk."""
    monkeypatch.setattr("decentral.storage.npz.PIECE", 4096)
    monkeypatch.setattr("decentral.kernels.devices.STAGED", 4 * 4096)
    with gpu(), warnings.catch_warnings(action="ignore"):
        assert wide_run(["algorithm.step_size=1e30"]).status == "diverged"
        wide_run(rounds=2)
        strict.largest.clear()
        assert wide_run(rounds=4, resume=True).status == "finished"
        assert 0 < strict.largest["pageable copy"] <= 4 * 4096


def test_a_task_starts_from_safetensors_and_resumes(any_gpu):
    keys = {"graph": "path:2", "x0": str(decentral.export(jobs.run(graph="path:2", rounds=1)))}
    on_cpu = jobs.run(out="cpu", **keys)
    watch = jobs.Start()
    keys["device"] = str(any_gpu.device)
    with any_gpu.configured():
        jobs.run(rounds=2, **keys)
        on_gpu = decentral.run(jobs.configured(**keys), resume=True, watch=watch)
    assert watch.first == 2
    assert_same_result(on_gpu, on_cpu)


def test_the_function_of_a_task_finds_the_gpu_selected_and_seeded(gpu, monkeypatch):
    """It also runs to compare a stored result, which opens without a GPU too."""
    seen = []

    def make():
        seen.append((now.cuda.current, list(now.seeds)))
        task = jobs.plain()
        task.model.to(f"cuda:{now.cuda.current}")
        return task

    def resumed():
        return decentral.run(jobs.configured(job="plain", graph="path:2", rounds=1, device="cuda:1"), resume=True)

    with monkeypatch.context() as patch:
        patch.setattr("decentral.networks.task_loading.own_function", lambda *_: make)
        for is_stored in (False, True):
            with gpu() as now:
                assert resumed().again == is_stored
    assert seen == [(1, [None, 3])] * 2
    monkeypatch.setattr("decentral.kernels.gpu.cupy", lambda: __import__("cupy_is_missing"))
    assert resumed().again


def test_a_step_copies_only_its_batch_and_cupy_allocates_from_pytorch(gpu):
    with gpu() as now, pytest.MonkeyPatch.context() as patch:
        setup = decentral.setup(jobs.configured(graph="path:2", device="cuda:1"))
        states = decentral.rounds(setup)
        next(states)
        copied = []
        to = torch.Tensor.to

        def watched(tensor, *arguments, **options):
            result = to(tensor, *arguments, **options)
            if result.is_cuda and not tensor.is_cuda:
                copied.append(tuple(tensor.shape))
            return result

        patch.setattr(torch.Tensor, "to", watched)
        before = now.cuda.counts["allocations"]
        next(states)
        setup.close()
        assert now.cuda.counts["allocations"] > before
    assert set(copied) == {(4, 5), (4,)}


@pytest.mark.parametrize("entry", ["run", "setup"])
def test_the_script_gets_its_allocator_and_its_stream_back(gpu, monkeypatch, entry):
    monkeypatch.setattr(torch_cuda.Cuda, "check", lambda _: None)  # The first probe of CuPy is on its own stream.
    experiment = jobs.configured(graph="path:2", device="cuda:1", rounds=1)
    with gpu() as now:
        now.cuda.stream.cuda_stream = 7
        before = now.cuda.cupy_allocator, now.cuda.cupy_stream
        if entry == "run":
            decentral.run(experiment)
        else:
            decentral.setup(experiment).close()
        assert now.cuda.counts["allocations"] > 0
        assert (now.cuda.cupy_allocator, now.cuda.cupy_stream) == before


def test_a_full_gpu_is_a_memory_error(gpu):
    with gpu() as now:
        now.cuda.is_full = True
        with pytest.raises(MemoryError, match="out of memory"):
            decentral.setup(jobs.configured(graph="path:2", device="cuda:1"))


def test_show_puts_the_state_of_a_task_on_the_gpu():
    lines = preview(jobs.configured("wide", device="cuda"), ranks=4).splitlines()
    [host] = [line for line in lines if line.startswith("memory")]
    [device] = [line for line in lines if line.startswith("GPU memory")]
    assert "pinned" in host and "state" not in host
    assert "model and data 16.1 MB, state" in device and "activations" in device


def deep(has_groups):
    """Forty tensors, with the usual group that does not decay the biases."""
    model = jobs.mlp(*(torch.nn.Linear(7, 7) for _ in range(18)))
    groups = [{"params": [p for p in model.parameters() if p.ndim == 1], "weight_decay": 0}] * has_groups
    return decentral.torch.Task(model, jobs.points(20), loss=jobs.cross_entropy, param_groups=groups)


@pytest.mark.parametrize("has_groups", [False, True])
@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
def test_a_round_of_five_steps_makes_few_launches_and_reads_no_loss(gpu, has_groups, optimizer):
    keys = method("lt-admm-cc-inner", local_steps=5, compressor="eden:2", weight_decay=0.01, optimizer=optimizer)
    with gpu() as now, pytest.MonkeyPatch.context() as patch:
        setup = decentral.setup(jobs.configured(deep(has_groups), graph="path:2", device="cuda:1", **keys))
        states = decentral.rounds(setup)
        next(states)
        next(states)
        for name in "__float__", "item":
            patch.setattr(torch.Tensor, name, lambda tensor: pytest.fail("the CPU waits for a number"))
        before = now.cuda.counts["work"]
        next(states)
        launches = now.cuda.counts["work"] - before
        setup.close()
    assert 5 < launches <= 100


def test_the_training_log_waits_for_the_gpu_only_in_its_rows(gpu):
    def reads(rounds):
        found = []
        with gpu(), pytest.MonkeyPatch.context() as patch:
            for name in "__float__", "item", "tolist":
                read = getattr(torch.Tensor, name)
                patch.setattr(torch.Tensor, name, lambda one, read=read: found.append(one.is_cuda) or read(one))
            jobs.run(graph="path:2", device="cuda:1", rounds=rounds, record={"every": 100, "log_every": 6})
        return sum(found)

    assert reads(12) - reads(6) == 4  # the losses and the norm of two agents


def test_a_lazy_layer_on_the_gpu_gets_its_batch_there_and_tf32_follows_the_users_choice(gpu, monkeypatch):
    def make():
        torch.set_float32_matmul_precision("high")
        model = torch.nn.Sequential(torch.nn.Linear(5, 4).to("cuda:1"), torch.nn.LazyLinear(3, device="cuda:1"))
        return decentral.torch.Task(model, jobs.points(20), loss=jobs.cross_entropy)

    monkeypatch.setattr("decentral.networks.task_loading.own_function", lambda *_: make)
    monkeypatch.setattr("decentral.networks.tensors._cudnn_has_default", lambda: True)  # whatever other tests have set
    try:
        with gpu():
            assert jobs.run(graph="path:2", device="cuda:1").status == "finished"
            assert torch.backends.cudnn.allow_tf32
    finally:
        torch.set_float32_matmul_precision("highest")


def partly_on_gpu(part):
    task = jobs.noisy()
    X, y = jobs.points(20).tensors
    samples = torch.utils.data.TensorDataset(X, y.to("cuda:1"))
    if part == "model":
        task.model.to("cuda:1")
    elif part == "buffer":
        task.model.register_buffer("mask", torch.ones(3, device="cuda:1"), persistent=False)
    elif part == "site":
        task = replace(task, train=lambda agent: samples, labels=None)
    else:
        task = replace(task, labels=None, **{part: samples})
    return task


@pytest.mark.parametrize("part", ["model", "buffer", "train", "test", "site"])
@pytest.mark.parametrize("device", ["cpu", "cuda:1"])
def test_tensors_on_a_gpu_warn_once_without_the_key_device(gpu, part, device):
    problem = {"task": f"{__file__}:partly_on_gpu", "params": {"part": part}}
    with gpu(), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RunWarning)
        jobs.run(problem=problem, graph="path:2", rounds=1, device=device)
    assert sum('Set device = "cuda"' in str(warning.message) for warning in caught) == (device == "cpu")


def test_a_batch_goes_to_the_gpu_from_pinned_memory_without_waiting(gpu):
    pinned = torch.ones(3)
    calls = []
    with gpu(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.Tensor, "pin_memory", lambda tensor: pinned)
        patch.setattr(torch.Tensor, "to", lambda tensor, device, **options: calls.append((tensor is pinned, options)))
        copied_to({"x": [torch.ones(3)]}, torch_cuda.DEVICE)
        copied_to({"x": [torch.ones(3)]}, torch.device("cpu"))
    assert calls == [(True, {"non_blocking": True}), (False, {"copy": True})]


def test_the_operations_on_buffers_do_not_grow_with_the_layers():
    class Count(torch.utils._python_dispatch.TorchDispatchMode):
        launches = 0

        def __torch_dispatch__(self, operation, types, arguments=(), options=None):
            self.launches += not operation.is_view and "empty" not in str(operation)
            return operation(*arguments, **(options or {}))

    def launches(layers):
        buffers = Buffers(torch.nn.Sequential(*(torch.nn.BatchNorm1d(4) for _ in range(layers))), torch.float32)
        with Count() as count:
            buffers.load(buffers.start_row)
            buffers.save(buffers.start_row)
        return count.launches

    assert launches(53) == launches(2) < 10
