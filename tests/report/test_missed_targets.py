"""The note on a missed target has the table's numbers, and names only causes that the run has."""

import numpy as np
import pytest

import decentral
from decentral.algorithms import floors
from decentral.estimators.optimizers import ADAMW_FLOOR
from decentral.report import read_runs
from decentral.report.tables.recorded import recorded_notes
from decentral.report.tables.rows import table

TO = {"grad_norm_sq_worst": 1e-14}
SGD = {"optimizer": "sgd", "weight_decay": 0, "step_size": 0.02}
MINIBATCHES = {"estimator": {"name": "sgd", "batch": 4}}


@pytest.fixture
def run(tmp_path):
    def run(algorithm, **keys):
        data = {"name": "synthetic", "features": 5, "samples": 20, "split": "sorted"}
        base = {"graph": "ring:4", "problem": {"l2": 0.3}, "data": data, "rounds": 600, "target": TO}
        return decentral.run(base | keys | {"algorithm": algorithm, "out": str(tmp_path)}, try_remedies=False)

    return run


def note_on(folder):
    rows = table(read_runs(folder), TO)
    return recorded_notes(rows, TO)[0].finding


@pytest.mark.parametrize(
    ("exact", "change", "reason"),
    [
        ({"name": "all-reduce", **SGD}, {"weight_decay": 0.01}, floors.WEIGHT_DECAY_FLOOR),
        ({"name": "all-reduce", **SGD}, {"optimizer": "adamw"}, ADAMW_FLOOR),
        ({"name": "all-reduce", **SGD}, {"compressor": "quantize:4"}, floors.COMPRESSION_FLOOR),
        ({"name": "primal-dual", **SGD}, {"weight_decay": 0.01}, floors.WEIGHT_DECAY_FLOOR),
        ({"name": "lt-admm-cc-inner", **SGD}, {"weight_decay": 0.01}, floors.WEIGHT_DECAY_FLOOR),
        ({"name": "diloco", "local_steps": 1, **SGD, "beta1": 0}, {"local_steps": 5}, floors.LOCAL_FLOOR),
        ({"name": "fedavg", "local_steps": 1, "step_size": 0.3}, {"local_steps": 5}, floors.LOCAL_FLOOR),
        ({"name": "fedavg", "local_steps": 1, "step_size": 0.3}, {"clients": 2}, floors.CLIENTS_FLOOR),
        ({"name": "fedavg", "local_steps": 1, "step_size": 0.3}, MINIBATCHES, floors.MINIBATCH_FLOOR),
        ({"name": "fedcomloc", "step_size": 0.3}, {"compressor": "quantize:4"}, floors.COMPRESSION_FLOOR),
    ],
)
@pytest.mark.usefixtures("no_search")
def test_a_floor_comes_and_goes_with_its_reason(run, exact, change, reason):
    without, with_floor = run(exact), run(exact | change)
    assert without.status == "target" and without.run_record.exact
    assert with_floor.status == "finished" and with_floor.run_record.floor_reason == reason


def test_several_causes_are_only_possible_ones(run):
    reason = run({"name": "fedavg", "step_size": 0.3, **MINIBATCHES}, rounds=1).run_record.floor_reason
    assert reason == f"possible causes: {floors.LOCAL_FLOOR}; {floors.MINIBATCH_FLOOR}"


@pytest.mark.parametrize(("step_size", "status"), [(1000, "diverged"), (4, "finished")])
def test_a_growing_error_is_no_floor(run, tmp_path, step_size, status):
    outcome = run({"name": "nids", "step_size": step_size, **MINIBATCHES}, rounds=8)
    assert outcome.status == status and "floor" not in note_on(tmp_path)


def test_the_note_has_the_median_of_an_even_number_of_seeds(run, tmp_path):
    outcomes = [run({"name": "nids", "step_size": 0.3}, rounds=20, seed=seed) for seed in (0, 1)]
    best = [outcome.trace["grad_norm_sq_worst"].min() for outcome in outcomes]
    assert max(best) > 1.2 * min(best)
    assert note_on(tmp_path).partition(";")[0] == f"not reached in 20 rounds: best {np.median(best):.2g}"


def test_the_table_of_chosen_values_has_a_key_that_tuning_varied(command, tmp_path, monkeypatch):
    pytest.importorskip("optuna")
    monkeypatch.chdir(tmp_path)
    study = (
        'rounds = 60\nproblem = "quadratic"\ngraph = "ring:4"\nalgorithm = "lead"\ntarget.gap = 1e-4\nstudy.seeds = 2'
    )
    (tmp_path / "s.toml").write_text(study)
    assert command("tune", "s.toml", "--trials=2", "--vary=algorithm.momentum=0,0.5", "--workers=1").status == 0
    printed = command("compare", "results/s-tuned-rounds-momentum").out
    assert "momentum=" in printed.partition("values chosen")[2]
