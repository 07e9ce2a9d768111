"""Tells a spike from a rare label, for clipping that does not wait for the other ranks.

Such clipping adds this rank's gradient to earlier ones of the others. That is right for a rare label, which one rank has
alone. But a spike of all N ranks would look N times too short, and would then shrink the calm steps after it.

Within the step, both look the same. So a gradient far beyond this rank's recent norms counts as common to all ranks, and
is not passed on. A step later, the neighbors tell whether their gradients were as long. If they were not, this rank's
limit for a spike rises, until its rare labels are within it.
"""

import math
from dataclasses import dataclass, field
from statistics import median_low

import numpy as np

from decentral.state import Array

WINDOW = 32
"""The usual norm is the median of this many. A spike that lasts for more than half of them becomes usual."""
OBSERVED = 8
"""A training that resumes without its norms, as on other ranks, collects this many before it suspects a spike."""
MARGIN = 1.5
FASTEST_RISE = 2.0
"""One gradient raises `SpikeGuard.spread` by at most this factor, so that one bad batch does not lift the protection."""
DECAY = 0.998
REPORTED = 8
"""The neighbors are told of this many steps at once, because a message may not leave in each."""
STEPS = 1 << 24
"""A report numbers the steps modulo this, which float32 holds exactly."""


@dataclass
class Verdict:
    """Whether a gradient counts as common to all ranks, and whether the others may use it in their next steps."""

    is_common: bool = False
    is_passed_on: bool = True


@dataclass
class SpikeGuard:
    """The recent gradients of this rank, for one set of clipped parameters. It is saved in checkpoints.

    Attributes:
        norms: Their norms, oldest first.
        ratios: The last norms divided by the usual one, by step.
        unexplained: The ratios of the steps about which no neighbor has reported yet.
        spread: The largest ratio that this rank has had alone. It decays in each step.
    """

    norms: list[float] = field(default_factory=list)
    ratios: dict[int, float] = field(default_factory=dict)
    unexplained: dict[int, float] = field(default_factory=dict)
    spread: float = 1.0

    def spike(self, step: int, age: int) -> float:
        """Return the norm above which a gradient counts as common to all ranks. The arguments are those of `judge`."""
        if not self.norms or len(self.norms) < min(step, OBSERVED):
            return math.inf
        usual = median_low(self.norms[-WINDOW:])
        earlier = median_low(self.norms[:-age][-WINDOW:] or self.norms[:1])
        return MARGIN * self.spread * min(usual, earlier)

    def judge(self, step: int, norm: float, age: int) -> Verdict:
        """Record a finite norm. The other ranks' gradients are up to `age` steps old."""
        verdict = Verdict()
        ratio = 1.0
        if self.norms:
            ratio = norm / median_low(self.norms[-WINDOW:])
            if (spike := self.spike(step, age)) < math.inf:
                verdict = Verdict(is_common=norm > spike, is_passed_on=ratio <= MARGIN * self.spread)
        if norm:
            self.norms = [*self.norms, norm][-WINDOW - age :]
        self.ratios = dict([*self.ratios.items(), (step % STEPS, ratio)][-REPORTED:])
        self.unexplained = dict([*self.unexplained.items(), (step % STEPS, ratio)][-WINDOW:])
        self.spread = max(1.0, DECAY * self.spread)
        return verdict

    def report(self) -> Array:
        """Return the last steps and their ratios, for the neighbors."""
        return np.minimum(list(self.ratios.items()), STEPS).astype(np.float32).reshape(-1)

    def hear(self, report: Array) -> None:
        for step, other_ratio in report.reshape(-1, 2).tolist():
            alone = self.unexplained.pop(int(step), 0.0) / max(other_ratio, 1.0)
            self.spread = max(self.spread, min(alone, FASTEST_RISE * self.spread))
