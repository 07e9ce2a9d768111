"""The models that all ranks get for an evaluation or an export: the agents' mean, or the model of one agent."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import host, kernels
from decentral.metrics.mean_model import COLUMNS, Averaging, Travel
from decentral.metrics.running_statistics import RunningStatistics
from decentral.metrics.snapshots import Snapshot, saves_memory
from decentral.problems.base import Problem
from decentral.problems.neural import masked_entries, restore_masked
from decentral.problems.sides import is_on_device, on_host, on_side_of
from decentral.state import Agents, Array, aligned_empty

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood


@dataclass(frozen=True)
class Mean:
    """The mean models (K, d + s) of snapshots, with their s running statistics. They may be on a device.

    Attributes:
        round: The round of the last of them.
        is_exact: Whether it has the bits of an export.
        consensus: If it is an estimate, the agents' mean squared distance from the true mean.
    """

    models: Array
    round: int
    is_exact: bool
    consensus: float | None = None


@dataclass(eq=False)
class SharedModels:
    """Averages the agents' models, with their running statistics.

    Attributes:
        last_round: The round of the last row. Its mean is exact.
        last_cycle: If the common model of that row is to get the agents' last steps, the compressor that sends them.
        travel: How the mean of the other rows travels.
        start: The value of `Averaging.start`.
        mean: That of the last flush, if it had one snapshot, until `forget_mean`.
    """

    problem: Problem
    hood: Neighborhood
    _: KW_ONLY
    last_round: int | None = None
    last_cycle: Any = None
    travel: Travel = Travel.SUM
    start: Agents | None = None

    def __post_init__(self) -> None:
        self.saves_memory = saves_memory(self.problem, self.hood)
        self.statistics = RunningStatistics(self.problem, self.hood)
        self.mean: Mean | None = None
        self._averaging = Averaging(self.hood, self.start)

    def common_model(self, k: int, x: Agents, state: Any, copy: bool) -> Array | None:
        """Return the method's common model (1, d) after k rounds beside x, if that stands for the mean. COLLECTIVE."""
        if self.travel is not Travel.COMMON:
            return None
        common = on_side_of(state.common[:1], x)
        sends_last_cycle = k == self.last_round and self.last_cycle is not None
        masked = masked_entries(self.problem, x[:1])
        if copy or sends_last_cycle or masked:
            common = common.copy()
        if sends_last_cycle:
            self._averaging.refine(common, x, k, self.last_cycle)
        restore_masked(common, masked)  # The common model has the compressor's error in them.
        return common

    def means_of(self, x: Array, snapshots: list[Snapshot]) -> Mean:
        """Return the means of flushed snapshots (K, n, d), and keep that of a single one. COLLECTIVE."""
        found = self._average(x, snapshots)
        restore_masked(found.models, masked_entries(self.problem, x[:, 0]))
        if len(snapshots) == 1:
            self.mean = found
        return found

    def final_mean(self, x: Agents, k: int) -> Array:
        """Return the exact mean (1, d) of the final models after k rounds on the host. The last row may have it. COLLECTIVE."""
        if self.mean is not None and self.mean.is_exact and self.mean.round == k:
            mean: Array = on_host(self.mean.models[:, : self.problem.d])
            return mean.astype(x.dtype, copy=False)
        self.forget_mean()
        mean = np.empty((1, self.problem.d), x.dtype)
        self._averaging.exact(x, mean, may_agree=True)
        self.mean = Mean(mean, k, is_exact=True)
        return mean

    def forget_mean(self) -> None:
        """Free the memory of `mean`."""
        self.mean = None
        if self.saves_memory:  # Training and evaluating leave holes of different sizes in the heap, which would add up.
            host.release_freed_memory()

    def mean_model(self, x: Agents, state: Any = None) -> Array:
        """Return the mean (1, d + s) of host models, with the running statistics of `state` or else the initial ones.

        No snapshots may be pending. COLLECTIVE.
        """
        self.statistics.take(state)
        self.statistics.flush()
        models = self._new_means(1)
        self._averaging.exact(x, models[:, : self.problem.d], may_agree=True)
        return models

    def model_of(self, agent: int, x: Agents, statistics: Array | None) -> Array:
        """Return an agent's model (1, d + s) on all ranks, given those of the local agents. COLLECTIVE."""
        model = aligned_empty((1, self.problem.d + self.statistics.size), x.dtype)
        model[...] = 0
        for row in np.flatnonzero(self.hood.agents == agent):
            model[0, : self.problem.d] = x[row]
            if statistics is not None:
                model[0, self.problem.d :] = statistics[row]
        for at in range(0, model.shape[1], COLUMNS):
            model[0, at : at + COLUMNS] = self.hood.sum(model[0, at : at + COLUMNS])  # The other ranks add zeros.
        return model

    def mean_of_end(self, x: Agents, k: int) -> Array:
        """Return `final_mean` with the running statistics of the last row, shape (1, d + s). COLLECTIVE."""
        models = self._new_means(1)
        models[:, : self.problem.d] = self.final_mean(x, k)
        return models

    def _new_means(self, count: int, empty: Callable[..., Array] = aligned_empty) -> Array:
        """Return room (count, d + s) for mean models, with the statistics of the last flushed snapshots. COLLECTIVE."""
        dtype: Any = np.float64
        if self.saves_memory:
            dtype = self.hood.dtype
        models = empty((count, self.problem.d + self.statistics.size), dtype)
        if self.statistics.size:
            models[:, self.problem.d :] = on_side_of(self.statistics.pooled()[-count:], models)
        return models

    def _average(self, x: Array, snapshots: list[Snapshot]) -> Mean:
        k = snapshots[-1].round
        is_last = k == self.last_round
        is_local = is_on_device(x) and self.hood.ranks == 1
        if is_local and self.travel is Travel.SUM and not self.statistics.size and not self.saves_memory:
            return Mean(x.sum(axis=1, dtype=np.float64) / self.hood.n, k, is_exact=False)
        if is_local or (is_on_device(x) and self.travel is not Travel.SUM):
            models = self._new_means(len(x), kernels.namespace(x).empty)
        else:
            models = self._new_means(len(x))
        parameters = models[:, : x.shape[2]]
        if self.travel is Travel.COMMON:
            for index, snapshot in enumerate(snapshots):
                parameters[index : index + 1] = snapshot.common
            return Mean(models, k, is_exact=False)
        if self.travel is Travel.SUM and not (self.saves_memory and is_last):
            if self.saves_memory and self.hood._is_common(x[0]):
                parameters[...] = on_side_of(x[:, 0], parameters)
            else:
                self._averaging.summed(x, parameters)
            return Mean(models, k, is_exact=False)
        if self.travel is Travel.COMPRESSED and k > 0 and not is_last:
            consensus = self._averaging.estimated(x[0], k, parameters)
            if consensus is not None:
                return Mean(models, k, is_exact=False, consensus=consensus)
        may_agree = k == 0 or self.saves_memory or self.travel is Travel.EQUAL
        self._averaging.exact(x[0], parameters, may_agree)
        return Mean(models, k, is_exact=True)
