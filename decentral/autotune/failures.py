"""Let a trial on the ranks fail without ending the job: errors are noted, until all ranks can stop together."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from decentral.errors import DecentralError, DivergedError
from decentral.estimators import Memory, Oracle
from decentral.loop import Setup
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Array

FAILURES = (DecentralError, ArithmeticError, ValueError)
"""What a loss may raise for a model that has diverged."""


class TrialOracle(Oracle):
    """An oracle that notes an error instead of raising it, because a rank cannot leave a round alone."""

    failed = False

    def begin(self, memory: Memory | None, x: Agents, k: int, who: Array | None = None) -> None:
        try:
            super().begin(memory, x, k, who)
        except FAILURES:
            self.failed = True

    def __call__(self, memory: Memory | None, x: Agents, k: int, t: int = 0) -> Agents:
        try:
            return super().__call__(memory, x, k, t)
        except FAILURES:
            self.failed = True
            return np.zeros_like(x)


@contextmanager
def deferring_errors(hood: Neighborhood) -> Iterator[None]:
    """Keep the errors of messages for `has_failed`. In a single process, a DivergedError ends the block silently."""
    try:
        with hood.holding_errors(), np.errstate(all="ignore"):
            yield
    except DivergedError:
        if hood.ranks > 1:
            raise


def has_failed(trial: Setup) -> bool:
    """Return whether this rank has noted an error."""
    assert isinstance(trial.oracle, TrialOracle)
    device = trial.hood.device
    return bool(trial.oracle.failed or trial.hood.deferred_error or (device is not None and device.clear_errors()))
