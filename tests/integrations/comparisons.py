"""Comparisons with DDP. Each has a control that must fail it: the same training without any exchange."""

PAIRS = {"algorithm": "pairs"}
"""This method averages without compression, and clips by the current norm, so the tests can compare exactly."""
NO_EXCHANGE = PAIRS | {"every": 10**6}
"""With these arguments of `join`, each rank trains alone. Evaluations still use the mean model."""
MARGIN = 2
"""The control must exceed the tolerance by this factor."""


def assert_losses_follow(own, ddp, alone, *, within):
    """Check the largest relative difference between two lists of losses."""

    def difference(losses):
        return max(abs(loss / expected - 1) for loss, expected in zip(losses, ddp, strict=True))

    assert difference(own) < within, (own, ddp)
    assert difference(alone) > MARGIN * within, (alone, ddp)


def assert_weights_follow(own, ddp, alone, *, start, within):
    """Check the distance of one rank's weights from those of DDP, relative to how far DDP has moved from `start`."""

    def distance(weights):
        return (weights.dist(ddp) / start.dist(ddp)).item()

    assert distance(own) < within, distance(own)
    assert distance(alone) > MARGIN * within, distance(alone)
