"""`published = true`: defaults, "auto" and `decentral tune` stay within each method's paper."""

from dataclasses import fields

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.errors import ConfigError
from decentral.experiment import parse
from decentral.experiment.samples import open_freedoms
from decentral.storage import wrong_start
from decentral.storage.run_record import RunRecord
from decentral.study.trials import Tuning

RING = {"graph": "ring:12", "problem": {"name": "quadratic", "d": 4}, "target": {"grad_norm_sq_worst": 1e-8}}
WITH_PAPER = [name for name in algorithms.NAMES if algorithms.load(name).origin != "ours"]


def published(algorithm, **keys):
    return parse(RING | {"published": True, "algorithm": algorithm} | keys)


def all_on_auto(name):
    """The table of a method with "auto" for every key that takes it."""
    table = {"name": name}
    for field in fields(algorithms.load(name)):
        if field.name != "compressor":
            try:
                algorithms.build(table | {field.name: "auto"})
            except ConfigError:
                continue
            table[field.name] = "auto"
    return table


@pytest.mark.parametrize("name", WITH_PAPER)
def test_no_method_departs_from_its_paper(name, short_search):
    assert published(name).method()[0].departure == ""
    keys = {"graph": "complete:4"} if algorithms.load(name).common or name in ("diloco", "sparseloco") else {}
    if name == "relay-sgd":
        keys = {"graph": "path:6"}
    if name == "kta":
        keys |= {"problem": "softmax", "data": {"name": "synthetic", "public": 8}, "target": {}}
    experiment = published(all_on_auto(name), **keys)
    assert parse(experiment.table()) == experiment
    if name != "fedp3":  # it needs a neural network, and only its step size is "auto"
        assert decentral.setup(experiment, optimum=False).method.departure == ""


def test_the_search_over_relaxes_only_without_the_key():
    free, bound = (decentral.setup(published("cold", published=key), optimum=False) for key in (False, True))
    assert free.method.mixing_step > 1 >= bound.method.mixing_step > 0.7
    assert bound.expected is not None
    assert open_freedoms(published("cold"), bound.method) == []


def test_the_search_still_lowers_the_mixing_step():
    table = {"name": "choco-sgd", "compressor": {"name": "rand-k", "k": 1}}
    assert decentral.setup(published(table), optimum=False).method.mixing_step < 1


def test_defaults_are_those_of_the_papers():
    assert published("lt-admm-cc").algorithm["form"] == "A"
    assert published("lead").algorithm["warm_start"] is True
    assert published("lt-admm-cc", network={"loss": 0.1}).algorithm["form"] != "A"


def test_given_values_are_kept_and_marked():
    lead = published({"name": "lead", "local_steps": 5, "mixing_step": 1.2})
    assert decentral.setup(lead, formulas=True).method.departure == "5 local steps, over-relaxed"
    form_e = decentral.setup(published({"name": "lt-admm-cc", "form": "E"}), optimum=False).method
    assert form_e.form == "E" and form_e.relaxation <= 0.5


def test_only_true_changes_the_digest():
    without = parse(RING | {"algorithm": "nids"})
    assert published("nids", published=False).digest == without.digest != published("nids").digest
    assert "published" not in without.table()


def test_tuning_stays_within_the_paper(tmp_path):
    pytest.importorskip("optuna", reason="Optuna is not installed")
    experiment = published("lead", out=str(tmp_path), graph="ring:6", rounds=300)
    (tuning,) = decentral.tune(experiment, trials=6, goal="gap", workers=1)
    tried = [trial["steps"]["algorithm.mixing_step"] for trial in tuning.done().values()]
    assert len(set(tried)) > 1 and max(tried) <= 1


@pytest.mark.core
def test_tuning_varies_local_steps_only_where_the_paper_has_them():
    lead, admm = (Tuning(published("lead"), name, 4, "rounds", True) for name in ("lead", "lt-admm-cc"))
    assert "beyond its paper (5 local steps)" in lead.vary("algorithm.local_steps=1,5") and not lead.varied
    assert admm.vary("algorithm.local_steps=1,5") == "" and admm.varied


@pytest.mark.core
@pytest.mark.parametrize(("name", "l1"), [("nids", 0), ("nids", 0.3), ("exact-diffusion", 0), ("d2", 0), ("extra", 0)])
def test_first_steps_are_those_of_the_papers(name, l1, tmp_path):
    random, step = np.random.default_rng(0), 0.1
    A, b, start = random.normal(size=(4, 6, 3)), random.normal(size=(4, 6)), random.normal(size=(4, 3))
    W = (np.eye(4) + np.roll(np.eye(4), 1, 0) + np.roll(np.eye(4), -1, 0)) / 3
    lazy = (np.eye(4) + W) / 2

    def descent(x):
        return step * np.einsum("nsd,ns->nd", A, np.einsum("nsd,nd->ns", A, x) - b) / 6

    def prox(z):
        return np.sign(z) * np.maximum(abs(z) - step * l1, 0)

    plain = start - descent(start)
    z = {"nids": plain, "exact-diffusion": lazy @ plain, "d2": W @ plain, "extra": W @ start - descent(start)}[name]
    before, x = start, prox(z)
    for _ in range(5):
        change = descent(x) - descent(before)
        if name == "extra":
            z = lazy @ (2 * x - before) - change
        elif name == "d2":
            z = W @ (2 * x - before - change)
        else:
            z = z - x + lazy @ (2 * x - before - change)
        before, x = x, prox(z)
    experiment = decentral.configure(
        published=True,
        objective="benchmark",
        graph="ring:4",
        x0=start,
        out=str(tmp_path),
        problem={"name": "least-squares", "l2": 0, "l1": l1},
        data=(A.reshape(24, 3), b.ravel(), np.repeat(np.arange(4), 6)),
        algorithm={"name": name, "step_size": step},
    )
    rounds = 6 - (name == "nids")  # its first step sends nothing, and is no round
    *_, (_, state) = decentral.rounds(decentral.setup(experiment, optimum=False), rounds)
    np.testing.assert_allclose(state.x, x, atol=1e-14)


def test_stored_runs_of_nids_without_the_first_step_are_recognized():
    table = published("nids").table()
    assert "warm_start" not in table["algorithm"]  # so the run keeps its folder
    assert "plain gradient step" in wrong_start.notice(table, RunRecord(begun_by="0.5.0"))
    assert not wrong_start.notice(table, RunRecord(begun_by="0.6.0"))
    assert not wrong_start.notice(table | {"published": False}, RunRecord(begun_by="0.5.0"))
