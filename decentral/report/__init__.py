"""Tables, figures and an HTML page from run folders. Nothing here starts a run."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from decentral.report.reading.groups import Group, groups
from decentral.report.reading.runs import Run, read_runs
from decentral.report.reading.targets import common_target, parse_target
from decentral.report.tables.compare import Row, show, summary, table

__all__ = [
    "Group", "Row", "Run", "common_target", "default_folder", "draw", "groups", "heat_map", "parse_target", "read_runs", "report",
    "show", "summary", "table",
]  # fmt: skip
_DRAWING = {
    "default_folder": "writing",
    "report": "writing",
    "draw": "drawing.own_axes",
    "heat_map": "drawing.heat_maps",
}

if TYPE_CHECKING:
    from decentral.report.drawing.heat_maps import heat_map
    from decentral.report.drawing.own_axes import draw
    from decentral.report.writing import default_folder, report
else:

    def __getattr__(name: str) -> Any:
        """Import the figures on first use, because studies and tables need none."""
        if name not in _DRAWING:
            raise AttributeError(f"module 'decentral.report' has no attribute {name!r}")
        return getattr(import_module(f"decentral.report.{_DRAWING[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
