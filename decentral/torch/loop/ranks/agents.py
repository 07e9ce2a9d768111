"""This module finds the ranks that share one model: through FSDP2, through DDP on a subgroup, or with `agent="host"`.

Such ranks form one *agent*, that is, one node of the communication graph. The k-th ranks of all agents form a *lane*, and
each lane runs the decentralized method on its own share of the model. Under FSDP that share is its shard. Otherwise see
`siblings`.
"""

import gc
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.torch import sharding


@dataclass(frozen=True)
class Layout:
    """The grouping of the MPI ranks into agents. An agent is a set of ranks that share one model.

    Attributes:
        agents: The MPI ranks of each agent, in the order of their shards.
        sharded: Whether each rank holds a shard of the model instead of a full replica.
    """

    agents: tuple[tuple[int, ...], ...]
    sharded: bool = False

    @classmethod
    def one_rank_each(cls, ranks: int) -> Layout:
        return cls(tuple((rank,) for rank in range(ranks)))

    @property
    def lanes(self) -> int:
        return len(self.agents[0])

    @property
    def shards(self) -> int:
        return self.lanes if self.sharded else 1

    def place(self, rank: int) -> tuple[int, int]:
        """Return the index of the agent that a rank belongs to, and the rank's position (its lane) within that agent."""
        return next((agent, ranks.index(rank)) for agent, ranks in enumerate(self.agents) if rank in ranks)


def find_layout(model: torch.nn.Module, world: Ranks) -> Layout | None:
    """Return which ranks share this model through FSDP or DDP, or None if each rank has its own model.

    This call is COLLECTIVE.

    Raises:
        ConfigError: If the model is distributed in an unsupported way, or the groups of ranks differ in size.
    """
    mesh = world.together(lambda: sharding.mesh_of(model))
    group = _ddp_subgroup(model) if mesh is None else mesh.mesh.flatten().tolist()
    every = world.all_gather((group, torch.distributed.get_rank() if group else None))
    sizes = sorted({len(its_group) or 1 for its_group, _ in every})
    if sizes == [1]:
        return None
    if len(sizes) > 1:
        raise ConfigError(
            f"some models are shared by {sizes[-1]} ranks, and others by {sizes[0]}: give all agents the same number of ranks"
        )
    mpi_rank = {torch_rank: rank for rank, (_, torch_rank) in enumerate(every)}
    if len(mpi_rank) < world.size:
        raise ConfigError(
            "torch.distributed does not span all MPI ranks: start it with decentral.torch.init_process_group()"
        )
    agents = {tuple(mpi_rank[torch_rank] for torch_rank in its_group) for its_group, _ in every}
    return Layout(tuple(sorted(agents)), sharded=mesh is not None)


def layout_of_hosts(world: Ranks, found: Layout | None = None) -> Layout | None:
    """Return the layout for `agent="host"`, or None if each host has one rank. This call is COLLECTIVE.

    Raises:
        ConfigError: If the hosts differ in their numbers of ranks, or are not the agents that `find_layout` has `found`.
    """
    by_host = world.by_host()
    first, *others = by_host
    for other in others:
        if len(by_host[other]) != len(by_host[first]):
            raise ConfigError(
                f'agent="host" needs the same number of ranks on all hosts, but {first} has {len(by_host[first])} and '
                f"{other} has {len(by_host[other])}: change their slots, or leave agent out"
            )
    if found is not None:
        if sorted(map(sorted, found.agents)) != list(by_host.values()):
            raise ConfigError(
                f'agent="host", but FSDP or DDP shares the model among the ranks {list(found.agents[0])}, and {first} has '
                f"the ranks {by_host[first]}: leave agent out"
            )
        return found
    if len(by_host) == world.size:
        return None
    return Layout(tuple(map(tuple, by_host.values())))


def _ddp_subgroup(model: torch.nn.Module) -> list[int]:
    """Return the ranks over which DDP reduces this model's gradients.

    The list is empty without DDP, or if DDP spans all ranks.
    """
    wrapper = ddp_wrapper(model.parameters())
    if wrapper is None or wrapper.process_group.size() == torch.distributed.get_world_size():
        return []
    return list(torch.distributed.get_process_group_ranks(wrapper.process_group))


def ddp_wrapper(parameters: Iterable[torch.Tensor]) -> Any:
    """Return the DistributedDataParallel module that wraps any of these parameters, or None.

    All live objects are searched, because the script may have passed the inner module to `join`.
    """
    if not (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return None
    own = set(map(id, parameters))
    wrappers = (one for one in gc.get_objects() if DistributedDataParallel in type(one).__mro__)
    return next((wrapper for wrapper in wrappers if not own.isdisjoint(map(id, wrapper.parameters()))), None)


def unshared(model: torch.nn.Module, layout: Layout) -> list[str]:
    """Return the names of the trainable parameters that neither FSDP nor DDP synchronizes among the ranks that share the model."""
    trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
    if layout.sharded:
        return [name for name, p in trainable.items() if not sharding.is_sharded(p)]
    while trainable and (wrapper := ddp_wrapper(trainable.values())) is not None:
        reduced = set(map(id, wrapper.parameters()))
        trainable = {name: p for name, p in trainable.items() if id(p) not in reduced}
    return list(trainable)
