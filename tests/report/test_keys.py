"""A report takes the meaning of a key from its role, and keeps messages for the author out of a paper."""

import json
from pathlib import Path

import pytest

from decentral.report import Run
from decentral.report.tables.comparison import compared
from decentral.report.tables.latex import latex_table
from decentral.report.tables.tidy import by_run


@pytest.fixture
def made(write_run, tmp_path):
    def made(name, config):
        folder = write_run(tmp_path / name, "LEAD")
        (folder / "config.toml").write_text(config)
        return Run.read(folder)

    return made


@pytest.mark.parametrize(
    ("key", "values"), [("record.early_stopping", [2, 100]), ("record.best", ["loss", "gap"]), ("record.every", [1, 5])]
)
def test_a_varied_key_of_the_record_names_the_rows(made, key, values):
    runs = [
        made(f"{value}-{seed}", f"seed = {seed}\n{key} = {json.dumps(value)}") for value in values for seed in (0, 1)
    ]
    assert by_run(compared(runs))[key] == [values[0]] * 2 + [values[1]] * 2
    rows = compared(runs).rows
    assert [len(row.group.runs) for row in rows] == [2, 2]
    assert all(str(value) in row.label for value, row in zip(values, rows, strict=True))


def test_a_key_that_is_left_out_has_its_default(made):
    assert by_run(compared([made("a", "seed = 0"), made("b", "record.early_stopping = 3")]))[
        "record.early_stopping"
    ] == [0, 3]


@pytest.mark.parametrize(
    "line", ["record.every = 5", 'record.metrics = ["loss"]', "record.checkpoint = 9", 'out = "b"']
)
def test_seeds_that_only_write_other_files_share_a_row(made, line):
    (row,) = compared([made("a", "seed = 0"), made("b", f"seed = 1\n{line}")]).rows
    assert len(row.group.runs) == 2


def test_a_dropped_key_is_only_a_comment_in_latex(made, tmp_path: Path):
    message = "The study drops algorithm.compressor for LEAD: there is no such key."
    (tmp_path / "study.json").write_text(json.dumps({"dropped": {message: ["a"]}}))
    comments, _, typeset = latex_table(compared(made("a", "seed = 0"))).partition("\\noindent")
    assert message in comments and "no such key" not in typeset
