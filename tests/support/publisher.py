"""A local server in place of a dataset's publisher."""

import bz2
import os
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np
import pytest

from decentral.data import decoders, store
from decentral.data.registry import RECIPES, Publisher, Recipe
from decentral.data.sources import VARIABLE

TEXT = b"+1 1:1 3:1 \n-1 2:1 \n+1 3:1 \n"
BITS, SIGNS = np.array([[1, 0, 1], [0, 1, 0], [0, 0, 1]], np.uint8), np.array([1, -1, 1], np.int8)


class Handler(BaseHTTPRequestHandler):
    server: Site

    def do_GET(self) -> None:
        self.server.asked.append(self.path)
        answer = self.server.files.get(self.path)
        if answer is None:
            self.send_error(404)
        elif callable(answer):
            answer(self)
        else:
            self.reply(answer, {"Content-Length": len(answer)})

    def reply(self, content: bytes, headers: dict[str, Any], status: int = 200) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *arguments: Any) -> None:
        pass


class Site(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/"
        self.files: dict[str, bytes | Callable[[Handler], object]] = {}
        self.asked: list[str] = []

    def handle_error(self, *arguments: Any) -> None:
        """A client may hang up."""

    def publish(self, kind: str, files: dict[str, bytes], X: Any, labels: Any, **more: Any) -> None:
        """Serve the files, and make them the set "tiny"."""
        self.files |= {f"/{name}": content for name, content in files.items()}
        publisher = Publisher("test", self.url, tuple(files), kind, 0.01, **more)
        small = X.dtype == np.uint8
        kept = crc32(labels.data, crc32(np.ascontiguousarray(X if small else X / 1).data))
        digest = decoders.digest(X, labels)
        RECIPES["tiny"] = Recipe(*X.shape, 2, digest, "made here", kept=kept, bytes=small, publisher=publisher)


@pytest.fixture
def site(offline: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """The publisher of "tiny", at first in LibSVM's format. The cache is empty, and the source is not set."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.delenv(VARIABLE)
    with Site() as server:
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        server.publish("libsvm", {"tiny.bz2": bz2.compress(TEXT)}, BITS, SIGNS)
        yield server
        server.shutdown()
    del RECIPES["tiny"]


def assert_obtained(X: Any, labels: Any, **options: Any) -> None:
    raw = store.obtain("tiny", **options)
    assert np.array_equal(raw.X, X) and np.array_equal(raw.labels, labels)
    assert list(store.root().iterdir()) == [store.folder_of("tiny")]
