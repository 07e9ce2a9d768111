"""Read the old pickle of an `Experiment`, whose tables were subclasses of `dict` that held its sources and samples."""

from typing import Any

from msgspec.structs import asdict, force_setattr

from decentral.algorithms.choice import Origin, Source
from decentral.experiment.digest import BENCHMARK
from decentral.releases import Former


def upgrade(e: Any) -> None:
    """Give today's fields to an experiment that is being created."""
    if e.objective == Former.BENCHMARK_OBJECTIVE.release:  # The key `defaults` was in this place.
        force_setattr(e, "objective", BENCHMARK)
    if not hasattr(e.algorithm, "origins"):
        return
    sources = {f"algorithm.{key}": origin for key, origin in e.algorithm.origins.items()}
    if "algorithm.estimator" in sources:
        sources["algorithm.estimator.name"] = sources["algorithm.estimator"]
    if hasattr(e.target, "without"):
        sources["target"] = Origin(Source.DEFAULT)
        fixed = e.target.without.record
        kept = [key for key, value in asdict(e.record).items() if getattr(fixed, key) == value]
        sources |= {f"record.{key}": Origin(Source.GIVEN) for key in kept}
    force_setattr(e, "sources", sources)
    force_setattr(e, "samples", getattr(e.data, "samples", None))
    for table in ("algorithm", "target", "data"):
        force_setattr(e, table, dict(getattr(e, table)))
