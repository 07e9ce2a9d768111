"""These tests check the operations of a neighborhood in one process. tests/layout checks them under MPI."""

import networkx as nx
import numpy as np
import pytest

from decentral import kernels
from decentral.algorithms.base import PLAIN
from decentral.compressors import build as compressor
from decentral.errors import NonFiniteError, TransportError
from decentral.graph import Graph, mixing
from decentral.neighborhood import HEADER
from decentral.state import blend
from tests.cases import Lossy, hood_of

pytestmark = pytest.mark.core

GRAPHS = {
    "ring": nx.cycle_graph(9),
    "star": nx.star_graph(8),
    "random": nx.erdos_renyi_graph(20, 0.3, seed=2),
    "path of two": nx.path_graph(2),
    "complete": nx.complete_graph(12),
}


@pytest.fixture(params=GRAPHS)
def graph(request: pytest.FixtureRequest) -> nx.Graph:
    return GRAPHS[request.param]


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("compiled", [True, False])
def test_identities(graph: nx.Graph, dtype: type, compiled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    hood, rng = hood_of(graph, dtype=dtype), np.random.default_rng(0)
    x = rng.normal(size=(hood.n, 3)).astype(dtype)
    z, w = rng.normal(size=(2, hood.m, 3)).astype(dtype)
    tolerance = {"rtol": 1e-5 if dtype == np.float32 else 1e-12}

    def exchange(v: np.ndarray) -> np.ndarray:
        return hood.exchange(hood.along_arcs(PLAIN, v, 0))

    np.testing.assert_array_equal(exchange(exchange(z)), z)
    np.testing.assert_allclose((exchange(z) * w).sum(), (z * exchange(w)).sum(), **tolerance)
    np.testing.assert_allclose((hood.spread(x) * z).sum(), (x * hood.total(z)).sum(), **tolerance)
    lap = nx.laplacian_matrix(graph, nodelist=range(len(graph))).toarray()
    known = hood.exchange(hood.to_neighbors(PLAIN, x, 0))
    np.testing.assert_allclose(
        hood.total(hood.spread(x) - hood.heads(known)), lap @ x, atol=1e-4 if dtype == np.float32 else 1e-12
    )
    np.testing.assert_allclose(hood.laplacian(known), lap @ x, atol=1e-4 if dtype == np.float32 else 1e-12)
    W = hood.mixing.dense()
    np.testing.assert_allclose(hood.disagreement(known), x - W @ x, atol=1e-5 if dtype == np.float32 else 1e-13)


@pytest.mark.skipif(kernels.c is None, reason=kernels.why)
def test_compiled_sums_are_the_sums_of_numpy(graph: nx.Graph, monkeypatch: pytest.MonkeyPatch) -> None:
    hood, rng = hood_of(graph), np.random.default_rng(1)
    x, z = rng.normal(size=(hood.n, 7)), rng.normal(size=(hood.m, 7))
    fast = hood.total(z), hood.disagreement(x), hood.laplacian(x)
    monkeypatch.setattr(kernels, "c", None)
    for a, b in zip(fast, (hood.total(z), hood.disagreement(x), hood.laplacian(x)), strict=True):
        np.testing.assert_array_equal(a, b)


@pytest.mark.slow
@pytest.mark.parametrize("step", [1.0, 0.3])
@pytest.mark.parametrize("spec", [{"name": "quantize", "bits": 4}, {"name": "top-k", "k": 2}, {"name": "identity"}])
@pytest.mark.parametrize("compiled", [True, False])
def test_error_feedback_is_the_plain_recursion(
    graph: nx.Graph, spec: dict, step: float, compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exchange with `onto=u` returns u + q for the decoded rows q, and adds `step` times q to u, bit for bit."""
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    hood, rng, C = hood_of(graph), np.random.default_rng(3), compressor(spec)
    x, z = rng.normal(size=(hood.n, 7)), rng.normal(size=(hood.m, 7))
    u, r = rng.normal(size=(hood.n + hood.g, 7)), rng.normal(size=(hood.m, 7))
    q = hood.exchange(hood.to_neighbors(C, x - hood.own(u), 5), hood.along_arcs(C, z - r, 5, stream=1))
    expected = [(ref + v, ref + step * v) for ref, v in zip((u, r), q, strict=True)]
    messages = hood.to_neighbors(C, x, 5, minus=u), hood.along_arcs(C, z, 5, stream=1, minus=r)
    own = messages[1].decode()
    estimates = hood.exchange(*messages, onto=(u, r), step=step)
    for (estimate, moved), found, ref in zip(expected, estimates, (u, r), strict=True):
        np.testing.assert_array_equal(found, estimate)
        np.testing.assert_array_equal(ref, moved)
    s = rng.normal(size=z.shape)
    expected_own = s + own
    np.testing.assert_array_equal(C.advance(messages[1].payload, s, step), expected_own)


@pytest.mark.slow
@pytest.mark.parametrize("d", [7, 2000])
@pytest.mark.parametrize("step", [1.0, 0.3])
@pytest.mark.parametrize("spec", [{"name": "quantize", "bits": 4}, {"name": "top-k", "k": 2}])
@pytest.mark.parametrize("compiled", [True, False])
def test_what_is_sent_along_arcs_advances_its_own_reference(
    graph: nx.Graph, spec: dict, step: float, d: int, compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`along_arcs` with `step` gives the same result as compressing the difference and updating the reference separately."""
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    hood, rng, C = hood_of(graph), np.random.default_rng(3), compressor(spec)
    z, s, r = rng.normal(size=(3, hood.m, d))
    sent = hood.along_arcs(C, z - s, 5)
    q, q_in = sent.decode(), hood.exchange(sent)
    expected = s + q, s + step * q, r + q_in
    message = hood.along_arcs(C, z, 5, minus=s, step=step)
    found = hood.exchange(message, onto=r, step=1.0)
    for mine, other in zip((message.estimate, s, found), expected, strict=True):
        np.testing.assert_array_equal(mine, other)
    assert (message.estimate is s) == (step == 1)
    np.testing.assert_array_equal(hood.exchange(message), q_in)  # once


@pytest.mark.slow
@pytest.mark.parametrize("reference, step", [(False, 1.0), (True, 1.0), (True, 0.3)])
@pytest.mark.parametrize(
    "spec", [{"name": "identity"}, {"name": "quantize", "bits": 4}, {"name": "qsgd"}, {"name": "top-k", "k": 2}]
)
@pytest.mark.parametrize("compiled", [True, False])
def test_then_is_the_plain_composition(
    graph: nx.Graph, spec: dict, reference: bool, step: float, compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exchange with `then` equals applying that function to the plain result, and updates the references in the same way."""
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    hood, rng, C = hood_of(graph, dtype=np.float32), np.random.default_rng(3), compressor(spec)
    x, y = rng.normal(size=(2, hood.n, 70)).astype(np.float32)
    u = rng.normal(size=(2, hood.n + hood.g, 70)).astype(np.float32)
    for verb in (hood.disagreement, hood.laplacian, lambda rows: 2 * hood.own(rows)):
        moved, expected = u.copy(), u.copy()
        messages = [hood.to_neighbors(C, x, 4), hood.to_neighbors(C, y, 4, stream=1)]
        rows = hood.exchange(*messages, onto=tuple(expected) if reference else None, step=step)
        found = hood.exchange(*messages, onto=tuple(moved) if reference else None, step=step, then=verb)
        for mine, other in zip(found, rows, strict=True):
            np.testing.assert_array_equal(mine, verb(other))
            mine += 1  # new arrays
        np.testing.assert_array_equal(moved, expected)


@pytest.mark.parametrize("name", ["identity", "quantize"])
@pytest.mark.parametrize("reference", [False, True])
def test_then_refuses_a_damaged_message(name: str, reference: bool) -> None:
    hood = hood_of(nx.cycle_graph(5))
    message = hood.to_neighbors(compressor({"name": name}), np.ones((5, 40)), 0)
    message.payload[3, :8] = 255  # a NaN, and no scale
    u = hood.zeros_known(np.ones((5, 40))) if reference else None
    with pytest.raises(TransportError, match="damaged or mixed-up message"):
        hood.exchange(message, onto=u, then=hood.disagreement)


def test_then_takes_references_in_another_order() -> None:
    """No fused kernel supports references in this memory order, so decoding and summing run separately."""
    hood = hood_of(nx.cycle_graph(5))
    x, u = np.random.default_rng(0).normal(size=(5, 40)), np.ones((5, 40), order="F")
    expected = u.copy("K")
    rows = hood.exchange(hood.to_neighbors(PLAIN, x, 0), onto=expected, step=0.5)
    found = hood.exchange(hood.to_neighbors(PLAIN, x, 0), onto=u, step=0.5, then=hood.disagreement)
    np.testing.assert_array_equal(found, hood.disagreement(rows))
    np.testing.assert_array_equal(u, expected)


@pytest.mark.parametrize("d", [1, 33, 5000])
@pytest.mark.parametrize("name", ["identity", "quantize"])
def test_then_of_rows_in_several_places(name: str, d: int) -> None:
    """The fused kernel accepts rows in separate buffers, as they arrive from several ranks."""
    hood, C = hood_of(nx.cycle_graph(6)), compressor({"name": name})
    of = hood.to_neighbors(C, np.random.default_rng(d).normal(size=(6, d)), 0)
    blocks = (0, of.payload[:1]), (1, of.payload[1:4].copy()), (4, of.payload[4:].copy())
    for step in (1.0, 0.3):
        u, v = np.ones((2, 6, d))
        np.testing.assert_array_equal(
            hood._read_by_block(of, blocks, u, step, hood.disagreement),
            hood.disagreement(C.advance(of.payload, v, step)),
        )
        np.testing.assert_array_equal(u, v)


@pytest.mark.slow
@pytest.mark.parametrize("d", [10, 100_000])
@pytest.mark.parametrize(
    "spec", [{"name": "identity"}, {"name": "quantize"}, {"name": "top-k", "k": 5}], ids=lambda c: c["name"]
)
def test_a_message_is_what_it_was_when_it_was_made(spec: dict, d: int) -> None:
    """Writing to the source array of a message, or to the result of its exchange, does not change the message."""
    hood, C = hood_of(nx.cycle_graph(9)), compressor(spec)
    x, u = np.random.default_rng(0).normal(size=(2, 9, d))
    view = x[:]
    message, arcs = hood.to_neighbors(C, x, 0), hood.along_arcs(C, hood.spread(x), 0, minus=hood.spread(u))
    difference = hood.to_neighbors(C, x, 0, minus=u)
    expected = [hood.exchange(one).copy() for one in (message, difference, arcs)]
    view += 1
    u += 1
    for one, found in zip((message, difference, arcs), expected, strict=True):
        came = hood.exchange(one)
        np.testing.assert_array_equal(came, found)
        came += 1
        np.testing.assert_array_equal(hood.exchange(one), found)


def test_agents_that_rest_send_nothing_and_count_nothing() -> None:
    """When some agents skip a round, the others get the same results as on the graph without those agents."""
    hood, rest = hood_of(GRAPHS["random"]), np.arange(20) % 3 == 1
    x = np.random.default_rng(0).normal(size=(hood.n, 3))
    hood.rest(np.where(rest, 2, 1))
    hood.turn(1)
    awake = GRAPHS["random"].subgraph(np.flatnonzero(~rest))
    found = hood.exchange(hood.to_neighbors(PLAIN, x, 0), then=hood.laplacian)
    expected = np.zeros_like(x)
    for i, j in awake.edges:
        expected[i] += x[i] - x[j]
        expected[j] += x[j] - x[i]
    np.testing.assert_allclose(found, expected, atol=1e-12)
    z = hood.exchange(hood.along_arcs(PLAIN, np.ones((hood.m, 3)), 0))
    assert np.count_nonzero(z[:, 0]) == 2 * awake.number_of_edges()
    assert hood.wire_bytes == 2 * 2 * awake.number_of_edges() * (HEADER + 24)
    hood.turn(2)
    found = hood.exchange(hood.to_neighbors(PLAIN, x, 2), then=hood.disagreement)
    np.testing.assert_array_equal(found, hood_of(GRAPHS["random"]).disagreement(x))


@pytest.mark.parametrize("compiled", [True, False])
def test_mean_over_those_who_take_part(compiled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The mean adds the participating agents in order, applies weights if they are given, and ignores the graph."""
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    hood, rng = hood_of(nx.path_graph(9)), np.random.default_rng(1)
    x, w, who = rng.normal(size=(9, 5)), rng.random((9, 1)), np.arange(9) % 2 == 0
    for mask in (None, who):
        hood.take_part(mask)
        rows, weights = (x, w) if mask is None else (x[who], w[who])
        total = np.zeros(5)
        for row in rows:
            total += row
        np.testing.assert_array_equal(hood.mean(hood.to_neighbors(PLAIN, x, 0)), total[None] / len(rows))
        np.testing.assert_allclose(
            hood.mean(hood.to_neighbors(PLAIN, x, 0), weights=w)[0], (weights * rows).sum(axis=0) / weights.sum()
        )


def test_mean_is_counted_as_a_server_would_see_it() -> None:
    """The traffic of a mean is one message from each participating agent to a server, and one back."""
    hood, top = hood_of(nx.cycle_graph(6)), compressor({"name": "top-k", "k": 2})
    x = np.random.default_rng(0).normal(size=(6, 50))
    hood.take_part(np.arange(6) < 4)
    q = hood.to_neighbors(top, x, 0)
    hood.mean(q)
    assert hood.down_bytes == 4 * (HEADER + 400) and hood.wire_bytes - hood.down_bytes == 4 * (HEADER + q.row_bytes)
    found, whole = hood.mean(hood.to_neighbors(PLAIN, x, 1), q, back=top)
    assert np.count_nonzero(found) == 2 and np.count_nonzero(whole) == 2
    assert hood.down_bytes == 4 * (HEADER + 400) + 4 * (HEADER + 2 * q.row_bytes) and hood.vectors == 3


def test_what_the_first_message_moves_is_not_sent_by_the_next() -> None:
    """Updating a reference for one message does not change another message of the same exchange, even if they share memory."""
    hood, C = hood_of(nx.cycle_graph(9)), compressor({"name": "quantize", "bits": 4})
    x, u, w = np.random.default_rng(0).normal(size=(3, hood.n, 2000))
    for v, minus in ((x / 2, u), (u, w)):
        expected = hood.exchange(hood.to_neighbors(C, x - u, 0), hood.to_neighbors(C, v - minus, 0, 1))
        start = u.copy(), w.copy()
        messages = hood.to_neighbors(C, x, 0, minus=u), hood.to_neighbors(C, v, 0, 1, minus=minus)
        hood.exchange(*messages, onto=(u, w))
        for a, b, q in zip((u, w), start, expected, strict=True):
            np.testing.assert_array_equal(a, b + q)
    start = u.copy()
    hood.exchange(hood.to_neighbors(C, u, 0, minus=u), onto=u)
    np.testing.assert_array_equal(u, start)


def test_a_long_row_that_is_not_finite_is_named() -> None:
    hood, C, u = hood_of(nx.cycle_graph(9)), compressor({"name": "quantize", "bits": 4}), np.zeros((9, 2000))
    x = np.ones((9, 2000))
    x[4, 7] = np.nan
    with pytest.raises(NonFiniteError, match=r"round 6: agent 4 would send NaN or infinite entries \(1 of 2,000\)"):
        hood.exchange(hood.to_neighbors(C, x, 6, minus=u), onto=u)


@pytest.mark.parametrize("compiled", [True, False])
def test_blend_on_arcs(graph: nx.Graph, compiled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    hood, rng = hood_of(graph), np.random.default_rng(4)
    y, w, x = rng.normal(size=(hood.m, 3)), rng.normal(size=(hood.m, 3)), rng.normal(size=(hood.n, 3))
    expected = (0.3 * y - 0.7 * w) + 2.5 * hood.heads(x)
    np.testing.assert_array_equal(blend(0.3, y, -0.7, w, 2.5, x, hood.head, out=y), expected)


def test_bytes_are_counted_for_each_arc_and_exchange() -> None:
    hood = hood_of(GRAPHS["star"])
    q = compressor({"name": "quantize", "bits": 8})
    x, z = np.ones((9, 5)), np.ones((16, 5))
    hood.exchange(hood.to_neighbors(q, x, 0), hood.along_arcs(q, z, 0))
    assert hood.wire_bytes == 16 * (HEADER + 2 * q.nbytes(5, np.float64))
    assert HEADER <= 32


def test_a_lost_payload_arrives_as_zeros_and_only_there() -> None:
    g = Graph.from_networkx(nx.path_graph(3))
    lost = Lossy(g, mixing(g), lost=lambda k, arcs: arcs == 0)  # arc 0 is 0→1
    x = np.arange(1.0, 4.0)[:, None]
    known = lost.exchange(lost.to_neighbors(PLAIN, x, 0))
    assert known[:3].ravel().tolist() == [1, 2, 3]
    assert lost.heads(known).ravel().tolist() == [2, 0, 3, 2]  # agent 1 does not see x_0
    z = np.arange(1.0, 5.0)[:, None]
    assert lost.exchange(lost.along_arcs(PLAIN, z, 0)).ravel().tolist() == [2, 0, 4, 3]


def test_messages_of_one_size_are_counted_by_their_own_compressor() -> None:
    """Five entries take the same number of bytes at 2 and at 3 bits each, but their ideal bit counts must differ."""
    hood, x = hood_of(GRAPHS["ring"]), np.ones((9, 5))
    bits = []
    for b in (2, 3):
        before = hood.ideal_bits
        hood.exchange(hood.to_neighbors(compressor({"name": "quantize", "bits": b}), x, b))
        bits.append((hood.ideal_bits - before) / hood.m)
    assert bits == [32 + 2 * 5, 32 + 3 * 5]


def test_an_exchange_that_was_started_ahead_can_be_finished_in_pieces():
    hood = hood_of(nx.path_graph(3))
    x = np.arange(12.0).reshape(3, 4)
    sending = hood.start_ahead(lambda: hood.to_neighbors(PLAIN, x, 0))
    ((columns, known),) = hood.finish_in_pieces(sending, np.ones((3, 4)), 1.0)
    np.testing.assert_array_equal(known, x[:, columns] + 1)
