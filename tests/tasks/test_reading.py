"""Samples are read on demand, and a run repeats on any number of ranks and workers."""

import multiprocessing
import os

import numpy as np
import pytest

import decentral
from decentral.neighborhood.ranks import Ranks
from decentral.networks import task_digest
from decentral.networks.task_shares import shares_of
from tests.runner.sized_runs import FirstRound
from tests.tasks import jobs

ESTIMATORS = [
    {"name": "sgd", "batch": 4},
    {"name": "svrg", "batch": 4, "every": 3, "snapshot_samples": 10},
    {"name": "adamw", "batch": 4, "steps": 3},
]


def reads(workers, rounds, estimator=ESTIMATORS[0]):
    setup = decentral.setup(jobs.configured("huge", [("problem.workers", workers), ("algorithm.estimator", estimator)]))
    assert len(np.loadtxt("reads")) == task_digest.READS * task_digest.PROBES
    os.remove("reads")
    list(decentral.rounds(setup, rounds))
    setup.close()
    return np.loadtxt("reads", np.int64).T


def test_only_the_samples_of_the_steps_are_read():
    indices, _ = reads(workers=0, rounds=5)
    assert len(set(indices)) == len(indices) == 5 * 2 * 4 * 4
    assert indices.max() > 0.9 * len(jobs.Huge())


def test_svrg_reads_each_batch_once():
    indices, _ = reads(workers=0, rounds=3, estimator=ESTIMATORS[1])
    assert len(indices) == 4 * (3 * 2 * 4 + 10)  # Round 0 uses the snapshot of `init`.


def test_workers_foresee_the_next_batches():
    indices, processes = reads(workers=2, rounds=30)
    assert len(set(processes) - {os.getpid()}) == len(set(processes)) == 2
    assert 960 <= len(indices) <= 960 + 2 * 16  # They read 16 ahead: once in vain in round 0, and at the end.
    assert not multiprocessing.active_children()


@pytest.mark.parametrize("estimator", ESTIMATORS, ids=lambda table: table["name"])
def test_workers_and_resuming_change_no_bit(estimator):
    keys = [("algorithm.estimator", estimator), "algorithm.compressor=eden:2"]
    whole = jobs.run("noisy", keys, rounds=7, out="whole")
    jobs.run("noisy", [*keys, "problem.workers=2"], rounds=4, record={"every": 4})
    longer = jobs.configured("noisy", [*keys, "problem.workers=1"], rounds=7, record={"every": 4})
    watch = FirstRound()
    resumed = decentral.run(longer, resume=True, watch=watch, try_remedies=False)
    assert watch.rounds == [4]
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert resumed.row["test_loss"] == whole.row["test_loss"]


@pytest.mark.mpi
@pytest.mark.parametrize("more", ["problem.workers=1", "algorithm.estimator.name=svrg", "algorithm.step_size=auto"])
@pytest.mark.time_limit(300)
@pytest.mark.usefixtures("short_search")
def test_ranks_change_no_bit(more, tmp_path):
    ranks = Ranks.start()
    keys = {"graph": f"path:{ranks.size + 1}", "data": {"split": "dirichlet"}, "seed": 1}
    shared = jobs.run("noisy", [more], out=ranks.all_gather(str(tmp_path / "shared"))[0], **keys)
    if ranks.rank == 0:
        alone = decentral.run(jobs.configured("noisy", [more], **keys), ranks=Ranks(), try_remedies=False)
        np.testing.assert_array_equal(shared.x, alone.x)
        assert shared.row["test_loss"] == pytest.approx(alone.row["test_loss"])
        assert shared.record["data"] == alone.record["data"]


@pytest.mark.mpi
def test_ranks_with_different_weights_are_refused(tmp_path):
    ranks = Ranks.start()
    jobs.torch.manual_seed(ranks.rank)
    with pytest.raises(decentral.DecentralError, match="different initial weights on different ranks"):
        jobs.run(jobs.plain(), graph=f"path:{ranks.size}")


@pytest.mark.parametrize("split", ["iid", "sorted", "dirichlet", "balanced-dirichlet", "group"])
def test_each_sample_has_one_agent(split):
    labels = np.arange(302) % 3  # with the period of the agents
    task = decentral.torch.Task(jobs.mlp(), range(302), labels=[f"class {label}" for label in labels])
    rows = [share.indices(np.arange(share.size)) for share in shares_of(task, [0, 1, 2], 3, 1, {"name": split})]
    assert sorted(np.concatenate(rows)) == list(range(302))
    largest_class = max(np.bincount(labels[own]).max() / len(own) for own in rows)
    assert (largest_class < 0.5) == (split == "iid")
