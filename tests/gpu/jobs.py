"""Short jobs, and their comparison between the CPU and the GPU."""

import numpy as np

import decentral
from decentral.launcher import launched_rank


def job(method: str, compressor: str | dict, **algorithm) -> dict:
    """Return the table of six rounds of logistic regression with SAGA."""
    defaults = {"name": method, "compressor": compressor, "estimator": {"name": "saga", "batch": 8}, "step_size": 0.01}
    return {
        "published": True,
        "graph": "ring:4",
        "problem": "logistic",
        "data": {"name": "breast-cancer", "split": "sorted"},
        "rounds": 6,
        "record": {"every": 3},
        "algorithm": defaults | algorithm,
    }


def check_against_cpu(table: dict, folder) -> None:
    """Run a job on both devices. The models must agree in half of their digits, and no kernel may fall back."""
    cpu = decentral.run(decentral.parse(table | {"device": "cpu", "out": f"{folder}/cpu"}))
    gpu = decentral.run(decentral.parse(table | {"device": "cuda", "out": f"{folder}/cuda"}))
    assert cpu.rounds == gpu.rounds == table["rounds"]
    if launched_rank() != 0:  # the first rank has the record, and the models of all agents
        return
    assert gpu.record["gpu_kernels"]["passed"]
    assert gpu.record["gpu_kernels"]["failed"] == []
    errors = np.linalg.norm(gpu.x - cpu.x, axis=1) / np.linalg.norm(cpu.x, axis=1)
    assert errors.max() < np.sqrt(np.finfo(cpu.x.dtype).eps)
