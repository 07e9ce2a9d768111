"""This module writes the checkpoint folders of `Trainer` and `Accelerator`, which appear only when all ranks are done.

A folder has the framework's files with the mean model, and the ranks' own states in the subfolder `OWN_STATES`. It is written
under a hidden name and then renamed. If the destination exists, it may hold other files of the user. Then the new checkpoint is
renamed to `COMMITTED` inside it and its entries are moved up, which the next save or load finishes after a crash.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from decentral import logs
from decentral.errors import ConfigError
from decentral.storage import npz
from decentral.storage.folder import sync
from decentral.torch.loop.ranks.job import the_job

log = logs.Logger(__name__, stderr=True)

OWN_STATES = "decentral-ranks"
COMMITTED = ".decentral-committed"
SEAL = "optimizer-checksums.txt"
"""This file holds checksums of the framework's optimizer files, which belong to the ranks' states beside them.

A mismatch shows that a run without decentral has overwritten the checkpoint.
"""


def on_each_host(folder: Path, change: Callable[[], None]) -> None:
    """Call `change` on one rank of each host, one host after the other, because hosts may share the folder.

    This call is COLLECTIVE.
    """
    ranks = the_job().ranks
    hosts = ranks.hosts()

    def attempt() -> None:
        try:
            change()
        except OSError as error:
            raise ConfigError(f'cannot write the checkpoint "{folder}": {error}') from None

    ranks.all_gather(None)  # all have finished with the folder
    for host in dict.fromkeys(hosts):
        ranks.together(attempt if ranks.rank == hosts.index(host) else lambda: None)


@contextmanager
def staged(destination: Path, scratch: Path) -> Iterator[Path]:
    """Yield an empty folder with the name of the destination, and move it there when all ranks leave the block.

    This call is COLLECTIVE.

    Args:
        scratch: The parent of the temporary folder if the destination does not exist yet. It must be on the same file
            system.
    """
    destination = destination.resolve()
    hidden = (destination if destination.exists() else scratch) / f".{destination.name}.partial"
    folder = hidden / destination.name

    def begin() -> None:
        _move_up(destination)
        shutil.rmtree(hidden, ignore_errors=True)
        (folder / OWN_STATES).mkdir(parents=True)

    def publish() -> None:
        if not folder.exists():  # another host has done it
            return
        (folder / OWN_STATES / SEAL).write_text(_checksums(folder))
        for path in filter(Path.is_file, folder.rglob("*")):
            sync(path)  # The frameworks omit this, and older checkpoints are deleted next.
        destination.parent.mkdir(parents=True, exist_ok=True)
        folder.rename(destination / COMMITTED if destination.exists() else destination)
        _move_up(destination)
        shutil.rmtree(hidden, ignore_errors=True)

    on_each_host(destination, begin)
    yield folder
    on_each_host(destination, publish)


def finish_saving(folder: Path) -> None:
    """Complete a checkpoint whose files were being moved into place when a job ended. This call is COLLECTIVE."""
    on_each_host(folder, lambda: _move_up(folder))


def has_own_states(folder: Path) -> bool:
    """Return whether a checkpoint holds per-rank states that match its model, and log a message if it does not.

    This call is COLLECTIVE.
    """
    ranks = the_job().ranks
    found = False
    if ranks.rank == 0:
        seal = folder / OWN_STATES / SEAL
        found = any((folder / OWN_STATES).rglob("*.pt"))
        if found and not (seal.is_file() and seal.read_text() == _checksums(folder)):
            found = False
            log.warning(f'"{folder}" was changed after the ranks saved their states in it, so these are ignored')
        if not found and ranks.size > 1:
            log.info(f'all ranks continue from the one model in "{folder}"')
    return ranks.all_gather(found)[0]


def _checksums(folder: Path) -> str:
    """Return the checksums that PyTorch has stored in the framework's files of the optimizers."""
    checksums = []
    for path in sorted(folder.glob("optimizer*")):
        if path.suffix in (".pt", ".bin"):
            checksums += [f"{checksum:08x}" for checksum in npz.checksums(path)]
    return " ".join(checksums)


def _move_up(destination: Path) -> None:
    """Move the files in the subfolder `COMMITTED`, if it exists, into `destination`, replacing those with the same names."""
    committed = destination / COMMITTED
    if not committed.is_dir():
        return
    if (committed / OWN_STATES).is_dir():
        shutil.rmtree(destination / OWN_STATES, ignore_errors=True)
        (committed / OWN_STATES).rename(destination / OWN_STATES)
    for path in sorted(filter(Path.is_file, committed.rglob("*"))):
        target = destination / path.relative_to(committed)
        target.parent.mkdir(parents=True, exist_ok=True)
        path.replace(target)
    shutil.rmtree(committed)
