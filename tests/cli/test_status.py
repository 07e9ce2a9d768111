"""The status records that runs and studies write for the launcher and the demo."""

from pathlib import Path

import pytest

from decentral.cli import main
from decentral.transport.status import MARKER, VARIABLE, Event, Reader, Status
from tests.commands import TEXT

pytestmark = pytest.mark.core

ENDED = MARKER + b'{"event": "ended", "folder": "a b"}\n'


def test_a_record_is_read_wherever_the_output_is_cut():
    output = b"round 3\ndots..." + ENDED + b"outcome   finished\nno newline"
    for cut in range(len(output)):
        reader = Reader()
        assert reader.feed(output[:cut]) + reader.feed(output[cut:]) == output.replace(ENDED, b"")
        assert reader.latest == {Event.ENDED: Status(Event.ENDED, "a b")}


@pytest.mark.parametrize("tag", [b"[1,0]<stdout>: ", b"[Mon Jan  4 10:00:00 2021][1,0]<stdout>:"])
def test_a_record_is_removed_with_the_tags_of_mpirun(tag):
    reader = Reader()
    assert reader.feed(tag + b"round 3\n" + tag + ENDED.replace(b"\n", b"\r\n")) == tag + b"round 3\n"
    assert Event.ENDED in reader.latest


@pytest.mark.parametrize("output", [b"outcome   finished\n", b"\x1eother", MARKER + b'{"ev\n', MARKER + b"3\n"])
def test_other_output_is_passed_on(output):
    reader = Reader()
    assert reader.feed(output) == output and not reader.latest


def test_runs_and_studies_report_on_request(tmp_path, monkeypatch, capsys):
    def reported(*arguments):
        assert main([*arguments, "--quiet"]) == 0
        reader = Reader()
        reader.feed(capsys.readouterr().out.encode())
        return reader.latest

    monkeypatch.chdir(tmp_path)
    Path("small.toml").write_text(TEXT)
    Path("study.toml").write_text(TEXT + "\n[study]\n")
    assert reported("run", "small.toml") == {}
    monkeypatch.setenv(VARIABLE, "1")
    kept, forced = reported("run", "small.toml"), reported("run", "small.toml", "--force")
    assert list(kept) == [Event.ENDED] and kept[Event.ENDED].kept
    assert list(forced) == [Event.BEGUN, Event.ENDED] and not forced[Event.ENDED].kept
    assert forced[Event.ENDED].summary == "finished after 60 rounds"
    assert Path(forced[Event.ENDED].folder, "run.json").exists()
    assert list(reported("study", "study.toml", "--workers", "1")) == [Event.ENDED]  # a study has no --resume
