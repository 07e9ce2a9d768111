"""The methods of the study, and the configuration with which each fills its budget."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from results.language_model import search, setting
from results.language_model.search import Axis, Settings

OURS = "lt-admm-cc-inner"
SCALE_BITS = 0.125
GAIN_BITS = 0.25


@dataclass(frozen=True)
class Method:
    """A row of the study.

    Attributes:
        period_key: What fills the period between two exchanges: "parts", "local_steps" or "batches".
        start, axes: Where its search begins, and what it varies.
    """

    label: str
    name: str
    period_key: str
    start: Settings
    axes: tuple[Axis, ...]
    delay: bool = True
    budget: float = setting.BUDGET_SECONDS
    free_network: bool = False
    sites: int = setting.SITES

    def exchange_seconds(self, bits: float) -> float:
        """Return the time for which a whole exchange occupies a site's link."""
        if self.name == OURS:
            sent_bits = 2 * (bits + SCALE_BITS + GAIN_BITS)
        else:
            sent_bits = 2 * (self.sites - 1) / self.sites * (bits + SCALE_BITS)
        return setting.PARAMETERS * sent_bits / (setting.MEGABITS * 1e6)

    def counts(self, settings: Settings) -> dict[str, int]:
        """Return the parts, the local steps and the accumulated batches."""
        counts = {"parts": 1, "local_steps": 1, "batches": int(settings.get("batches", 1))}
        if not self.free_network:
            gradients = settings["period"] * self.exchange_seconds(settings["bits"]) / setting.GRADIENT_SECONDS
            counts[self.period_key] = math.ceil(gradients / counts["batches"])
        return counts

    def rounds(self, settings: Settings) -> int:
        """Return the rounds that fit into the budget. The modelled time of each run is checked against it."""
        counts = self.counts(settings)
        step = counts["batches"] * setting.GRADIENT_SECONDS
        if self.free_network:
            return round(self.budget / step)
        latency = setting.LATENCY_MS / 1000
        if self.name != OURS:
            latency *= 2  # A mean has two stages.
        message = self.exchange_seconds(settings["bits"]) / counts["parts"] + latency
        hidden = 0.0
        if self.delay:
            hidden = min(step, message)
        return round((self.budget - hidden) / (counts["local_steps"] * step + message - hidden))

    def configuration(self, settings: Settings, batch: int = setting.BATCH) -> dict[str, Any]:
        """Return the keys of a run, without its task and its records."""
        counts = self.counts(settings)
        algorithm: dict[str, Any] = {"name": self.name, "delay": self.delay}
        algorithm["estimator"] = {"name": "sgd", "batch": batch * counts.pop("batches")}
        if self.name != "all-reduce":
            algorithm |= counts
        for key, value in settings.items():
            if key == "bits":
                algorithm["compressor"] = f"eden:{value}"
            elif key not in ("period", "batches"):
                algorithm[key] = value
        family = "complete"  # A mean reaches every site directly.
        if self.name == OURS:
            family = "ring"
        return {
            "algorithm": algorithm,
            "graph": f"{family}:{self.sites}",
            "rounds": self.rounds(settings),
            "schedule": {"warm_up": f"{setting.WARM_UP_PERCENT}%", "cosine": "100%"},
        }


def axes_with(*own: Axis) -> tuple[Axis, ...]:
    return (search.STEP_SIZE, search.BETA1, *own, search.BITS, search.PERIOD, search.FINE_STEP_SIZE)


START = {"step_size": 0.002, "beta1": 0.8, "bits": 2, "period": 1.0}
OUR_START = START | {"batches": 1, "dual_step": 0.25}
OUR_AXES = axes_with(search.DUAL_STEP, search.BATCHES)
DILOCO_START = START | {"batches": 1, "outer_momentum": 0.6, "outer_step": 1.0}
DILOCO_AXES = axes_with(search.OUTER_MOMENTUM, search.OUTER_STEP, search.BATCHES)

OURS_PARTS = Method("LT-ADMM-CC with AdamW, parts", OURS, "parts", OUR_START, OUR_AXES)
OURS_LOCAL = Method("LT-ADMM-CC with AdamW, local steps", OURS, "local_steps", OUR_START, OUR_AXES)
DILOCO_PARTS = Method("DiLoCo, parts", "diloco", "parts", DILOCO_START, DILOCO_AXES)
DILOCO_LOCAL = Method("DiLoCo, local steps", "diloco", "local_steps", DILOCO_START, DILOCO_AXES)
ALL_REDUCE = Method("all-reduce", "all-reduce", "batches", START, axes_with(), delay=False)
DELAYED_ALL_REDUCE = Method("all-reduce, delayed", "all-reduce", "batches", START, axes_with())
FREE_ALL_REDUCE = Method(
    "all-reduce on a free network",
    "all-reduce",
    "batches",
    {"step_size": 0.002, "beta1": 0.8, "batches": 1},
    (search.STEP_SIZE, search.BETA1, search.BATCHES, search.FINE_STEP_SIZE),
    delay=False,
    free_network=True,
)
METHODS = (OURS_PARTS, DILOCO_PARTS, OURS_LOCAL, DILOCO_LOCAL, DELAYED_ALL_REDUCE, ALL_REDUCE)
