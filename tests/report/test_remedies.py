"""Each remedy of a generated comparison is given back as it is printed.

It must be accepted, remove its note, and leave the methods converging. DECENTRAL_REMEDIES=COUNT:FIRST_SEED draws more.
"""

from __future__ import annotations

import os
import random
import re
import shlex
from dataclasses import dataclass
from pathlib import Path

import pytest
import tomli_w

from decentral.algorithms.parts import WITH_PARTS
from decentral.report import read_runs
from decentral.report.notes import notes_on
from decentral.report.rows import table
from decentral.report.targets import chosen
from decentral.runner import advice
from tests.all_cases import covering, repetitions

COUNT, FIRST_SEED = map(int, os.environ.get("DECENTRAL_REMEDIES", f"{repetitions(4, 8)}:0").split(":"))
SAGA = {"name": "saga", "batch": 2}
RIVALS = [{"name": "nids"}, {"name": "extra"}, {"name": "cold"}, {"name": "atc-tracking"}, {"name": "lt-admm-cc"}]
FAVORED = [
    {"name": "lead", "local_steps": 4},
    {"name": "lead", "momentum": 0.6},
    {"name": "lead", "momentum": 0.8, "step_size": 0.05},
    {"name": "lead", "mixing_step": 1.2, "compressor": "quantize:8"},
    {"name": "cedas", "local_steps": 5, "dual_step": 4},
    {"name": "lt-admm", "relaxation": 0.8},
    {"name": "led", "step_size": 0.02},
    {"name": "k-gt"},
    {"name": "d-psgd", "estimator": {"name": "momentum", "steps": 3, "batch": 4, "step_size": 0.01}},
    {"name": "momentum-tracking"},
    {"name": "scaffnew", "probability": 0.25},
    {"name": "fedavg"},
    {"name": "diloco", "local_steps": 3, "step_size": 0.1},
    {"name": "all-reduce", "optimizer": "sgd", "weight_decay": 0.1},
    {"name": "all-reduce", "delay": True},
    {"name": "diloco", "local_steps": 3, "step_size": 0.1, "delay": True},
]
FAILING = [
    {"name": "lead", "step_size": 99},
    {"name": "lead", "compressor": "absolute"},
    {"name": "lead", "compressor": "top-k:1", "mixing_step": 1, "step_size": 0.5},
    {"name": "exact-diffusion", "step_size": 1e-8},
    {"name": "diging", "mixing_step": 50},
    {"name": "d-psgd", "step_size": 1e4},
    {"name": "lt-admm", "dual_step": 5, "step_size": 0.05},
]
PROBLEMS = [
    {"problem": {"l2": 0.1}, "data": {"name": "synthetic", "features": 6, "samples": 20, "split": "sorted"}},
    {"problem": {"name": "least-squares", "l2": 0.1}, "data": {"name": "synthetic", "features": 6, "samples": 20}},
]


@dataclass
class Comparison:
    """Methods in a common setting, which run as a study or one by one."""

    setting: dict
    methods: list[dict]
    is_study: bool

    def run(self, command, out, overrides=()):
        """Run with these (method, override) pairs, and return the runs and the notes on them."""
        file = Path("compared.toml")
        if self.is_study:
            cases = [{"algorithm": method} for method in self.methods]
            file.write_text(tomli_w.dumps(self.setting | {"out": out, "study": {"cases": cases}}))
            done = command("study", file, "--workers=1", *(f"--set={override}" for _, override in overrides))
            assert done.status == 0, done.err
        else:
            for method in self.methods:
                file.write_text(tomli_w.dumps(self.setting | {"out": out, "algorithm": method}))
                own = [f"--set={override}" for name, override in overrides if name in ("", method["name"])]
                done = command("run", file, *own)
                assert done.status != 2, done.err
        runs = read_runs(out)
        to = chosen(runs, None)
        return runs, notes_on(table(runs, to), to)


def drawn(seed):
    random_ = random.Random(seed)
    rival = random_.choice(RIVALS)
    other = random_.choice(FAILING if seed % 3 == 2 else FAVORED)
    methods = [rival, other]
    setting = {"rounds": 300, "graph": random_.choice(["ring:4", "ring:8", "star:5"]), "seed": seed}
    setting |= random_.choice(PROBLEMS)
    setting["target"] = random_.choice([{"grad_norm_sq_worst": 1e-6}, {"grad_norm_sq": 1e-5}])
    setting["record"] = {"every": random_.choice([1, 1, 25])}
    if other in FAVORED and random_.random() < 0.25:
        methods = [method | {"estimator": SAGA} for method in methods]
    if other in FAILING and random_.random() < 0.3:
        setting |= {"dtype": "float32", "target": {"grad_norm_sq_worst": 1e-22}}
    return Comparison(setting, methods, is_study=seed % 2 == 0)


def overrides_in(line, failed):
    """Return the (method, override) pairs of a printed note. Options are for the method that `failed`."""
    if " --set " in line:
        return [(failed, override) for override in shlex.split(line[line.index("--set ") :])[1::2]]
    clauses = re.findall(r"(?:for (\S+), )?\bset ([^;]+?)(?:, unless|;|\.?$)", line)
    return [(method, setting) for method, settings in clauses for setting in settings.split(" and ")]


def topics(note):
    """Return what a note is about, without the methods and numbers that a remedy may change."""
    words = "local steps|momentum(?! for)|over-relaxation|dual step|samples per round|recorded|average model|floor"
    words += "|a delay|in parts"
    return set(re.findall(words, note.finding))


def follow_each_remedy(command, comparison):
    """Give each remedy back, and return the printed notes that had one."""
    before, notes = comparison.run(command, "before")
    failed = {run.settings["algorithm.name"] for run in before if run.has_fault}
    followed = []
    for index, note in enumerate(notes):
        name = next((run.settings["algorithm.name"] for run in before if note.who.startswith(run.label)), "")
        overrides = overrides_in(note.line, name)
        assert len(overrides) == len(note.remedy), note.line
        if not overrides:
            continue
        after, remaining = comparison.run(command, f"after-{index}", overrides)
        still_failing = set(failed)
        if " --set " in note.line:
            still_failing.discard(name)
        else:
            left = [other for other in remaining if other.kind is note.kind and topics(other) & topics(note)]
            assert topics(note) and not left, note.line
        for run in after:
            is_changed = run.folder.name not in [old.folder.name for old in before]
            if is_changed and run.settings["algorithm.name"] not in still_failing:
                errors = run.trace[next(iter(comparison.setting["target"]))]
                assert run.status in ("target", "finished") and not run.has_fault, (note.line, run.advice)
                assert errors[-1] < errors[0] / 2, note.line
        followed.append(note.line)
    return followed


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(advice.SECONDS, "inf")


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + COUNT))
def test_each_remedy_works_as_printed(command, monkeypatch, seed):
    if seed % 4 < 2:
        monkeypatch.setenv(advice.SECONDS, "0")  # the remedy after a failure is then an untested one
    follow_each_remedy(command, drawn(seed))


SETTING = {"rounds": 300, "graph": "ring:6", "target": {"grad_norm_sq_worst": 1e-6}, **PROBLEMS[1]}
NIDS = {"name": "nids"}


@pytest.mark.parametrize(
    ("methods", "is_study", "printed"),
    [
        ([NIDS, {"name": "k-gt"}], True, "local steps: set study.methods.k-gt.algorithm.local_steps = 1"),
        (
            [{"name": "lt-admm-cc"}, NIDS, {"name": "cedas", "dual_step": 4}],
            False,
            "for cedas, set algorithm.dual_step",
        ),
        ([NIDS, {"name": "lead", "step_size": 99}], True, "--set study.methods.lead.algorithm.step_size=auto"),
        ([{"name": "all-reduce", "optimizer": "sgd", "weight_decay": 0.1}], False, "set algorithm.weight_decay = 0"),
    ],
)
def test_these_remedies_are_printed_and_work(command, methods, is_study, printed):
    assert printed in " ".join(follow_each_remedy(command, Comparison(SETTING, methods, is_study)))


WIDE = SETTING | {"rounds": 60, "data": {"name": "synthetic", "features": 520, "samples": 20}}
PLAIN_SGD = {"optimizer": "sgd", "beta1": 0, "weight_decay": 0, "step_size": 0.003}
STREAMING = PLAIN_SGD | {"local_steps": 1, "parts": 2, "delay": True}


@pytest.mark.parametrize(("is_study", "name"), covering([True, False], WITH_PARTS))
def test_delay_and_parts_of_only_one_method_are_uneven(command, name, is_study):
    methods = [{"name": "all-reduce"} | PLAIN_SGD, {"name": name} | STREAMING]
    printed = " ".join(follow_each_remedy(command, Comparison(WIDE, methods, is_study)))
    assert "algorithm.delay = false" in printed
    assert "algorithm.parts = 1" in printed


@pytest.mark.core
@pytest.mark.parametrize(
    "methods",
    [
        [{"name": name} | STREAMING for name in WITH_PARTS],
        [{"name": "all-reduce", "delay": True} | PLAIN_SGD, {"name": "d-psgd", "step_size": 0.003}],
    ],
    ids=["same keys", "always overlaps"],
)
def test_methods_that_all_overlap_are_even(command, methods):
    _, notes = Comparison(WIDE, methods, False).run(command, "out")
    assert not any(topics(note) & {"a delay", "in parts"} for note in notes)


def test_no_remedy_takes_the_momentum_on_which_a_given_step_relies(command):
    setting = {"rounds": 300, "graph": "complete:4", "problem": "quadratic", "target": {"gap": 1e-6}}
    (probe,), _ = Comparison(setting | {"rounds": 1}, [NIDS], False).run(command, "probe")
    step = 3 / probe.run_record.problem.L
    heavy_ball = {"name": "all-reduce", "optimizer": "sgd", "weight_decay": 0, "step_size": step}
    comparison = Comparison(setting, [NIDS, heavy_ball], False)
    runs, notes = comparison.run(command, "before")
    (note,) = [note for note in notes if "used momentum" in note.finding]
    assert {run.status for run in runs} == {"target"} and not note.remedy
    harmed, _ = comparison.run(command, "after", [("all-reduce", "algorithm.beta1=0")])
    assert {run.status for run in harmed} == {"target", "diverged"}


def test_no_remedy_overrides_the_sound_runs_of_a_sweep(command):
    methods = [{"name": "extra", "mixing_step": step} for step in (0.5, 50)]
    _, notes = Comparison(SETTING, methods, True).run(command, "out")
    (note,) = [note for note in notes if "because of" in note.finding]
    assert note.line.endswith("diverged because of mixing_step = 50.0")


def test_no_untested_remedy_where_the_causes_cannot_be_told_apart(command, monkeypatch):
    monkeypatch.setenv(advice.SECONDS, "0")
    setting = SETTING | {"rounds": 1500, "dtype": "float32", "target": {"grad_norm_sq_worst": 1e-30}}
    (run,), _ = Comparison(setting, [NIDS | {"step_size": 0.2}], False).run(command, "out")
    assert run.advice == "stalled, and no trial has found the cause"


def test_an_unknown_method_of_a_study_is_refused(command):
    Path("s.toml").write_text('algorithm = "lead"\n[study]\nmethods.laed.algorithm.momentum = 0')
    done = command("study", "s.toml")
    assert done.status == 2 and "laed" in done.err and "lead" in done.err


def lead_with(estimator, batch, **keys):
    return {"name": "lead", "estimator": {"name": estimator, "batch": batch}} | keys


@pytest.mark.parametrize(
    "methods",
    [
        *([lead_with("saga", 2, local_steps=4), lead_with("saga", batch, name="cedas")] for batch in (2, 8, 16)),
        [lead_with("saga", 8), lead_with("svrg", 1)],
    ],
)
def test_all_remedies_together_give_equal_samples(command, no_search, methods):
    methods = [method | {"mixing_step": 0.5} for method in methods]
    comparison = Comparison(SETTING | {"rounds": 2}, methods, True)
    _, notes = comparison.run(command, "before")
    remedies = {remedy for note in notes if note.line.startswith("Uneven") for remedy in note.remedy}
    assert len({remedy.path for remedy in remedies}) == len(remedies)
    runs, _ = comparison.run(command, "after", [("", remedy.override) for remedy in remedies])
    assert len({run.run_record.cost.samples_per_round for run in runs}) == 1
