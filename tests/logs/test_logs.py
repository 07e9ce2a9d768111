"""Messages reach the logger "decentral", and the adapters `say=` and `watch=`."""

import logging
import threading

import pytest

import decentral
from decentral import logs
from decentral.errors import RunWarning

pytestmark = pytest.mark.core

log = logs.Logger("decentral.test")


@pytest.fixture
def warned(tmp_path):
    """A run that ends before its fault, and warns of that."""
    faults = [{"round": 50, "agents": [1]}]
    return decentral.parse(
        {
            "problem": "quadratic",
            "graph": "ring:4",
            "algorithm": "nids",
            "rounds": 5,
            "faults": faults,
            "out": str(tmp_path),
        }
    )


@pytest.mark.slow
def test_the_root_logger_gets_what_is_not_issued_as_a_warning(warned, caplog):
    with caplog.at_level(logging.INFO), pytest.warns(RunWarning):
        decentral.run(warned)
    assert [record.levelname for record in caplog.records] == ["INFO"]


def test_a_handler_gets_all_messages_with_their_levels(warned, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("decentral"), "handlers", [logging.NullHandler()])
    with caplog.at_level(logging.INFO, "decentral"), pytest.warns(RunWarning, match="^the run ended before round 50"):
        decentral.run(warned)
    levels = {record.getMessage()[:13]: record.levelname for record in caplog.records}
    assert levels["step sizes ch"] == "INFO" and levels["the run ended"] == "WARNING"


def test_say_works_although_logging_is_disabled(warned):
    said = []
    logging.disable()
    try:
        decentral.setup(warned, say=said.append)
    finally:
        logging.disable(logging.NOTSET)
    assert said[0].startswith("step sizes chosen")


def test_a_listener_gets_the_text_as_it_is_and_from_its_own_thread_only():
    said = []
    with logs.listening(logs.to_callback(said.append)):
        log.warning("100% of %s")
        thread = threading.Thread(target=log.info, args=("elsewhere",))
        thread.start()
        thread.join()
        with logs.listening(mute=True):
            log.warning("on another rank")
    log.info("later")
    assert said == ["warning: 100% of %s"]


def test_a_handler_takes_the_place_of_stderr(capsys, caplog, monkeypatch):
    printing = logs.Logger("decentral.test", stderr=True)
    printing.warning("first")
    assert capsys.readouterr().err == "decentral: warning: first\n" and not caplog.records
    monkeypatch.setattr(logging.getLogger("decentral"), "handlers", [logging.NullHandler()])
    printing.warning("second")
    assert not capsys.readouterr().err and caplog.messages == ["second"]


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (999, "999 B"), (999_600, "1 MB"), (4.8e9, "4.8 GB"), (2.5e15, "2,500 TB"), (None, "-")],
)
def test_byte_counts(count, text):
    assert logs.byte_text(count) == text
