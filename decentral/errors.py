"""The exceptions of decentral, and helpers for their messages."""

import difflib
import shlex
import sys
import traceback
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, auto
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

BEGAN_AGAIN = 'the steps on "auto" did not hold, and the run began again'
"""The warning that marks a restart in files of releases without "attempts". Only readers of such files use it."""
MAX_DIGITS = 120
"""The most digits of an integer in a configuration. Products of longer ones would overflow a float."""
FOREIGN_KEYS = {
    "algorithm.step_size": ("lr", "learning_rate"),
    "algorithm.estimator.batch": ("batch_size", "train_batch_size", "per_device_train_batch_size"),
    "rounds": ("num_rounds", "max_steps", "max_iter"),
    "epochs": ("num_epochs", "max_epochs", "num_train_epochs"),
    "data.objective": ("defaults",),
    "graph.agents": ("num_clients", "num_nodes", "world_size"),
}
"""Configuration keys, and what other tools call them. Messages point from those names to ours, but never accept them."""
TOP_LEVEL_KEYS = (
    "name", "seed", "rounds", "max_rounds", "epochs", "out", "target", "dtype", "device", "x0", "published", "faults",
    "extrapolate", "sweep", "graph", "problem", "data", "algorithm", "record", "transport", "time", "network",
    "schedule", "newton_finish",
)  # fmt: skip
"""The keys that TOML puts into the last table if they are appended to a file."""
PACKAGES = {"PIL": "pillow", "sklearn": "scikit-learn"} | dict.fromkeys(("matplotlib", "jinja2"), "matplotlib jinja2")
"""What to install for a missing module, if that is not its own name. A report needs both of its packages."""


class DecentralError(Exception):
    """Base class of the errors that a user can fix. The command line prints them without a traceback."""

    def __init__(self, *args: object):  # `inspect.signature` cannot read that of a built-in exception.
        super().__init__(*args)


class RunWarning(UserWarning):
    """A warning of a run, for example about step sizes that the method's theory does not cover."""

    def __init__(self, *args: object):
        super().__init__(*args)


class ConfigError(DecentralError):
    """An invalid configuration, hyperparameter or command line."""


class FormatError(ConfigError):
    """Files written by a newer release, which this one neither reads nor overwrites."""


class InputsChangedError(ConfigError):
    """A checkpoint of a run whose code, data or model were others."""


class FolderError(ConfigError):
    """A folder for results that cannot be written."""


class AutoRoundsError(ConfigError):
    """A configuration to which rounds = "auto" does not apply. `reason` says why, on the rank that has found it."""

    reason = ""


class GraphError(DecentralError):
    """An invalid graph or mixing matrix."""


class ProblemError(DecentralError):
    """An invalid local loss, or one that lacks an operation that the method needs."""


class DataError(DecentralError):
    """A data set that cannot be fetched, read or split."""


class EstimatorError(DecentralError, ValueError, TypeError):
    """Parameters or data that an estimator of `decentral.linear_model` cannot use. scikit-learn raises the other two classes."""


class UnreachableError(DataError):
    """A download failed because the source is unreachable."""


class TransportError(DecentralError):
    """Messages that did not arrive, or ranks that disagree."""


class LaunchError(ConfigError, TransportError):
    """Processes that were started together, but have no common MPI world.

    Attributes:
        reports: Whether this process prints the message. The others stay silent.
    """

    def __init__(self, message: str, reports: bool = True) -> None:
        super().__init__(message)
        self.reports = reports


class DivergedError(DecentralError):
    """An iterate or a message is no longer finite."""


class NonFiniteError(DivergedError):
    """A row to be encoded holds NaN or infinity.

    Attributes:
        rows: The indices of the offending rows in the block that was encoded.
    """

    def __init__(self, rows: Iterable[int], sentence: str = "") -> None:
        self.rows = [int(r) for r in rows]
        super().__init__(sentence or f"NaN or infinite entries in rows {self.rows}")


def counted(count: int, noun: str) -> str:
    """Such as "1 rank" or "1,000 ranks"."""
    if count == 1:
        return f"1 {noun}"
    return f"{count:,} {noun}s"


def several(what: str, which: Sequence[int], was: str = "", were: str = "") -> str:
    """Return a phrase such as "rank 3 was" or "agents 6 and 7 were", or "" if `which` is empty."""
    if not which:
        return ""
    if len(which) == 1:
        return f"{what} {which[0]} {was}".strip()
    shown = [str(one) for one in which[:8]]
    if len(which) > 8:
        shown.append("others")
    return f"{what}s {', '.join(shown[:-1])} and {shown[-1]} {were}".strip()


def listed(items: Sequence[object], most: int = 8, between: str = ", ") -> str:
    """Name the first items, and count the others."""
    shown = between.join(map(str, items[:most]))
    if len(items) > most:
        shown += f"{between}and {len(items) - most:,} more"
    return shown


def listing(names: Sequence[str], most: int = 5) -> str:
    """Like `listed`, with quotation marks."""
    return listed([f'"{name}"' for name in names], most)


def listed_with_last(items: Sequence[object], most: int) -> str:
    """Name the first items and the last one, and count those between them."""
    if len(items) > most:
        items = [*items[: most - 1], f"… ({len(items) - most:,} more)", items[-1]]
    return ", ".join(map(str, items))


def damaged(what: str) -> TransportError:
    """Create the error that a compressor's `decode` raises for an invalid payload.

    Args:
        what: What is wrong with the payload, such as "a scale is out of range". It becomes part of the message.

    Returns:
        The error, which the caller must raise.
    """
    return TransportError(
        f"a damaged or mixed-up message: {what}. Do all ranks run the same configuration and version?"
    )


def nearest(asked: str, known: Iterable[str], cutoff: float = 0.5) -> str:
    """Return `` (did you mean "x"?)`` for the known name closest to `asked`, ignoring case, or "" if none is close."""
    names = {name.lower(): name for name in known}
    found = difflib.get_close_matches(asked.lower(), names, n=1, cutoff=cutoff)
    return f' (did you mean "{names[found[0]]}"?)' if found else ""


def our_key(foreign: str) -> str:
    """The path of the configuration key that other tools call `foreign`, or ""."""
    for path, names in FOREIGN_KEYS.items():
        if foreign.lower().replace("-", "_") in names:
            return path
    return ""


def nearest_key(asked: str, known: Collection[str]) -> str:
    """Like `nearest`, for a table with the `known` keys. A key of another tool points to ours, also in another table."""
    path = our_key(asked)
    if not path and asked in TOP_LEVEL_KEYS:
        similar = nearest(asked, known, cutoff=0.8)
        return f'{similar} (the top-level key "{asked}" must precede the first [table])'
    if not path:
        return nearest(asked, known)
    key = path.rpartition(".")[2]
    if key in known:
        return f' (did you mean "{key}"?)'
    if key == path:
        return f' (did you mean the top-level key "{key}"?)'
    return f' (did you mean "{path}"?)'


def import_failure(error: BaseException, module: str) -> str:
    """Why a module could not be imported, with the line at which a user's file failed."""
    if isinstance(error, ImportError | SyntaxError):
        return str(error)
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if Path(frame.filename).name == Path(module).name]
    return f"{type(error).__name__}: {error}" + (f", line {lines[-1]}" if lines else "")


def unknown(what: str, asked: object, known: Iterable[str], see: str = "", guess: str | None = None) -> str:
    """The message for an unknown name, with the nearest guess, the known names and where to see more."""
    names = sorted(known)
    if guess is None:
        guess = nearest(str(asked), names)
    message = f'unknown {what} "{asked}"{guess}; known: {", ".join(names)}'
    return f"{message}. See: {see}" if see else message


def unknown_key(what: str, asked: str, known: Collection[str]) -> str:
    """The message for a key that a table of the configuration does not have."""
    return unknown(what, asked, known, guess=nearest_key(asked, known))


def integer_of(digits: str, what: str, error: type[DecentralError] = ConfigError) -> int:
    """Convert the digits of a short form such as "ring:16", or raise `error` if they are more than `MAX_DIGITS`."""
    if len(digits) > MAX_DIGITS:
        raise error(f"{what} has a number of {len(digits)} digits; allowed: at most {MAX_DIGITS} digits")
    return int(digits)


def install_command(*packages: str) -> str:
    """The shell command that installs packages for this Python, whether or not its environment is activated or has pip.

    Name the packages and not an extra: the name `decentral` on PyPI belongs to another project.
    """
    import shutil

    python, names = shlex.quote(sys.executable), shlex.join(packages)
    if find_spec("pip"):
        return f"{python} -m pip install {names}"
    if shutil.which("uv"):
        return f"uv pip install --python {python} {names}"
    return f"{python} -m ensurepip && {python} -m pip install {names}"


def need(module: str, purpose: str, *, instead: str = "", error: type[DecentralError] = ConfigError) -> Any:
    """Import an optional module, or raise an `error` that says how to install it, and what to do `instead`."""
    package = module.partition(".")[0]
    try:
        return import_module(module)
    except ImportError as cause:
        remedy = install_command(*PACKAGES.get(package, package).split())
        if instead:
            remedy += f"; or {instead}"
        raise error(f"{purpose} needs {package}, which cannot be imported ({cause}). Install it: {remedy}") from None


def rebuild_mpi4py() -> str:
    """The shell command that compiles mpi4py for the MPI on the PATH."""
    return install_command("--force-reinstall", "--no-cache-dir", "--no-binary", "mpi4py", "mpi4py")


class Topic(Enum):
    """What a warning is about, for callers that pass on only some."""

    SPEED = auto()
    """The run is slower or sends more than it could."""
    RESTART = auto()
    """An attempt has failed, and the next one solves the same problem as exactly."""
    FOLDER = auto()
    """The run folder, or what can be read from it."""
    SAME_DATA = auto()
    LABEL_CODINGS = auto()
    IGNORED_AUTO = auto()
    COEFFICIENT_ERROR = auto()
    """The gradient is too large to show that the coefficients are right."""


class Notice(str):
    """The text of a warning with its `topic`. `finding` is that text without any advice on configuration keys."""

    topic: Topic
    finding: str

    @classmethod
    def of(cls, topic: Topic, finding: str, advice: str = "") -> Notice:
        """`advice` begins with its punctuation."""
        warning = cls(finding + advice)
        warning.topic = topic
        warning.finding = finding
        return warning


class Advisory(str):
    """The text of a warning that advises some `settings`. A run that fails later may try them."""

    settings: dict[str, object]

    @classmethod
    def of(cls, text: str, settings: dict[str, object]) -> Advisory:
        warning = cls(text)
        warning.settings = settings
        return warning
