"""Refuse ranks that give different data or starting points to a run that reads only those of rank 0."""

from contextlib import suppress
from pathlib import Path

from decentral.data import rank_samples
from decentral.data.site_paths import FILE_KEYS
from decentral.data.sites import is_per_agent
from decentral.errors import ConfigError, listed
from decentral.experiment import Experiment, starts
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.common_data import stamp

DATA_REMEDY = (
    f'To train on the samples of every rank, pass {rank_samples.EXAMPLE}, or set data.path = "clients/{{agent}}.csv"'
)


def refuse(e: Experiment, ranks: Ranks) -> None:
    """Compare the files of all ranks, which include the arrays of `configure`. COLLECTIVE."""
    stamps = ranks.all_gather(_stamps(e))
    if others := _differing(stamps, FILE_KEYS):
        raise ConfigError(
            f"the data differ on rank {listed(others)}, and the run would use only those of rank 0. {DATA_REMEDY}. "
            "Otherwise give all ranks the same data"
        )
    if others := _differing(stamps, ("x0",)):
        raise ConfigError(
            f"x0 differs on rank {listed(others)}, and the run would use only that of rank 0. To start each agent at its "
            "own point, pass a row for each on all ranks: x0=numpy.array(comm.allgather(x))"
        )


def _stamps(e: Experiment) -> dict[str, list[int]]:
    """Return the stamps of the files that only rank 0 reads, by key. Other hosts need not have these files."""
    paths = {}
    if not is_per_agent(e.data):
        paths = dict(e.data_keys.files)
    if starts.is_file(e.x0):
        paths["x0"] = str(e.x0)
    stamps = {}
    for key, path in paths.items():
        with suppress(OSError, ValueError):
            stamps[key] = stamp(Path(path))
    return stamps


def _differing(stamps: list[dict[str, list[int]]], keys: tuple[str, ...]) -> list[int]:
    """Return the ranks that have another file than rank 0 for one of these keys."""
    first = stamps[0]
    found = []
    for rank, own in enumerate(stamps):
        if any(own[key] != first[key] for key in keys if key in own and key in first):
            found.append(rank)
    return found
