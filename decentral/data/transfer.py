"""One file from a web server. Proxies and trusted certificates come from the environment, and no login is sent."""

import ssl
import string
import time
from collections.abc import Iterator
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.parse import quote
from urllib.request import Request, build_opener

from decentral import logs
from decentral.errors import DataError, UnreachableError

log = logs.Logger(__name__)

SILENCE = 15.0
"""The socket timeout in seconds."""
PROGRESS = 5.0
"""Seconds between progress messages."""
RETRIES = 2
"""How often an interrupted download restarts."""
PAUSE = 1.0
"""Seconds before a restart."""
UNKNOWN_ISSUER = (2, 18, 19, 20, 21)
"""The codes with which OpenSSL says that a certificate leads to no trusted one. Trust cures no other fault."""
MISSING = (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN)  # S3 answers 403 for a missing file
HEADERS = {"User-Agent": "decentral"}


class MissingFileError(UnreachableError):
    """The server responds, but does not serve this file."""


class _InterruptedError(Exception):
    """The server has begun to send the file. Only this is retried, because otherwise another source may be faster."""


def transfer(url: str, target: Path, largest: int) -> None:
    """Write the file at `url`, of at most `largest` bytes, to `target`.

    Raises:
        UnreachableError: The download fails or is incomplete.
        DataError: It is too large.
        OSError: `target` cannot be written.
    """
    for restarts in range(1 + RETRIES):
        try:
            return _download(url, target, largest)
        except _InterruptedError as error:
            if restarts == RETRIES:
                raise UnreachableError(f"{url} broke off in each of {1 + RETRIES} attempts ({error})") from error
            log.info(f"{target.name} broke off ({error}); restarting")
            time.sleep(PAUSE)


def is_web_page(start: bytes) -> bool:
    """Whether a file that begins so is HTML or XML, as the answers of login portals and proxies are."""
    return start.removeprefix(b"\xef\xbb\xbf").lstrip().startswith(b"<")


def _download(url: str, target: Path, largest: int) -> None:
    reported = time.monotonic()
    with _open(url) as response, target.open("wb") as file:
        for block in _blocks(response):
            if not file.tell() and is_web_page(block):
                raise MissingFileError(f"{url} gives a web page instead of the file")
            if file.tell() + len(block) > largest:
                raise DataError(
                    f"{url} is refused: it has more than {largest / 1e6:.0f} MB, too large for this data set"
                )
            file.write(block)
            if time.monotonic() - reported >= PROGRESS:
                reported = time.monotonic()
                log.info(f"{target.name}: {file.tell() / 1e6:.1f} MB")


def _open(url: str) -> HTTPResponse:
    try:
        request = Request(quote(url, safe=string.punctuation), headers=HEADERS)
        response: HTTPResponse = build_opener().open(
            request, timeout=SILENCE
        )  # `urlopen` would keep the first proxies.
    except HTTPError as error:
        error.close()
        kind = MissingFileError if error.code in MISSING else UnreachableError
        raise kind(f"{url} gives HTTP {error.code} ({_reason(error)})") from error
    except (OSError, HTTPException, ValueError) as error:
        raise UnreachableError(f"{url} cannot be reached ({_reason(error)})") from error
    return response


def _blocks(response: HTTPResponse) -> Iterator[bytes]:
    try:
        while block := response.read(1 << 16):
            yield block
    except (OSError, HTTPException) as error:
        raise _InterruptedError(_reason(error)) from error
    if response.length:  # `read` takes a closed connection for the end.
        raise _InterruptedError(f"the last {response.length:,} bytes are missing")


def _reason(error: Exception) -> str:
    cause = error.reason if isinstance(error, URLError) else error
    if isinstance(cause, ssl.SSLCertVerificationError):
        if cause.verify_code not in UNKNOWN_ISSUER:
            return f"its certificate is not valid: {cause.verify_message}; ask its owner for a new one"
        return (
            f"its certificate is not trusted: {cause.verify_message}; "
            "SSL_CERT_FILE or SSL_CERT_DIR names the trusted ones"
        )
    return " ".join(str(getattr(cause, "strerror", None) or cause).split())
