"""Run folders on a file system without locks."""

import errno
import fcntl
import json
import os
from unittest.mock import Mock

import pytest

from decentral.storage.folder import LOCK, Lock, busy

pytestmark = pytest.mark.core


@pytest.mark.parametrize("number", [524, errno.EINVAL, errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.ENOLCK])
def test_a_folder_is_taken_with_a_warning_and_is_busy_until_its_release(number, tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError(number, "no locks")))
    lock = Lock(tmp_path)
    lock.take()
    assert "without locks" in lock.trouble
    assert busy(tmp_path)
    lock.release()
    assert not busy(tmp_path)


def test_a_dead_holder_frees_the_folder_only_on_its_host(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError(524, "no locks")))
    for host, is_busy in (os.uname().nodename, False), ("another host", True):
        (tmp_path / LOCK).write_text(json.dumps({"process": 2**30, "host": host}))
        assert busy(tmp_path) == is_busy
