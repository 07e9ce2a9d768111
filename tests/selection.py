"""What ``-m core`` and ``-m mpi`` select.

To save time, a file is imported only if its text has the marker, so write these two markers in the file of the test.
``-m core`` leaves out the tests marked `slow`, so that a module marked `core` can have exceptions.
"""

from pathlib import Path

import pytest

MARKERS = ("core", "mpi")


def required_markers(expression: str) -> list[str]:
    """Return those of `MARKERS` that every test selected by ``-m expression`` has."""
    if "or" in expression.split() or "(" in expression:
        return []
    terms = expression.split(" and ")
    return [marker for marker in MARKERS if marker in terms]


def mentions(path: Path, marker: str) -> bool:
    return f"mark.{marker}" in path.read_text(encoding="utf-8")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if not collection_path.match("test_*.py"):
        return None
    for marker in required_markers(config.option.markexpr):
        if not mentions(collection_path, marker):
            return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    check_markers(items)
    if "core" in required_markers(config.option.markexpr):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("slow")])
        items[:] = [item for item in items if not item.get_closest_marker("slow")]


def check_markers(items: list[pytest.Item]) -> None:
    """Refuse a marker that comes from another file, because `pytest_ignore_collect` would lose its test."""
    for marker in MARKERS:
        paths = {item.path for item in items if item.get_closest_marker(marker)}
        for path in sorted(paths):
            if not mentions(path, marker):
                raise pytest.UsageError(f"{path} takes the marker {marker} from another file: write it in this one")
