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


def batch_seconds(settings: Settings) -> float:
    """Return the time until every site has the gradient of one batch."""
    if "slow_share" in settings:
        return setting.GRADIENT_SECONDS * max(1, setting.SLOWDOWN * settings["slow_share"])
    return setting.GRADIENT_SECONDS


@dataclass(frozen=True)
class Method:
    """A row of the study.

    Attributes:
        period_key: What fills the period between two exchanges: "parts" or "batches".
        axes: What its search varies.
    """

    label: str
    name: str
    period_key: str
    axes: tuple[Axis, ...] = search.ADAMW
    delay: bool = True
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
        """Return the parts and the accumulated batches."""
        counts = {"parts": 1, "batches": int(settings.get("batches", 1))}
        if not self.free_network:
            gradients = settings["period"] * self.exchange_seconds(settings["bits"]) / batch_seconds(settings)
            counts[self.period_key] = math.ceil(gradients / counts["batches"])
        return counts

    def rounds(self, settings: Settings) -> int:
        """Return the rounds that fit into the budget. The modelled time of each run is checked against it."""
        counts = self.counts(settings)
        step = counts["batches"] * batch_seconds(settings)
        if self.free_network:
            return round(setting.BUDGET_SECONDS / step)
        latency = setting.LATENCY_MS / 1000
        if self.name != OURS:
            latency *= 2  # A mean has two stages.
        message = self.exchange_seconds(settings["bits"]) / counts["parts"] + latency
        hidden = 0.0
        if self.delay:
            hidden = min(step, message)
        return round((setting.BUDGET_SECONDS - hidden) / (step + message - hidden))

    def configuration(self, settings: Settings, batch: int = setting.BATCH) -> dict[str, Any]:
        """Return the keys of a run, without its task and its records."""
        counts = self.counts(settings)
        algorithm: dict[str, Any] = {"name": self.name, "delay": self.delay}
        rows = batch * counts.pop("batches")
        algorithm["estimator"] = {"name": "sgd", "batch": rows}
        if self.name != "all-reduce":
            algorithm |= counts | {"local_steps": 1}
        for key, value in settings.items():
            if key == "bits":
                algorithm["compressor"] = f"eden:{value}"
            elif key == "slow_share":
                algorithm["estimator"]["batch"] = [round(value * rows)] + [rows] * (self.sites - 1)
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


OUR_AXES = (*search.ADAMW, search.DUAL_STEP)
DILOCO_AXES = (*search.ADAMW, search.OUTER_STEP, search.OUTER_MOMENTUM)

OURS_PARTS = Method("LT-ADMM-CC with AdamW, parts", OURS, "parts", OUR_AXES)
DILOCO_PARTS = Method("DiLoCo, parts", "diloco", "parts", DILOCO_AXES)
ALL_REDUCE = Method("all-reduce", "all-reduce", "batches", delay=False)
DELAYED_ALL_REDUCE = Method("all-reduce, delayed", "all-reduce", "batches")
FREE_ALL_REDUCE = Method("all-reduce on a free network", "all-reduce", "batches", delay=False, free_network=True)
