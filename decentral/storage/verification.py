"""The ranks divide the work of verifying the parts of a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from decentral.neighborhood.ranks import Ranks
from decentral.storage.checkpoint import Verify, intact


def share_verifying(ranks: Ranks, make: Callable[[Verify], dict[str, Any]]) -> dict[str, Any]:
    """Like `Ranks.share`, but `make` gets a function that verifies files on all ranks. COLLECTIVE."""

    def verify(files: list[Path], names: list[str]) -> bool:
        if len(files) == 1:
            return intact(files, names)
        job = ranks.share(lambda: {"verify": list(map(str, files)), "names": names})
        return _verify_own(job, ranks)

    if ranks.rank == 0:
        return ranks.share(lambda: make(verify))
    while "verify" in (message := ranks.share(dict)):
        _verify_own(message, ranks)
    return message


def _verify_own(job: dict[str, Any], ranks: Ranks) -> bool:
    """Verify this rank's files, which it will read if the layout is unchanged. Return the verdict on rank 0."""
    files = list(map(Path, job["verify"]))
    failed = np.zeros(ranks.size, np.uint8)
    failed[ranks.rank] = not intact(files[ranks.rank :: ranks.size], job["names"])
    # Rank 0 confirms a failure, because a file that another host cannot see is not damaged.
    suspects = [file for rank in np.flatnonzero(ranks.sum(failed)) for file in files[rank :: ranks.size]]
    return ranks.rank == 0 and intact(suspects, job["names"])
