"""The methods of the study, and the configuration with which each fills its budget."""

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
        period_key: What fills the period between two exchanges: "parts" or "batches".
        delays: The values of `delay` that its search may take.
        own_axes: What its search varies besides the settings that all methods have.
        gradients: The budget, as a multiple of a gradient's time.
    """

    label: str
    name: str
    period_key: str
    delays: Axis = search.DELAY
    own_axes: tuple[Axis, ...] = ()
    on_ring: bool = False
    free_network: bool = False
    sites: int = setting.SITES
    latency_ms: float = setting.LATENCY_MS
    gradients: int = setting.BUDGET_GRADIENTS

    @property
    def budget_seconds(self) -> float:
        return self.gradients * setting.GRADIENT_SECONDS

    def exchange_seconds(self, bits: float) -> float:
        """Return the time for which a whole exchange occupies a site's link."""
        bits += SCALE_BITS
        if self.name == OURS:
            bits += GAIN_BITS
        messages = 2 * (self.sites - 1) / self.sites
        if self.on_ring:
            messages = 2
        return setting.PARAMETERS * messages * bits / (setting.MEGABITS * 1e6)

    def counts(self, settings: Settings) -> dict[str, int]:
        """Return the parts and the accumulated batches."""
        counts = {"parts": 1, "batches": int(settings.get("batches", 1))}
        if not self.free_network:
            gradients = settings["period"] * self.exchange_seconds(settings["bits"]) / setting.GRADIENT_SECONDS
            counts[self.period_key] = math.ceil(gradients / counts["batches"])
        return counts

    def delay(self, settings: Settings) -> int:
        """A part must arrive before it is sent again, so the delay is at most the number of parts."""
        return min(int(settings["delay"]), self.counts(settings)["parts"])

    def rounds(self, settings: Settings) -> int:
        """Return the rounds that fit into the budget. The modelled time of each run is checked against it."""
        counts = self.counts(settings)
        step = counts["batches"] * setting.GRADIENT_SECONDS
        if self.free_network:
            return round(self.budget_seconds / step)
        latency = self.latency_ms / 1000
        if not self.on_ring:
            latency *= 2  # A mean has two stages.
        sending = self.exchange_seconds(settings["bits"]) / counts["parts"]
        message = sending + latency
        delay = self.delay(settings)
        if not delay:
            return round(self.budget_seconds / (step + message))
        round_seconds = max(step, sending, message / delay)
        last_round = step + message
        return round((self.budget_seconds - last_round) / round_seconds) + 1

    def algorithm(self, settings: Settings) -> dict[str, Any]:
        """Return the table [algorithm], without the estimator."""
        table: dict[str, Any] = {"name": self.name}
        for key, value in settings.items():
            if key == "bits":
                table["compressor"] = f"eden:{value}"
            elif key not in ("period", "batches"):
                table[key] = value
        if self.name == "all-reduce":
            return table | {"delay": bool(settings["delay"])}
        if self.name == OURS and not self.on_ring:
            table["exchange"] = "mean"
        return table | {"parts": self.counts(settings)["parts"], "delay": self.delay(settings), "local_steps": 1}

    def configuration(self, settings: Settings, batch: int = setting.BATCH) -> dict[str, Any]:
        """Return the keys of a run, without its task and its records."""
        estimator = {"name": "sgd", "batch": batch * self.counts(settings)["batches"]}
        family = "complete"  # A mean reaches every site directly.
        if self.on_ring:
            family = "ring"
        return {
            "algorithm": self.algorithm(settings) | {"estimator": estimator},
            "graph": f"{family}:{self.sites}",
            "rounds": self.rounds(settings),
            "schedule": {"warm_up": f"{setting.WARM_UP_PERCENT}%", "cosine": "100%"},
        }


COMMON = Method("LT-ADMM-CC, common model", OURS, "parts", own_axes=(search.DUAL_STEP, search.OUTER_MOMENTUM))
RING = Method("LT-ADMM-CC, ring", OURS, "parts", own_axes=(search.DUAL_STEP,), on_ring=True)
DILOCO = Method("DiLoCo", "diloco", "parts", own_axes=(search.OUTER_STEP, search.OUTER_MOMENTUM))
ALL_REDUCE = Method("compressed all-reduce", "all-reduce", "batches", Axis("delay", (0, 1)), (search.PERIOD,))
DELAYED_ALL_REDUCE = Method("compressed all-reduce, delayed", "all-reduce", "batches")
FREE_ALL_REDUCE = Method("all-reduce on a free network", "all-reduce", "batches", free_network=True)
