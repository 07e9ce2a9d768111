"""Which ranks share a run folder, and how files and rows travel between those that do not."""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import numpy as np

from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array, aligned_empty
from decentral.storage import npz
from decentral.storage.checkpoint import Checkpoint, Stored
from decentral.storage.recorder import unwritable
from decentral.transport.overhead import SETUP, Overhead
from decentral.transport.tags import Tag


@dataclass(frozen=True)
class Disks:
    """The disks on which the ranks have a run folder.

    Attributes:
        folder: The run folder, as this rank names it.
        keepers: For each disk, the one rank that maintains the folder there. The first is rank 0.
        hosts: The host of each rank.
    """

    ranks: Ranks
    folder: Path
    keepers: list[int]
    hosts: list[str]

    @classmethod
    def find(cls, ranks: Ranks, folder: Path) -> Disks:
        """Create the folder on each disk, and choose its keeper. COLLECTIVE. Raises ConfigError.

        All ranks try to create the same file. Exactly one succeeds on each disk, whatever an NFS client has cached.
        """
        hosts = ranks.hosts()
        if ranks.size == 1:
            return cls(ranks, folder, [0], hosts)

        def claim_first() -> str:
            name = f".disk.part{os.urandom(4).hex()}"  # After a kill, `remove_parts` deletes it.
            _claim(folder / name)
            return name

        mark = folder / ranks.share(claim_first)
        is_keeper = ranks.rank == 0
        trouble = ""
        try:
            is_keeper = is_keeper or _claim(mark)
        except ConfigError as error:
            trouble = str(error)
        claims = ranks.all_gather((is_keeper, trouble))
        if is_keeper:
            with suppress(OSError):
                mark.unlink()
        for host, (_, trouble) in zip(hosts, claims, strict=True):
            if trouble:
                raise ConfigError(f"{host}: {trouble}. Set out to a folder that is writable on every host")
        keepers = [rank for rank, (has_won, _) in enumerate(claims) if has_won]
        return cls(ranks, folder, keepers, hosts)

    @property
    def is_shared(self) -> bool:
        return len(self.keepers) == 1

    @property
    def is_keeper(self) -> bool:
        return self.ranks.rank in self.keepers

    def local(self, file: Path) -> Path:
        """Return this rank's path for rank 0's OUT/RUN/checkpoint/FILE. Hosts may differ in `out`."""
        if self.ranks.rank == 0 or self.is_shared:
            return file
        return self.folder.parent.joinpath(*file.parts[-3:])

    def relay(self, source: IO[bytes] | None, size: int, route: list[int] | None = None) -> Iterator[Array]:
        """Yield the next `size` bytes of the first rank's `source` in pieces. All ranks of the route must exhaust this.

        The default route is that of the keepers. Each passes the pieces to the next, so that no host sends or receives them twice.
        """
        comm = self.ranks.comm
        route = route or self.keepers
        position = route.index(self.ranks.rank)
        step = 8 * npz.PIECE
        for at in range(0, size, step):
            length = min(step, size - at)
            if source is not None:
                piece = np.frombuffer(source.read(length), np.uint8, length)
            else:
                piece = np.empty(length, np.uint8)
                comm.Recv(piece, route[position - 1], Tag.LARGE_COLLECTIVE)
            if position + 1 < len(route):
                comm.Ssend(piece, route[position + 1], Tag.LARGE_COLLECTIVE)
            yield piece

    def connect(self, checkpoint: Checkpoint, overhead: Overhead) -> None:
        """Let each rank read the rows of a verified checkpoint, on whichever disk they are. COLLECTIVE."""
        if self.is_shared or not checkpoint.parts:
            return
        visible = [True, *(checkpoint.path.with_name(part).exists() for part in checkpoint.parts)]
        sees = np.array(self.ranks.all_gather(visible))
        for name, stored in checkpoint.arrays.items():
            if isinstance(stored, Stored):
                checkpoint.arrays[name] = Scattered(stored, self.ranks, sees, overhead)


def _claim(mark: Path) -> bool:
    """Create a file, and return False if it exists. Raises ConfigError."""
    try:
        mark.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            mark.touch(exist_ok=False)
            return True
    except OSError as error:
        raise unwritable(mark.parent, error) from None
    return False


@dataclass(frozen=True)
class Scattered:
    """A state array whose files are on several disks. `sees` says whether a rank has a file, shape (ranks, files)."""

    stored: Stored
    ranks: Ranks
    sees: Array
    overhead: Overhead

    def __getitem__(self, numbers: Array) -> Array:
        """Return these rows. Only those of halo agents, and of agents that have moved, are sent. COLLECTIVE."""
        comm, rank = self.ranks.comm, self.ranks.rank
        files, _ = self.stored.locate(numbers)
        holders = np.where(self.sees[rank, files], rank, self.sees.argmax(axis=0)[files])
        is_here = holders == rank
        out = rows = self.stored.read(numbers[is_here])
        if not is_here.all():
            out = aligned_empty((len(numbers), *rows.shape[1:]), rows.dtype)
            out[is_here] = rows
        wanted = [(holder, numbers[holders == holder]) for holder in np.unique(holders[~is_here]).tolist()]
        with self.overhead.counting(SETUP):
            wanted_by_rank = self.ranks.all_gather(wanted)
        # All ranks go through the transfers in one order, so no two wait for each other.
        for asker, requests in enumerate(wanted_by_rank):
            for holder, asked in requests:
                if rank == holder:
                    for piece in npz.pieces_of(self.stored.read(asked)):
                        comm.Ssend(piece.view(np.uint8), asker, Tag.LARGE_COLLECTIVE)
                        self.overhead.sent[SETUP] += piece.nbytes
                elif rank == asker:
                    rows = np.empty((len(asked), *out.shape[1:]), out.dtype)
                    for piece in npz.pieces_of(rows):
                        comm.Recv(piece.view(np.uint8), holder, Tag.LARGE_COLLECTIVE)
                    out[holders == holder] = rows
        return out
