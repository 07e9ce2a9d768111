"""Hierarchical aggregation: T cohorts of K rounds cost (c₁ K + c₂) T, and FedAvg can keep a cohort as SPPM-AS does."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.cli import main
from decentral.errors import ConfigError
from decentral.report.reading.modelled_time import Network, timed
from decentral.report.reading.runs import Run

pytestmark = pytest.mark.core

PRICES = {"t_g": 0.0, "t_c": 0.25, "t_server": 2.0}


def run(out: Path, algorithm: dict[str, Any], **keys: Any) -> Run:
    algorithm = algorithm | {"step_size": 0.1}
    config = decentral.configure(graph="ring:6", data="synthetic", algorithm=algorithm, rounds=12, out=str(out), **keys)
    return Run.read(decentral.run(config).folder)


@pytest.mark.parametrize(("algorithm", "cost"), [
    ({"name": "sppm-as", "clients": 2, "cohort_rounds": 4, "penalty": 0.1}, (0.25 * 4 + 2) * 3),
    ({"name": "sppm-as", "clients": 2, "cohort_rounds": 5, "penalty": 0.1}, 0.25 * 12 + 2 * 3),  # the last cohort is cut short
    ({"name": "fedavg", "clients": 2, "cohort_rounds": 3}, (0.25 * 3 + 2) * 4),
    ({"name": "fedavg", "clients": 2}, (0.25 + 2) * 12),
    ({"name": "scaffold", "clients": 2}, 2 * (0.25 + 2) * 12),  # two vectors
    ({"name": "d-psgd"}, 0.25 * 12),  # no server
])  # fmt: skip
def test_total_cost(algorithm: dict[str, Any], cost: float, tmp_path: Path) -> None:
    """The same in the trace, and computed afterwards for a run that had other prices. Prices change no iterate."""
    priced, plain = run(tmp_path, algorithm, time=PRICES), run(tmp_path, algorithm)
    assert priced.along("modelled")[-1] == cost
    np.testing.assert_array_equal(timed(plain, 0.0, 0.25, t_server=2.0).along("modelled"), priced.along("modelled"))
    np.testing.assert_array_equal(timed(priced, t_c=0.25).along("modelled"), priced.along("modelled"))
    np.testing.assert_array_equal(priced.column("gap"), plain.column("gap"))
    del plain.record["cost"]["cohort_rounds"], plain.record["cost"]["t_server"]  # as an older version wrote it
    older = Run(plain.folder, plain.config, plain.record, plain.trace)
    assert timed(older, 0.0, 0.25, t_server=2.0).along("modelled")[-1] == cost


def test_fedavg_keeps_a_cohort(tmp_path: Path) -> None:
    """A cohort is drawn by its number, so K rounds of one step are one round of K steps for a single client."""
    kept = run(tmp_path, {"name": "fedavg", "clients": 1, "local_steps": 1, "cohort_rounds": 3})
    alone = run(tmp_path, {"name": "fedavg", "clients": 1, "local_steps": 3})
    np.testing.assert_allclose(kept.column("gap")[::3], alone.column("gap")[:5], rtol=1e-9)


def test_compare_takes_the_price(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = run(tmp_path, {"name": "fedavg"})
    level = float(found.column("gap")[1] + found.column("gap")[0]) / 2  # met after one round
    prices = ["--t-g", "0", "--t-c", "100", "--t-server", "23"]
    assert main(["compare", str(found.folder), "--to", f"gap={level}", *prices]) == 0
    assert "123" in capsys.readouterr().out.split()
    with pytest.raises(ConfigError, match="t_server and a network"):
        timed(found, network=Network.parse("1gbit"), t_server=1.0)


def test_bad_values(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cohort_rounds = 0: give an integer, at least 1"):
        run(tmp_path, {"name": "fedavg", "cohort_rounds": 0})
    with pytest.raises(ConfigError, match="time.t_server = -1.0: give a finite number, at least 0"):
        run(tmp_path, {"name": "fedavg"}, time={"t_server": -1.0})
