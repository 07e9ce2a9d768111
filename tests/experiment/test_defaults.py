"""Each value of a configuration has one source, and nothing changes the configuration once it is parsed."""

import copy
import dataclasses
import pickle

import numpy as np
import pytest
from msgspec.structs import astuple

import decentral
from decentral.algorithms.choice import Origin, Source
from decentral.cli.preview import preview
from decentral.data.rank_samples import RankSamples, TableWithSamples
from decentral.experiment import Experiment, default_length, defaults
from decentral.experiment.written import AlgorithmTable, origin_of
from tests.support.settling import settled

pytestmark = pytest.mark.core

X = np.random.default_rng(0).normal(size=(40, 2))
Y = X @ [2, 3] + 5
JOB = {"graph": "path:3", "problem": "least-squares", "data": {"path": "rows.csv", "label": "y"}, "algorithm": "nids"}


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savetxt("rows.csv", np.column_stack([X, Y]), delimiter=",", header="a,b,y", comments="")


@pytest.mark.parametrize(
    ("key", "default", "own"),
    [
        ("rounds", "auto", 7),
        ("max_rounds", 100_000, 50),
        ("record.every", 0, 3),
        ("record.metrics", ["grad_norm_sq", "consensus"], ["loss"]),
        ("problem.l2", "auto", 0.5),
        ("problem.precondition", "auto", False),
    ],
)
def test_a_rule_says_why_and_yields_to_the_user(key, default, own):
    left_out, given = decentral.parse(JOB), decentral.parse(JOB, [(key, own)])
    assert (left_out.by_key[key], left_out.sources[key].source) == (default, Source.DEFAULT)
    assert left_out.sources[key].detail
    assert (given.by_key[key], given.sources[key].source) == (own, Source.GIVEN)


def test_a_new_rule_needs_one_entry():
    rule = defaults.Rule("transport.threads", lambda e: defaults.Default(e.graph.agents, "one for each agent"))
    e = defaults.applied(decentral.parse(JOB), [rule])
    assert (e.transport.threads, e.sources["transport.threads"]) == (3, Origin(Source.DEFAULT, "one for each agent"))
    assert defaults.applied(decentral.parse(JOB, ["transport.threads=1"]), [rule]).transport.threads == 1


def test_equal_configurations_may_have_other_sources():
    e = decentral.parse(JOB)
    spelled_out = decentral.parse(e.table())
    assert spelled_out == e and not spelled_out != e and spelled_out.sources != e.sources  # noqa: SIM202
    assert e != decentral.parse(JOB, ["seed=1"])


@pytest.mark.parametrize("name", ["svrg", "l-svrg"])
def test_without_its_default_length_a_run_keeps_the_auto_that_the_user_gave(name):
    job = JOB | {"algorithm": {"name": "lt-admm-cc", "estimator": {"name": name, "every": "auto"}}}
    e = decentral.parse(job)
    assert e.has_auto_rounds and default_length.undone(e) == decentral.parse(job | {"rounds": 1000})


def test_the_settings_have_what_the_data_decide_and_the_experiment_stays_as_it_was():
    e = decentral.parse(JOB)
    before = copy.deepcopy(astuple(e))
    settings, setup = settled(e, formulas=True)
    values = {key: default.value for key, default in settings.objective.items()}
    assert values == {
        "data.weighting": "samples",
        "data.intercept": "free",
        "problem.l2": 1 / len(Y),
        "problem.precondition": True,
    }
    assert settings.run.experiment is e and astuple(e) == before and e.problem["l2"] == "auto"
    assert settings.spacing.every == setup.resolved.every > 0
    with pytest.raises(dataclasses.FrozenInstanceError):
        settings.target = {}


def test_show_names_every_value_that_was_not_given():
    e = decentral.parse(JOB, ["algorithm.step_size=0.1", "seed=4"])
    text = preview(e).partition("not given")[2].partition("\nfolder")[0]
    rules, general = text.split("general defaults:")
    sources = {line.split()[0]: line.split(maxsplit=2)[2] for line in rules.strip().splitlines()}
    assert sources["data.weighting"] == "default: own data get the loss of the pooled samples"
    assert sources["rounds"] == "default: the run goes on until its default target"
    assert sources["record.every"].startswith("default: a row then costs")
    assert sources["problem.precondition"].startswith("default: a given step size")
    named = {*sources, *(entry.partition("=")[0] for entry in general.split())}
    given = {"seed", "graph.topology", "graph.agents", "problem.name", "data.path", "data.label"}
    assert {key for key in e.by_key if not key.startswith("algorithm.")} - named == given


def test_an_old_pickle_keeps_its_sources_its_default_target_and_its_samples():
    job = JOB | {"graph": "complete:1", "data": {"X": X, "y": Y, "per_rank": True}, "step_size": 0.1}
    e, fixed = decentral.configure(**job), decentral.configure(**job, rounds=1000)
    fields = e.configured()
    fields["algorithm"] = AlgorithmTable(e.algorithm)
    fields["algorithm"].origins = {"step_size": Origin(Source.TUNED)}
    fields["target"] = default_length.DefaultTarget(e.target)
    fields["target"].without = fixed
    fields["data"] = TableWithSamples(e.data)
    fields["data"].samples = RankSamples(X, Y)

    class Old:
        def __reduce__(self):
            return Experiment, tuple(fields.values())

    loaded = pickle.loads(pickle.dumps(Old()))
    assert loaded == e and {type(loaded.algorithm), type(loaded.target), type(loaded.data)} == {dict}
    assert origin_of(loaded, "step_size").source is Source.TUNED
    assert default_length.undone(loaded) == fixed
    assert np.array_equal(loaded.samples.X, X)
