"""Detects optimizers that divide their work among the ranks, such as ZeRO or a distributed Muon.

They assume that all ranks have the mean gradient. Under `join`, each parameter would learn from the data of one rank.
"""

import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch.distributed as dist

from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks

REMEDY = "Use the optimizer for a single process, or keep DistributedDataParallel and call decentral.torch.compress"


def _refusal(optimizer: Any) -> ConfigError:
    return ConfigError(
        f"{type(optimizer).__name__} updates each parameter on one rank only. join does not average the gradients, so that "
        f"parameter would learn from one rank's data. {REMEDY}"
    )


def refuse_zero(optimizer: Any, ranks_per_agent: int) -> None:
    """Raise ConfigError for a ZeroRedundancyOptimizer that spans several agents."""
    if hasattr(optimizer, "consolidate_state_dict") and getattr(optimizer, "world_size", 1) > ranks_per_agent:
        raise _refusal(optimizer)


def warn_if_partitioned(names: list[str], ranks: Ranks, warn: Callable[[str], None]) -> None:
    """Warn if no two ranks' optimizers share a parameter. `names` are those of this rank's. This call is COLLECTIVE."""
    held = [name for its_names in ranks.all_gather(names) for name in its_names]
    if ranks.size > 1 and held and len(held) == len(set(held)):
        warn(f"each rank's optimizer has other parameters, which learn from that rank's data only. {REMEDY}")


class FirstSteps:
    """Checks whether the first step of an optimizer communicates with other agents through `torch.distributed`."""

    def __init__(self, ranks_per_agent: int, warn: Callable[[str], None]):
        self._ranks_per_agent = ranks_per_agent
        self._warn = warn
        self._checked = weakref.WeakSet[Any]()
        self._calls_before = 0

    def before_step(self, optimizer: Any) -> None:
        if optimizer not in self._checked:
            refuse_zero(optimizer, self._ranks_per_agent)
            self._calls_before = self._count_calls()

    def after_step(self, optimizer: Any) -> None:
        if optimizer in self._checked or hasattr(optimizer, "found_inf"):  # A GradScaler may have skipped the step.
            return
        self._checked.add(optimizer)
        if type(optimizer).__module__.startswith("torch.optim") or self._count_calls() == self._calls_before:
            return
        trained = [p for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        has_state = [bool(optimizer.state.get(p)) for p in trained]
        if any(has_state) and not all(has_state):
            raise _refusal(optimizer)
        self._warn(
            f"{type(optimizer).__name__}.step() communicates with other ranks. Unless it averages the gradients itself, its "
            f"result is wrong, because each rank has its own gradient under join. {REMEDY}"
        )

    def _count_calls(self) -> int:
        """Return the number of collective calls so far in the process groups that are larger than an agent."""
        count = 0
        if dist.is_available() and dist.is_initialized():
            for group in dist.distributed_c10d._world.pg_map:
                if group.size() > self._ranks_per_agent:
                    with suppress(RuntimeError):  # Some backends do not count.
                        count += group._get_sequence_number_for_group()
        return count
