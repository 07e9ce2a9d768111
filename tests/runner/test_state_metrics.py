"""Metrics of the method's state, and `compression_error`. Neither changes a run."""

import signal
from collections import Counter

import numpy as np
import pytest

import decentral
from decentral import algorithms, runner
from decentral.compressors.quantize import Quantize
from decentral.errors import ConfigError, RunWarning
from decentral.neighborhood.encoding import Encoding
from decentral.neighborhood.error_tally import ErrorTally
from decentral.neighborhood.ranks import Ranks
from tests.cases import ANYWHERE, hood_of
from tests.support import power_gossip
from tests.support.mpirun import mpirun, ours
from tests.support.shared_folder import shared
from tests.support.state_metrics import UNUSUAL, named
from tests.support.watching import run_or_stop

AGENTS = 6
ERROR = "compression_error"
ALL = [ERROR, *named("everything", "models", "apart")]
COSTS = ("wire_bytes", "ideal_bits", "vectors", "gradients", "modelled_seconds")
LEAD = {"name": "lead", "compressor": "quantize:4"}

pytestmark = pytest.mark.usefixtures("no_search")


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def configured(method, metrics, every=2, **keys):
    topology = "path" if algorithms.load(method["name"]).trees else "complete"
    usual = {"rounds": 6, "graph": f"{topology}:{AGENTS}", "problem": {"name": "quadratic", "d": 9}}
    record = {"metrics": ["consensus", *metrics], "every": every} | keys.pop("record", {})
    return decentral.configure(**usual | keys, algorithm=method, record=record)


def run(*arguments, ranks=None, **keys):
    return decentral.run(configured(*arguments, **keys), ranks=ranks or Ranks(), try_remedies=False)


def assert_same_run(one, other):
    if one.x is not None:  # on rank 0
        assert one.x.tobytes() == other.x.tobytes()
        assert one.record["transport_bytes"] == other.record["transport_bytes"]
    for cost in COSTS:
        np.testing.assert_array_equal(one.trace[cost], other.trace[cost])


@pytest.fixture
def spied(monkeypatch):
    """The squared errors of all calls of the quantizer, by round."""
    errors = Counter()
    encode = Quantize.encode

    def spy(self, v, key):
        payload = encode(self, v, key)
        errors[key.round + 1] += ((v - self.decode(payload, v.shape[1], v.dtype)) ** 2).sum()
        return payload

    monkeypatch.setattr(Quantize, "encode", spy)
    monkeypatch.setattr(Quantize, "encode_difference", lambda self, x, u, key: spy(self, x - u, key))
    return errors


def with_quantizer(name):
    if "compressor" in algorithms.load(name).__dataclass_fields__:
        return {"name": name, "compressor": "quantize:6"}
    return {"name": name}


@pytest.mark.parametrize(
    "method", [*(with_quantizer(name) for name in ANYWHERE if name != "pairs"), *UNUSUAL[:5]], ids=str
)
def test_the_compression_error_is_that_of_all_calls_of_the_compressor(method, spied):
    plain = run(method, [])
    expected = [spied[k] / AGENTS for k in (2, 4, 6)]
    measured = run(method, ALL)
    assert_same_run(plain, measured)
    assert np.isnan(measured.trace[ERROR][0])
    np.testing.assert_allclose(measured.trace[ERROR][1:], expected, rtol=1e-12)


@pytest.mark.parametrize("method", UNUSUAL[5:], ids=str)
def test_fused_exchanges_report_their_error_and_keep_their_bits(method):
    keys = {"problem": {"name": "quadratic", "d": 512}, "graph": "complete:2"}
    measured = run(method, [ERROR, *named("size")], **keys)
    assert_same_run(run(method, [], **keys), measured)
    assert 0 < measured.row[ERROR] < 0.1 * measured.row["size"]


def test_the_error_of_pairs_is_that_of_their_grid():
    e = configured({"name": "pairs"}, [ERROR], graph="complete:2")
    *_, (_, state) = decentral.rounds(decentral.setup(e, ranks=Ranks()))
    spacing = (state.last.unit.astype(np.uint32) << 16).view(np.float32)[0, 0]
    assert 0.05 < decentral.run(e, ranks=Ranks()).row[ERROR] / (9 * spacing**2) < 0.4  # 1/6 on average


def test_the_error_of_power_gossip_is_what_its_projection_leaves_out():
    hood = hood_of(power_gossip.GRAPH)
    first = power_gossip.gossip(hood, 0)
    hood.tally = ErrorTally(np.zeros(hood.n))
    power_gossip.gossip(hood, 1)
    apart = hood.heads(first.x) - hood.spread(first.x)
    expected = 0
    for at, rows, q in (slice(0, 60), 3, first.q[0, :20]), (slice(63, 79), 4, first.q[0, 20:]):
        matrices = apart[:, at].reshape(hood.m, rows, -1)
        expected += (matrices**2).sum() - ((matrices @ q) ** 2).sum()
    assert hood.tally.of_agents.sum() == pytest.approx(expected, rel=1e-12)


def test_agents_that_sleep_compress_nothing():
    method = {"name": "lt-admm-cc", "compressor": "quantize:4"}
    outcome = run(method, [ERROR], every=1, rounds=30, graph="complete:2", network={"sleep": 0.6})
    has_worked = np.diff(outcome.trace["gradients"]) > 0
    assert has_worked.any() and not has_worked.all()
    assert not outcome.trace[ERROR][1:][~has_worked].any() and outcome.trace[ERROR][1:][has_worked].any()


def test_other_rounds_measure_nothing(monkeypatch):
    calls = []
    monkeypatch.setattr(Encoding, "note_errors", lambda self, kind, errors: calls.append(kind))
    run(LEAD, [], every=1)
    run(LEAD, [ERROR], rounds=20, every=10)
    assert len(calls) == 2


@pytest.mark.core
def test_numbers_give_their_mean_and_rows_the_squared_norm_of_their_mean():
    outcome = run(LEAD, named("size", "size_as_column", "models"), graph="ring:6")
    assert outcome.row["size"] == pytest.approx((outcome.x**2).sum(axis=1).mean(), rel=1e-12)
    assert outcome.row["size_as_column"] == pytest.approx(outcome.row["size"], rel=1e-12)
    assert outcome.row["models"] == pytest.approx((outcome.x.mean(axis=0) ** 2).sum(), rel=1e-12)
    shorter = run(LEAD, named("size"), graph="ring:6", rounds=2)
    assert outcome.trace["size"][1] == shorter.row["size"]


def test_both_can_be_a_target():
    for metric, name in (ERROR, ERROR), (*named("apart"), "apart"):
        outcome = run(LEAD, [metric], rounds=500, x0="random", target={name: 1e-9})
        assert outcome.status == "target" and outcome.trace[name][-2] > 1e-9 >= outcome.row[name]


@pytest.mark.parametrize(
    ("name", "message"),
    [("overwrites", "read-only"), ("scalar", "returned 1.0: return a number or a row for each of the 6 agents"),
     ("of_arcs", r"shape \(30, 9\).*hood.total")],
)  # fmt: skip
def test_a_wrong_metric_is_refused(name, message):
    with pytest.raises(ConfigError, match=f"{name}.*{message}"):
        run(LEAD, named(name))


def test_a_run_that_diverges_is_not_blamed_on_its_metric():
    outcome = run(LEAD | {"step_size": 1e200}, [ERROR, *named("needs_finite")], every=1)
    assert outcome.status == "diverged"


@pytest.mark.parametrize("method", [UNUSUAL[0], UNUSUAL[5]], ids=str)
def test_a_resumed_run_has_the_same_trace(method, monkeypatch):
    whole = run(method, ALL, every=1)
    with monkeypatch.context() as patch:
        stop = lambda self: setattr(self, "signal", signal.SIGTERM) or self  # noqa: E731
        patch.setattr(runner.running.signals.Interrupts, "__enter__", stop)
        assert 0 < run_or_stop(configured(method, ALL, every=1, out="stopped"), ranks=Ranks()).rounds < 6
    resumed = decentral.run(configured(method, ALL, every=1, out="stopped"), resume=True, ranks=Ranks())
    for name in (ERROR, "everything", "models", "apart"):
        np.testing.assert_array_equal(resumed.trace[name], whole.trace[name])


def test_after_a_loss_of_agents_the_means_are_those_of_the_survivors():
    outcome = run(LEAD, [ERROR, *named("size")], faults=[{"round": 2, "agents": [1, 4]}])
    assert len(outcome.x) == 4 and (outcome.trace[ERROR][1:] > 0).all()
    assert outcome.row["size"] == pytest.approx((outcome.x**2).sum(axis=1).mean(), rel=1e-12)


@pytest.mark.mpi
@pytest.mark.parametrize("method", UNUSUAL, ids=str)
def test_ranks_record_the_bits_of_one_process(method, tmp_path):
    keys = {"problem": {"name": "quadratic", "d": 130}, "graph": "complete:8", "every": 3, "rounds": 9}
    alone = run(method, ALL, **keys)
    keys["out"] = shared(tmp_path)
    together = run(method, ALL, ranks=Ranks.start(), **keys)
    plain = run(method, [], ranks=Ranks.start(), **keys)
    for name in (ERROR, "everything", "models", "apart"):
        np.testing.assert_array_equal(together.trace[name], alone.trace[name], name)
    assert_same_run(plain, together)


def test_a_metric_that_fails_on_one_rank_ends_the_job_with_its_message(tmp_path):
    e = configured(LEAD | {"step_size": 0.1, "mixing_step": 0.5}, named("fails_on_rank_one"), out="results")
    (tmp_path / "run.toml").write_text(e.toml())
    status, _, err = mpirun(2, "-m", "decentral", "run", "run.toml")
    assert status != 0 and "Traceback" not in err
    assert sum("raised KeyError" in line for line in ours(err)) == 1


@pytest.mark.parametrize(
    ("method", "metric"), [(LEAD, "total_error"), ({"name": "ef", "compressor": "top-k:2"}, "energy")]
)
def test_a_metric_that_the_method_lacks_is_named(method, metric):
    with pytest.warns(RunWarning, match=f'has no metric "{metric}"'):
        outcome = run(method, [metric])
    assert any(metric in text for text in outcome.record["warnings"])
    with pytest.raises(ConfigError, match=f'has no metric "{metric}"'):
        run(method, [], target={metric: 1.0})
    assert not any("no metric" in text for text in run({"name": "ef"}, ["total_error"]).record["warnings"])


def test_a_gap_that_cannot_be_computed_is_named_unless_it_is_the_default():
    keys = {"rounds": 2, "graph": "ring:3", "problem": "nonconvex-logistic", "algorithm": "nids"}
    with pytest.warns(RunWarning, match='has no metric "gap_worst"'):
        decentral.run(decentral.configure(**keys, metrics=["gap_worst"]))
    assert not any("no metric" in text for text in decentral.run(keys).record["warnings"])
