"""Find the descendants of a process."""

from contextlib import suppress
from pathlib import Path


def children(process: int) -> list[int]:
    with suppress(OSError):  # it has ended
        return [
            int(child)
            for task in Path(f"/proc/{process}/task").glob("*/children")
            for child in task.read_text().split()
        ]
    return []


def family(process: int) -> list[int]:
    """A process and all below it."""
    return [process, *(other for child in children(process) for other in family(child))]
