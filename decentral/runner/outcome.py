"""How an attempt ends, and the result of a run."""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import ConfigError
from decentral.state import Array
from decentral.storage.final import ReadOnFirstUse
from decentral.storage.record_migration import upgrade
from decentral.storage.records import Row, read_run_record, read_trace
from decentral.storage.run_record import AttemptEntry, Cause, RunRecord


class Reason(StrEnum):
    """Why an attempt ended. The values appear under "attempts" in run.json."""

    FINISHED = "finished"
    """All rounds are done, or all that max_rounds allows."""
    TARGET_REACHED = "target_reached"
    NEWTON_STEPS = "newton_steps"
    """Newton steps have taken the last mean model to the optimum; see `newton_finish`."""
    STOPPED_EARLY = "stopped_early"
    """The metric of record.best has not improved for record.early_stopping rows."""
    NON_FINITE = "non_finite"
    """A message or a metric contains NaN or infinity."""
    BLOW_UP = "blow_up"
    """An entry of a model has grown beyond the limit, see `course.GROWTH`."""
    METRIC_GREW = "metric_grew"
    """The error at the end is far larger than at the start."""
    ERROR_REGREW = "error_regrew"
    """The error fell, and has grown again."""
    STALLED = "stalled"
    """The error has stopped falling, although the method has no error floor."""
    OUT_OF_REACH = "out_of_reach"
    """With rounds = "auto", the error has stopped falling, and no restart would help. The run keeps its models."""
    AGENTS_LOST = "agents_lost"
    """Ranks died, or [[faults]] removed agents. The other agents continue in the next attempt."""
    INTERRUPTED = "interrupted"
    """SIGINT or SIGTERM."""
    BAD_BATCH = "bad_batch"
    """A task's loss or its gradient is not finite for a batch, also at the starting point."""
    FAILED = "failed"
    """An exception, or a run folder that cannot be written."""

    @property
    def status(self) -> str:
        """The status of a run that ends for this reason. "diverged" stands for every failure of the step sizes."""
        return _STATUSES.get(self, "diverged")

    @property
    def blames_step_sizes(self) -> bool:
        """Whether other step sizes could help."""
        return self not in _STATUSES


_STATUSES = {
    Reason.FINISHED: "finished",
    Reason.STOPPED_EARLY: "finished",
    Reason.OUT_OF_REACH: "finished",
    Reason.TARGET_REACHED: "target",
    Reason.NEWTON_STEPS: "target",
    Reason.AGENTS_LOST: "lost",
    Reason.INTERRUPTED: "interrupted",
    Reason.BAD_BATCH: "failed",
    Reason.FAILED: "failed",
}


class Ending(NamedTuple):
    """How an attempt ends.

    Attributes:
        detail: An explanation for the user.
        cause: Why the attempt has failed, if it has.
        restarts: Whether the judge has decided that the run restarts with smaller steps.
    """

    reason: Reason
    round: int
    detail: str | None = None
    cause: Cause | None = None
    restarts: bool = False

    def note_in(self, attempt: AttemptEntry) -> None:
        attempt.reason = self.reason
        attempt.round = self.round
        attempt.detail = self.detail
        attempt.cause = self.cause


def spent_rounds(attempts: Iterable[AttemptEntry]) -> int:
    """Return the rounds of the attempts that were given up. After a loss of agents, the count of rounds goes on."""
    return sum(entry.round or 0 for entry in attempts if entry.reason != Reason.AGENTS_LOST)


@dataclass(eq=False)
class Outcome:
    """The result of `run`.

    Attributes:
        folder: The run folder, as the configuration names it. After a change of the working directory, the path is absolute.
        status: How the run ended. It is "finished" after the last round or early stopping, "target" if the target was reached,
            also by the Newton steps of a default run, "diverged", or "failed" if the folder could not be written or
            a task's loss was NaN for a batch.
        why: The explanation of early stopping, of a stall, of Newton steps, and of the status "diverged" or "failed".
        rounds: The round at which the run ended.
        row: The last row of the trace, by column name.
        x: The final models of the agents that have not crashed or been removed, one row each in the order of their ids.
            With record.final = "mean" it has only their mean.
            It is None on all ranks but rank 0. Large models are read from final.npz on first use.
        record: The content of run.json, on rank 0. Its entry "attempts" lists the restarts with other step sizes.
            If the run has missed its target, `rounds`, `row`, `x` and the trace are those of its best attempt.
        again: Whether the run had ended earlier, so that this result was read from its folder.
        signal: Always 0 in the result of `run`, which raises an exception after a signal.
        expected: The number of rounds that the step-size search expected for reducing the error by ten orders of
            magnitude. It is None if there is no such prediction, or if the result was read from the folder.
        lost: Always empty in the result of `run`. Agents that crashed or were removed are listed in `record["lost"]`.
        own_folder: The run folder as this rank names it, if that may differ from `folder`, which is rank 0's.
        own_x: With data.per_rank, the final model of this rank's agent, on every rank. With record.final = "mean" it is
            the mean model. It is None for other data, and if the run has no final models.
    """

    folder: Path
    status: str
    why: str | None = None
    rounds: int = 0
    row: Row = field(default_factory=dict)
    x: Array | None = field(default=None, repr=False)
    record: dict[str, Any] = field(default_factory=dict, repr=False)
    again: bool = False
    signal: int = 0
    expected: float | None = None
    lost: list[int] = field(default_factory=list)
    own_folder: Path | None = field(default=None, repr=False)
    own_x: Array | None = field(default=None, repr=False)

    def __fspath__(self) -> str:
        """An outcome can be given wherever a run folder is expected."""
        return str(self.folder)

    def load_into[Module](self, module: Module, *, best: bool = False, agent: int | str | None = None) -> Module:
        """Copy the trained parameters and buffers into a module, and return it. Any rank may call this, alone or with others.

        A run leaves the module of its task unchanged. This call reads the mean model from the run folder on this host.

        Args:
            module: The module of the task, or one that was built in the same way. Its frozen weights stay as they are.
            best: Whether to take the mean model that `record.best` has kept.
            agent: The number or the node name of an agent, for its own model. On private disks, only rank 0's has those.

        Raises:
            ConfigError: If the run has no such model, or the module has other layers.

        Examples:
            >>> import torch
            >>> x = torch.randn(64, 3)
            >>> model = torch.nn.Linear(3, 1)
            >>> def loss(model, batch):
            ...     return torch.nn.functional.mse_loss(model(batch[0]), batch[1])
            >>> task = decentral.torch.Task(model, torch.utils.data.TensorDataset(x, x[:, :1]), loss=loss)
            >>> outcome = decentral.run({"task": task, "algorithm": "lt-admm-cc", "step_size": 0.05, "graph": "ring:4", "rounds": 30})
            >>> loss(outcome.load_into(model), (x, x[:, :1])).item() < 0.01
            True
        """
        from decentral.runner.models.model_export import load_into  # needs PyTorch

        self._require_own_copy()
        load_into(module, self.own_folder or self.folder, best, agent)
        return module

    def _require_own_copy(self) -> None:
        """Raise ConfigError if this is a stored result of rank 0, and this host's folder holds another run."""
        if not self.again:
            return
        here, stored = read_run_record(self.folder), self.run_record
        if here and (here.status, here.inputs) != (stored.status, stored.inputs):
            raise ConfigError(
                f"{self.folder} on {os.uname().nodename} holds another run than the stored result of the first host: "
                "copy that host's folder here, or run again with force=True"
            )

    @cached_property
    def run_record(self) -> RunRecord:
        """`record` with typed fields, and with today's meaning if an older release wrote it."""
        return upgrade(self.record, self.folder)

    @property
    def exit_status(self) -> int:
        """The exit status of the command line for this result.

        It is 0 if the run finished or reached its target, and 1 if it diverged or failed.
        """
        return {"diverged": 1, "failed": 1, "interrupted": 128 + self.signal}.get(self.status, 0)

    @property
    def advice(self) -> str:
        """The cause and a remedy if the run diverged, stalled or did not learn, and otherwise "". Use it on rank 0."""
        return f"the run {self.run_record.advice.text}" if self.run_record.advice else ""

    @property
    def remedy(self) -> list[str]:
        """The settings that `advice` names, as overrides for `load`, such as ["algorithm.mixing_step=auto"]."""
        return list(self.run_record.advice.set)

    @property
    def names(self) -> list[str] | None:
        """The name of the graph node that each row of `x` belongs to, on rank 0.

        It is None if the nodes are called 0 … N−1, or if the run stored no names.
        """
        if self.run_record.final == "mean":
            return None
        return self.run_record.remaining_names or None

    @cached_property
    def trace(self) -> dict[str, Array]:
        """The recorded columns of trace.csv as arrays, by name. Use it on rank 0, as in `pandas.DataFrame(outcome.trace)`."""
        columns = read_trace(self.folder / "trace.csv")
        return {name: column for name, column in columns.items() if not np.isnan(column).all()}


class FixedFolder:
    """The descriptor of `Outcome.folder`, which names the same folder from any working directory."""

    def __get__(self, outcome: Any, owner: type | None = None) -> Any:
        if outcome is None:
            return self
        given = vars(outcome)["folder"]
        absolute = vars(outcome).get("_absolute_folder", given)
        with suppress(FileNotFoundError):  # The working directory may be gone.
            if Path(given).absolute() == absolute:
                return given
        return absolute

    def __set__(self, outcome: Any, folder: Path) -> None:
        vars(outcome).update(folder=folder, _absolute_folder=Path(folder).absolute())


Outcome.folder = FixedFolder()  # type: ignore[assignment]
Outcome.x = ReadOnFirstUse()  # type: ignore[assignment]
