"""The same comparison with a small CNN on Fashion-MNIST, for other splits and more agents. Write limits.jsonl.

An exchange takes as many gradients as for the language model, and the budget is as many gradients too.
"""

# It takes 15 seconds on two cores while limits.jsonl has all runs, and about 20 minutes without that file.

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from results.language_model import methods, modelled, search, setting
from results.language_model.methods import Method
from results.language_model.search import Entry, Journal, Settings

JOURNAL = Journal(Path(__file__).with_name("limits.jsonl"))
IMAGES = Path(__file__).with_name("images.py")
BATCH = 16
LATENCY_MS = 2
"""These sites are near each other, so a delay of one step hides a message."""
AXES = (search.BETA2, search.STEP_SIZE)
METHODS = (*modelled.METHODS, methods.DELAYED_ALL_REDUCE, methods.FREE_ALL_REDUCE)


@dataclass(frozen=True)
class Case:
    label: str
    sites: int
    split: dict[str, Any]

    def train(self, method: Method, settings: Settings, seed: int) -> Entry:
        keys = replace(method, sites=self.sites, latency_ms=LATENCY_MS).configuration(settings, BATCH)
        source = "for_testing"
        if seed == setting.TUNING_SEED:
            source = "for_tuning"
        keys["data"] = {"name": f"{IMAGES}:{source}", "split": self.split}
        keys["problem"] = {"name": "torch", "model": f"{IMAGES}:cnn"}
        row = modelled.final_row(keys | {"seed": seed, "dtype": "float32"}, ["test_loss", "test_error"])
        return {"loss": round(row["test_loss"], 4), "error": round(row["test_error"], 4)}

    def result(self, method: Method, settings: Settings, seed: int = setting.TUNING_SEED) -> Entry:
        run = partial(self.train, method, settings, seed)
        return JOURNAL.once(run, case=self.label, method=method.label, seed=seed, settings=settings)

    def errors(self, method: Method) -> list[float]:
        """Tune a method, and return its test error for each seed."""
        start = search.start_of(self.label, method.label)
        best = search.search(lambda settings: self.result(method, settings)["loss"], start, AXES)
        return [self.result(method, best, seed)["error"] for seed in setting.SEEDS]


CASES = (
    Case("4 agents, shuffled", 4, {"name": "iid"}),
    Case("4 agents, sorted by label", 4, {"name": "sorted"}),
    Case("32 agents, unequal labels", 32, {"name": "balanced-dirichlet", "alpha": 0.3}),
)

if __name__ == "__main__":
    with modelled.workers() as pool:
        for case in CASES:
            list(pool.map(case.errors, METHODS))
