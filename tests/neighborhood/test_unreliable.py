"""These tests check the random draws, updates, costs and reproducibility of runs with lost messages and sleeping agents."""

import numpy as np
import pytest

import decentral
import topologies
from decentral.algorithms.checks import is_asynchronous
from decentral.algorithms.lt_admm import LTADMM
from decentral.errors import ConfigError
from decentral.graph.weights import mixing
from decentral.neighborhood import HEADER
from decentral.neighborhood.ranks import Ranks
from decentral.neighborhood.unreliable import Unreliable
from decentral.state import rows
from tests.all_cases import long

BAD = {"loss": 0.3, "burst": 3, "sleep": 0.3}
COMPRESSED = {"name": "lt-admm-cc", "compressor": "quantize:4"}
SAGA = {"estimator": {"name": "saga", "batch": 3}}
DATA = {"problem": {"name": "logistic", "l2": 0.1}, "data": {"name": "breast-cancer", "rows": 120}}


def configured(algorithm, network=BAD, graph="ring:6", **keys):
    keys = keys if "problem" in keys else keys | {"problem": {"name": "quadratic", "d": 4}}
    return decentral.configure(algorithm=algorithm, network=network, graph=graph, **keys)


def made(*arguments, **keys):
    return decentral.setup(configured(*arguments, **keys), ranks=Ranks(), formulas=True, optimum=False)


@pytest.mark.core
@pytest.mark.parametrize(("burst", "length"), [(0, 1 / 0.7), (1, 1), (5, 5)])
def test_the_rate_of_losses_and_the_length_of_bursts(burst, length):
    network = Unreliable(mixing(topologies.build("ring:200")), 0.3, burst, 0.2)
    lost = np.array([network.lost(3, k) for k in range(400)])
    assert lost.mean() == pytest.approx(0.3, abs=0.01)
    assert lost[:-1].sum() / (lost[:-1] & ~lost[1:]).sum() == pytest.approx(length, rel=0.03)
    assert np.mean([network.awake(3, k) for k in range(1, 200)]) == pytest.approx(0.8, abs=0.01)
    assert (network.lost(4, 17) != lost[17]).any()
    np.testing.assert_array_equal(network.lost(3, 17), lost[17])


def test_lt_admm_is_the_recursion_with_its_costs():
    setup = made({"name": "lt-admm", "local_steps": 2})
    method, graph, network = setup.method, setup.graph, setup.weights
    x, z = np.zeros((6, 4)), np.zeros((12, 4))
    messages, steps = 0, np.zeros(6, int)
    for k in range(20):
        awake = network.awake(0, k)
        arrives = (awake[graph.tail] & ~network.lost(0, k))[graph.reverse]
        phi, c = x.copy(), 2 * x - z[0::2] - z[1::2]
        for _ in range(2):
            phi -= method.step_size * setup.problem.estimate(phi) + method.dual_step * c
        x[awake] = phi[awake]
        z[arrives] = (z - (z - 2 * x[graph.tail])[graph.reverse])[arrives] / 2
        messages += 2 * awake.sum()
        steps += 2 * awake
    *_, (_, state) = decentral.rounds(setup, 20)
    np.testing.assert_allclose(state.x, x, atol=1e-12)
    assert setup.hood.wire_bytes == messages * (HEADER + 32) and messages < 20 * 12
    np.testing.assert_array_equal(setup.oracle.evaluations, steps * setup.problem.sizes)


def test_gossip_drops_an_edge_at_both_ends_and_counts_what_was_sent():
    setup = made("d-psgd")
    graph, network = setup.graph, setup.weights
    x, messages = np.zeros((6, 4)), 0
    for k in range(20):
        awake = network.awake(0, k)
        delivered = np.zeros((6, 6), bool)
        delivered[graph.tail, graph.head] = awake[graph.tail] & ~network.lost(0, k)
        w = network.dense() * (delivered & delivered.T)
        w += np.diag(1 - w.sum(axis=1))
        x = w @ x - setup.method.step_size * awake[:, None] * setup.problem.estimate(x)
        messages += 2 * awake.sum()
    *_, (_, state) = decentral.rounds(setup, 20)
    np.testing.assert_allclose(state.x, x, atol=1e-12)
    assert setup.hood.wire_bytes == messages * (HEADER + 32)


@pytest.mark.parametrize("name", ["atc", "diging", "qg-momentum", "noloco"])
def test_a_sleeping_agent_keeps_its_state(name):
    setup = made({"name": name} | SAGA, **DATA)
    before, sleepers = {}, 0
    for k, state in decentral.rounds(setup, 6):
        now = {name: array.reshape(6, -1).copy() for name, _, array in rows(state)}
        asleep = ~setup.weights.awake(0, max(k - 1, 0))
        for key, old in before.items():
            np.testing.assert_array_equal(now[key][asleep], old[asleep])
            assert key != "x" or (now[key] != old).any(axis=1)[~asleep].all()
        before, sleepers = now, sleepers + asleep.sum()
    assert sleepers and "memory.table" in before


@pytest.mark.parametrize(
    ("algorithm", "network", "graph"),
    [
        long("lt-admm", BAD, "ring:6"),
        ("lt-admm", {}, "base-2:6"),
        (COMPRESSED, BAD, "ring:6"),
        long(COMPRESSED, {"loss": 0.2}, "ring:6,active=0.6"),
        ("atc-tracking", {"loss": 0.1, "sleep": 0.1}, "ring:6"),
    ],
)
def test_exact_with_auto_step_sizes(algorithm, network, graph, tmp_path):
    e = configured(algorithm, network, graph, rounds=5000, target={"grad_norm_sq_worst": 1e-16}, out=str(tmp_path))
    outcome = decentral.run(e)
    assert outcome.status == "target" and not outcome.record["search_failed"]


@pytest.mark.parametrize(("network", "graph"), [(BAD, "ring:6"), ({}, "ring:6,active=0.5")])
@pytest.mark.parametrize("published", [False, True])
def test_lt_admm_cc_takes_form_d_as_a_variant(network, graph, published):
    method = made(COMPRESSED, network, graph, published=published).method
    assert method.form == "D" and "form D" in method.departure


def test_a_search_is_not_reused_on_another_network():
    reliable, lossy = (decentral.setup(configured("lt-admm", network)).expected for network in ({}, {"loss": 0.7}))
    assert lossy > 1.5 * reliable


@pytest.mark.core
@pytest.mark.parametrize(
    ("algorithm", "keys", "reason"),
    [
        ("beer", {}, "BEER keeps variables of its neighbors.*leave out network.sleep"),
        ("beer", {"network": {"loss": 0.3, "retransmit": False}}, "loss = 0.3 makes.*set network.retransmit = true"),
        ("extra", {"network": {"sleep": 0.1}}, "network.sleep = 0.1 makes edges fail"),
        ("fedavg", {}, "does not use the edges.*algorithm.clients"),
        ({"name": "pairs", "delay": True}, {}, "could sleep through a delayed exchange"),
        ({"name": "lt-admm-cc", "form": "A"}, {}, 'give form = "D"'),
        ("d-psgd", {"transport": {"patience": 2}}, "depends on timing"),
        ("lt-admm", {"network": {"loss": 0.75, "burst": 2}}, r"give at least .* = 3$"),
    ],
)
def test_refusals(algorithm, keys, reason):
    with pytest.raises(ConfigError, match=reason):
        made(algorithm, **keys)


@pytest.mark.parametrize(
    ("network", "graph", "delay"),
    [(BAD, "ring:6", False), (BAD, "one-peer:8", False), ({"loss": 0.5}, "matchings:6", True)],
)
def test_pairs_reaches_the_optimum_and_keeps_the_sum_of_its_duals(network, graph, delay):
    setup = made({"name": "pairs", "optimizer": "sgd", "weight_decay": 0.0, "delay": delay}, network, graph)
    *_, (_, state) = decentral.rounds(setup, 700)
    assert np.abs(state.dual.sum(axis=0)).max() < 1e-9 < np.abs(state.dual).max()
    assert np.abs(state.x - state.x.mean(axis=0)).max() < 1e-3
    assert np.abs(setup.problem.estimate(state.x).mean(axis=0)).max() < 1e-3


def test_pairs_pays_for_the_first_message_of_an_exchange_that_fails():
    setup = made("pairs", {"loss": 1 - 1e-12})
    *_, (_, state) = decentral.rounds(setup, 10)
    assert setup.hood.wire_bytes == 10 * 6 * (HEADER + 4) and not state.dual.any()


def test_join_refuses_the_keys():
    pytest.importorskip("torch", reason="PyTorch is not installed")
    from decentral.torch.loop.choice.method import choose
    from decentral.torch.loop.choice.options import Options

    with pytest.raises(ConfigError, match="join trains on the real network"):
        choose(Options(True, True, None, "", {"network": BAD}), 4)


def test_a_subclass_with_its_own_round_does_not_inherit_the_claim():
    class Other(LTADMM):
        def round(self, s, k, hood, oracle):
            return s

    assert is_asynchronous(LTADMM()) and not is_asynchronous(Other())


CASES = [
    (COMPRESSED | SAGA | {"step_size": 0.02, "dual_step": 0.02, "relaxation": 0.5, "reference_step": 0.9}, "ring:9"),
    ({"name": "lt-admm", "step_size": 0.02, "dual_step": 0.02}, "torus:9,active=0.6"),
    ({"name": "diging", "step_size": 0.01} | SAGA, "ring:9,active=0.8"),
    ({"name": "pairs", "step_size": 0.01}, "one-peer:9"),
]


def resumes_with_the_same_bits(algorithm, graph, folder, ranks):
    """Run 15 rounds in one process and 15 more on the ranks, and compare with 30 rounds in one process."""

    def run(rounds, name, on, resume=False):
        e = configured(algorithm, BAD, graph, rounds=rounds, name=name, out=str(folder), **DATA)
        return decentral.run(e, resume=resume, ranks=on)

    if ranks.rank == 0:
        run(15, "resumed", Ranks())
    resumed = run(30, "resumed", ranks, resume=True)
    if ranks.rank == 0:
        straight = run(30, "straight", Ranks())
        np.testing.assert_array_equal(resumed.x, straight.x)
        for cost in ("wire_bytes", "gradients"):
            assert resumed.row[cost] == straight.row[cost]


@pytest.mark.parametrize(("algorithm", "graph"), CASES)
def test_a_resumed_run_has_the_same_bits(algorithm, graph, tmp_path):
    resumes_with_the_same_bits(algorithm, graph, tmp_path, Ranks())


@pytest.mark.mpi
@pytest.mark.parametrize(("algorithm", "graph"), CASES)
def test_ranks_have_the_same_bits(algorithm, graph, tmp_path):
    resumes_with_the_same_bits(algorithm, graph, tmp_path, Ranks.start())


@pytest.mark.mpi
def test_join_refuses_lt_admm_on_a_time_varying_graph():
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    from decentral.torch import join

    if Ranks.start().size > 1:  # a single rank has no graph
        with pytest.raises(ConfigError, match="give a static graph"):
            join(torch.nn.Linear(2, 1), algorithm={"name": "lt-admm", "step_size": 0.1}, graph="base-2")
