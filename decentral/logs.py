"""Log messages, and the adapters that pass them to a `say=` callback, to Python's warnings or to stderr; byte counts as text.

Modules log to children of the logger "decentral". A public function that takes `say=` or `watch=` installs a listener for the
duration of the call, so no callback is passed further down.
"""

import logging
import math
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from decentral.errors import Notice, RunWarning

Say = Callable[[str], None]
"""A user's callback. It receives each message as text; warnings start with "warning: "."""
Listener = Callable[[int, str], object]
"""Receives the level and the text of each message, and returns False if it leaves the message to the root logger."""
PROGRESS = logging.INFO + 5
"""The level of a sign of life during a long wait. A Python program prints it, unlike other information."""
BYTE_UNITS = ("B", "kB", "MB", "GB", "TB")

_listener: ContextVar[Listener | None] = ContextVar("listener", default=None)
_muted: ContextVar[bool] = ContextVar("muted", default=False)
_collections: ContextVar[tuple[list[str], ...]] = ContextVar("collections", default=())


class Logger(logging.LoggerAdapter):  # type: ignore[type-arg]
    """A logger that passes its messages to the current listener, whatever its level is.

    A message that a listener takes is logged only if the logger "decentral" has a handler of its own, so it appears
    once.

    Attributes:
        stderr: Whether to print the messages if there is neither a listener nor such a handler.
    """

    def __init__(self, name: str, stderr: bool = False):
        super().__init__(logging.getLogger(name))
        self.stderr = stderr

    def log(self, level: int, msg: object, *args: Any, **kwargs: Any) -> None:
        text, configured = str(msg) % args if args else str(msg), bool(logging.getLogger("decentral").handlers)
        if level == logging.WARNING and isinstance(msg, Notice):
            collect([msg])
        elif level == logging.WARNING:
            collect([text])
        if _muted.get():
            return
        listener = _listener.get() or (to_stderr if self.stderr else None)
        if listener is to_stderr and configured:
            listener = None
        taken = listener is not None and listener(level, text) is not False
        if configured or (not taken and self.logger.hasHandlers()):  # without a handler, logging would print warnings
            self.logger.log(level, text, stacklevel=2)


@contextmanager
def listening(listener: Listener | None = None, mute: bool = False) -> Iterator[None]:
    """Pass the messages of this thread to `listener`, or to the current one if it is None.

    With `mute`, they are dropped. Ranks other than 0 use this, so that a message that all ranks log appears once.
    """
    tokens = _listener.set(listener or _listener.get()), _muted.set(mute or _muted.get())
    try:
        yield
    finally:
        _listener.reset(tokens[0])
        _muted.reset(tokens[1])


@contextmanager
def collecting_warnings() -> Iterator[list[str]]:
    """Yield a list that receives the warnings of this thread, even muted ones. The listener gets them as usual."""
    found: list[str] = []
    token = _collections.set((*_collections.get(), found))
    try:
        yield found
    finally:
        _collections.reset(token)


def collect(texts: Sequence[str]) -> None:
    """Add warnings to the open lists of `collecting_warnings`, without showing them."""
    for found in _collections.get():
        found.extend(texts)


def current_listener() -> Listener | None:
    return _listener.get()


def to_callback(say: Say | None) -> Listener | None:
    """The listener for a `say=` argument."""
    return None if say is None else lambda level, text: say(_prefixed(level, text)) or True  # type: ignore[func-returns-value]


def to_warnings(level: int, text: str) -> bool:
    """Issue warnings as `RunWarning`, and print `PROGRESS` unless the logger "decentral" has a handler."""
    if level == PROGRESS and not logging.getLogger("decentral").handlers:
        to_stderr(level, text)
        return True
    if level >= logging.WARNING:
        warnings.warn_explicit(text, RunWarning, "decentral", 0)  # the line that logged it would not help the user
    return level >= logging.WARNING


def to_stderr(level: int, text: str) -> None:
    """Print a message in one write, so that the lines of different ranks do not mix."""
    print(f"decentral: {_prefixed(level, text)}\n", end="", file=sys.stderr, flush=True)


def without_repeats(listener: Listener) -> Listener:
    """A listener that passes each text on once."""
    seen: set[str] = set()

    def listen(level: int, text: str) -> object:
        if text in seen:
            return True
        seen.add(text)
        return listener(level, text)

    return listen


def _prefixed(level: int, text: str) -> str:
    return f"warning: {text}" if level >= logging.WARNING else text


def byte_text(*values: float | None, like: float | None = None) -> str:
    """Format a byte count with three significant digits and a decimal unit. Two values give a range, and None gives "-".

    The unit is the one that suits `like`, or by default the first value.
    """
    known = [value for value in values if value is not None]
    if not known:
        return "-"
    reference = (like or known[0]) * 1.0005  # 999.6 kB is rounded to 1 MB
    power = 0
    while power < len(BYTE_UNITS) - 1 and reference >= 1000 ** (power + 1):
        power += 1
    numbers = [short_number(value / 1000**power) for value in known]
    return f"{'–'.join(numbers)} {BYTE_UNITS[power]}"


def number(value: float | None) -> str:
    """Four significant digits, thousands separated; "-" for None."""
    if value is None or not math.isfinite(value):
        return "-"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def short_number(value: float) -> str:
    """Three significant digits, two below 0.1."""
    if math.isinf(value):
        return "∞"
    if value >= 999.5:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value >= 0.1 else f"{value:.2g}"
