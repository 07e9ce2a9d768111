"""The readers give only advice that can help."""

import re
import shutil
from pathlib import Path

import numpy as np
import pytest

from decentral import logs
from decentral.data import lazy, load, scratch
from decentral.errors import DataError


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("keys", [{}, {"header": False}])
def test_quoted_ranges_and_ordinals_are_categories(keys):
    rows = "'40-49','1st',1.5,'yes'\n'50-59','2nd',2.5,'no'\n'0-9','2nd',3.5,'no'\n" * 10
    Path("quoted.csv").write_text(rows)
    Path("plain.csv").write_text(rows.replace("'", ""))
    quoted, plain = (load("file", path=path, label=-1, **keys) for path in ("quoted.csv", "plain.csv"))
    assert quoted.X.shape == (30, 6)
    np.testing.assert_array_equal(quoted.X, plain.X)


@pytest.mark.parametrize("cell", ["'3'", "12 kg", "2024-01-05", "60+"])
def test_a_header_is_advised_only_if_no_other_row_has_the_fault(cell):
    Path("all.csv").write_text(f"{cell},1.5,0\n{cell},2.5,1\n" * 10)
    with pytest.raises(DataError, match=r"data\.categorical = \[0\]") as refusal:
        load("file", path="all.csv", label=-1, header=False)
    assert "header" not in str(refusal.value)
    assert len(load("file", path="all.csv", label=-1, header=False, categorical=[0]).X) == 20
    Path("first.csv").write_text(f"{cell},1.5,0\n" + "4,2.5,1\n5,3.5,0\n" * 10)
    with pytest.raises(DataError, match="header = true"):
        load("file", path="first.csv", label=-1, header=False)


def test_the_advice_on_space_asks_for_more_than_there_is(monkeypatch):
    usage = shutil.disk_usage(".")._replace(free=1_900_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(lazy, "SMALL", 1000)
    said = []
    with logs.listening(logs.to_callback(said.append)):
        scratch.zeros((1_000_000,), np.uint8)
    assert re.search(r"free space in /.*TMPDIR to a folder with 10(\.0)? MB more free space", said[0])
