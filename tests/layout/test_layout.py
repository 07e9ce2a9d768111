"""The same bits in process and on any number of ranks, with any placement; the identities over MPI.

Run under mpirun: every rank computes the in-process answer as well and compares its own rows with it, bit for bit.
"""

import time
from contextlib import nullcontext

import networkx as nx
import numpy as np
import pytest

import topologies
from decentral import algorithms, host, kernels, loop
from decentral.algorithms.base import PLAIN
from decentral.compressors import build as compressor
from decentral.errors import ConfigError, TransportError
from decentral.estimators import Oracle
from decentral.estimators import build as estimator
from decentral.graph import Graph, mixing
from decentral.graph.weights import MixingMatrix
from decentral.launcher import launched
from decentral.neighborhood import HEADER, InProcess, place
from decentral.neighborhood.ranks import Ranks
from decentral.problems import Logistic
from decentral.state import rows
from tests.cases import facts_of, hood_of, p100

pytestmark = pytest.mark.mpi

GRAPHS = {"ring": nx.cycle_graph(10), "random": nx.erdos_renyi_graph(10, 0.4, seed=1), "star": nx.star_graph(9)}
# launch/test.sh --all runs all on 3 ranks and on 8: every method has one of these there, and both on other numbers
PLACES = {3: ["block"], 8: ["random"]}.get(launched(), ["block", "random"])
Q3 = {"name": "quantize", "bits": 3}
SAGA = {"name": "saga", "batch": 2}


def cases_of_every_method():
    """Yield two pairs of a compressor and an estimator for each method. The core tests take the first."""
    for name in algorithms.NAMES:
        if hasattr(algorithms.load(name), "compressor"):
            yield name, Q3, SAGA
            yield pytest.param(name, {"name": "top-k", "k": 2}, {"name": "sgd", "batch": 3}, marks=pytest.mark.slow)
        else:
            yield name, None, SAGA
            yield pytest.param(name, None, {"name": "l-svrg", "batch": 2}, marks=pytest.mark.slow)


CASES = [
    *cases_of_every_method(),
    ("lt-admm-cc", {"name": "rand-k", "k": 3}, {"name": "svrg", "batch": 2, "every": 3}),
    ("lead", Q3, {"name": "full"}),
    ("choco-sgd", {"name": "low-bit", "bits": 1}, {"name": "adamw", "batch": 2, "steps": 3, "outer_momentum": 0.5}),
    ("dyna-cold", {"name": "absolute", "bits": 1}, {"name": "full"}),
    ("sa-pef", {"name": "cwmp", "fraction": 0.5, "costs": [1, 3]}, {"name": "full"}),
    ("dpdc3", {"name": "absolute", "bits": 5, "rounding": "dithered"}, {"name": "saga", "batch": 2}),
]


def mpi_hood(graph: nx.Graph, how: str, seed: int = 7):
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    g = Graph.from_networkx(graph)
    return MPINeighborhood(g, mixing(g), place(len(graph), MPI.COMM_WORLD.size, how, seed=3), seed=seed)


@pytest.mark.core
@pytest.mark.parametrize("how", ["block", "cyclic", "random"])
@pytest.mark.parametrize("graph", GRAPHS)
def test_identities(graph: str, how: str) -> None:
    hood, one = mpi_hood(GRAPHS[graph], how), hood_of(GRAPHS[graph])
    rng = np.random.default_rng(0)
    x, z, w = rng.normal(size=(one.n, 3)), rng.normal(size=(one.m, 3)), rng.normal(size=(one.m, 3))
    mine, my_z, my_w = x[hood.agents], z[hood.arcs], w[hood.arcs]

    def exchange(v: np.ndarray) -> np.ndarray:
        return hood.exchange(hood.along_arcs(PLAIN, v, 0))

    np.testing.assert_array_equal(exchange(exchange(my_z)), my_z)
    np.testing.assert_array_equal(exchange(my_z), z[one.graph.reverse][hood.arcs])
    left, right = ((exchange(my_z) * my_w).sum(), (my_z * exchange(my_w)).sum())
    np.testing.assert_allclose(hood.sum(np.array([left])), hood.sum(np.array([right])), rtol=1e-12)
    known = hood.exchange(hood.to_neighbors(PLAIN, mine, 0))
    np.testing.assert_array_equal(known, x[hood.known])
    np.testing.assert_array_equal(hood.disagreement(known), one.disagreement(x)[hood.agents])
    np.testing.assert_array_equal(hood.laplacian(known), one.laplacian(x)[hood.agents])
    np.testing.assert_array_equal(hood.total(my_z), one.total(z)[hood.agents])
    np.testing.assert_array_equal(hood.heads(known), one.heads(x)[hood.arcs])
    for kind, part, whole in (("agents", mine, x), ("arcs", my_z, z), ("known", known, x)):
        found = hood.collect(kind, part)
        if hood.rank == 0:
            np.testing.assert_array_equal(found, whole)
        else:
            assert found is None
    hood.close()


@pytest.mark.core
@pytest.mark.parametrize("how", PLACES)
@pytest.mark.parametrize(("name", "c", "e"), CASES, ids=lambda v: v["name"] if isinstance(v, dict) else str(v))
def test_same_bits_as_in_process(name: str, c: dict | None, e: dict, how: str) -> None:
    cls = algorithms.load(name)
    graph = nx.path_graph(10) if cls.trees else GRAPHS["random" if how == "random" else "ring"]
    hood, one = mpi_hood(graph, how), hood_of(graph)
    method = cls(**({"compressor": compressor(c)} if c else {}))
    states, bytes_sent = [], []
    method = method.tuned(facts_of(one, p100(), e["name"], e.get("batch", 1)))
    for where in (one, hood):
        problem = p100(own=where.agents)
        oracle = Oracle(problem, estimator(e), where.agents, where.seed)
        s = method.init(np.zeros((where.n, 5)), where, oracle)
        for k in range(12):
            s = method.round(s, k, where, oracle)
        states.append(s)
        bytes_sent.append(float(where.sum(np.array([float(where.wire_bytes)]))[0]))
    assert bytes_sent[0] == bytes_sent[1]
    mine = {
        "agents": hood.agents,
        "known": hood.known,
        "arcs": hood.arcs,
        "samples": (hood.agents[:, None] * 100 + np.arange(100)).ravel(),
    }
    names = []
    for (field, kind, whole), (_, _, part) in zip(rows(states[0]), rows(states[1]), strict=True):
        np.testing.assert_array_equal(part, whole[mine[kind]], err_msg=f"{name}.{field}")
        names.append(field)
    assert "x" in names
    hood.close()


@pytest.mark.parametrize("how", ["block", "random"])
@pytest.mark.parametrize("spec", ["base-2:10", "matchings:10", "ring:10,active=0.4"])
def test_same_bits_on_graphs_that_change(spec: str, how: str) -> None:
    """And only rows that somebody hears travel."""
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    g = topologies.build(spec)
    one, placement = InProcess(g, mixing(g), 7), place(10, MPI.COMM_WORLD.size, how, seed=3)
    hood = MPINeighborhood(g, mixing(g), placement, seed=7)
    method = algorithms.load("atc-tracking")(step_size=0.1)
    x, sent = [], []
    for where in (one, hood):
        oracle = Oracle(p100(own=where.agents), estimator({"name": "sgd", "batch": 3}), where.agents, where.seed)
        *_, (_, state) = loop.rounds(loop.Setup(method, where, oracle), 25)
        x.append(state.x)
        sent.append(float(where.sum(np.array([float(where.wire_bytes)]))[0]))
    np.testing.assert_array_equal(x[1], x[0][hood.agents])
    assert sent[0] == sent[1]
    heard = 0
    for k in range(25):
        arcs = one.mixing.at(k).graph
        across = placement[arcs.tail] != placement[arcs.head]
        pairs = {(int(i), int(placement[j])) for i, j in zip(arcs.tail[across], arcs.head[across], strict=True)}
        ranks = {(int(placement[i]), rank) for i, rank in pairs}
        heard += 2 * (
            40 * sum(placement[i] == hood.rank for i, _ in pairs) + HEADER * sum(rank == hood.rank for rank, _ in ranks)
        )
    assert hood.sent == heard
    hood.close()


@pytest.mark.parametrize(
    ("c", "d", "split"),
    [  # every pair of values occurs
        (Q3, 70, False),
        (Q3, 9000, True),
        ({"name": "quantize", "bits": 4, "norm": "2"}, 70, True),
        ({"name": "quantize", "bits": 4, "norm": "2"}, 9000, False),
        ({"name": "top-k", "k": 30}, 70, False),
        ({"name": "top-k", "k": 30}, 9000, True),
        ({"name": "identity"}, 70, True),
        ({"name": "identity"}, 9000, False),
    ],
    ids=str,
)
def test_same_bits_as_messages_in_process(c: dict, d: int, split: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """What one exchange returned stays as it is in the next ones. Long messages may be split."""
    if split:
        monkeypatch.setattr("decentral.transport.fragments.MOST", 1000)
        monkeypatch.setattr("decentral.neighborhood.mpi_exchange.LONG_ON_ONE_HOST", 1000)
    hood, one = mpi_hood(GRAPHS["random"], "random"), hood_of(GRAPHS["random"])
    q, rng = compressor(c), np.random.default_rng(3)
    found: dict = {one: [], hood: []}
    u = {where: np.zeros((len(where.known), d)) for where in found}
    r = {where: np.zeros((where.m, d)) for where in found}
    for k in range(3):
        x, z = rng.normal(size=(one.n, d)), rng.normal(size=(one.m, d))
        for where, kept in found.items():
            mine, arcs = x[where.agents], z[where.arcs]
            known, theirs = where.exchange(where.to_neighbors(q, mine, k), where.along_arcs(PLAIN, arcs, k))
            kept += [("known", known), ("arcs", theirs), ("known", where.exchange(where.to_neighbors(PLAIN, mine, k)))]
            started = where.start(
                where.to_neighbors(q, mine, k, minus=u[where]), where.along_arcs(q, arcs, k, minus=r[where])
            )
            xh, zh = where.finish(started, onto=(u[where], r[where]), step=0.5)
            kept += [("known", xh), ("arcs", zh), ("known", u[where].copy()), ("arcs", r[where].copy())]
            kept.append(("agents", where.exchange(where.to_neighbors(PLAIN, mine, k), then=where.disagreement)))
            kept.append(
                (
                    "agents",
                    where.exchange(where.to_neighbors(q, mine, k), onto=u[where], step=0.5, then=where.laplacian),
                )
            )
    ids = {"known": hood.known, "arcs": hood.arcs, "agents": hood.agents}
    for (kind, whole), (_, part) in zip(found[one], found[hood], strict=True):
        np.testing.assert_array_equal(part, whole[ids[kind]])
    hood.close()


@pytest.mark.parametrize("d", [10, 100_000])
def test_a_message_is_what_it_was_when_it_was_made(d: int) -> None:
    """Whoever writes to what it was made of, through an older view, changes nothing, whenever that is."""
    hood, one = mpi_hood(nx.cycle_graph(8), "block"), hood_of(nx.cycle_graph(8))
    q, x = compressor(Q3), np.random.default_rng(2).normal(size=(one.n, d))
    expected = one.exchange(one.to_neighbors(q, x, 0)), one.exchange(one.to_neighbors(PLAIN, x, 0, 1))
    mine = x[hood.agents]
    view = mine[:]
    messages = hood.to_neighbors(q, mine, 0), hood.to_neighbors(PLAIN, mine, 0, 1)
    view += 1
    started = hood.start(*messages)
    view += 1
    for found, whole in zip(hood.finish(started), expected, strict=True):
        np.testing.assert_array_equal(found, whole[hood.known])
    hood.close()


@pytest.mark.parametrize("how", ["block", "random"])
@pytest.mark.parametrize("spec", ["one-peer:9", "matchings:10", "ring:10,active=0.6"])
def test_pairs_has_the_same_bits_and_bytes_with_repairs(spec: str, how: str) -> None:
    """The agents start far apart, and rows have three blocks, so that the messages of pairs differ in length."""
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    g = topologies.build(spec)
    one = InProcess(g, mixing(g), 7)
    hood = MPINeighborhood(g, mixing(g), place(one.n, MPI.COMM_WORLD.size, how, seed=3), seed=7)
    X, start = np.random.default_rng(0).normal(size=(2, one.n, 600))
    method = algorithms.build({"name": "pairs", "step_size": 0.1, "dual_step": 0.5, "mixing_step": 0.5, "delay": True})
    found = []
    for where in (one, hood):
        problem = Logistic(0.01 * X[where.agents], np.ones(where.n), np.arange(where.n + 1), l2=0.1)
        oracle = Oracle(problem, estimator({"name": "full"}), where.agents, where.seed)
        *_, (_, state) = loop.rounds(loop.Setup(method, where, oracle, start[where.agents]), 12)
        found.append(state)
    for (field, _, whole), (_, _, part) in zip(rows(found[0]), rows(found[1]), strict=True):
        np.testing.assert_array_equal(part, whole[hood.agents], err_msg=field)
    assert hood.sum(np.array([float(hood.wire_bytes)]))[0] == one.wire_bytes
    assert hood.sent <= hood.wire_bytes
    hood.close()


def test_a_swap_of_another_round_is_an_error() -> None:
    hood = mpi_hood(nx.path_graph(launched()), "block")
    partners = np.arange(hood.ranks)
    partners[:2] = 1, 0
    paired = hood.rank < 2
    with pytest.raises(TransportError, match="a rank is out of step") if paired else nullcontext():
        hood.swap(partners, {0: np.ones(5, np.uint8)} if paired else {}, hood.rank)
    hood.close()


def test_rows_without_entries() -> None:
    hood = mpi_hood(GRAPHS["ring"], "block")
    empty, full = hood.exchange(*[hood.to_neighbors(PLAIN, np.ones((hood.n, d)), 0) for d in (0, 5)])
    assert empty.shape == (hood.n + hood.g, 0) and (full == 1).all()
    hood.close()


@pytest.mark.parametrize("how", ["block", "random"])
def test_a_rank_may_sit_a_round_out(how: str) -> None:
    """D-PSGD in which the agents of rank 1 rest every other round: that rank makes no call, nobody waits for it."""
    hood, one = mpi_hood(GRAPHS["random"], how), hood_of(GRAPHS["random"])
    resting = place(10, hood.ranks, how, seed=3) == 1
    problem, method = p100(own=one.agents), algorithms.build({"name": "d-psgd", "step_size": 0.1})
    found = []
    for where in (one, hood):
        oracle = Oracle(p100(own=where.agents), estimator({"name": "full"}), where.agents, where.seed)
        s = method.init(np.zeros((where.n, problem.d)), where, oracle)
        where.every = np.where(resting, 2, 1)
        for k in range(6):
            if not where.turn(k):
                assert k % 2 and hood.rank == 1
                time.sleep(0.05)  # the others are done by now, or would wait
                continue
            before = s.x.copy()
            s = method.round(s, k, where, oracle)
            if where is one and k % 2:
                s.x[resting] = before[resting]
        found.append((s.x, float(where.sum(np.array([float(where.wire_bytes)]))[0])))
    np.testing.assert_array_equal(found[1][0], found[0][0][hood.agents])
    assert found[1][1] == pytest.approx(found[0][1], rel=1e-12)
    hood.close()


@pytest.mark.core
@pytest.mark.parametrize("how", ["block", "random"])
@pytest.mark.parametrize(("c", "few"), [(Q3, 0), ({"name": "identity"}, 0), ({"name": "identity"}, 1 << 16)], ids=str)
def test_a_mean_has_the_same_bits_as_in_process(c: dict, few: int, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of all agents, of one, and of some; of rows with fewer entries than there are ranks, and more; by columns, and by rows."""
    monkeypatch.setattr("decentral.transport.collectives.SMALL_MEAN", few)
    hood, one = mpi_hood(GRAPHS["ring"], how), hood_of(GRAPHS["ring"])
    rng, C = np.random.default_rng(5), compressor(c)
    for who in (None, np.arange(10) == 4, np.arange(10) % 3 > 0):
        for d in (1, 3, 37):
            x, w, found = rng.normal(size=(10, d)), rng.random((10, 1)), []
            for where in (one, hood):
                where.take_part(who)
                q, plain = where.to_neighbors(C, x[where.agents], d), where.to_neighbors(PLAIN, x[where.agents], d)
                found.append((*where.mean(q, plain), where.mean(q, weights=w[where.agents], back=C)))
            for whole, part in zip(*found, strict=True):
                np.testing.assert_array_equal(part, whole)
    counts = hood.sum(np.array([float(hood.wire_bytes), float(hood.down_bytes)]))
    assert counts.tolist() == [one.wire_bytes, one.down_bytes]
    assert hood.sent > 0
    hood.close()


@pytest.mark.core
@pytest.mark.parametrize("name", ["fedavg", "scaffold", "scaffnew", "sa-pef"])
def test_clients_have_the_same_bits_as_in_process(name: str) -> None:
    """Three of ten take part, so that some ranks have none, and the others not all of theirs."""
    hood, one = mpi_hood(GRAPHS["ring"], "random"), hood_of(GRAPHS["ring"])
    method, found = algorithms.load(name)(clients=3).tuned(facts_of(one, p100(), "saga", 2)), []
    for where in (one, hood):
        oracle = Oracle(p100(own=where.agents), estimator({"name": "saga", "batch": 2}), where.agents, where.seed)
        *_, (_, state) = loop.rounds(loop.Setup(method, where, oracle), 12)
        found.append((state, oracle.evaluations))
    np.testing.assert_array_equal(found[1][1], found[0][1][hood.agents])
    for (field, kind, whole), (_, _, part) in zip(*(rows(state) for state, _ in found), strict=True):
        at = (hood.agents[:, None] * 100 + np.arange(100)).ravel() if kind == "samples" else hood.agents
        np.testing.assert_array_equal(part, whole[at], err_msg=field)
    hood.close()


def test_a_rank_hears_awake_agents_of_its_neighbors_only() -> None:
    """Every third agent rests; no rank does. What did not come is not read, whatever the buffers hold."""
    from mpi4py import MPI

    graph = nx.path_graph(3 * MPI.COMM_WORLD.size)
    hood, one = mpi_hood(graph, "block"), hood_of(graph)
    rng, who = np.random.default_rng(1), np.arange(len(graph)) % 3 != 2
    for k in range(4):
        x, z = rng.normal(size=(one.n, 4)), rng.normal(size=(one.graph.n_arcs, 4))
        found = []
        for where in (one, hood):
            where.every = np.where(who, 1, 2)
            where.turn(k)
            sums = where.exchange(where.to_neighbors(PLAIN, x[where.agents], k), then=where.disagreement)
            found.append((sums, where.exchange(where.along_arcs(PLAIN, z[where.arcs], k))))
        np.testing.assert_array_equal(found[1][0], found[0][0][hood.agents])
        np.testing.assert_array_equal(found[1][1], found[0][1][hood.arcs])
    hood.close()


def test_two_exchanges_of_a_form_at_once_are_refused() -> None:
    for hood in (mpi_hood(GRAPHS["ring"], "block"), hood_of(GRAPHS["ring"])):
        first = hood.start(hood.to_neighbors(PLAIN, np.ones((hood.n, 2)), 0))
        with pytest.raises(TransportError, match="was started while one like it was not finished"):
            hood.start(hood.to_neighbors(PLAIN, np.ones((hood.n, 2)), 0))
        hood.finish(first)
        hood.close()


def test_what_mpi_may_still_write_to_is_kept() -> None:
    """Rank 0 is a round behind: both see it, and leave receives that MPI may complete when the neighborhood is closed."""
    from mpi4py import MPI

    from decentral.transport import mpi

    comm = MPI.COMM_WORLD
    hood = mpi_hood(nx.cycle_graph(max(comm.size, 3)), "block")
    x, k = np.ones((hood.n, 200_000)), int(comm.rank > 0)
    hood.exchange(hood.to_neighbors(PLAIN, x, 0))
    (exchange,) = hood._exchanges.values()
    failed = False
    try:
        hood.exchange(hood.to_neighbors(PLAIN, x, 1 + k))
    except TransportError as error:
        assert "out of step" in str(error)
        failed = True
    comm.Barrier()
    hood.close()
    assert comm.allreduce(failed) and failed == (exchange in mpi.in_flight)
    comm.Barrier()
    for _ in range(100):
        comm.Iprobe()


def test_who_catches_an_error_is_not_ended_for_waiting() -> None:
    from decentral.transport.watchdog import watch

    hood = mpi_hood(GRAPHS["ring"], "block")
    with pytest.raises(TransportError, match="sizes of their agents"):
        hood.collect("samples", np.ones((hood.n, 3)))
    assert watch.waiting is None
    hood.close()


def test_late_ranks_are_waited_for() -> None:
    hood = mpi_hood(GRAPHS["ring"], "block")
    x = np.arange(10.0)[:, None] + np.arange(4)
    for k in range(3 * hood.ranks):
        if k % hood.ranks == hood.rank:
            time.sleep(0.02)
        np.testing.assert_array_equal(hood.exchange(hood.to_neighbors(PLAIN, x[hood.agents] + k, k)), x[hood.known] + k)
    hood.close()


@pytest.mark.skipif(kernels.c is None, reason=kernels.why)
def test_same_bits_with_two_threads() -> None:
    """In process with one thread, over MPI with two: rows long enough that they are used on up to four ranks."""
    from mpi4py import MPI

    if MPI.COMM_WORLD.size > 4:
        pytest.skip("four agents")
    graph, d, threads = nx.complete_graph(4), 600_000, kernels.threads
    hood, one = mpi_hood(graph, "block"), hood_of(graph)
    q, x = compressor({"name": "quantize", "bits": 4}), np.random.default_rng(3).normal(size=(one.n, d))
    found = []
    try:
        for where, count in ((one, 1), (hood, 2)):
            kernels.use_threads(count)
            known = np.zeros((len(where.known), d))
            for k in range(3):
                own = x[where.agents] - where.disagreement(known)
                known = where.exchange(where.to_neighbors(q, own, k, minus=known), onto=known, step=0.5)
            found.append(known)
    finally:
        kernels.use_threads(threads)
    np.testing.assert_array_equal(found[1], found[0][hood.known])
    hood.close()


@pytest.mark.core
def test_a_message_of_another_kind_is_refused() -> None:
    # as many bytes, another meaning
    for d, norm, k, sentence in (
        (40, "2", 0, "another message than it expects, which is agents rows of .* Quantize"),
        (40, "inf", 3, r"round \d in place of round \d: a rank is out of step"),
        (90, "inf", 0, "(a longer|another) message than it expects, which is agents rows of .* Quantize"),
    ):
        hood = mpi_hood(GRAPHS["ring"], "block")
        odd = hood.rank == 1
        q = compressor({"name": "quantize", "bits": 4, "norm": norm if odd else "inf"})
        touched = odd or any(peer.rank == 1 for peer in hood.peers)
        with pytest.raises(TransportError, match=sentence) if touched else nullcontext():
            hood.exchange(hood.to_neighbors(q, np.ones((hood.n, d if odd else 40)), k if odd else 0))
        hood.comm.Barrier()
        hood.close()


def test_variables_and_rounds_that_changed_places_are_refused() -> None:
    """As many bytes, in the round of the first: the streams of rank 1 are exchanged, or its second message is an older one."""
    for odd_streams, odd_round in (((1, 0), 5), ((0, 1), 4)):
        hood = mpi_hood(GRAPHS["ring"], "block")
        odd, q, x = hood.rank == 1, compressor(Q3), np.ones((hood.n, 40))
        streams, rounds = (odd_streams, (5, odd_round)) if odd else ((0, 1), (5, 5))
        messages = [hood.to_neighbors(q, x, k, stream) for k, stream in zip(rounds, streams, strict=True)]
        touched = odd or any(peer.rank == 1 for peer in hood.peers)
        with pytest.raises(TransportError, match="another message than it expects") if touched else nullcontext():
            hood.exchange(*messages)
        hood.close()


@pytest.mark.core
def test_ranks_that_were_made_differently_are_refused() -> None:
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    comm, graph = MPI.COMM_WORLD, Graph.from_networkx(nx.cycle_graph(10))
    given = {
        "graph": graph,
        "mixing": mixing(graph),
        "placement": place(10, comm.size, "block"),
        "seed": 0,
        "dtype": np.float64,
    }
    other = Graph.from_networkx(nx.path_graph(10))
    for name, odd in (
        ("graph", {"graph": other, "mixing": mixing(other)}),
        ("mixing weights", {"mixing": MixingMatrix(graph, mixing(graph).weights / 2, "half")}),
        ("placement", {"placement": place(10, comm.size, "block")[::-1].copy()}),
        ("seed", {"seed": 1}),
        ("type", {"dtype": np.float32}),
    ):
        changed = odd if comm.rank == 1 else {}
        with pytest.raises(TransportError, match=f"rank 1 has another {name} than rank 0"):
            MPINeighborhood(comm=comm, **given | changed)


def test_equal_compressors_share_what_is_made_for_them() -> None:
    """A method may make its compressor in every round; many messages may go together."""
    hood, one = mpi_hood(GRAPHS["ring"], "block"), hood_of(GRAPHS["ring"])
    x = np.random.default_rng(0).normal(size=(one.n, 40))
    for k in range(5):
        whole = one.exchange(one.to_neighbors(compressor(Q3), x, k))
        np.testing.assert_array_equal(
            hood.exchange(hood.to_neighbors(compressor(Q3), x[hood.agents], k)), whole[hood.known]
        )
    assert len(hood._exchanges) == len(one._exchanges) == 1
    messages = [hood.to_neighbors(compressor(Q3), x[hood.agents], 0, i % 16) for i in range(33)]
    found = hood.exchange(*messages)
    for i in (0, 15, 32):
        np.testing.assert_array_equal(found[i], one.to_neighbors(compressor(Q3), x, 0, i % 16).decode()[hood.known])
    with pytest.raises(ConfigError, match="stream = 16: give an integer from 0 to 15"):
        hood.to_neighbors(PLAIN, x[hood.agents], 0, 16)
    hood.close()


def test_one_agent_per_rank_sends_what_is_counted() -> None:
    from mpi4py import MPI

    size = MPI.COMM_WORLD.size
    if size < 3:
        pytest.skip("a ring needs three agents")
    hood = mpi_hood(nx.cycle_graph(size), "block")
    q = compressor(Q3)
    for k in range(3):
        hood.exchange(hood.to_neighbors(q, np.ones((1, 50)), k), hood.along_arcs(q, np.ones((2, 50)), k))
    assert hood.sent == hood.wire_bytes > 0
    hood.close()


def test_ranks_that_take_turns_on_a_core_say_so(monkeypatch: pytest.MonkeyPatch) -> None:
    from decentral.transport import mpi

    rank = mpi.world().rank
    for cores, words in (({0}, "take turns on 1 core: -n 1, with more agents each, is faster"), ({rank}, "")):
        monkeypatch.setattr(host, "own_cores", lambda cores=cores: cores)
        monkeypatch.setattr(host, "groups", lambda controller: [])
        said = Ranks(mpi.world()).turns()
        assert words in said and bool(said) == bool(words)
