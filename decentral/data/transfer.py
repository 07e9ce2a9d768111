"""One file from a web server, with pooch. Proxies and trusted certificates come from the environment."""

from __future__ import annotations

import ssl
import time
from http import HTTPStatus
from pathlib import Path
from typing import IO

from decentral import logs
from decentral.errors import DataError, UnreachableError

log = logs.Logger(__name__)

SILENCE = 15.0
"""The socket timeout in seconds."""
PROGRESS = 5.0
"""Seconds between progress messages."""
RETRIES = 2
"""How often an interrupted download restarts."""
MISSING = (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN)  # S3 answers 403 for a missing file
HEADERS = {"User-Agent": "decentral", "Accept-Encoding": "identity"}


class MissingFileError(UnreachableError):
    """The server responds, but does not serve this file."""


def transfer(url: str, target: Path, largest: int) -> None:
    """Write the file at `url`, of at most `largest` bytes, to `target`.

    Raises:
        UnreachableError: The download fails or is incomplete.
        DataError: It is too large.
        OSError: `target` cannot be written.
    """
    import pooch
    import requests

    certificates = ssl.get_default_verify_paths().cafile or True
    responses: list[requests.Response] = []  # pooch leaves the connection of a failed download open.
    hooks = {"response": lambda response, **_: responses.append(response)}
    get = pooch.HTTPDownloader(chunk_size=1 << 16, timeout=SILENCE, headers=HEADERS, verify=certificates, hooks=hooks)

    def attempt(address: str, temporary: str, owner: pooch.Pooch) -> None:
        try:
            with Path(temporary).open("wb") as file:
                get(address, _CheckedFile(file, url, largest), owner)
        except requests.exceptions.ChunkedEncodingError:  # Only this is retried, because another source may be faster.
            raise
        except (requests.RequestException, ValueError) as error:
            raise _unreachable(url, error) from error

    files = pooch.Pooch(target.parent, "", {target.name: None}, {target.name: url}, retry_if_failed=RETRIES)
    logger = pooch.get_logger()
    level = logger.level
    logger.setLevel("WARNING")
    try:
        files.fetch(target.name, downloader=attempt)
    except requests.RequestException as error:
        raise UnreachableError(f"{url} broke off in each of {1 + RETRIES} attempts") from error
    finally:
        logger.setLevel(level)
        for response in responses:
            response.close()


def is_web_page(start: bytes) -> bool:
    """Whether a file that begins so is HTML or XML, as the answers of login portals and proxies are."""
    return start.removeprefix(b"\xef\xbb\xbf").lstrip().startswith(b"<")


class _CheckedFile:
    """Takes the blocks of a download. It logs the progress, and refuses a web page or too many bytes."""

    def __init__(self, file: IO[bytes], url: str, largest: int):
        self.file, self.url, self.largest = file, url, largest
        self.reported = time.monotonic()

    def write(self, block: bytes) -> None:
        if not self.file.tell() and is_web_page(block):
            raise MissingFileError(f"{self.url} gives a web page instead of the file")
        if self.file.tell() + len(block) > self.largest:
            raise DataError(
                f"{self.url} is refused: it has more than {self.largest / 1e6:.0f} MB, too large for this data set"
            )
        self.file.write(block)
        if time.monotonic() - self.reported >= PROGRESS:
            self.reported = time.monotonic()
            log.info(f"{self.url.rpartition('/')[2]}: {self.file.tell() / 1e6:.1f} MB")

    def flush(self) -> None:
        self.file.flush()


def _unreachable(url: str, error: Exception) -> UnreachableError:
    """Name the status of a response, or else the first cause of an error."""
    response = getattr(error, "response", None)
    if response is not None and not response.ok:
        kind = MissingFileError if response.status_code in MISSING else UnreachableError
        return kind(f"{url} gives HTTP {response.status_code} ({response.reason})")
    cause: BaseException = error
    while earlier := cause.__cause__ or cause.__context__:
        cause = earlier
    reason = " ".join(str(getattr(cause, "strerror", None) or cause).split())
    if isinstance(cause, ssl.SSLCertVerificationError):
        reason = f"its certificate is not trusted: {cause.verify_message}; SSL_CERT_FILE names the trusted ones"
    return UnreachableError(f"{url} cannot be reached ({reason})")
