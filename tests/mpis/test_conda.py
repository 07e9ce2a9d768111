"""The variables with which the tests start the other MPIs."""

from subprocess import CompletedProcess

from tests.mpis import conda


def test_the_transports_are_safe_unless_the_caller_has_chosen(tmp_path, monkeypatch):
    (tmp_path / "installed").touch()
    monkeypatch.setattr(conda, "ROOT", tmp_path)
    monkeypatch.setattr(conda.shutil, "which", lambda name: name)
    monkeypatch.setattr(conda.subprocess, "run", lambda *_, **__: CompletedProcess((), 0, "A=1\0"))
    monkeypatch.setattr(conda.os, "environ", {"UCX_TLS": "self", "B": "2"})
    assert conda.activated.__wrapped__("mpich") == {"A": "1", "UCX_TLS": "self", "FI_PROVIDER": "tcp"}
