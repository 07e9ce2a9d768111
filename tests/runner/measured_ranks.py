"""Runs under mpirun with one agent per rank. Each rank writes what they have cost it to costs-RANK.json."""

import errno
import gc
import json
import os
import shutil
import signal
import tracemalloc
import warnings
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import numpy as np
import scipy.sparse  # noqa: F401  Under tracemalloc, this import would take seconds.

import decentral
from decentral.autotune import plan
from decentral.data import lazy
from decentral.metrics import objective, shared_models, snapshots
from decentral.neighborhood import mpi_neighborhood
from decentral.neighborhood.ranks import Ranks
from decentral.runner import run_folder
from decentral.runner.progress import Silent
from decentral.runner.running import attempt
from decentral.storage import checkpoint, final, npz
from decentral.transport import mpi
from tests.support.watching import run_or_stop

D = 50_000
ranks = Ranks.start()
costs = Counter()
attribute = mpi.Watched.__getattr__
opened = checkpoint.opened


def counted(comm, name):
    found = attribute(comm, name)

    def call(*arguments, **keys):
        buffers = [one[0] if isinstance(one, list) else one for one in arguments]
        size = sum(buffer.nbytes for buffer in buffers if isinstance(buffer, np.ndarray))
        costs["largest message"] = max(costs["largest message"], size)
        if name != "Recv":  # final.npz passes through rank 0
            costs.update({"messages": 1, "bytes": size, name: 1})
        return found(*arguments, **keys)

    return call if callable(found) else found


def counted_file(path):
    costs["files"] += path.suffix != ".npz"
    return opened(path)


class Stop(Silent):
    def progress(self, k, row):
        if k == 4:
            os.kill(os.getpid(), signal.SIGINT)


def configured(name, names=("consensus", "grad_norm_sq"), saves=3, **keys):
    keys = {"algorithm": "choco-sgd", "compressor": "quantize:4", "step_size": 0.1, "mixing_step": 0.1, **keys}
    record = {"every": 20, "checkpoint": saves, "metrics": list(names)}
    problem = {"name": "consensus", "d": D}
    return decentral.configure(name=name, graph=f"ring:{ranks.size}", problem=problem, rounds=20, record=record, **keys)


def stop_and_resume(name):
    """The latest checkpoint has a damaged part."""
    experiment = configured(name)
    assert run_or_stop(experiment, watch=Stop()).rounds == 6
    if ranks.rank == 0:
        latest = experiment.folder / "checkpoint" / "round-6.npz"
        with latest.with_name(checkpoint.Checkpoint.load(latest, check=False).parts[-1]).open("r+b") as part:
            part.seek(D)
            part.write(b"damage")
    outcome = decentral.run(experiment, resume=True)
    assert (experiment.folder / "unused" / "1" / "round-6.npz").exists()
    assert decentral.run(experiment).again
    return outcome


def peak_memory(keys):
    """The interpreter may resize a table of its own in one of the two runs."""
    peaks = []
    for _ in range(2):
        experiment = decentral.configure(**keys)
        gc.collect()
        tracemalloc.start()
        outcome = decentral.run(experiment, force=True)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    if ranks.rank == 0:
        alone = decentral.parse(experiment.table() | {"transport": {}})
        np.testing.assert_array_equal(outcome.x, decentral.run(alone, force=True, ranks=Ranks()).x)
    return min(peaks)


def memory_of_options():
    plan.MAX_MODEL_ENTRIES = mpi_neighborhood.DECODED = lazy.SMALL = lazy.BLOCK = 0
    if ranks.rank == 0:
        np.savez("start.npz", x=np.random.default_rng(0).normal(size=(ranks.size, D)))
    X = np.random.default_rng(ranks.rank).normal(size=(2, 700))
    np.savez(f"dense{ranks.rank}.npz", X=X, y=[0, 1])
    Path(f"sparse{ranks.rank}.svm").write_text(f"0 1:{ranks.rank + 1}\n1 {D}:2\n")
    ranks.comm.Barrier()
    on_sites = {"algorithm": "nids", "problem": "least-squares", "record": {"metrics": ["loss"]}}
    on_sites["objective"] = "benchmark"
    backwards = {"placement": list(reversed(range(ranks.size)))}
    options = {
        "search": on_sites | {"data": {"path": "sparse{agent}.svm", "scale": "maxabs", "fewest_rows": 1}},
        "scaling": on_sites
        | {"data": {"path": "sparse{agent}.svm", "scale": "maxabs", "fewest_rows": 1}, "step_size": 0.1},
        "columns": on_sites
        | {"data": {"path": "dense{agent}.npz", "scale": "standard", "fewest_rows": 1}, "step_size": 1e-4},
        "x0": {"algorithm": "nids", "step_size": 0.1, "x0": "start.npz", "transport": backwards},
        "sparseloco": {"algorithm": "sparseloco", "local_steps": 1, "step_size": 0.1, "compressor": "identity"},
    }
    common = {"graph": f"ring:{ranks.size}", "problem": {"name": "consensus", "d": D}, "rounds": 2}
    return {f"memory of {name}": peak_memory(common | keys) for name, keys in options.items()}


def main():
    warnings.simplefilter("ignore")
    # These limits treat a model of 400 kB as large.
    run_folder.LARGE = final.SMALL = snapshots.BUFFER = attempt.HEARTBEAT = 0
    npz.PIECE = objective.COLUMNS = shared_models.COLUMNS = 4096
    straight = decentral.run(configured("straight"))
    mpi.Watched.__getattr__ = counted
    checkpoint.opened = counted_file
    tracemalloc.start()
    resumed = stop_and_resume("resumed")
    found = {**costs, "memory": tracemalloc.get_traced_memory()[1]}
    tracemalloc.stop()
    tracemalloc.start()
    stop_and_resume("repeated")  # for the same reason as in `peak_memory`
    found["memory"] = min(found["memory"], tracemalloc.get_traced_memory()[1])
    tracemalloc.stop()

    costs.clear()
    scalar = decentral.run(configured("scalar", ["loss_agents"], saves=0))
    assert costs["Iallreduce"] == 18  # Only the first and the last heartbeat block.
    assert run_or_stop(configured("signal", saves=0), watch=Stop()).rounds == 6  # It arrives in round 5.
    with patch.object(npz, "write", side_effect=OSError(errno.ENOSPC, "full")):
        assert decentral.run(configured("full", saves=0)).status == "failed"
    if ranks.rank == 0:
        shutil.rmtree(resumed.folder)
        np.testing.assert_array_equal(resumed.x, decentral.run(configured("alone"), ranks=Ranks()).x)
        found |= {"straight": straight.record, "resumed": resumed.record, "scalar": scalar.record}
    found |= memory_of_options()
    Path(f"costs-{ranks.rank}.json").write_text(json.dumps(found, default=str))


if __name__ == "__main__":
    main()
