"""The metrics of the worst agent: `grad_norm_sq_worst` and `gap_worst`."""

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.metrics import names, snapshots
from decentral.neighborhood.ranks import Ranks
from decentral.report import Run, table

pytestmark = pytest.mark.core

BOTH = ["grad_norm_sq_worst", "gap_worst"]


def config(out, **more):
    base = {"rounds": 12, "out": str(out), "graph": {"topology": "ring", "agents": 5}, "record": {"metrics": BOTH}}
    return base | {"algorithm": {"name": "nids", "step_size": 0.3}} | more


def ran(experiment):
    return Run.read(decentral.run(experiment).folder)


@pytest.mark.slow
@pytest.mark.parametrize("buffer", [snapshots.BUFFER, 500, 1], ids=["many snapshots", "few points", "one point"])
@pytest.mark.parametrize("method", ["nids", "fedavg"])
def test_they_are_the_largest_of_the_global_loss_at_each_model(tmp_path, monkeypatch, buffer, method):
    monkeypatch.setattr(snapshots, "BUFFER", buffer)
    experiment = config(tmp_path, algorithm={"name": method, "step_size": 0.3})
    result, problem = decentral.run(experiment), decentral.setup(decentral.configure(**experiment)).problem
    run, (losses, gradients) = Run.read(result.folder), problem.evaluate(result.x)
    assert run.trace["grad_norm_sq_worst"][-1] == pytest.approx(((gradients / 5) ** 2).sum(axis=1).max(), rel=1e-9)
    assert run.trace["gap_worst"][-1] == pytest.approx(losses.max() / 5 - run.fact("problem", "f_star"), rel=1e-7)


@pytest.mark.slow
@pytest.mark.parametrize(("average", "worst"), names.WORST.items())
def test_every_agent_arrives_later_than_the_average(tmp_path, average, worst):
    graph = {"topology": "ring", "agents": 16}
    run = ran(config(tmp_path, rounds=2000, graph=graph, record={}, target={worst: 1e-6}))
    assert run.status == "target" and run.trace[worst][-1] <= 1e-6 < run.trace[worst][:-1].min()
    assert table([run], {average: 1e-6})[0].median("rounds") < table([run])[0].median("rounds") == run.rounds


def test_the_gap_of_a_nonconvex_problem_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"target\.gap_worst = 0\.1: .* use grad_norm_sq_worst"):
        decentral.run(config(tmp_path, problem={"name": "nonconvex-logistic"}, target={"gap_worst": 0.1}))


@pytest.mark.mpi
def test_ranks_measure_what_one_process_does(tmp_path):
    from mpi4py import MPI

    shared = MPI.COMM_WORLD.bcast(tmp_path)
    alone = decentral.run(config(tmp_path / "alone"), ranks=Ranks(None))
    together = decentral.run(config(shared / "together"))
    MPI.COMM_WORLD.Barrier()
    for name in BOTH:
        np.testing.assert_allclose(*(Run.read(one.folder).trace[name] for one in (together, alone)), rtol=1e-9)
