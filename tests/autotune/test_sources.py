"""The source "given" belongs to exactly the keys that the user wrote, and keys that a form does not use are not shown."""

import json
import pickle
import random
from dataclasses import fields

import numpy as np
import pytest
import tomli_w

import decentral
from decentral import algorithms, runner
from decentral.cli.preview import preview
from decentral.cli.printing import header
from decentral.errors import ConfigError
from decentral.experiment import parse
from decentral.experiment.parsing import written_table
from decentral.study import grid

pytestmark = pytest.mark.usefixtures("no_search")

BASE = {"rounds": 6, "graph": "complete:4", "data": {"name": "synthetic", "features": 4, "samples": 12}}
UNUSED = {
    "A": {"relaxation"},
    "B": {"relaxation", "edge_reference", "edge_update"},
    "C": {"edge_reference", "edge_update"},
    "D": {"edge_reference", "edge_update"},
    "E": {"edge_reference"},
}
OTHER_VALUES = {"relaxation": 0.3, "edge_reference": "damped", "edge_update": "plain"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def with_source(record, source):
    return {key for key, origin in record["sources"].items() if origin[0] == source}


def run(experiment, **options):
    return decentral.run(experiment, watch=runner.Silent(), **options)


def test_given_is_exactly_what_was_written():
    """The written values are those that the run has anyway, so no comparison of values can tell."""
    draw = random.Random(0)
    methods = [{"name": name} for name in algorithms.NAMES] + [{"name": "lt-admm-cc", "form": form} for form in UNUSED]
    checked = set()
    for method in methods:
        for published in (False, True):
            table = BASE | {"published": published}
            try:
                plain = decentral.setup(parse(table | {"algorithm": method}))
            except ConfigError:  # It needs a network or public data.
                continue
            values = {key: value for key, value in plain.parameters.items() if value is not None}
            keys = draw.sample(sorted(values), draw.randint(0, len(values)))
            written = {key: values[key] for key in keys} | method
            defaults = {field.name: field.default for field in fields(plain.method)}
            left_open = {key: "auto" for key in values if key not in written and defaults[key] == "auto"}
            if published:
                left_open = {}
            experiment = parse(table | {"algorithm": written | left_open})
            prepared = decentral.setup(pickle.loads(pickle.dumps(experiment)))

            unused = set()
            if method["name"] == "lt-admm-cc":
                unused = UNUSED[prepared.method.form]
            if method["name"] == "dpdc3":
                unused = {"reference_step"}
            origins = prepared.choice.origins
            given = {key for key, origin in origins.items() if origin.source == "given"}
            assert given == written.keys() - {"name"} - unused, (method, published)
            assert values.keys() - origins.keys() == unused
            assert parse(written_table(experiment)) == experiment
            checked.add(method["name"])
    assert len(checked) > 0.8 * len(algorithms.NAMES)


@pytest.mark.parametrize("form", UNUSED)
def test_a_key_is_hidden_only_if_it_has_no_effect(form):
    algorithm = {"name": "lt-admm-cc", "form": form, "compressor": "quantize:6", "reference_step": 0.8}
    algorithm |= {"step_size": 0.05, "dual_step": 0.02}
    usual = run(parse(BASE | {"algorithm": algorithm}))
    for key, value in OTHER_VALUES.items():
        experiment = parse(BASE | {"algorithm": algorithm | {key: value}})
        outcome = run(experiment)
        has_effect = not np.array_equal(outcome.trace["grad_norm_sq"], usual.trace["grad_norm_sq"])
        assert (key in outcome.record["sources"]) == has_effect
        assert (f"{key} {value}" in "\n".join(header(outcome.run_record, experiment))) == has_effect
        assert outcome.record["parameters"][key] == value


@pytest.mark.core
def test_show_has_a_written_default_as_given_and_no_guessed_explanation():
    experiment = decentral.configure(**BASE, algorithm="lt-admm-cc", published=True, local_steps=5, estimator="saga")
    lines = preview(experiment).splitlines()
    rows = {words[0]: words[2:] for words in map(str.split, lines) if words}
    assert rows["local_steps"] == rows["estimator"] == ["given"]
    assert rows["penalty"] == rows["estimator.batch"] == ["default"]
    assert rows["dual_step"] == ["formula"]
    assert rows["form"] == ["paper"]
    assert "relaxation" not in rows


@pytest.mark.core
def test_a_resume_from_the_run_folder_keeps_the_sources():
    first = run(parse(BASE | {"algorithm": {"name": "lt-admm-cc", "local_steps": 5}}))
    experiment = decentral.load(first.folder / "config.toml", ["rounds=9", "algorithm.penalty=1.0"])
    resumed = run(experiment, resume=True)
    assert with_source(resumed.record, "given") == {"local_steps", "penalty"}
    assert "dual_step" in with_source(resumed.record, "checkpoint")


@pytest.mark.core
def test_an_edited_configuration_of_a_run_folder_keeps_its_values():
    file = run(parse(BASE | {"algorithm": "lt-admm-cc"})).folder / "config.toml"
    file.write_text(file.read_text().replace("local_steps = 5", "local_steps = 2"))
    prepared = decentral.setup(decentral.load(file))
    assert prepared.method.local_steps == 2 and prepared.choice.origins["local_steps"].source == "given"


def test_the_workers_of_a_study_know_what_was_written_and_what_was_computed(tmp_path):
    study = {"samples_per_round": 10, "vary": {"algorithm": {"local_steps": [2, 5]}}}
    algorithm = {"name": "lt-admm-cc", "estimator": "saga"}
    (tmp_path / "s.toml").write_text(tomli_w.dumps(BASE | {"algorithm": algorithm, "study": study}))
    decentral.run_study("s.toml", workers=2)
    records = [json.loads((folder / "run.json").read_text()) for folder in grid.load("s.toml").folders]
    assert len(records) == 2
    for record in records:
        assert with_source(record, "given") == {"local_steps", "estimator"}
        assert "estimator.batch" in with_source(record, "formula")


@pytest.mark.mpi
def test_every_rank_has_the_same_sources():
    prepared = decentral.setup(parse(BASE | {"graph": "ring:8", "algorithm": {"name": "lt-admm-cc", "local_steps": 5}}))
    assert [key for key, origin in prepared.choice.origins.items() if origin.source == "given"] == ["local_steps"]
