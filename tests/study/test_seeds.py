"""What the seeds of a study share, and what each has of its own."""

import os
import subprocess
import sys

import numpy as np
import pytest

import decentral
from decentral.preparation import communication
from decentral.report import Run

pytestmark = pytest.mark.core
JOB = {"graph": "ring:4", "problem": "quadratic", "algorithm": {"name": "d-psgd", "step_size": 0.01}, "rounds": 3}


@pytest.mark.parametrize(
    ("graph", "graphs"),
    [
        ({"topology": "ring:12"}, 1),
        ({"topology": "erdos-renyi:12,p=0.5"}, 3),
        ({"topology": "erdos-renyi:12,p=0.5", "seed": 4}, 1),
        ({"topology": "torus:12,active=0.5"}, 3),
        ({"topology": "one-peer:12"}, 3),
    ],
)
def test_a_graph_is_built_again_only_if_the_seed_may_change_it(graph, graphs, monkeypatch):
    built = []
    build_mixing = communication.build_mixing
    monkeypatch.setattr(communication, "build_mixing", lambda *given: built.append(given) or build_mixing(*given))

    def models(seed, graph=graph):
        *_, (_, state) = decentral.rounds(decentral.setup(decentral.parse(JOB | {"seed": seed, "graph": graph})))
        return state.x

    def alone(seed):
        models(0, "path:2")
        return models(seed)

    expected = [alone(seed) for seed in range(3)]
    models(0, "path:2")
    built.clear()
    assert np.array_equal([models(seed) for seed in range(3)], expected)
    assert len(built) == graphs


def test_each_run_is_read_with_its_own_name_and_seed(tmp_path):
    for name, seed in [("a", 0), ("a", 12), ("b", 12)]:
        outcome = decentral.run(decentral.parse(JOB | {"name": name, "seed": seed, "out": str(tmp_path)}))
        settings = Run.read(outcome.folder).settings
        assert (settings["name"], settings["seed"], settings["algorithm.step_size"]) == (name, seed, 0.01)


WORKER = """
import os
from decentral.study.workers import worker
worker(lambda: print(len(os.listdir("/proc/self/task")), flush=True)).join()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="it counts threads in /proc")
def test_a_worker_has_no_idle_threads_of_blas():
    environment = os.environ | {"OPENBLAS_NUM_THREADS": "2"}
    done = subprocess.run([sys.executable, "-c", WORKER], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout == "1\n"
