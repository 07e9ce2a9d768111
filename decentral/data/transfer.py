"""One file from a web server, with the standard library. Proxies come from the environment."""

from __future__ import annotations

import hashlib
import http.client
import queue
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decentral import logs
from decentral.errors import DataError, UnreachableError

log = logs.Logger(__name__)

SILENCE = 15.0
"""The socket timeout in seconds. The first response may take twice as long, since a host can have several addresses."""
PROGRESS = 5.0
"""Seconds between progress messages."""
RETRIES = 3
"""The number of consecutive retries without progress before a download fails."""
PAUSE = 2.0
"""Seconds before a download is resumed."""


class MissingFileError(UnreachableError):
    """The server responds, but does not serve this file."""


@dataclass(frozen=True)
class Version:
    """Identifies the content of a URL by its size and a strong ETag or, failing that, its Last-Modified time."""

    validator: str
    size: int


def transfer(url: str, target: Path, largest: int, unfinished: Path) -> None:
    """Write the file at `url` to `target`. An interrupted download is resumed if the server reports a `Version`.

    Args:
        url: The address of the file.
        target: A file that does not exist yet.
        largest: The largest allowed size in bytes.
        unfinished: A folder on the file system of `target`, in which a failed download is left for a later call.

    Raises:
        UnreachableError: The download fails or is incomplete.
        DataError: It is too large.
        OSError: `target` cannot be written.
    """
    download = Download(url, target, largest, unfinished)
    try:
        download.run()
    except (UnreachableError, KeyboardInterrupt):
        download.put_aside()
        raise


def is_web_page(start: bytes) -> bool:
    """Whether a file that begins so is HTML or XML, as the answers of login portals and proxies are."""
    return start.removeprefix(b"\xef\xbb\xbf").lstrip().startswith(b"<")


class Download:
    """The attempts to download one file. `version` identifies the partial `target`, or is None if it cannot be resumed."""

    def __init__(self, url: str, target: Path, largest: int, unfinished: Path):
        self.url, self.target, self.largest, self.unfinished = url, target, largest, unfinished
        self.version: Version | None = None

    @property
    def received(self) -> int:
        return self.target.stat().st_size if self.target.exists() else 0

    @property
    def _partial_path(self) -> Path:
        return self.unfinished / hashlib.sha256(f"{self.url} {self.version}".encode()).hexdigest()

    def run(self) -> None:
        furthest, retries = 0, 0
        while True:
            try:
                return self._attempt()
            except UnreachableError as error:
                if self.received > furthest:
                    furthest, retries = self.received, 0
                if self.version is None or retries == RETRIES or isinstance(error, MissingFileError):
                    raise
                log.info(f"{error}; resuming")
            retries += 1
            time.sleep(PAUSE)

    def put_aside(self) -> None:
        if self.version is not None and self.received:
            with suppress(OSError):
                self.unfinished.mkdir(exist_ok=True)
                self.target.replace(self._partial_path)

    def _attempt(self) -> None:
        response = self._ask_for_rest() or self._ask_for_all()
        if not self.received and self._restore_partial():
            response.close()
            response = self._ask_for_rest() or self._ask_for_all()
        with response, self.target.open("ab") as file:
            file.writelines(self._blocks(response))

    def _restore_partial(self) -> bool:
        """Move an earlier partial download of this version to `target`, and return whether there was one."""
        try:
            self._partial_path.replace(self.target)
        except OSError:
            return False
        return True

    def _ask_for_all(self) -> http.client.HTTPResponse:
        with _server_errors(self.url):
            response = _open(self.url, {})
        self.target.unlink(missing_ok=True)
        validator = _validator(response)
        self.version = Version(validator, response.length) if validator and response.length else None
        return response

    def _ask_for_rest(self) -> http.client.HTTPResponse | None:
        """Return the response with the missing bytes, or None unless the server has exactly those, of the same version."""
        version, start = self.version, self.received
        if version is None or not start:
            return None
        with _server_errors(self.url):
            try:
                response = _open(self.url, {"Range": f"bytes={start}-", "If-Range": version.validator})
            except urllib.error.HTTPError as error:
                if error.code != http.HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                    raise
                error.close()
                return None
        is_rest = response.headers["Content-Range"] == f"bytes {start}-{version.size - 1}/{version.size}"
        if response.status == http.HTTPStatus.PARTIAL_CONTENT and is_rest and _validator(response) == version.validator:
            return response
        response.close()
        return None

    def _blocks(self, response: http.client.HTTPResponse) -> Iterator[bytes]:
        url, received, reported = self.url, self.received, time.monotonic()
        size = self.version.size if self.version else response.length or 0
        while max(size, received) <= self.largest:
            with _server_errors(url, received):
                block = response.read1(1 << 20)
            if not block:
                break
            if not received and is_web_page(block):
                raise MissingFileError(f"{url} gives a web page instead of the file")
            received += len(block)
            if time.monotonic() - reported >= PROGRESS:
                reported, total = time.monotonic(), f" of {size / 1e6:.1f}" if size else ""
                log.info(f"{url.rpartition('/')[2]}: {received / 1e6:.1f}{total} MB")
            yield block
        if max(size, received) > self.largest:
            raise DataError(
                f"{url} is refused: it has more than {self.largest / 1e6:.0f} MB, too large for this data set"
            )
        if received < size:
            raise UnreachableError(f"{url} broke off after {received} of {size} bytes")


def _validator(response: http.client.HTTPResponse) -> str:
    """The value for If-Range, which takes no weak ETag, or the empty string."""
    tag = response.headers.get("ETag", "")
    return tag if tag.startswith('"') else response.headers.get("Last-Modified", "")


@contextmanager
def _server_errors(url: str, received: int = 0) -> Iterator[None]:
    """Turn the errors of a connection into UnreachableError."""
    try:
        yield
    except urllib.error.HTTPError as error:
        error.close()
        kind = MissingFileError if error.code in (403, 404) else UnreachableError  # S3 answers 403 for a missing file
        reason = "too many redirects" if "infinite loop" in str(error.reason) else error.reason
        raise kind(f"{url} gives HTTP {error.code} ({reason})") from error
    except (OSError, http.client.HTTPException, ValueError) as error:
        what = f"broke off after {received} bytes" if received else "cannot be reached"
        raise UnreachableError(f"{url} {what} ({_reason(error)})") from error


def _open(url: str, headers: dict[str, str]) -> http.client.HTTPResponse:
    """The response after any redirects. A thread waits for it, because a socket's timeout covers neither DNS nor all addresses."""
    answers: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def ask() -> None:
        try:
            request = urllib.request.Request(url, headers={"User-Agent": "decentral"} | headers)
            answers.put(urllib.request.build_opener().open(request, timeout=SILENCE))
        except Exception as error:
            answers.put(error)

    threading.Thread(target=ask, daemon=True).start()
    try:
        answer = answers.get(timeout=2 * SILENCE)
    except queue.Empty:
        raise TimeoutError("timed out") from None
    if isinstance(answer, Exception):
        raise answer
    if not isinstance(answer, http.client.HTTPResponse):
        answer.close()
        raise ValueError("it redirects to a protocol other than HTTP")
    return answer


def _reason(error: Exception) -> str:
    cause = error.reason if isinstance(error, urllib.error.URLError) else error
    if isinstance(cause, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted: {cause.verify_message}; SSL_CERT_FILE names the trusted ones"
    return " ".join(str(getattr(cause, "strerror", None) or cause).split())
