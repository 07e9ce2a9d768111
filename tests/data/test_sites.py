"""One file per agent, in one process: the same data as the pooled table, and what is refused."""

import re
import unicodedata
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.data import sites
from decentral.errors import DecentralError
from decentral.experiment import parse
from tests.support.site_files import write_sites

pytestmark = pytest.mark.core

METHOD = {"name": "d-psgd", "step_size": 0.1}
TESTS = ["test_loss", "test_error", "test_loss_agents", "test_error_worst"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def configured(path: str = "site{agent}.csv", top: dict[str, Any] | None = None, **data: Any) -> Any:
    return parse(
        {
            "rounds": 5,
            "graph": "ring:3",
            "algorithm": METHOD,
            "problem": {"precondition": False},
            "data": {"path": path, "intercept": False, **data},
            **(top or {}),
        }
    )


@pytest.mark.slow
@pytest.mark.parametrize("scale", ["none", "standard", "maxabs", "unit"])
def test_sites_agree_with_the_pooled_table(scale: str) -> None:
    write_sites()
    write_sites(suffix="-test")
    keys: dict[str, Any] = {"scale": scale, "intercept": True, "top": {"record": {"metrics": ["gap", *TESTS]}}}
    pooled = decentral.run(configured("pooled.csv", test="pooled-test.csv", **keys))
    for test in ("site{agent}-test.csv", "pooled-test.csv")[: 1 + (scale == "none")]:
        own = decentral.run(configured(test=test, **keys))
        np.testing.assert_allclose(own.x, pooled.x, atol=1e-13)
        assert all(own.row[name] == pytest.approx(pooled.row[name]) for name in ("gap", *TESTS))
        for fact in ("columns", "inputs", "classes", "agents", "rows", "test"):
            assert own.record["data"][fact] == pooled.record["data"][fact]
    rows = [[0.3, "x", True, 0.1], [-2.0, "b", False, 0.1]]
    assert decentral.predict(own, rows).tolist() == decentral.predict(pooled, rows).tolist()


def test_a_changed_file_is_another_run() -> None:
    write_sites()
    first = decentral.run(configured(test=0.2))
    assert first.record["data"]["test"] == 2 + 2 + 3 and decentral.run(configured(test=0.2)).again
    Path("site2.csv").write_text(Path("site2.csv").read_text().replace("True", "False", 1))
    assert decentral.run(configured(test=0.2)).folder == configured(test=0.2).folder != first.folder


@pytest.mark.parametrize("sparse", [False, True])
def test_libsvm_files_agree_on_the_first_index_and_the_width(sparse: bool) -> None:
    for i, text in enumerate(["1 1:2\n", "-1 0:3 2:1\n", "1 4:5\n"]):
        Path(f"{i}.svm").write_text(text)
    X: Any = decentral.setup(configured("{agent}.svm", sparse=sparse, scale="maxabs")).data.dataset.X  # type: ignore[union-attr]
    assert (X.toarray() if sparse else X).tolist() == [[0, 1, 0, 0, 0], [1, 0, 1, 0, 0], [0, 0, 0, 0, 1]]


def test_lost_agents_leave_the_scaling_as_it_was_and_a_run_resumes() -> None:
    write_sites()
    top = {"faults": [{"round": 2, "agents": [1]}], "algorithm": METHOD | {"estimator": "saga"}}
    pooled = decentral.run(configured("pooled.csv", top, scale="standard"))
    decentral.run(configured(top=top | {"rounds": 2}, scale="standard"))
    np.testing.assert_allclose(
        decentral.run(configured(top=top, scale="standard"), resume=True).x, pooled.x, atol=1e-13
    )


@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        ("ages,label\n1,0\n", {}, '1.csv lacks "age" (did you mean "ages"?)'),
        ("age,label\nold,0\n", {}, 'text such as "old" in 1.csv'),
        ("age,label\n1,no\n", {}, "the labels are numbers in 0.csv, 2.csv and text in 1.csv"),
        ("age,agent,label\n1,2,0\n", {}, 'the file of agent 1, but its column "agent" has 2'),
        ("age,label\n1,5\n", {"classes": [0, 1]}, "1.csv has no row of data.classes"),
        (None, {}, 'there is no file "1.csv"'),
        ("age,label\n1,0\n", {"drop": ["ages"]}, 'no site has a column "ages" (did you mean "age"?)'),
        ("", {"public": 0.1}, "data.public would share rows"),
        ("", {"adopt": True}, "data.adopt would move"),
        ("", {"rows": 2}, "data.rows draws"),
        ("", {"test": 2}, "give a fraction of each site's rows"),
    ],
)
def test_refusals(text: str | None, keys: dict[str, Any], message: str) -> None:
    for i in (0, 2):
        Path(f"{i}.csv").write_text("age,label\n3,0\n4,1\n")
    if text is not None:
        Path("1.csv").write_text(text)
    with pytest.raises(DecentralError, match=re.escape(message)):
        decentral.run(configured("{agent}.csv", **keys))


def test_identifiers_are_refused_although_each_site_has_few() -> None:
    for i in range(3):
        Path(f"{i}.csv").write_text("name,label\n" + "".join(f"{name}{i},{i % 2}\n" for name in "abcdefgh"))
    with pytest.raises(DecentralError, match='column "name": it has many values, most of which occur at one'):
        decentral.run(configured("{agent}.csv"))


def test_spellings_dropped_columns_and_a_split_are_reported() -> None:
    for i, text in enumerate(["sex,id,label\nmale,7,0\n", "sex,label\nMale,1\n", "sex,label\nmale,1\n"]):
        Path(f"{i}.csv").write_text(text)
    logged: list[str] = []
    decentral.setup(configured("{agent}.csv", drop=["id"], split="sorted"), say=logged.append)
    for part in ('"male" in 0.csv and "Male" in 1.csv', '1.csv: there is no column "id"', '"sorted" has no effect'):
        assert part in "\n".join(logged)


def read(files: dict[str, str], path: str = "{agent}.csv", graph: str = "ring:3", **keys: Any) -> tuple[Any, str]:
    """The data set of these files, and all messages."""
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text, encoding="utf-8")
    logged: list[str] = []
    setup: Any = decentral.setup(configured(path, {"graph": graph}, **keys), say=logged.append, optimum=False)
    return setup.data.dataset, "\n".join(logged)


def numbered(*texts: str) -> dict[str, str]:
    return {f"{i}.csv": text for i, text in enumerate(texts)}


def row(x: int) -> str:
    return f"x,label\n{x},{x % 2}\n"


@pytest.mark.parametrize(
    ("path", "form"), [("c{agent}.csv", "c{}.csv"), ("{agent}/d.csv", "{}/d.csv"), ("c{agent:02d}.csv", "c{:02d}.csv")]
)
def test_a_file_without_a_node_is_reported(path: str, form: str) -> None:
    """The files of each case differ, or the process would reuse the data of the previous one."""
    dataset, logged = read({form.format(i): row(i) + "\n" * len(path) for i in range(4)}, path)
    assert dataset.X.ravel().tolist() == [0, 1, 2] and f"no agent has their name: {form.format(3)}" in logged


def test_files_may_count_from_one() -> None:
    files = {f"c{i}.csv": f"x,agent,label\n{i},{i},{i % 2}\n" for i in (1, 2, 3)}
    with pytest.raises(DecentralError, match=r"no node: c3.csv. If they count from 1, write \{agent\+1\}"):
        read(files, "c{agent}.csv")
    dataset, logged = read(files, "c{agent+1}.csv")
    assert dataset.X.ravel().tolist() == [1, 2, 3] and "not read" not in logged


def test_names_with_accents_and_slashes_find_their_files() -> None:
    files = {"A_B.csv": row(0), unicodedata.normalize("NFD", "Zü.csv"): row(1), "Zü-t.csv": row(3), "A_B-t.csv": row(2)}
    dataset, logged = read(files | {"g.csv": "A/B,Zü\nZü,A/B\n"}, graph="g.csv", test="{agent}-t.csv")
    assert dataset.X.ravel().tolist() == [0, 1] and "not read" not in logged
    with pytest.raises(DecentralError, match='share the file of "A_B"'):
        read({"g.csv": "A/B,Zü\nZü,A_B\n"}, graph="g.csv")


def test_the_case_and_unicode_form_of_a_column_do_not_matter() -> None:
    texts = "é,b,label\n1,2,0\n", "B,Label,É\n4,1,3\n", unicodedata.normalize("NFD", "é,b,label\n5,6,0\n")
    dataset, logged = read(numbered(*texts))
    assert dataset.X.tolist() == [[1, 2], [3, 4], [5, 6]] and '1.csv: column "B" is read as "b"' in logged


@pytest.mark.parametrize(("last", "classes"), [("1.0", (0, 1)), ("true", ("False", "True"))])
def test_true_is_one_label_however_it_is_written(last: str, classes: tuple[Any, ...]) -> None:
    dataset, _ = read(numbered(*(f"x,label\n1,{label}\n" for label in ("TRUE", "False", last))))
    assert dataset.classes == classes and dataset.y.tolist() == [1, -1, 1]


@pytest.mark.parametrize(
    ("values", "message"),
    [(("0.", "1."), '"0" in 0.csv and "0." in 2.csv'), (("no", "yes"), "no, yes in 2.csv, and no other site")],
)
def test_categories_in_other_words_are_reported(values: tuple[str, str], message: str) -> None:
    texts = [f"s,label\n{a},0\n{b},1\n" for a, b in ("01", "01", values)]
    assert message in read(numbered(*texts), categorical=["s"])[1]


def test_rows_that_name_another_site_are_reported() -> None:
    files = {f"{name}.csv": "x,site,label\n1,A,0\n2,A,1\n" for name in "AB"} | {"g.csv": "A,B\nB,A\n"}
    assert "B.csv has rows whose data.group is A" in read(files, graph="g.csv", group="site")[1]


@pytest.mark.parametrize("columns", [("name", "name", "name"), ("", "", "name")])
def test_refused_names_are_not_sent(columns: tuple[str, ...]) -> None:
    for i, name in enumerate(columns):
        rows = [f"{k},{k % 2}" + f",patient{i}-{k % 14}" * bool(name) for k in range(15)]
        Path(f"{i}.csv").write_text("\n".join([f"x,label,{name}".rstrip(","), *rows]))
    sent: list[Any] = []

    def gather(make: Any) -> list[Any]:
        sent.append([*make().values()])
        return [*sent[-1]]

    with pytest.raises(DecentralError, match=re.escape('data.drop = ["name"]')):
        sites.load({"path": "{agent}.csv"}, dict(enumerate("012")), [0, 1, 2], gather)
    assert "patient" not in repr(sent)
