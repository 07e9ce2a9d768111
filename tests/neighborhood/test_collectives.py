"""Collective calls accept arrays in any memory layout, and move at most `LIMIT` bytes in one MPI call."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import compressors, experiment, runner
from decentral.graph import Graph, mixing
from decentral.neighborhood import InProcess, place
from decentral.neighborhood.ranks import Ranks
from decentral.transport import collectives

pytestmark = pytest.mark.mpi
LIMIT = 3001
LAYOUTS = {
    "C": np.ascontiguousarray,
    "F": np.asfortranarray,
    "strided": lambda a: np.repeat(a, 2, axis=-1)[..., ::2],
    "reversed": lambda a: np.ascontiguousarray(a[::-1])[::-1],
}


@pytest.fixture(params=[False, True], ids=["whole", "pieces"])
def ranks(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Ranks:
    """Provide the ranks. With "pieces", a call on a buffer above `LIMIT` fails, as one on 2 GiB does in MPI."""
    from decentral.transport import mpi

    forward = mpi.Watched.__getattr__

    def limited(self: Any, name: str) -> Any:
        found = forward(self, name)
        if name not in ("Bcast", "Allreduce", "Allgatherv", "Gatherv", "Scatterv", "Alltoallv", "Send", "Recv"):
            return found

        def call(*arguments: Any, **named: Any) -> Any:
            assert all(getattr(a[0] if isinstance(a, list) else a, "nbytes", 0) <= LIMIT for a in arguments), name
            return found(*arguments, **named)

        return call

    if request.param:
        monkeypatch.setattr(collectives, "LIMIT", LIMIT)
        monkeypatch.setattr("decentral.transport.fragments.MOST", LIMIT)
        monkeypatch.setattr(mpi.Watched, "__getattr__", limited)
    return Ranks.start()


@pytest.mark.core
@pytest.mark.parametrize("layout", LAYOUTS)
def test_arrays_of_ranks(ranks: Ranks, layout: str) -> None:
    lay, comm, counts = LAYOUTS[layout], ranks.comm, 2 * np.arange(ranks.size)[::-1]  # the last rank has no rows
    whole = np.arange(counts.sum() * 3 * 200.0).reshape(-1, 3, 200)
    own = lay(np.split(whole, np.cumsum(counts))[ranks.rank])
    np.testing.assert_array_equal(ranks.sum(lay(whole)), whole * ranks.size)
    assert ranks.sum(np.array(1.0)).shape == ()
    np.testing.assert_array_equal(ranks.share(lambda: {"a": lay(whole)})["a"], whole)
    np.testing.assert_array_equal(
        np.concatenate([one["a"] for one in ranks.gather(lambda: {ranks.rank: {"a": own}})]), whole
    )
    np.testing.assert_array_equal(collectives.all_gather(comm, own, counts), whole)
    np.testing.assert_array_equal(collectives.gather(comm, own, counts), None if ranks.rank else whole)
    mine = collectives.scatter(comm, None if ranks.rank else lay(whole), counts, (3, 200), np.float64)
    np.testing.assert_array_equal(mine, own)
    collectives.broadcast(comm, filled := lay(whole * (ranks.rank == 0)))
    np.testing.assert_array_equal(filled, whole)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_rows_of_agents(ranks: Ranks, layout: str) -> None:
    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    agents, lay, plain = 2 * ranks.size + 1, LAYOUTS[layout], compressors.build({"name": "identity"})
    graph = Graph.from_networkx(nx.cycle_graph(agents))
    one = InProcess(graph, mixing(graph))
    hood = MPINeighborhood(graph, mixing(graph), place(agents, ranks.size, "cyclic"), ranks.comm)
    x = np.random.default_rng(0).normal(size=(agents, 2000))
    own = lay(x[hood.agents])
    np.testing.assert_array_equal(hood.max(lay(x + ranks.rank)), x + (ranks.size - 1))
    np.testing.assert_array_equal(hood.sum(lay(x * (ranks.rank == 1))), x)
    np.testing.assert_array_equal(hood.everybody(own), x)
    np.testing.assert_array_equal(hood.collect("agents", own), None if ranks.rank else x)
    np.testing.assert_array_equal(hood.exchange(hood.to_neighbors(plain, own, 0)), x[hood.known])
    np.testing.assert_array_equal(hood.mean(hood.to_neighbors(plain, own, 1)), one.mean(one.to_neighbors(plain, x, 1)))
    hood.close()


def test_a_run_with_a_checkpoint(ranks: Ranks, tmp_path: Any) -> None:
    def table(out: str, rounds: int) -> experiment.Experiment:
        return experiment.parse({
            "rounds": rounds, "out": out, "graph": {"topology": "ring", "agents": 2 * ranks.size + 1},
            "problem": {"l2": 0.1}, "data": {"name": "synthetic", "features": 400, "samples": 4},
            "algorithm": {"name": "d-psgd", "step_size": 0.01}, "record": {"checkpoint": 2},
        })  # fmt: skip

    out = ranks.share(lambda: {"out": str(tmp_path / "ranks")})["out"]
    runner.run(table(out, 2), ranks=ranks)
    resumed = runner.run(table(out, 4), ranks=ranks, resume=True)
    if ranks.rank == 0:
        np.testing.assert_array_equal(resumed.x, runner.run(table(str(tmp_path / "one"), 4), ranks=Ranks()).x)
