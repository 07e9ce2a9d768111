"""The import refuses a Transformers that lacks a method which our Trainer overrides."""

import runpy

import pytest

from decentral import launcher
from decentral.errors import LaunchError

pytest.importorskip("torch", reason="PyTorch is not installed")

import transformers


@pytest.fixture
def integration():
    from decentral.integrations import transformers as integration

    return integration


def test_each_overridden_method_is_checked(integration):
    ours = {name for name in vars(integration.PeersMixin) if not name.startswith("__")}
    assert set(integration._OVERRIDDEN) == {name for name in ours if hasattr(transformers.Trainer, name)}


def test_a_missing_method_is_refused_at_the_import(integration, monkeypatch):
    monkeypatch.setattr(launcher, "install_hook", lambda: None)
    for name in integration._OVERRIDDEN:
        message = f"overrides Trainer.{name}, which Transformers {transformers.__version__} does not have"
        with monkeypatch.context() as patch, pytest.raises(LaunchError, match=message):
            patch.delattr(transformers.Trainer, name)
            runpy.run_path(integration.__file__)
