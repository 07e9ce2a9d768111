"""The work of the agents in a run whose record lacks it: an old one, or one that has not ended."""

from collections.abc import Sequence

import numpy as np

from decentral import estimators
from decentral.estimators.site_batches import each_agent
from decentral.report.reading.runs import FloatArray, Run
from decentral.storage.run_record import Holding
from decentral.timing.turns import work_of


def unrecorded_work(run: Run, holdings: Sequence[Holding]) -> FloatArray | None:
    """Return `Turns.work` if the estimator determines it, as it does in a built-in method, and otherwise None."""
    record = run.run_record
    table = record.parameters.get("estimator") or {"name": "full"}
    if record.origin == "" or table.get("name") not in estimators.NAMES:
        return None
    if not holdings:
        return np.ones(record.graph.agents)
    samples = np.array([holding.samples for holding in holdings])
    if holdings[0].batch is not None:
        table = table | {"batch": [holding.batch for holding in holdings]}
    return work_of(each_agent(estimators.build(table), len(samples)), samples, record.parameters.get("local_steps", 1))
