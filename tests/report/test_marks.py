"""Tables, legends and listings tell a published method from a variant and from a reconstruction."""

import io
import json
import re
from dataclasses import replace

import pytest
from rich.console import Console

import decentral
from decentral.experiment import marks
from decentral.report import Run, groups, show, table
from decentral.report.drawing.figures import looks_of
from decentral.report.html import page_of
from decentral.report.tables.comparison import compared, of_rows
from decentral.report.tables.latex import latex_table
from decentral.report.tables.notes import footnotes
from decentral.report.tables.tidy import by_run

pytestmark = pytest.mark.core

LEAD = {"name": "lead", "step_size": 0.1, "mixing_step": 1.0, "reference_step": 1.0}
ADMM = {"name": "lt-admm-cc", "step_size": 0.1, "dual_step": 0.05, "reference_step": 1.0, "relaxation": 0.5}
TITLES = {
    "LEAD": LEAD,
    "LEAD (variant: 5 local steps)": LEAD | {"local_steps": 5},
    "LT-ADMM-CC (reconstructed)": ADMM | {"form": "A"},
    "LT-ADMM-CC (variant: form E, relaxation 1)": ADMM | {"relaxation": 1.0},
    "SA-PEF (reconstructed: compressor CWMP)": {
        "name": "sa-pef",
        "step_size": 0.1,
        "compressor": {"name": "cwmp", "fraction": 0.2},
    },
    "FedComLoc": {"name": "fedcomloc", "step_size": 0.1, "probability": 0.5, "variant": "local"},
    "Primal-dual (unpublished)": {"name": "primal-dual"},
}


def ran(out, algorithm, **more):
    keys = {"problem": "quadratic", "graph": "ring:4", "rounds": 2, "out": str(out)} | more
    return Run.read(decentral.run(decentral.configure(algorithm=algorithm, **keys)).folder)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return [ran(tmp_path_factory.mktemp("marks"), algorithm) for algorithm in TITLES.values()]


@pytest.mark.slow
def test_every_table_has_the_mark_and_the_label_stays(runs):
    columns, to = by_run(compared(runs)), {"gap": 1e-3}
    assert [run.title for run in runs] == columns["title"] == list(TITLES)
    assert columns["method"] == [run.record["label"] for run in runs] == [title.split(" (")[0] for title in TITLES]
    assert columns["origin"] == ["paper", "paper", "reading", "reading", "paper", "paper", "ours"]
    assert columns["variant"][:3] == [None, "5 local steps", None]
    labels = [
        "LEAD",
        "LEAD*",
        "LT-ADMM-CC† (form=A, relaxation=0.5)",
        "LT-ADMM-CC*",
        "SA-PEF†",
        "FedComLoc",
        "Primal-dual‡",
    ]
    assert [look["label"] for look in looks_of(groups(runs)).values()] == labels
    assert footnotes(groups(runs)) == [
        "* Variant of the published method. LEAD: 5 local steps. LT-ADMM-CC: form E, relaxation 1.",
        "† Reconstructed without the full text of its paper. SA-PEF: compressor CWMP.",
        "‡ Unpublished method of the decentral package.",
    ]
    show(table(runs, to), to, Console(file=(terminal := io.StringIO()), width=80))
    for text in (latex_table(of_rows(table(runs, to), to)), page_of(compared(runs, to), []), terminal.getvalue()):
        assert "LEAD*" in text and text.count("* Variant of the published method") == 1
        assert not re.search(r"(?i)\bours?\b", text)
    assert "LEAD: 5 local steps" in page_of(compared(runs, to), []).partition("<details")[0]
    assert "<h1>5 methods on quadratic over ring:4</h1>" in page_of(compared(runs, to), [])


def test_a_label_replaces_the_name_and_keeps_the_mark(command, runs, tmp_path):
    mine = ran(tmp_path, LEAD | {"label": "A&B $1", "local_steps": 5})
    both, to = [runs[0], mine], {"gap": 1e-3}
    assert [group.label for group in groups(both)] == ["LEAD", "A&B $1*"]
    assert by_run(compared(both))["method"] == ["LEAD", "A&B $1"] and r"A\&B \$1* &" in latex_table(
        of_rows(table(both, to), to)
    )
    assert "A&B $1 (variant: 5 local steps)" in command("show", mine.folder / "config.toml").out


def test_a_stored_label_loses_the_mark_of_its_release(runs):
    stored = replace(runs[-1], record=runs[-1].record | {"label": "LT-ADMM-CC inside the optimizer (our variant)"})
    assert groups([stored])[0].label == "LT-ADMM-CC with AdamW‡"


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
@pytest.mark.usefixtures("no_search")
def test_a_run_with_the_earlier_label_shares_a_row_with_a_new_one(tmp_path, optimizer):
    method = {"name": "lt-admm-cc-inner", "step_size": 0.01, "optimizer": optimizer}
    new, old = (ran(tmp_path, method, seed=seed) for seed in (1, 2))
    old = replace(old, record=old.record | {"label": "LT-ADMM-CC inside the optimizer"})
    (group,) = groups([old, new])
    assert group.method == new.record["label"]


def test_a_folder_without_marks_gets_them_from_its_parameters(runs):
    for run in runs:
        old = replace(run, record={k: v for k, v in run.record.items() if k not in (*marks.KEYS, "freedoms")})
        assert (old.title, old.freedoms) == (run.title, run.freedoms)


def test_a_users_class_has_no_mark_and_its_file_is_not_loaded_to_find_one(tmp_path):
    file = tmp_path / "mine.py"
    file.write_text("from decentral.algorithms.lead import LEAD\nclass Mine(LEAD):\n    label = 'Mine'\n")
    run = ran(tmp_path, LEAD | {"name": f"{file}:Mine", "local_steps": 5})
    assert (run.title, run.origin, run.variant, run.freedoms) == ("Mine", "", "", ["local steps"])
    assert marks.rebuilt(run.record["parameters"]) is None


@pytest.mark.parametrize(
    ("variants", "mark"),
    [
        (["form E, relaxation 1", "form E, relaxation 0.707"], "variant: form E, relaxation 0.707 to 1"),
        (["form E, relaxation 1", "form E"], "variant: form E, relaxation 1 in some runs"),
        (["", "relaxation 1"], "reconstructed; variant: relaxation 1 in some runs"),
    ],
)
def test_seeds_with_other_numbers_are_one_group(runs, variants, mark):
    run = runs[3]
    form = "E" if variants[0] else "A"
    record = run.record | {"parameters": run.record["parameters"] | {"form": form}}
    seeds = [
        replace(run, config=run.config.replace("seed = 0", f"seed = {k}", 1), record=record | {"variant": variant})
        for k, variant in enumerate(variants)
    ]
    assert [group.mark for group in groups(seeds)] == [mark]


@pytest.mark.slow
def test_the_commands_print_the_mark(command, runs, tmp_path):
    config, title = runs[1].folder / "config.toml", runs[1].title
    assert title in command("run", config, "--set", f"out={tmp_path}").out and title in command("show", config).out
    assert json.loads(command("compare", runs[1].folder, "--json").out)["rows"][0]["title"] == title
    entries = re.split(r"\n(?=  \S)", command("list").out)
    lines = {entry.split()[0]: " ".join(entry.split()) for entry in entries}
    assert (
        "as published" in lines["lead"] and "reconstructed" in lines["cold"] and " unpublished " in lines["primal-dual"]
    )
    assert "a variant: form E" in lines["lt-admm-cc"] and "Reconstructed" in lines["cwmp"]
