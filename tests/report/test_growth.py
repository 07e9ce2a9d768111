"""The work of a report grows with the number of runs, and not with that of their pairs."""

import pytest

import decentral
from decentral.experiment import marks
from decentral.report import read_runs
from decentral.report.drawing.grid_maps import grids_of
from decentral.report.tables.comparison import compared

STEP_SIZES, MIXING_STEPS = (0.1, 0.2, 0.3, 0.4), (0.25, 0.5, 0.75)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    out = str(tmp_path_factory.mktemp("sweep"))
    for step_size in STEP_SIZES:
        for mixing_step in MIXING_STEPS:
            algorithm = {"name": "nids", "step_size": step_size, "mixing_step": mixing_step}
            decentral.run(
                decentral.configure(algorithm=algorithm, graph="ring:4", problem="quadratic", rounds=8, out=out)
            )
    return compared(read_runs(out)).rows


def count_calls(monkeypatch, module, name):
    calls = []
    function = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *arguments: calls.append(1) or function(*arguments))
    return calls


def test_the_cells_of_a_grid_share_one_mark(sweep, monkeypatch):
    calls = count_calls(monkeypatch, marks, "mark")
    (grid,) = grids_of(sweep)
    assert len(grid.rows) == len(STEP_SIZES) * len(MIXING_STEPS)
    assert len(calls) == 1
