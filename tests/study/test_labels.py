"""`algorithm.label` in runs and studies, and `decentral cite` of a study."""

from pathlib import Path

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.experiment import parse
from decentral.report import Run, read_runs
from decentral.study import grid

pytestmark = pytest.mark.core

BASE = 'rounds = 3\ngraph = "ring:4"\nproblem = "quadratic"\n'
FIXED = {"name": "d-psgd", "step_size": 0.1}


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def study_file(text):
    Path("s.toml").write_text(BASE + text)
    return "s.toml"


def labels(text):
    return {run.experiment.algorithm["name"]: run.experiment.label for run in grid.load(study_file(text)).runs}


@pytest.mark.parametrize("label", ["Algorithm\u00a01", "8\u2009bits"])
def test_a_label_may_have_any_kind_of_space(label):
    e = decentral.configure(algorithm={"name": "nids", "label": label}, graph={"topology": "ring:4", "label": label})
    assert e.label == e.graph.label == label


@pytest.mark.parametrize("label", [3, "", " ", "two\nlines", "a\tb", "a\u2028b", "a\x85b", ["a"]])
def test_a_label_is_one_line_of_text(label):
    with pytest.raises(ConfigError, match="algorithm.label = .*one line of text"):
        parse({"algorithm": FIXED | {"label": label}})


def test_a_stored_run_is_renamed_and_not_repeated():
    for count, label in enumerate([{"label": "Old"}, {"label": "model.py:New"}, {}]):
        outcome = decentral.run(parse({"rounds": 3, "graph": "ring:4", "algorithm": FIXED | label}))
        run = Run.read(outcome.folder)
        assert outcome.again == (count > 0)
        assert run.settings.get("algorithm.label") == run.fact("parameters", "label") == label.get("label")


def test_a_parameter_named_label_stays_a_parameter():
    Path("mine.py").write_text(
        "from dataclasses import dataclass\nfrom decentral.algorithms.d_psgd import DPSGD\n"
        "@dataclass(frozen=True)\nclass Mine(DPSGD):\n    label: str = 'a'\n"
    )
    a, b = (parse({"algorithm": {"name": "mine.py:Mine", "label": label}}) for label in "ab")
    assert a.digest != b.digest and b.method()[0].label == "b"


@pytest.mark.parametrize(
    "text",
    [
        '[study.vary]\nalgorithm.label = ["A", "B"]\nalgorithm.name = ["lead", "nids"]\ngraph.agents = [4, 5]',
        '[study.vary]\nalgorithm = [{ name = "lead", label = "A" }, { name = "nids", label = "B" }]',
        '[study]\ncases = [{ algorithm = { label = "A", name = "lead" } }, { algorithm = { label = "B", name = "nids" } }]',
    ],
)
def test_each_method_of_a_study_gets_its_label(text):
    assert labels(text) == {"lead": "A", "nids": "B"}


def test_a_label_stays_with_its_method():
    expected = {"lead": "A", "nids": None}
    assert labels('algorithm = { name = "lead", label = "A" }\nstudy.vary.algorithm = ["nids", "lead"]') == expected
    assert labels('study.vary.algorithm = ["nids", { name = "lead", label = "A" }]') == expected


def test_labels_that_do_not_match_the_methods_are_refused():
    methods = 'study.vary.algorithm.name = ["lead", "nids"]\n'
    with pytest.raises(ConfigError, match="one label for each value"):
        labels(methods + 'study.vary.algorithm.label = ["A"]')
    with pytest.raises(ConfigError, match="would name both lead and nids"):
        labels(methods + 'study.vary.algorithm.label = ["A", "A"]')


def test_a_study_is_renamed_and_cited(command):
    text = (
        'study.vary.algorithm = [{ name = "extra", step_size = 0.1, label = "%s" }, { name = "nids", step_size = 0.1 }]'
    )
    planned = command("cite", study_file(text % "Old"))
    assert planned.out == command("cite", "extra", "nids").out
    ends = []
    for label in "Old", "New":
        assert command("study", study_file(text % label), "--workers", 1).status == 0
        runs = read_runs("results/s")
        assert [run.settings.get("algorithm.label") for run in runs] == [label, None]
        ends.append([(run.folder / "trace.csv").stat().st_mtime_ns for run in runs])
    assert ends[0] == ends[1]
    assert command("cite", "results/s").out == planned.out
    Path("empty").mkdir()
    assert command("cite", "empty").status == 2
