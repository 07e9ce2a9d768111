"""Exchanges and means that were started move in the background thread, and those that block do not use it."""

import threading
import time
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest

from decentral import compressors
from decentral.graph import Graph, mixing
from decentral.kernels.devices import Device
from decentral.neighborhood import InProcess, StartedExchange, place
from decentral.transport import collectives, fragments
from decentral.transport.overhead import Overhead
from decentral.transport.progress import Progress, progress
from decentral.transport.thread_gpu import thread_gpu

pytestmark = [pytest.mark.core, pytest.mark.mpi]

PLAIN = compressors.build({"name": "identity"})
QUANTIZED = compressors.build({"name": "quantize", "bits": 4})
VARYING = compressors.build({"name": "hard-threshold", "threshold": 0.2})
WIDTH = 300


@pytest.fixture
def hood(monkeypatch):
    """All ranks seem to be on their own hosts, and a message has more fragments than may be posted at a time."""
    from decentral.neighborhood import mpi_neighborhood
    from decentral.transport import mpi

    comm = mpi.MPI.COMM_WORLD
    monkeypatch.setattr(fragments, "FRAGMENT", 100)
    monkeypatch.setattr(fragments, "POSTED", 8)
    monkeypatch.setattr(collectives, "SMALL_MEAN", 0)
    monkeypatch.setattr(mpi_neighborhood, "DECODED", 2 * 8 * WIDTH)
    monkeypatch.setattr(mpi, "may_use_tcp", lambda: True)
    monkeypatch.setattr(mpi.MPI, "Get_processor_name", lambda: str(comm.rank))
    graph = Graph.from_networkx(nx.cycle_graph(2 * comm.size + 1))
    hood = mpi_neighborhood.MPINeighborhood(graph, mixing(graph), place(graph.n_agents, comm.size, "cyclic"))
    yield hood
    hood.close()


@pytest.fixture
def movers(monkeypatch):
    """The threads that have posted or tested fragments."""
    threads = set()
    advance = fragments.Lane.advance

    def noting(lane):
        threads.add(threading.current_thread())
        return advance(lane)

    monkeypatch.setattr(fragments.Lane, "advance", noting)
    return threads


def message(hood, compressor=PLAIN, width=WIDTH):
    rows = np.random.default_rng(0).normal(size=(hood.graph.n_agents, width))
    return hood.to_neighbors(compressor, rows[hood.agents], 3)


def alone(hood):
    return InProcess(hood.graph, hood.mixing)


def traffic(hood):
    return hood.sum(np.array([hood.wire_bytes, hood.down_bytes], float)).tolist()


def compute_until(is_done):
    """Make no MPI call until a condition holds, or for 20 seconds."""
    end = time.monotonic() + 20
    while not is_done() and time.monotonic() < end:
        time.sleep(0.002)


@pytest.mark.slow
@pytest.mark.parametrize("has_thread", [True, False])
@pytest.mark.parametrize("back", [PLAIN, QUANTIZED, VARYING], ids=str)
@pytest.mark.parametrize("compressor", [PLAIN, QUANTIZED, VARYING], ids=str)
def test_means_in_flight_have_the_bits_and_traffic_of_one_process(hood, monkeypatch, compressor, back, has_thread):
    """Other calls come between start and finish, and the means finish in reverse order."""
    monkeypatch.setattr(Progress, "is_running", has_thread)
    one = alone(hood)
    agents = np.arange(hood.graph.n_agents)
    weights = 1.0 + agents[:, None]
    started, expected = [], []
    for who in (None, agents == 1, agents % 3 > 0):
        hood.take_part(who)
        one.take_part(who)
        for width in (WIDTH, 1):
            own, whole = message(hood, compressor, width), message(one, compressor, width)
            started.append(hood.start_mean(own, weights=weights[hood.agents], back=back))
            expected.append(one.mean(whole, weights=weights, back=back))
            started.append(hood.start_mean(own, message(hood, PLAIN, width), back=back))
            expected.append(one.mean(whole, message(one, PLAIN, width), back=back))
    hood.take_part(None)
    np.testing.assert_array_equal(hood.exchange(message(hood)), one.exchange(message(one))[hood.known])
    assert traffic(hood) == traffic(one)
    while started:
        np.testing.assert_array_equal(hood.finish_mean(started.pop()), expected.pop())
    assert traffic(hood) == traffic(one)


@pytest.mark.parametrize("compressor", [PLAIN, QUANTIZED], ids=str)
def test_the_thread_moves_all_stages_of_a_mean(hood, movers, compressor):
    started = hood.start_mean(message(hood, compressor))
    compute_until(lambda: not hood.endpoint.courier._is_busy())
    hood.finish_mean(started)
    assert movers == {progress._thread}


def test_a_started_mean_of_long_rows_is_not_all_gathered(hood):
    hood.finish_mean(hood.start_mean(message(hood, width=10 * hood.ranks)))
    assert hood.sent == (hood.n + 1) * (hood.ranks - 1) * 10 * 8


def test_no_mean_is_in_flight_after_wait(hood, monkeypatch):
    monkeypatch.setattr(progress, "serve", lambda _: None)
    started = hood.start_mean(message(hood))
    hood.wait()
    is_in_flight = hood.endpoint.courier._is_busy() or bool(hood._means_in_flight())
    hood.finish_mean(started)
    assert not is_in_flight


def test_the_thread_moves_a_started_exchange(hood, movers):
    started = hood.start(message(hood))
    compute_until(lambda: not hood.endpoint.courier._is_busy())
    hood.finish(started)
    assert movers == {progress._thread}


def test_a_start_does_not_wait_while_the_thread_moves_other_bytes(hood):
    with hood.endpoint.courier._lock:
        exchange = hood.start(message(hood))
        mean = hood.start_mean(message(hood))
    hood.finish(exchange)
    hood.finish_mean(mean)


def test_blocking_calls_do_not_wake_the_thread(hood, monkeypatch):
    served = []
    monkeypatch.setattr(progress, "serve", served.append)
    hood.exchange(message(hood))
    hood.mean(message(hood))
    assert hood.endpoint.courier not in served


@pytest.mark.parametrize("is_postponed", [False, True])
def test_start_ahead_has_the_handle_of_start(hood, is_postponed):
    hood.in_user_loop = is_postponed
    started = hood.start_ahead(lambda: message(hood))
    np.testing.assert_array_equal(hood.finish(started), hood.exchange(message(hood)))
    assert isinstance(started, StartedExchange)


def test_both_threads_that_call_mpi_select_the_gpu_of_device_buffers(hood, monkeypatch):
    selected, modes = {}, {}

    def cuda_device(number):
        return SimpleNamespace(use=lambda: selected.update({threading.current_thread().name: number}))

    def set_capture_mode(mode):
        modes[threading.current_thread().name] = mode._obj.value

    cuda = SimpleNamespace(Device=cuda_device, runtime=SimpleNamespace(getDeviceCount=lambda: 2))
    driver = SimpleNamespace(cuThreadExchangeStreamCaptureMode=set_capture_mode)
    monkeypatch.setattr("decentral.kernels.gpu.cupy", lambda: SimpleNamespace(cuda=cuda, asarray=np.asarray))
    monkeypatch.setattr("decentral.kernels.devices.driver", lambda: driver)
    monkeypatch.setattr("decentral.neighborhood.mpi_neighborhood.warn_of_idle_gpus", lambda *_: None)
    monkeypatch.setattr(thread_gpu, "_use", lambda: None)
    hood._device_buffers = "yes"
    hood.to_device(Device(1, "stand-in"))
    finish_heartbeat = hood.comm.start_max(np.zeros(1))
    compute_until(lambda: len(modes) == 2)
    finish_heartbeat()
    assert selected == {"decentral-progress": 1, "decentral-watch": 1}
    assert modes == {"decentral-progress": 2, "decentral-watch": 2}  # They do not spoil the capture of a graph.


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_long_sum_between_hosts_goes_by_columns_beside_a_started_mean(hood, dtype, monkeypatch):
    monkeypatch.setattr("decentral.transport.collectives.LONG_SHARE", 8)
    values = np.random.default_rng(0).normal(size=(hood.ranks, 3, 101)).astype(dtype)
    started = hood.start_mean(message(hood))
    sent_by_method = hood.sent
    overhead = Overhead({})
    with monkeypatch.context() as patch, overhead.counting("metrics"):
        if hood.ranks > 1:
            patch.delattr(collectives, "all_reduce")
        total = hood.sum(values[hood.rank].T)
    np.testing.assert_array_equal(total, sum(values).T, strict=True)
    assert hood.sent == sent_by_method
    assert sum(hood.comm.allgather(overhead.sent["metrics"])) == 2 * (hood.ranks - 1) * total.nbytes
    single = alone(hood)
    np.testing.assert_array_equal(hood.finish_mean(started), single.mean(message(single)))
