"""The ranks divide the work of verifying the parts of a checkpoint."""

from collections.abc import Callable
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from decentral.storage.checkpoint import Verify, intact
from decentral.storage.disks import Disks


def share_verifying(disks: Disks, make: Callable[[Verify], dict[str, Any]]) -> dict[str, Any]:
    """Like `Ranks.share`, but `make` gets a function that verifies files on all ranks. COLLECTIVE."""
    ranks = disks.ranks

    def verify(files: list[Path], names: list[str]) -> bool:
        if len(files) == 1:
            return intact(files, names)
        job = ranks.share(lambda: {"verify": list(map(str, files)), "names": names})
        return _verify_own(job, disks)

    if ranks.rank == 0:
        return ranks.share(lambda: make(verify))
    while "verify" in (message := ranks.share(dict[str, Any])):
        _verify_own(message, disks)
    return message


def _verify_own(job: dict[str, Any], disks: Disks) -> bool:
    """Verify this rank's files, which it will read if the layout is unchanged. Return the verdict on rank 0."""
    ranks = disks.ranks
    files = [disks.local(Path(file)) for file in job["verify"]]
    if not disks.is_shared:
        return _verify_by_disk(files, job["names"], disks)
    failed = np.zeros(ranks.size, np.uint8)
    failed[ranks.rank] = not intact(files[ranks.rank :: ranks.size], job["names"])
    # Rank 0 confirms a failure, because a file that another host cannot see is not damaged.
    suspects = [file for rank in np.flatnonzero(ranks.sum(failed)) for file in files[rank :: ranks.size]]
    return ranks.rank == 0 and intact(suspects, job["names"])


def _verify_by_disk(files: list[Path], names: list[str], disks: Disks) -> bool:
    """Whether each file is on some disk, and damaged on none. Of the first file, only that of rank 0 is ever read."""
    is_here = [disks.is_keeper and file.exists() for file in files]
    is_here[0] = disks.ranks.rank == 0
    is_damaged = not intact(list(compress(files, is_here)), names)
    damaged, *copies = disks.ranks.sum(np.array([is_damaged, *is_here], np.float64))
    return not damaged and all(copies)
