"""The result of an attempt: its ending, its final models and its totals."""

from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np

from decentral import logs
from decentral.errors import several
from decentral.estimators.training import mode_of
from decentral.loop import Setup
from decentral.metrics.running_statistics import own_samples, pooled
from decentral.runner.judging import coefficient_error
from decentral.runner.outcome import Ending
from decentral.runner.running.ledger import Ledger, Traffic
from decentral.state import Array
from decentral.storage import final, npz
from decentral.storage.records import DONE, Row
from decentral.storage.run_record import AttemptEntry, RunRecord

log = logs.Logger(__name__)


@dataclass
class Result:
    """What `train` returns.

    Attributes:
        attempts: The entries of run.json for the earlier attempts and, last, for this one.
        row: The last row of the trace.
        models: The final models on rank 0, in the original coordinates: a row for each agent, or with
            record.final = "mean" their mean. Large ones are a stream, which all ranks must exhaust.
        mean: Their mean (1, d) on every rank, if only that is kept or a sink needs it.
        arrays: The other arrays of final.npz.
        totals: The fields of run.json that only the end tells, on rank 0.
        trouble: Why a sink could not store the result, or "".
        signal: The number of the signal that has interrupted the run, or 0.
    """

    ending: Ending
    attempts: list[AttemptEntry]
    row: Row
    models: Array | npz.Stream | None = None
    mean: Array | None = None
    arrays: dict[str, Array | npz.Stream] = field(default_factory=dict)
    totals: RunRecord = field(default_factory=RunRecord)
    trouble: str = ""
    signal: int = 0

    @property
    def status(self) -> str:
        if self.trouble:
            return "failed"
        if self.ending.restarts:  # A run that is killed before its next attempt must not look finished.
            return "interrupted"
        return self.ending.reason.status

    @property
    def restarts(self) -> bool:
        """Whether the run goes on from round 0 with other step sizes."""
        return self.ending.restarts and not self.trouble and not self.signal


def add_models(result: Result, ledger: Ledger, x: Array | None, needs_mean: bool) -> None:
    """Bring the final models x (n, d) to rank 0, if the attempt has any. They may be on the device. COLLECTIVE."""
    setup = ledger.setup.measured
    keeps_only_mean = ledger.settings.record.final == "mean"
    if x is not None and (keeps_only_mean or needs_mean):
        result.mean = in_original_coordinates(ledger.metrics.shared.final_mean(x, result.ending.round), setup)
    ledger.metrics.shared.forget_mean()
    if x is None:
        return

    statistics: Array | npz.Stream | None = None
    if keeps_only_mean:
        result.models = result.mean
        ledger.record.final = "mean"
        if ledger.statistics is not None:
            of_mean = pooled(mode_of(setup.problem), ledger.statistics, setup.hood.sum, own_samples(setup.problem))
            statistics = of_mean[None].astype(setup.hood.dtype)
    else:
        result.models = _gathered(in_original_coordinates(x, setup), ledger)
        if ledger.statistics is not None:
            statistics = _gathered(ledger.statistics, ledger)
    result.arrays = {**scaling_of(setup)}
    if statistics is not None:
        result.arrays["statistics"] = statistics


def scaling_of(setup: Setup) -> dict[str, Array]:
    """Return the arrays "shift" and "size", if the run has scaled its columns."""
    dataset = setup.data.dataset if setup.data else None
    return {name: array for name in ("shift", "size") if (array := getattr(dataset, name, None)) is not None}


def add_totals(result: Result, ledger: Ledger, x: Array | None, k: int, seconds: float) -> None:
    """Sum up an attempt of k rounds, which may exceed the round of its ending, and log its warnings. COLLECTIVE."""
    setup, hood = ledger.setup, ledger.setup.hood
    model_norm = None
    if x is not None and result.status == "target":
        model_norm = final.norm_of_mean(x, setup.measured.hood)
    if x is not None and result.status in DONE:
        ledger.warnings += _warn_of_other_mean(x, ledger)
        if ledger.record.accurate is None:
            ledger.warnings += coefficient_error.warnings(ledger.settings, setup.measured, x)
    gradients = hood.collect("agents", setup.oracle.evaluations)
    traffic = ledger.traffic()
    if gradients is None:  # on all ranks but the first
        return
    cost = ledger.record.cost.copy()
    cost.gradients_by_agent = gradients.tolist()
    cost.counted_rounds = k
    cost.has_silence = hood.has_silence
    if k and hood.mixing.sent:
        cost.exchanges_per_round = hood.vectors / k
        cost.bytes_per_arc_per_round = traffic.wire_bytes / hood.mixing.sent / k
    warnings = [*_warnings(result, ledger, k, traffic), *ledger.warnings]
    for message in warnings:
        log.warning(message)
    result.totals = RunRecord(
        status=result.status, why=result.ending.detail, rounds_run=result.ending.round, seconds=seconds, cost=cost,
        transport_bytes=traffic.transport_bytes, down_bytes=traffic.down_bytes, saturated=traffic.saturated,
        warnings=setup.warnings + warnings, overhead_bytes=traffic.overhead_bytes, model_norm=model_norm,
    )  # fmt: skip


def in_original_coordinates(models: Array, setup: Setup) -> Array:
    """Undo problem.precondition, so that stored models mean the same with and without it."""
    coordinates = setup.coordinates
    if coordinates is None:
        return models
    return np.concatenate([coordinates.to_original(row[None]) for row in setup.hood.take(models)])


def _gathered(rows: Array, ledger: Ledger) -> Array | npz.Stream | None:
    """Return `final.gathered` of these rows, and count its bytes. COLLECTIVE."""
    hood = ledger.setup.measured.hood
    if hood.ranks > 1 and ledger.setup.method.common and hood._is_common(rows):
        return final.repeated(hood.take(rows[:1]), hood)
    whole = final.gathered(rows, hood, ledger.ranks.comm)
    if isinstance(whole, npz.Stream) and ledger.ranks.rank:  # It is sent after the totals are taken.
        ledger.overhead.sent["storage"] += rows.nbytes
    return whole


def _warn_of_other_mean(x: Array, ledger: Ledger) -> list[str]:
    """Return a warning if the agents of the problem "consensus" have left the mean of their starts. COLLECTIVE.

    No metric shows that, because the loss is zero everywhere. The first few entries stand for a large model.
    """
    setup, hood = ledger.setup, ledger.setup.hood
    if ledger.settings.problem_keys.name != "consensus" or (ledger.settings.gone and not setup.first):
        return []
    if setup.interventions or setup.attackers:  # The method is not the cause.
        return []
    start = np.asarray(setup.start[:, :8], np.float64)
    moved = hood.sum((hood.take(x[:, :8]) - start).sum(axis=0)) / hood.graph.n_agents
    largest = float(hood.max(np.abs(start).max(keepdims=True).ravel())[0])
    drift = float(np.abs(moved).max())
    if not drift > 1e-4 * largest:
        return []
    return [
        f"the agents' mean has moved by {drift:.2g} from that of their starting points: with these keys, "
        f'{setup.method.label} does not compute the average. "d-psgd" and "choco-sgd" do'
    ]


def _warnings(result: Result, ledger: Ledger, k: int, traffic: Traffic) -> Iterator[str]:
    settings = ledger.settings
    if traffic.saturated:
        yield (
            f"{traffic.saturated} entries of messages were beyond the range of the quantizer and were clipped: if the error "
            "stopped shrinking, the scale decays too fast; give a scale_decay nearer to 1, a larger scale, or more bits"
        )
    for fault in settings.faults:
        if fault.round >= k and result.ending.reason.status in ("finished", "target"):
            who = several("agent", fault.agents, "was", "were")
            yield f"the run ended before round {fault.round}, in which {who} to be lost according to [[faults]]"
