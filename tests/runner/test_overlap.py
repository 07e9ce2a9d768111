"""The exchange of a round runs beside the next gradient, and nobody sees half a round."""

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.algorithms.lt_admm_cc import LTADMMCC
from decentral.autotune.candidate import NoValues
from decentral.neighborhood.ranks import Ranks
from decentral.runner.running.heartbeat import Heartbeat
from decentral.transport import fragments
from tests.all_cases import covering
from tests.runner import in_flight
from tests.runner.in_flight import DEFERRING, STREAMING, configured, shared

pytestmark = pytest.mark.mpi

GOSSIP = [name for name in algorithms.NAMES if not algorithms.load(name).common and not algorithms.load(name).public]


@pytest.fixture(autouse=True)
def no_search(monkeypatch):
    """The formulas for the step sizes suffice, and take no time."""
    monkeypatch.setattr("decentral.autotune.search.search", lambda *_: NoValues.DIVERGED)


@pytest.fixture
def long_messages(monkeypatch):
    """All ranks seem to be on their own hosts, and a message has more fragments than may be posted at a time."""
    from decentral.transport import mpi

    monkeypatch.setattr(fragments, "FRAGMENT", 24)
    monkeypatch.setattr(fragments, "POSTED", 4)
    monkeypatch.setattr(mpi, "may_use_tcp", lambda: True)
    monkeypatch.setattr(mpi.MPI, "Get_processor_name", lambda: str(mpi.MPI.COMM_WORLD.rank))


@pytest.mark.parametrize("name", [*GOSSIP, "all-reduce", "diloco"])
def test_a_method_overlaps_if_it_says_so(name, tmp_path, monkeypatch):
    method = {"name": name}
    if name in ("lt-admm-cc-inner", "primal-dual", "pairs", "all-reduce", "diloco"):
        method["delay"] = True
    overlaps = algorithms.build(method).overlaps
    beside = in_flight.gradients_beside_messages(tmp_path, monkeypatch, method)
    if overlaps:
        assert sum(beside) >= 11  # of 12 rounds
    else:
        assert beside and not any(beside)


@pytest.mark.parametrize("event", in_flight.EVENTS)
def test_an_event_with_a_long_message_in_flight(event, tmp_path, monkeypatch, long_messages):
    event(tmp_path, monkeypatch, DEFERRING["form E"])


@pytest.mark.parametrize("method", DEFERRING)
@pytest.mark.parametrize("event", [in_flight.checkpoint, in_flight.schedule, in_flight.own_loop])
def test_every_method_completes_its_round(event, method, tmp_path, monkeypatch):
    event(tmp_path, monkeypatch, DEFERRING[method])


@pytest.mark.parametrize(("method", "event"), covering(STREAMING, in_flight.EVENTS))
def test_an_event_with_a_mean_or_a_part_in_flight(event, method, tmp_path, monkeypatch):
    event(tmp_path, monkeypatch, STREAMING[method])


@pytest.mark.parametrize("method", [DEFERRING["form A"], DEFERRING["beer"], {"name": "diging"}, {"name": "pairs"}])
def test_long_messages_keep_their_order(method, tmp_path, long_messages):
    """Two messages of a round are in flight together, or their lengths vary."""
    outcome = decentral.run(configured(shared(tmp_path), method))
    in_flight.assert_like_one_process(outcome, tmp_path, method)


@pytest.mark.parametrize("keys", [{}, {"time": {"latency": 0.01}}], ids=["rows", "clock"])
def test_deferred_repairs_count_in_their_own_round(keys, tmp_path, long_messages):
    method = {"name": "pairs", "delay": True}
    keys = keys | {"record": {"every": 3, "checkpoint": 10}, "schedule": {"cosine": 12}}
    outcome = decentral.run(configured(shared(tmp_path), method, **keys))
    in_flight.assert_like_one_process(outcome, tmp_path, method, **keys)


def test_a_restart(tmp_path, monkeypatch):
    in_flight.restart(tmp_path, monkeypatch, DEFERRING["form E"])


@pytest.mark.parametrize(("who", "last_round"), [(None, 4), (1, 5)])
def test_a_signal_to_all_ranks_allows_no_further_round(who, last_round, tmp_path, monkeypatch):
    assert in_flight.interrupt(tmp_path, monkeypatch, DEFERRING["inner"], who) == last_round


def test_slow_rounds_need_no_barrier(tmp_path, monkeypatch):
    meetings = []
    meet = Heartbeat.meet

    def counting(beats, own, paces, hood):
        meetings.append(own)
        return meet(beats, own._replace(pace=100.0), paces, hood)

    monkeypatch.setattr(Heartbeat, "meet", counting)
    monkeypatch.setattr("decentral.runner.running.attempt.FLUSH", np.inf)
    decentral.run(configured(shared(tmp_path), DEFERRING["form E"]))
    assert len(meetings) == 2  # after the first round, and after the last


@pytest.mark.parametrize(("all_reduce_seconds", "expected"), [(0.0, 12), (1e12, 2)], ids=["near", "far"])
def test_distant_hosts_have_fewer_heartbeats(all_reduce_seconds, expected, tmp_path, monkeypatch):
    beats = []
    must_meet = Heartbeat.must_meet

    def counting(heartbeat, own, anyway):
        beats.append(own)
        return must_meet(heartbeat, own, anyway)

    monkeypatch.setattr(Heartbeat, "must_meet", counting)
    monkeypatch.setattr(Ranks, "all_reduce_seconds", lambda _: all_reduce_seconds)
    monkeypatch.setattr("decentral.runner.running.attempt.HEARTBEAT", 1e-9)
    decentral.run(configured(shared(tmp_path), DEFERRING["form E"]))
    assert len(beats) == expected


@pytest.mark.parametrize("method", ["form D", "lt-admm"])
@pytest.mark.parametrize(
    "keys",
    [
        {"network": {"loss": 0.3}},
        {"network": {"loss": 0.2, "sleep": 0.1}},
        {"graph": {"topology": "ring:8,active=0.6"}},
    ],
    ids=["loss", "sleep", "time-varying"],
)
def test_deferred_work_sees_the_edges_of_its_round(method, keys, tmp_path):
    outcome = decentral.run(configured(shared(tmp_path), DEFERRING[method], **keys))
    in_flight.assert_like_one_process(outcome, tmp_path, DEFERRING[method], **keys)


def test_a_subclass_with_its_own_round_sees_complete_rounds(tmp_path):
    class Reading(LTADMMCC):
        def round(self, s, k, hood, oracle):
            s = super().round(s, k, hood, oracle)
            assert not in_flight.is_in_flight(hood)
            return s

    setup = decentral.setup(configured(tmp_path, DEFERRING["form E"]))
    setup = setup.amended(method=Reading(**vars(setup.method)))
    assert len(list(decentral.rounds(setup, complete=False))) == 13
    setup.close()


def test_the_thread_delivers_a_long_message_while_its_sender_computes(tmp_path, long_messages):
    """Rank 0 makes no call for its exchange until all others have finished theirs."""
    ranks = Ranks.start()
    setup = decentral.setup(configured(tmp_path, {"name": "d-psgd"}))
    hood = setup.hood
    x = np.arange(8.0)[:, None] + np.arange(300)
    sending = hood.start(hood.to_neighbors(algorithms.base.PLAIN, x[hood.agents], 0))
    assert all(parcel.end > 50 for parcel in sending.exchange.parcels)
    if ranks.rank == 0:
        ranks.comm.Barrier()
    np.testing.assert_array_equal(hood.finish(sending), x[hood.known])
    if ranks.rank > 0:
        ranks.comm.Barrier()
    setup.close()
