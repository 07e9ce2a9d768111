"""Text that is nested too deeply for a recursive reader gets one message."""

from pathlib import Path

import pytest

import decentral
from decentral.cli import main
from decentral.errors import ConfigError
from decentral.storage.records import read_record

VALID = 'graph = "ring:4"\nalgorithm = "nids"\n'
SETTINGS = {
    "lists": "problem.a=" + "[" * 5000 + "]" * 5000,
    "lists that the parser reads": "problem.a=" + "[" * 300 + "]" * 300,
    "tables": "problem.a=" + "{a=" * 5000 + "1" + "}" * 5000,
    "dotted keys": "problem" + ".a" * 1500 + "=1",
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("command", ["run", "study", "tune"])
@pytest.mark.parametrize("kind", SETTINGS)
def test_files_and_overrides(command, kind, capsys):
    valid = VALID
    if command == "study":
        valid += "study.vary.seed = [1, 2]\n"
    Path("valid.toml").write_text(valid)
    Path("deep.toml").write_text(valid + SETTINGS[kind])
    for arguments in ["deep.toml"], ["valid.toml", "--set", SETTINGS[kind]]:
        assert main([command, *arguments]) == 2
        message = capsys.readouterr().err
        assert "at most 100 levels" in message and len(message) < 200


def test_other_values_that_the_parser_cannot_hold(capsys):
    Path("digits.toml").write_text(VALID + "rounds = " + "9" * 5000)
    Path("quoted.toml").write_text(VALID + 'rounds = "' + "[" * 5000 + '"')
    for file in "digits.toml", "quoted.toml":
        assert main(["run", file]) == 2
        assert capsys.readouterr().err.startswith("decentral: ")


def test_a_table_that_contains_itself():
    table = {"name": "nids"}
    table["inner"] = table
    with pytest.raises(ConfigError, match="too deeply"):
        decentral.parse({"algorithm": table})


def test_a_damaged_record_is_unreadable(tmp_path):
    Path("run.json").write_text("[" * 100_000 + "]" * 100_000)
    assert read_record(tmp_path) is None
