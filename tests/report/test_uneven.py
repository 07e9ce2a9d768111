"""`compare` and `report` say when a comparison is uneven, and say nothing when it is even."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import pytest

import decentral
from decentral.report import Run, groups
from decentral.report.comparison import compared
from decentral.report.html import page_of
from decentral.report.uneven import uneven

TO = {"grad_norm_sq_worst": 1e3}  # reached from the start
MOMENTUM = "only LEAD used momentum: for lead, set algorithm.momentum = 0, unless the methods are to differ by design"


@pytest.fixture
def ran(tmp_path):
    def run(name, batch=10, config=None, **keys):
        estimator = keys.pop("estimator", {"name": "saga", "batch": batch})
        algorithm = {"name": name, "step_size": 0.1, "estimator": estimator}
        algorithm |= {"mixing_step": 0.5, "reference_step": 1.0} if name in ("lead", "cedas") else {}
        base = {"graph": "ring:4", "rounds": 1, "out": str(tmp_path), "record": {"metrics": list(TO)}}
        return Run.read(decentral.run(decentral.configure(algorithm=algorithm | keys, **base | (config or {}))).folder)

    return run


def said(*runs, to=TO):
    return uneven(groups(runs), to)


def test_an_even_comparison_says_nothing(ran):
    assert not said(ran("lead"), ran("cedas"))
    assert not said(ran("lead"), ran("lead", 40, local_steps=2, compressor="quantize"))  # one method
    assert not said(*(ran(name, local_steps=steps) for name in ("lead", "cedas") for steps in (1, 5)))  # a grid


def test_other_problems(ran):
    weak, strong = ({"problem": {"l2": l2}} for l2 in (0.1, 10.0))
    lead, cedas = ran("lead", config=weak), ran("cedas", config=strong)
    assert said(lead, cedas) == ["the methods ran with different values of problem.l2: use the same for all methods"]
    assert not said(lead, ran("lead", config=strong))  # a study of one method
    assert not said(lead, ran("lead", config=strong), cedas, ran("cedas", config=weak))


def test_rarely_recorded_rounds(ran):
    def recorded(name, every):
        return ran(
            name, config={"rounds": 300, "problem": {"l2": 0.1}, "record": {"metrics": list(TO), "every": every}}
        )

    lead = recorded("lead", 1)
    to = {"grad_norm_sq_worst": lead.trace["grad_norm_sq_worst"][50]}
    assert not said(lead, recorded("cedas", 1), to=to)
    (note,) = said(lead, recorded("cedas", 300), to=to)
    assert note == "CEDAS may have reached the target well before it was recorded: for cedas, set record.every = 1"


def test_other_samples(ran):
    assert said(ran("lead", 40), ran("cedas", 8)) == [
        "samples per round differ (40 for LEAD; 8 for CEDAS): for cedas, set algorithm.estimator.batch = 40"
    ]


@pytest.mark.parametrize(
    ("freedom", "keys"),
    [
        ("local steps", {"local_steps": 5, "batch": 2}),
        ("momentum", {"momentum": 0.5}),
        ("over-relaxation", {"mixing_step": 1.2}),
    ],
)
def test_a_freedom_that_only_some_had(ran, freedom, keys):
    (note,) = said(ran("lead", **keys), ran("cedas"))
    assert re.fullmatch(rf"only LEAD used {freedom}: for lead, set .*, unless .* by design", note)
    followed = keys | {key: json.loads(value) for key, value in re.findall(r"(\w+) = ([\d.]+)", note)}
    assert not said(ran("lead", **followed), ran("cedas"))


def test_published_removes_a_searched_over_relaxation(ran):
    def runs(published):
        config = {"graph": "ring:16", "published": published, "rounds": 2000, "target": {"grad_norm_sq": 1e-8}}
        return ran("lead", step_size="auto", mixing_step="auto", estimator="full", config=config), ran(
            "nids", step_size="auto", estimator="full", config=config
        )

    (note,) = said(*runs(False))
    assert "over-relaxation: for lead, set published = true" in note
    assert not said(*runs(True))


@pytest.mark.core
def test_a_local_optimizer(ran):
    assert said(ran("lead", estimator={"name": "momentum", "steps": 5, "batch": 2}), ran("cedas")) == [
        "only LEAD used local steps and momentum: for lead, set algorithm.estimator.steps = 1 and "
        "algorithm.estimator.momentum = 0 and algorithm.estimator.batch = 10, unless the methods are to differ by design",
        "algorithm.estimator differs (momentum for LEAD; saga for CEDAS): use the same for all methods",
    ]


@pytest.mark.parametrize(("keys", "words"), [({"name": "sgd"}, "sgd"), ({"reset": True}, "saga with reset")])
def test_other_estimators(ran, keys, words):
    other = {"name": "saga", "batch": 10} | keys
    runs = ran("lead"), ran("cedas", estimator=other)
    assert said(*runs) == [
        f"algorithm.estimator differs (saga for LEAD; {words} for CEDAS): use the same for all methods"
    ]
    assert not said(*runs, ran("cedas"), ran("lead", estimator=other))


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("x0", "random"),
        ("dtype", "float32"),
        ("time", {"t_c": 7}),
        ("faults", [{"round": 0, "agents": [1]}]),
        ("seed", 3),
    ],
)
def test_other_conditions(ran, key, value):
    lead = ran("lead", config={key: value})
    (note,) = said(lead, ran("cedas"))
    assert key in note
    assert not said(lead, ran("cedas", config={key: value}))


def test_a_freedom_that_the_search_did_not_take_was_had(ran):
    lead, cedas = ran("lead", mixing_step=1.2), ran("cedas", mixing_step="auto")
    assert cedas.fact("open_freedoms") == ["over-relaxation"]
    assert not said(lead, replace(cedas, record=cedas.record | {"freedoms": []}))


def test_tuned_against_untuned(ran):
    tuned = {"name": "x-tuned"}
    assert said(ran("lead", config=tuned), ran("cedas")) == ["only LEAD was tuned: run decentral tune for all methods"]
    assert not said(ran("lead", config=tuned), ran("cedas", config=tuned), ran("cedas", step_size=0.2))


def test_compressed_against_uncompressed_whatever_the_outcome(ran):
    runs = ran("lead", compressor="quantize"), ran("cedas")
    text = "the bytes of CEDAS are uncompressed, and those of LEAD compressed"
    assert said(*runs) == [f"{text}: use the same algorithm.compressor for all methods"]
    assert said(runs[0], ran("nids"))[0].endswith("the methods differ by design, so compare their rounds too")
    assert said(*runs, to={"grad_norm_sq_worst": 1e-30}) == said(*runs)


def test_a_run_that_crashed_at_its_start_counts(ran):
    lead, cedas = ran("lead", momentum=0.5), ran("cedas")
    crash = {"status": "failed", "refused": False, "label": "LEAD", "algorithm": "lead"}
    crashed = replace(lead, record=crash, trace={name: column[:0] for name, column in lead.trace.items()})
    (note,) = said(crashed, cedas)
    assert note.startswith("only LEAD used momentum: allow that for all methods or for none")


@pytest.mark.parametrize("searches", [[{}], [{"dual_step": 0.01}, {"dual_step": 0.02}]])
def test_a_searched_dual_step_counts_even_if_the_search_failed(ran, searches):
    runs = [ran("lt-admm-cc", local_steps=1, form="A", **keys) for keys in searches]
    runs = [replace(run, record=run.record | {"open_freedoms": [], "search_failed": True}) for run in runs]
    runs.append(ran("lead", dual_step=2.0))
    assert not said(*runs)
    (note,) = said(*runs, ran("cedas"))
    finding, _, remedy = note.partition(": ")
    assert finding == "only LT-ADMM-CC and LEAD used or searched a longer dual step"
    assert remedy.startswith("for lead, set algorithm.dual_step = 1, unless")


def test_a_step_size_that_only_some_searched(ran):
    (note,) = said(ran("lead"), ran("cedas", step_size="auto"))
    assert (
        note
        == 'algorithm.step_size was "auto" only for CEDAS, and given for LEAD: use "auto" for all methods, or tune all'
    )


@pytest.mark.parametrize("recorded", ["grad_norm_sq_worst", "consensus"])
def test_agents_that_disagree(ran, recorded):
    def run(graph):
        config = {"graph": graph, "problem": "quadratic", "rounds": 300, "target": to}
        found = ran("atc", estimator="full", config=config | {"record": {"metrics": [recorded]}})
        return replace(found, record=found.record | {"model_norm": None})

    to = {"grad_norm_sq": 1e-2}
    ring = run("ring:16")
    ring = replace(ring, trace=ring.trace | {recorded: ring.trace[recorded] * 1e4})
    (text,) = said(ring, to=to)
    assert "the worst agent was at least" in text and "set target" not in text  # its error floor is in the way
    assert not said(run("complete:16"), to=to) and not said(ring, to=to | {recorded: 1e30})


def test_every_format_says_it(ran, command, tmp_path):
    runs, text = [ran("lead", momentum=0.5), ran("cedas")], MOMENTUM
    compare = ("compare", tmp_path, "--to", "grad_norm_sq_worst=1e3")
    assert text in command(*compare).out.replace("\n", "")
    assert text in command(*compare, "--latex").out and text in page_of(compared(runs, TO), [])
    assert json.loads(command(*compare, "--json").out)["uneven"] == [text] and text in command(*compare, "--csv").err


def test_a_longer_dual_step_other_bits_and_rounds_without_exchange(ran):
    assert said(ran("lead", dual_step=2.0), ran("cedas"))[0].startswith("only LEAD used a longer dual step: for lead")
    (bits,) = said(ran("lead", compressor="quantize:4"), ran("cedas", compressor="quantize:16"))
    assert "different compressors" in bits
    skipping = ran("proxskip", probability=0.2, config={"rounds": 30})
    assert any("ProxSkip counts rounds without an exchange" in line for line in said(skipping, ran("nids")))


def test_the_worst_agent_is_measured_at_a_target_for_the_average_model(tmp_path):
    to, runs = {"grad_norm_sq": 1e-4}, []
    for metrics in (["grad_norm_sq"], ["grad_norm_sq", "grad_norm_sq_worst"]):
        keys = {"graph": "ring:32", "data": {"name": "breast-cancer", "split": "sorted"}, "target": to, "rounds": 500}
        algorithm = {"name": "nids", "step_size": 0.1}
        e = decentral.configure(algorithm=algorithm, out=str(tmp_path), record={"metrics": metrics}, **keys)
        runs.append(Run.read(decentral.run(e).folder))
    unrecorded, recorded = runs
    worst = recorded.trace["grad_norm_sq_worst"][-1]
    assert unrecorded.fact("worst_at_target", "grad_norm_sq_worst") == pytest.approx(worst)
    assert said(unrecorded, to=to) == said(recorded, to=to)
