"""This module presents the ranks of an MPI launcher to Lightning as a `ClusterEnvironment`."""

import os

import torch

from decentral import logs
from decentral.errors import ConfigError
from decentral.torch import process_group
from decentral.torch.loop.ranks.job import the_job

log = logs.Logger(__name__, stderr=True)


class LauncherEnvironment:
    """This class implements Lightning's `ClusterEnvironment` for ranks of `mpirun` or `srun`. All ranks must create it.

    Attributes:
        nodes: The number of hosts.
        local_size: The number of ranks on this host.
    """

    creates_processes_externally = True

    def __init__(self) -> None:
        process_group.export_variables()
        ranks = the_job().ranks
        hosts = ranks.hosts() if ranks.size > 1 else [""]
        own_host = hosts[ranks.rank]
        self._rank = ranks.rank
        self._size = ranks.size
        self._local_rank = hosts[: ranks.rank].count(own_host)
        self._node_rank = list(dict.fromkeys(hosts)).index(own_host)
        self.nodes = len(set(hosts))
        self.local_size = hosts.count(own_host)

    @property
    def main_address(self) -> str:
        return os.environ["MASTER_ADDR"]

    @property
    def main_port(self) -> int:
        return int(os.environ["MASTER_PORT"])

    @staticmethod
    def detect() -> bool:
        return True

    def world_size(self) -> int:
        return self._size

    def global_rank(self) -> int:
        return self._rank

    def local_rank(self) -> int:
        return self._local_rank

    def node_rank(self) -> int:
        return self._node_rank

    def set_world_size(self, size: int) -> None:
        """Do nothing, because the MPI launcher determines the number of ranks."""

    def set_global_rank(self, rank: int) -> None:
        """Do nothing, because the MPI launcher determines the rank of each process."""

    def assign(self, devices: list[torch.device], num_nodes: int) -> list[torch.device]:
        """Return a device for each rank of this host, given the arguments of the `Trainer`.

        Raises:
            ConfigError: If ranks would share a GPU although they see several.
        """
        # A scheduler may show each rank only its own GPU.
        if devices[0].type == "cuda" and len(devices) < self.local_size and torch.cuda.device_count() > 1:
            raise ConfigError(
                f"the Trainer has {len(devices)} of {torch.cuda.device_count()} GPUs, but this host has {self.local_size} ranks: "
                'give devices="auto", and start at most one rank per GPU'
            )
        if self._rank == 0 and (len(devices) not in (1, self.local_size) or num_nodes not in (1, self.nodes)):
            log.warning(
                f"the Trainer has devices={len(devices)} and num_nodes={num_nodes}, but DecentralStrategy starts no processes, so "
                f"training runs with devices={self.local_size} and num_nodes={self.nodes}. Start one rank per device, as in: "
                f"decentral launch -n {len(devices) * num_nodes} SCRIPT"
            )
        return [devices[rank % len(devices)] for rank in range(self.local_size)]
