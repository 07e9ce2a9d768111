"""Import paths of 0.1.0 lead to the moved code, and warn at the line that uses them."""

import sys
import warnings
from importlib import import_module
from unittest import mock

import pytest

import decentral
from decentral._compat import imports
from decentral.preparation import prepare
from decentral.runner.running import attempt

pytestmark = pytest.mark.core


@pytest.mark.slow
def test_every_entry_of_the_tables_exists():
    pytest.importorskip("torch", reason="PyTorch is not installed")
    for target in {module for modules in imports.MOVED.values() for module in modules.split()}:
        if target != "cli.bench.exchange":  # it starts MPI
            assert import_module(f"decentral.{target}").__name__ == f"decentral.{target}"
    for old, new in imports.RENAMED.items():
        (module, name), (new_module, new_name) = old.split(":"), new.split(":")
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            assert getattr(import_module(f"decentral.{module}"), name) is getattr(
                import_module(f"decentral.{new_module}"), new_name
            )


def test_a_former_module_warns_at_the_import_and_has_the_same_objects(monkeypatch):
    monkeypatch.delitem(sys.modules, "decentral.prepare", raising=False)
    with pytest.warns(
        DeprecationWarning, match="decentral.prepare has moved to decentral.preparation.prepare"
    ) as caught:
        from decentral.prepare import setup
    assert setup is prepare.setup is decentral.setup and caught[0].filename == __file__


def test_setting_a_former_name_sets_the_new_one(monkeypatch):
    monkeypatch.setattr(attempt, "HEARTBEAT", 0.1)
    with pytest.warns(DeprecationWarning, match="decentral.runner.BEAT has moved"):
        decentral.runner.BEAT = 7.0
    assert attempt.HEARTBEAT == 7.0


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_new_folders_and_former_modules_hide_no_function():
    former = import_module("decentral.report.groups")
    assert decentral.report.groups is former.groups
    assert decentral.runner.rounds is decentral.rounds


def test_unknown_names_stay_unknown():
    with pytest.raises(ModuleNotFoundError):
        import_module("decentral.prepar")
    assert not hasattr(decentral.runner, "nothing") and not hasattr(decentral, "nothing")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("old", "module", "name"), [("prepare.setup", prepare, "setup"), ("runner.BEAT", attempt, "HEARTBEAT")]
)
def test_a_former_name_can_be_patched_and_restored(old, module, name):
    original = getattr(module, name)
    with mock.patch(f"decentral.{old}", "patched"):
        assert getattr(module, name) == "patched"
    assert getattr(module, name) is original
