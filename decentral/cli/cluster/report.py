"""The lines of the report, and the problems that it ends with."""

from collections.abc import Iterable, Sequence

from decentral.errors import counted, listed

NAMED = 4
"""Hosts, ranks or variants that a line names at most."""


class Report:
    """The output of the check. Each line is printed at once, so that the last one shows where a check hangs.

    Attributes:
        prints: Whether this rank prints.
        errors: Problems that would break a run, each with its remedy.
        warnings: Problems that would slow a run or break only some uses, each with its remedy.
    """

    def __init__(self, prints: bool = True):
        self.prints = prints
        self.errors: list[str] = []
        self.warnings: list[str] = []

    def line(self, label: str, *texts: str) -> None:
        """Print the first text beside the label, and the others below it."""
        for i, text in enumerate(texts if self.prints else ()):
            print(f"{'' if i else label:<14}{text}", flush=True)

    def end(self) -> None:
        """Print the problems and their number."""
        for label, texts in ("warning", self.warnings), ("error", self.errors):
            for text in texts:
                self.line(label, text)
        found = f"{counted(len(self.errors), 'error')}, {counted(len(self.warnings), 'warning')}"
        self.line("result", f"{'FAILED' if self.errors else 'ready to run'}: {found}")


def some(items: Iterable[object], between: str = ", ") -> str:
    """The first of the distinct items, and how many more there are."""
    return listed(list(dict.fromkeys(map(str, items))), NAMED, between)


def span(values: Sequence[int], noun: str) -> str:
    """Such as "1 core" or "2 to 4 cores"."""
    return (f"{min(values):,} to " if min(values) < max(values) else "") + counted(max(values), noun)
