"""Whether a metric means the same in several rows. Gradient norms and distances depend on the coordinates of the model."""

from collections.abc import Iterable, Iterator, Sequence

from decentral.metrics.names import GRADIENTS
from decentral.report.note import Kind, Note
from decentral.report.reading.groups import Group, listed

IN_COORDINATES = (*GRADIENTS, "consensus", "distance_sq")
KEYS = ("problem.precondition", "data.scale")
"""The keys that change the coordinates."""


def differing_keys(together: Iterable[Group], metrics: Iterable[str]) -> list[str]:
    """Return the keys because of which these metrics cannot rank these groups."""
    if not set(metrics).intersection(IN_COORDINATES):
        return []
    runs = [run for group in together for run in group.runs if run.settings and run.rows]
    return [key for key in KEYS if len({run.settings.get(key) for run in runs}) > 1]


def notes(together: Sequence[Group], metrics: Sequence[str]) -> Iterator[Note]:
    """Yield a note if the groups of some setting are not ranked."""
    places: dict[str, list[Group]] = {}
    for group in together:
        places.setdefault(group.where, []).append(group)
    keys = [key for place in places.values() for key in differing_keys(place, metrics)]
    if keys:
        names = listed(metric for metric in metrics if metric in IN_COORDINATES)
        finding = f"runs that differ in {listed(keys)} measure {names} in different coordinates, so they are not ranked"
        yield Note("", finding, kind=Kind.DOUBT, hint='record the metric "gap", and compare them with --to gap=LEVEL')
