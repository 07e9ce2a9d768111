"""Runs with device = "cuda" on a stand-in for CuPy match the CPU, and synchronize only where documented."""

import shutil
import signal
import subprocess
import sys
from types import SimpleNamespace

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms, kernels, runner
from decentral.cli.preview import preview
from decentral.compressors import build as compressor
from decentral.errors import ConfigError, NonFiniteError, TransportError
from decentral.graph import Graph, mixing
from decentral.kernels import devices, gpu
from decentral.neighborhood import place
from decentral.neighborhood.ranks import Ranks
from decentral.problems import LeastSquares, Logistic, NonconvexLogistic, Quadratic, Softmax, TorchModule
from decentral.random import Key, Purpose
from decentral.state import rows
from tests.all_cases import covering
from tests.cases import ANYWHERE, hood_of, logistic_data, p100
from tests.kernels.gpu import strict
from tests.runner import in_flight
from tests.support.corrections import EXACT_CASES, assert_corrections_sum_to_zero
from tests.support.device import COMPRESSORS, advance, arrays, both, experiment, on_device, quadratic, start
from tests.support.watching import run_or_stop

OTHERS = (
    {"name": "qsgd", "levels": 63},
    {"name": "norm-sign"},
    {"name": "scaled-sign"},
    {"name": "top-k-quantize", "k": 4, "quantize": {"bits": 7}},
    {"name": "rand-k", "k": 2, "contracted": True},  # its places are sent
    DRAWN := {"name": "rand-k", "fraction": 0.5},  # they are drawn by both ends
    {"name": "absolute", "bits": 5},
)
CASES = [
    (name, c)
    for i, name in enumerate(ANYWHERE)
    if name != "pairs"  # it asks the device which blocks need a repair
    for c in (
        COMPRESSORS if name in ("lead", "lt-admm-cc", "dpdc2")  # to neighbors, along arcs as well, two with the same draws
        else [COMPRESSORS[i % 2]] if "compressor" in algorithms.load(name).__dataclass_fields__
        else COMPRESSORS[:1]
    )
]  # fmt: skip
CASES += [("deepsqueeze", c) for c in OTHERS]
CASES += [
    ("dyna-cold", {"name": "absolute", "bits": 1}),
    ("dpdc3", {"name": "absolute", "bits": 5, "rounding": "dithered"}),
]


def network(X, y, ptr):
    """A small one in PyTorch, whose rows come and go by DLPack, in the memory of the device."""
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    from decentral.networks.losses import cross_entropy

    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(X.shape[1], 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))
    return TorchModule(X, (y > 0).astype(np.int64), ptr, net, cross_entropy, l2=0.1, classes=2)


def table_of(name, c):
    return {"name": name} | ({"compressor": c} if "compressor" in algorithms.load(name).__dataclass_fields__ else {})


@pytest.mark.parametrize("name, c", CASES)
def test_every_method_has_the_bits_of_the_cpu(cuda, name, c):
    """Quadratics have bitwise equal gradients on both devices. A round neither copies data nor synchronizes."""
    one, other = (start(table_of(name, c), quadratic(), hood) for hood in both(cuda, name))
    advance(one, 5)
    strict.counts.clear()
    advance(other, 5)
    assert not strict.counts
    expected, found = arrays(one), arrays(other)
    assert expected.keys() == found.keys()
    for key, a in expected.items():
        assert a.dtype == found[key].dtype and a.tobytes() == found[key].tobytes(), key
    assert one.hood.wire_bytes == other.hood.wire_bytes and one.hood.ideal_bits == other.hood.ideal_bits
    assert one.hood.saturated == other.hood.saturated and isinstance(other.hood.saturated, int)


@pytest.mark.parametrize("name", ["primal-dual", "lt-admm-cc-inner"])
@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
def test_gains_of_several_blocks_stay_on_the_device(cuda, name, optimizer):
    table = table_of(name, COMPRESSORS[1]) | {"optimizer": optimizer, "delay": True}
    one, other = (start(table, quadratic(d=300), hood) for hood in both(cuda, name))
    advance(one, 3)
    strict.counts.clear()
    advance(other, 3)
    assert not strict.counts
    np.testing.assert_allclose(arrays(other)["x"], one.state.x, rtol=1e-9)


@pytest.mark.parametrize(("form", "compressor"), EXACT_CASES)
def test_the_corrections_of_lt_admm_cc_sum_to_zero(cuda, form, compressor):
    assert_corrections_sum_to_zero(form, compressor)


@pytest.mark.parametrize("delay", [False, True])
def test_pairs_has_the_bits_of_the_cpu(cuda, delay):
    """The agents start far apart, so that blocks need both repairs."""
    table = {"name": "pairs", "optimizer": "sgd", "delay": delay}
    one, other = (start(table, quadratic(d=300), hood) for hood in both(cuda, "pairs"))
    for run in (one, other):
        run.state.x[...] = run.hood.give(np.random.default_rng(0).normal(size=(10, 300)))
        advance(run, 4)
    expected, found = arrays(one), arrays(other)
    for key, a in expected.items():
        assert a.tobytes() == found[key].tobytes(), key
    assert one.hood.wire_bytes == other.hood.wire_bytes


@pytest.mark.parametrize("kind", [Logistic, Softmax, TorchModule])
def test_predictions_are_made_where_the_samples_lie(cuda, kind):
    X, y, ptr = logistic_data(samples=12)
    problem = (
        network(X, y, ptr)
        if kind is TorchModule
        else Logistic(X, y, ptr)
        if kind is Logistic
        else Softmax(X, y > 0, ptr, 2)
    )
    problem.public = X[::7], (y[::7] > 0).astype(np.int64)
    table = table_of("kta", COMPRESSORS[1]) | {"step_size": 0.1}
    one, other = (
        start(table, problem, hood, {"name": "sgd", "batch": 3})
        for hood in (hood_of(nx.cycle_graph(10)), on_device(cuda))
    )
    for run in (one, other):
        advance(run, 3)
    np.testing.assert_allclose(arrays(other)["x"], arrays(one)["x"], rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("form", "BCDE")
def test_every_form_has_the_bits_of_the_cpu(cuda, form):
    table = {"name": "lt-admm-cc", "form": form, "compressor": {"name": "quantize", "bits": 7}}
    one, other = (start(table, quadratic(), hood) for hood in (hood_of(nx.cycle_graph(10)), on_device(cuda)))
    for run in (one, other):
        advance(run, 5)
    for key, a in arrays(one).items():
        assert a.tobytes() == arrays(other)[key].tobytes(), key


@pytest.mark.parametrize("c", COMPRESSORS)
@pytest.mark.parametrize("name", ["lead", "lt-admm-cc"])
def test_float32_has_the_bits_of_the_cpu(cuda, name, c):
    problem, hoods = (
        quadratic(dtype=np.float32),
        (hood_of(nx.cycle_graph(10), dtype=np.float32), on_device(cuda, np.float32)),
    )
    one, other = (start(table_of(name, c), problem, hood) for hood in hoods)
    for run in (one, other):
        advance(run, 4)
    for key, a in arrays(one).items():
        assert a.dtype == np.float32 and a.tobytes() == arrays(other)[key].tobytes(), key


@pytest.mark.parametrize("name", ["nids", "lead", "lt-admm-cc"])
def test_p100_takes_the_same_rounds(cuda, name):
    def rounds(hood):
        problem = p100(samples=20)
        run = start(table_of(name, COMPRESSORS[1]), problem, hood)
        for k in range(400):
            mean = hood.take(run.state.x).mean(axis=0)
            g = problem.evaluate(mean[None])[1][0] / problem.n
            if g @ g < 1e-10:
                return k
            advance(run, 1)
        return None

    expected = rounds(hood_of(nx.cycle_graph(10)))
    assert expected is not None and rounds(on_device(cuda)) == expected


@pytest.mark.parametrize("kind", [Logistic, NonconvexLogistic, LeastSquares, Softmax, TorchModule])
@pytest.mark.parametrize(
    "est, given, even",
    [
        ({"name": "full"}, 0, False),
        ({"name": "sgd", "batch": 3}, 1, True),
        ({"name": "saga", "batch": 3}, 1, False),
        ({"name": "saga", "batch": 3, "reset": True}, 0.8, True),
        ({"name": "svrg", "batch": 3, "every": 4}, 1, False),
        ({"name": "l-svrg", "batch": 3, "probability": 0.5}, None, True),
    ],
)  # fmt: skip
def test_gradients(cuda, est, given, even, kind):
    """To 1e-12; the loop gives the device one array of indices for each gradient, and nothing comes back."""
    X, y, ptr = logistic_data(samples=12)
    if not even:
        kept = np.arange(12) < 3 + np.arange(10)[:, None]
        X, y, ptr = X[kept.ravel()], y[kept.ravel()], np.concatenate(([0], np.cumsum(kept.sum(axis=1))))
    if kind is TorchModule:
        problem, given = network(X, y, ptr), None if "svrg" in est["name"] else given
    else:
        problem = Softmax(X, y > 0, ptr, classes=2, l2=0.1) if kind is Softmax else kind(X, y, ptr, l2=0.1)
    table = {"name": "lt-admm", "local_steps": 5, "step_size": 0.01, "dual_step": 0.01}
    one, other = (start(table, problem, hood, est) for hood in (hood_of(nx.cycle_graph(10)), on_device(cuda)))
    advance(one, 8)
    strict.counts.clear()
    advance(other, 8)
    reads = int(kind is TorchModule and "svrg" in est["name"])  # Round 0 asks whether it has its snapshot already.
    assert strict.counts["fetched"] == reads and strict.counts["waited"] <= reads
    if given and other.oracle.compiled_steps:  # Its kernel gets the agents, their rows and their step sizes once.
        assert strict.counts["given"] == 3
    else:
        assert given is None or strict.counts["given"] == round(8 * 5 * given)
    for key, a in arrays(one).items():
        np.testing.assert_allclose(arrays(other)[key], a, rtol=1e-12, atol=1e-12, err_msg=key)
    np.testing.assert_array_equal(one.oracle.evaluations, other.oracle.evaluations)


@pytest.mark.core
def test_rows_of_a_torch_module_stay_where_they_are(cuda):
    X, y, ptr = logistic_data(samples=12)
    problem = network(X, y, ptr).to_device(cuda)
    x = cuda.give(np.tile(problem.start, (10, 1)))
    seen = []
    problem.model.gradients = lambda rows, X, y, out, *_: seen.append((rows.data_ptr(), out.zero_()))
    for index in (None, np.zeros((10, 3), np.int64)):
        g = problem.estimate(x, index)
        assert seen[-1][0] == x.host.ctypes.data and seen[-1][1].data_ptr() == g.host.ctypes.data


def test_what_comes_back_comes_with_one_waiting(cuda):
    run = start(table_of("lead", COMPRESSORS[1]), quadratic(), on_device(cuda))
    advance(run, 2)
    strict.counts.clear()
    run.hood.take(run.state.x)
    assert strict.counts == {"fetched": 2, "waited": 1}  # the rows, and what was noted


@pytest.mark.parametrize("c", [*COMPRESSORS, *OTHERS])
def test_rows_that_must_not_be_sent_are_raised_with_the_next_rows(cuda, c):
    hood = on_device(cuda)
    v = np.zeros((hood.m, 40))
    v[5, 3], v[2, 39] = np.nan, np.inf
    x = hood.exchange(hood.along_arcs(compressor(c), hood.give(v), 17))
    strict.counts.clear()
    with pytest.raises(NonFiniteError, match="round 17: agent 1, 2 would send NaN"):
        hood.take(x)
    hood.take(hood.give(v))  # it is said once


@pytest.mark.core
@pytest.mark.parametrize("c", [*COMPRESSORS, *OTHERS])
def test_damaged_bytes_are_raised_with_the_next_rows(cuda, c):
    codec, key = compressor(c), Key(1, Purpose.TEST, 0, np.arange(3))
    payload = codec.encode(np.ones((3, 40)), key)
    payload[1] = 0xFF
    codec.decode(cuda.give(payload), 40, np.float64)
    with pytest.raises(TransportError, match="damaged"):
        cuda.fetch()


# --- over MPI ------------------------------------------------------------------------------------------------------------


def on_ranks(how, **others):
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    g = Graph.from_networkx(nx.cycle_graph(10))
    return MPINeighborhood(g, mixing(g), place(10, MPI.COMM_WORLD.size, how), seed=7, **others)


@pytest.mark.mpi
@pytest.mark.parametrize(
    "name, c, how",
    [
        ("lt-admm-cc", COMPRESSORS[1], "cyclic"), ("lt-admm-cc", COMPRESSORS[2], "block"),
        ("dpdc2", COMPRESSORS[0], "block"), ("dpdc2", DRAWN, "cyclic"),
    ],
)  # fmt: skip
def test_ranks_have_the_bits_of_one_process(emulator, stand_in, name, c, how):
    """They synchronize only to send: once per round, for the error flags and two payloads."""
    hood = on_ranks(how)
    hood.to_device(stand_in(emulator))
    counts = have_the_bits_of_one_process(hood, table_of(name, c) | ({"form": "A"} if name == "lt-admm-cc" else {}))
    assert counts == {"waited": 6, "fetched": 6 * 3, "given": 6 * 2 * len(hood.peers)}
    assert "by way of pinned memory" in hood.transport
    hood.close()


def have_the_bits_of_one_process(hood, table):
    """After seven rounds; returns the counts of the last six of them."""
    problem = quadratic()
    own = Quadratic(problem.Q[hood.agents], problem.c[hood.agents])
    one, other = start(table, problem, hood_of(nx.cycle_graph(10))), start(table, own, hood)
    other.method = one.method  # tuned to all agents
    advance(one, 7)
    advance(other, 1)  # what makes the exchanges
    strict.counts.clear()
    advance(other, 6)
    counts = strict.counts.copy()
    index = {"agents": hood.agents, "known": hood.known, "arcs": hood.arcs}
    found = arrays(other)
    for key, kind, a in rows(one.state):
        assert a[index[kind]].tobytes() == found[key].tobytes(), key
    return counts


@pytest.mark.mpi
@pytest.mark.parametrize(
    "name, c, how",
    [("lt-admm-cc", COMPRESSORS[1], "block"), ("dpdc2", COMPRESSORS[0], "cyclic"), ("lead", DRAWN, "block")],
)
def test_ranks_send_from_device_memory_where_mpi_reads_it(emulator, stand_in, name, c, how):
    """MPI gets a buffer only after the device has finished, and only error flags and headers are fetched."""
    hood = on_ranks(how, device_buffers="yes")
    hood.to_device(stand_in(emulator))
    counts = have_the_bits_of_one_process(hood, table_of(name, c))
    assert (
        counts["waited"] == 12
        and counts["fetched"] == 6 * (2 + len(hood.peers))
        and "from and to device memory" in hood.transport
    )
    hood.close()


@pytest.mark.mpi
@pytest.mark.parametrize(
    "kinds, yes",
    [
        ("", False), ("mpi,system", False), ("mpi, cuda:host", False), ("rocm:device", False), ("nocuda", False),
        ("cuda", True), ("system,cuda:device", True), ("cuda:host:device", True),
    ],
)  # fmt: skip
def test_what_mpi_says_of_device_memory(kinds, yes):
    from mpi4py import MPI

    from decentral.transport.mpi import takes_device_memory

    info = MPI.Info.Create()
    if kinds:
        info.Set("mpi_memory_alloc_kinds", kinds)
    assert takes_device_memory(SimpleNamespace(Get_info=lambda: info)) is yes


@pytest.mark.mpi
def test_a_rank_names_who_would_send_nan(emulator, stand_in):
    hood = on_ranks("block")
    hood.to_device(stand_in(emulator))
    v = np.zeros((hood.n, 40))
    v[-1, 3] = np.nan
    with pytest.raises(NonFiniteError, match=f"round 4: agent {hood.agents[-1]} would send NaN"):
        hood.exchange(hood.to_neighbors(compressor(COMPRESSORS[1]), hood.give(v), 4))
    hood.close()


# --- whole runs ----------------------------------------------------------------------------------------------------------


def run_of(experiment, **how):
    return run_or_stop(experiment, ranks=Ranks(), **how)


def test_a_run(cuda, tmp_path):
    one, other = run_of(experiment(tmp_path)), run_of(experiment(tmp_path, device="cuda:1"))
    assert other.record["device"] == "cuda:1 (stand-in 1)" and one.record["device"] == "cpu"
    assert one.folder != other.folder == experiment(tmp_path, device="cuda").folder
    np.testing.assert_allclose(other.x, one.x, rtol=1e-12, atol=1e-12)
    assert other.row["wire_bytes"] == one.row["wire_bytes"] and other.row["gradients"] == one.row["gradients"]
    for metric in ("grad_norm_sq", "consensus", "gap"):
        np.testing.assert_allclose(other.row[metric], one.row[metric], rtol=1e-9, atol=1e-18)


@pytest.mark.core
def test_a_preview_needs_no_gpu(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu, "cupy", lambda: 1 / 0)
    on_gpu, on_cpu = (preview(experiment(tmp_path, device=d)).splitlines() for d in ("cuda", "cpu"))
    assert [line.split()[0] for line in on_gpu if line not in on_cpu] == ["memory", "GPU", "folder"]
    method = {"name": "fedavg", "compressor": {"name": "hard-threshold", "threshold": 0.1}}
    refused = experiment(tmp_path, device="cuda", algorithm=method)
    with pytest.raises(ConfigError, match="CPU only"):
        preview(refused)


@pytest.mark.mpi
@pytest.mark.parametrize("transport", [{}, {"device_buffers": "yes"}], ids=["auto", "device"])
def test_a_run_on_ranks_that_share_devices(emulator, stand_in, tmp_path, transport, monkeypatch):
    monkeypatch.setattr("decentral.transport.mpi.takes_device_memory", lambda _: True)  # which proves nothing
    stand_in(emulator)
    asked = experiment(tmp_path, device="cuda", transport=transport)
    one, other = run_of(experiment(tmp_path / "one", device="cuda")), decentral.run(asked)
    assert kernels.device.number == Ranks.start().local_rank() % 2
    if other.x is not None:  # rank 0
        assert other.record["device"] == "cuda:0 (stand-in 0)" and other.record["ranks"] > 1
        assert ("from and to device memory" in other.record["transport"]) == bool(
            transport
        ) and one.folder.name == other.folder.name
        np.testing.assert_array_equal(other.x, one.x)
        assert other.row["wire_bytes"] == one.row["wire_bytes"]


@pytest.mark.mpi
@pytest.mark.parametrize("device", ["cuda", "cuda:1"])
def test_a_run_warns_of_an_idle_gpu(emulator, stand_in, tmp_path, monkeypatch, device):
    stand_in(emulator)
    warnings = []
    monkeypatch.setattr("decentral.transport.gpu_sharing.log", SimpleNamespace(warning=warnings.append))
    decentral.run(experiment(tmp_path, device=device))
    assert len(warnings) == (device == "cuda:1" and Ranks.start().rank == 0)


@pytest.mark.mpi
@pytest.mark.parametrize("reports, delivers", [(False, True), (True, False), (True, True)])
def test_the_check_recommends_device_buffers_after_a_transfer(
    emulator, stand_in, monkeypatch, capfd, reports, delivers
):
    from decentral.cli.cluster import check_gpus

    stand_in(emulator)
    ranks = Ranks.start()
    monkeypatch.setattr("decentral.cli.gpu_check.check_gpu", lambda: True)
    monkeypatch.setattr("decentral.transport.mpi.takes_device_memory", lambda _: reports)
    if not delivers:
        monkeypatch.setattr(ranks.comm, "Sendrecv", lambda *_, **__: None)
    assert check_gpus(ranks)
    if ranks.rank == 0:
        report = capfd.readouterr().out
        assert ("Trying" in report) == reports
        assert ('"yes"' in report) == (reports and delivers)


def test_a_run_that_is_stopped_continues(cuda, tmp_path):
    """Also on the CPU, where its folder is put in the place of that of the CPU's run."""
    whole = run_of(experiment(tmp_path / "whole", device="cuda"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            runner.running.signals.Interrupts, "__enter__", lambda self: setattr(self, "signal", signal.SIGTERM) or self
        )
        stopped = run_of(experiment(tmp_path, device="cuda"))
    assert stopped.status == "interrupted" and 0 < stopped.rounds < 30
    shutil.copytree(stopped.folder, experiment(tmp_path).folder)
    again = run_of(experiment(tmp_path, device="cuda"), resume=True)
    assert again.status == "finished" and again.x.tobytes() == whole.x.tobytes()
    np.testing.assert_allclose(run_of(experiment(tmp_path), resume=True).x, whole.x, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("table", [{"name": "nids"}, {"name": "lt-admm-cc", "form": "D"}], ids=str)
def test_a_random_start_a_schedule_and_a_nonsmooth_term(cuda, tmp_path, table):
    keys = {"algorithm": table, "x0": "random", "schedule": {"b": 9}, "problem": {"l1": 0.01, "box": [-0.2, 0.2]}}
    one, other = (run_of(experiment(tmp_path / name, device=name, **keys)) for name in ("cpu", "cuda"))
    np.testing.assert_allclose(one.x, other.x, atol=1e-12)
    assert np.abs(other.x).max() == 0.2


def test_silent_and_resting_agents(cuda, tmp_path):
    class Quiet(algorithms.ChocoSGD):
        def round(self, s, k, hood, oracle):
            hood.rest(1 + hood.agents % 2)
            s.x -= self.step_size * oracle(s.memory, s.x, k)
            change = hood.to_neighbors(self.compressor, s.x, k, minus=s.xh)
            s.x -= 0.3 * hood.exchange(change, onto=s.xh, then=hood.disagreement, silent=hood.agents == k % 3)
            return s

    table = {"name": Quiet, "step_size": 0.05, "mixing_step": 0.3}
    one, other = (run_of(experiment(tmp_path / name, device=name, algorithm=table)) for name in ("cpu", "cuda"))
    np.testing.assert_allclose(one.x, other.x, atol=1e-12)
    assert one.row["wire_bytes"] == other.row["wire_bytes"]


def test_a_run_counts_what_it_clips(cuda, tmp_path):
    """Also across a stop: what was counted on the device is in the checkpoint, and the count goes on from there."""
    table = {"name": "dpdc3", "compressor": {"name": "absolute"}, "scale_decay": 0.5}
    one, other = (run_of(experiment(tmp_path / name, device=name, algorithm=table)) for name in ("cpu", "cuda"))
    assert one.record["saturated"] == other.record["saturated"] > 0
    stopped = experiment(tmp_path, device="cuda", algorithm=table, record={"every": 5, "checkpoint": 20})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            runner.running.signals.Interrupts, "__enter__", lambda self: setattr(self, "signal", signal.SIGTERM) or self
        )
        assert run_of(stopped).status == "interrupted"
    assert run_of(stopped, resume=True).record["saturated"] == one.record["saturated"]


@pytest.mark.core
def test_a_run_that_chooses_its_compressor(cuda, tmp_path):
    outcome = run_of(
        experiment(tmp_path, device="cuda", algorithm={"name": "deepsqueeze", "compressor": "auto"}, rounds=2)
    )
    assert outcome.status == "finished" and outcome.record["parameters"]["compressor"]["name"] in (
        "identity",
        "quantize",
    )


@pytest.mark.core
def test_a_run_that_diverges(cuda, tmp_path):
    table = {"name": "lead", "step_size": 1e160, "compressor": {"name": "quantize", "bits": 7}}
    outcome = run_of(experiment(tmp_path, device="cuda", algorithm=table, record={"every": 1}))
    assert outcome.status == "diverged" and "algorithm.step_size=auto" in outcome.remedy


# --- error messages ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "table, message",
    [
        ({"device": "gpu"}, 'give "cpu", "cuda"'),
        ({"device": "cuda:x"}, 'give "cpu", "cuda"'),
        ({"device": "cuda:²"}, 'give "cpu", "cuda"'),
        ({"transport": {"device_buffers": "maybe"}}, 'give one of "auto", "yes", "no"'),
    ],
)  # fmt: skip
def test_what_a_configuration_may_not_ask(tmp_path, table, message):
    with pytest.raises(ConfigError, match=message):
        experiment(tmp_path, **table)


@pytest.mark.core
def test_devices_that_are_not_there(cuda, monkeypatch):
    with pytest.raises(ConfigError, match="visible GPUs is 2, and they are numbered from 0"):
        devices.choose("cuda:2")
    assert devices.choose("cuda", local_rank=3).number == 1  # ranks share them in turn

    def missing():
        raise ModuleNotFoundError("No module named 'cupy'", name="cupy")

    monkeypatch.setattr(gpu, "cupy", missing)
    with pytest.raises(ConfigError, match=r"needs CuPy, which is not installed: .*pip install .*cupy-cuda13x"):
        devices.choose("cuda")
    monkeypatch.setattr(
        gpu,
        "cupy",
        lambda: SimpleNamespace(cuda=SimpleNamespace(runtime=SimpleNamespace(getDeviceCount=lambda: 1 / 0))),
    )
    with pytest.raises(ConfigError, match="no GPU is available"):
        devices.choose("cuda")


def test_the_command_line_says_what_is_missing(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # hides any GPU from the subprocess
    (tmp_path / "a.toml").write_text('rounds = 1\n[graph]\ntopology = "ring:4"\n[algorithm]\nname = "d-psgd"\n')
    command = [
        sys.executable,
        "-m",
        "decentral",
        "run",
        str(tmp_path / "a.toml"),
        "--set",
        "device=cuda",
        "--set",
        f"out={tmp_path}",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    assert 'device = "cuda"' in done.stderr and len(done.stderr.strip().splitlines()) == 1


@pytest.mark.parametrize("name", ["lt-admm-cc", "lt-admm-cc-inner", "lead"])
@pytest.mark.usefixtures("no_search")
def test_masses_and_weights_by_samples(cuda, tmp_path, name):
    keys = {
        "algorithm": {"name": name, "step_size": 0.01},
        "graph": {"topology": "star", "agents": 6, "weights": "uniform"},
        "data": {"name": "breast-cancer", "split": "dirichlet", "weighting": "samples"},
    }
    one, other = (run_of(experiment(tmp_path / device, device=device, **keys)) for device in ("cpu", "cuda"))
    np.testing.assert_allclose(other.x, one.x, atol=1e-12)
    assert other.row["gap"] == pytest.approx(one.row["gap"])


@pytest.mark.mpi
@pytest.mark.parametrize(("device_buffers", "event"), covering(["no", "yes"], [*in_flight.EVENTS, in_flight.restart]))
def test_an_event_with_a_long_message_in_flight(emulator, stand_in, tmp_path, monkeypatch, event, device_buffers):
    monkeypatch.setattr("decentral.neighborhood.mpi_exchange.LONG_ON_ONE_HOST", 24)
    stand_in(emulator)
    keys = {"device": "cuda", "transport": {"device_buffers": device_buffers}}
    event(tmp_path, monkeypatch, in_flight.DEFERRING["form E"] | {"local_steps": 1}, **keys)


@pytest.mark.mpi
@pytest.mark.parametrize("method", in_flight.STREAMING)
def test_a_resume_with_a_mean_or_a_part_in_flight(emulator, stand_in, tmp_path, monkeypatch, method):
    stand_in(emulator)
    if in_flight.STREAMING[method].get("exchange") == "mean":  # The stand-in serves one thread.
        monkeypatch.setattr("decentral.transport.progress.Progress.is_running", False)
    in_flight.interrupt(tmp_path, monkeypatch, in_flight.STREAMING[method], device="cuda")
