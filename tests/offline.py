"""No test reaches a publisher of data sets: neither from pytest's process nor from one that it starts."""

import functools
import os
import subprocess
import urllib.request
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

VARIABLE = "DECENTRAL_DATA_SOURCE"


def is_local(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme == "file" or parts.hostname in ("127.0.0.1", "::1", "localhost")


def without_publishers(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment, with the package index in the place of any source of data sets outside this machine."""
    source = environment.get(VARIABLE, "").strip()
    outside = source.lower() in ("", "auto", "publisher") or ("://" in source and not is_local(source))
    return {**environment, VARIABLE: "index"} if outside else dict(environment)


def install() -> None:
    """Choose the package index, also for processes with an environment of their own, and let urllib open local URLs only."""
    os.environ[VARIABLE] = "index"
    open_url, start = urllib.request.OpenerDirector.open, subprocess.Popen.__init__

    @functools.wraps(open_url)
    def open_local(self: Any, fullurl: Any, *arguments: Any, **options: Any) -> Any:
        url = getattr(fullurl, "full_url", fullurl)
        assert is_local(url), f"a test must not open {url}"
        return open_url(self, fullurl, *arguments, **options)

    @functools.wraps(start)
    def start_offline(self: Any, *arguments: Any, env: Mapping[str, str] | None = None, **options: Any) -> None:
        given = os.environ if env is None else env
        safe = without_publishers(given)
        start(self, *arguments, env=env if safe == dict(given) else safe, **options)

    urllib.request.OpenerDirector.open = open_local  # type: ignore[method-assign]
    subprocess.Popen.__init__ = start_offline  # type: ignore[method-assign]
