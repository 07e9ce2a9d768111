"""The status that runs, studies and training scripts report to the program that started them.

The ranks may be on other hosts without a shared folder, so the status travels on their standard output. A record is one line:
`MARKER` and a JSON object. It is written only if `VARIABLE` is set, and the program that sets it removes the records from the
output that it passes on.
"""

import json
import os
import re
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import StrEnum

VARIABLE = "OMPI_DECENTRAL_STATUS"
"""Open MPI passes variables that begin with OMPI_ to other hosts. MPICH and srun pass all variables."""
SCRIPT_VARIABLE = "OMPI_DECENTRAL_SCRIPT_STATUS"
"""This variable asks for the records of a script, and not for those of any run that it starts."""
MARKER = b"\x1edecentral-status "
TAGS = rb"^\[[^\n\x1e]*(?:>:|\]) ?"
"""What mpirun puts before each line with --tag-output and --timestamp-output."""
RECORD = re.compile(rb"(?m)(?:" + TAGS + rb")?" + MARKER + rb"([^\n\x1e]*)\n")


class Event(StrEnum):
    BEGUN = "begun"
    """The run has opened its folder, and has replaced what --force was to replace."""
    ENDED = "ended"
    """The run or study has an outcome, which need not be a success."""
    SAVED = "saved"
    """A script has saved a state, which `Status.summary` identifies."""
    SILENT = "silent"
    """The ranks of a script have given up one that sent no heartbeat."""


@dataclass(frozen=True)
class Status:
    """One record.

    Attributes:
        event: What has happened.
        folder: The folder of a run or study that has ended.
        summary: How a run has ended, or what a script has saved. It is never parsed.
        kept: Whether the run had ended before, so that its result was read from its folder.
        exit_status: That of a run that has ended. Where ranks may die, mpirun does not pass it on.
    """

    event: Event
    folder: str = ""
    summary: str = ""
    kept: bool = False
    exit_status: int = 0


def report(status: Status) -> None:
    """Write `status` as a marked JSON line to the standard output, if the environment variable named by `VARIABLE` is set."""
    if VARIABLE in os.environ:
        sys.stdout.flush()  # the record is then a single write, which the output of other ranks cannot split
        sys.stdout.write(_record(status))
        sys.stdout.flush()


def report_of_script(status: Status) -> None:
    """Like `report`, for `SCRIPT_VARIABLE`. A script may have replaced `sys.stdout` by its log."""
    if SCRIPT_VARIABLE in os.environ:
        with suppress(OSError):
            os.write(1, _record(status).encode())


def _record(status: Status) -> str:
    return f"{MARKER.decode()}{json.dumps(asdict(status))}\n"


class Reader:
    """Separates the records from the other output of a process.

    Attributes:
        latest: The last record of each event so far.
        pending: The end of the output, which is held back because it may be the start of a record.
    """

    def __init__(self) -> None:
        self.latest: dict[Event, Status] = {}
        self.pending = b""

    def feed(self, chunk: bytes) -> bytes:
        """Read the next part of the output, and return it without the records."""
        output = RECORD.sub(self._take, self.pending + chunk)
        _, separator, rest = output.rpartition(MARKER[:1])
        tail = separator + rest
        is_incomplete_record = b"\n" not in tail and separator and MARKER.startswith(tail[: len(MARKER)])
        self.pending = tail if is_incomplete_record else b""
        return output.removesuffix(self.pending)

    def _take(self, match: re.Match[bytes]) -> bytes:
        """Store a record, and return what replaces it in the output. A damaged record stays in the output."""
        try:
            fields = json.loads(match[1])
            status = Status(Event(fields.pop("event")), **fields)
        except ValueError, TypeError, KeyError, AttributeError:
            return match[0]
        self.latest[status.event] = status
        return b""
