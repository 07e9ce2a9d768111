"""The warning about idle GPUs, on two hosts."""

import os
from types import SimpleNamespace
from unittest import mock

import pytest

from decentral.transport import gpu_sharing


@pytest.mark.core
@pytest.mark.parametrize(
    "on_a, on_b, visible, warns",
    [(7, 1, 4, True), (4, 4, 4, False), (8, 5, 4, False), (2, 1, 4, False), (7, 1, 1, False)],
)
def test_only_sharing_beside_an_idle_gpu_warns(monkeypatch, on_a, on_b, visible, warns):
    every = [
        (host, None, visible, rank % visible) for host, ranks in (("a", on_a), ("b", on_b)) for rank in range(ranks)
    ]
    warnings = []
    monkeypatch.setattr(gpu_sharing, "log", SimpleNamespace(warning=warnings.append))
    gpu_sharing.warn_of_idle_gpus(SimpleNamespace(rank=0, allgather=lambda _: every), 0, visible)
    assert ["on a, while a GPU on b" in text for text in warnings] == [True] * warns


@pytest.mark.parametrize(
    "job, steps, warns",
    [
        ({"SLURM_JOB_GPUS": "0,1,2,3", "SLURM_GPUS_ON_NODE": "1"}, "0000", True),
        ({"SLURM_GPUS_ON_NODE": "4"}, "0000", True),
        ({"SLURM_JOB_GPUS": "0,1,2,3"}, "0123", False),
        ({"SLURM_JOB_GPUS": "0,1"}, "0011", False),
        ({"SLURM_JOB_GPUS": "3"}, "3333", False),
        ({"SLURM_JOB_GPUS": "0,1,2,3"}, "0", False),
        ({}, "0000", False),
    ],
)
def test_gpus_of_the_job_count_although_no_rank_sees_them(monkeypatch, job, steps, warns):
    """Each rank sees one GPU as number 0. `steps` has Slurm's numbers of these GPUs."""
    every = []
    warnings = []

    def allgather(own):
        every.append(own)
        return every

    monkeypatch.setattr(gpu_sharing, "log", SimpleNamespace(warning=warnings.append))
    for rank in reversed(range(len(steps))):  # Rank 0 comes last, and so gets all entries.
        with mock.patch.dict(os.environ, job | {"CUDA_VISIBLE_DEVICES": "0", "SLURM_STEP_GPUS": steps[rank]}):
            gpu_sharing.warn_of_idle_gpus(SimpleNamespace(rank=rank, allgather=allgather), 0, 1)
    assert ["only 1 of the job's 4 GPUs" in text for text in warnings] == [True] * warns


@pytest.mark.parametrize("other, backend", [("GPU-b", "nccl"), ("GPU-a", "gloo"), (None, "gloo")])
def test_ranks_that_share_a_gpu_get_gloo(monkeypatch, other, backend):
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    from decentral.torch import process_group

    started = []
    job = SimpleNamespace(ranks=SimpleNamespace(all_gather=lambda own: [own, other]))
    monkeypatch.setattr(process_group, "the_job", lambda: job)
    monkeypatch.setattr(process_group, "export_variables", lambda: None)
    monkeypatch.setattr(process_group, "select_device", lambda: torch.device("cuda", 0))
    monkeypatch.setattr(process_group.launcher, "launched", lambda: 2)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid="GPU-a"))
    monkeypatch.setattr(torch.distributed, "init_process_group", lambda name, **arguments: started.append(name))
    process_group.init_process_group()
    assert started == [backend]
