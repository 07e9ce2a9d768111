"""The way of the final models: from the ranks to final.npz, and from there to `Outcome.x`."""

import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Array
from decentral.storage import npz
from decentral.storage.records import read_arrays, read_final
from decentral.transport.tags import Tag

SMALL = 1 << 23
"""Up to this many bytes, rank 0 holds the rows of all agents."""


def gathered(rows: Agents, hood: Neighborhood, comm: Any) -> Array | npz.Stream | None:
    """Return the rows of all agents on rank 0, or if they are large, a stream that all ranks must exhaust. COLLECTIVE."""
    agents = int(hood.graph.n_agents)
    if agents * rows[0].nbytes <= SMALL:
        return hood.collect("agents", rows)
    if comm is None:
        return npz.streamed(rows, hood.take)
    return npz.Stream((agents, rows.shape[1]), rows.dtype, _pieces(rows, hood, comm))


def _pieces(rows: Agents, hood: Neighborhood, comm: Any) -> Iterator[Array]:
    """Yield on rank 0 the pieces of all rows. The others send synchronously, so that messages do not pile up there."""
    if hood.rank:
        for row in rows:
            for piece in npz.pieces_of(row):
                comm.Ssend(hood.take(piece), 0, Tag.LARGE_COLLECTIVE)
        return
    own = iter(rows)
    for rank in hood.placement.tolist():
        if rank == 0:
            yield from map(hood.take, npz.pieces_of(next(own)))
            continue
        for like in npz.pieces_of(rows[0]):
            piece = np.empty(like.shape, like.dtype)
            comm.Recv(piece, rank, Tag.LARGE_COLLECTIVE)
            yield piece


def repeated(row: Array, hood: Neighborhood) -> Array | npz.Stream | None:
    """Return the result of `gathered` if all agents have this host row (1, d), without sending it."""
    agents = int(hood.graph.n_agents)
    if hood.rank:
        return None
    if agents * row.nbytes <= SMALL:
        return np.repeat(row, agents, axis=0)
    pieces = (piece for _ in range(agents) for piece in npz.pieces_of(row))
    return npz.Stream((agents, row.shape[1]), row.dtype, pieces)


def norm_of_mean(x: Agents, hood: Neighborhood) -> float:
    """Return ‖x̄‖, which says how large a consensus error is. COLLECTIVE."""
    sums = (hood.sum(hood.take(x[:, at : at + npz.PIECE]).sum(axis=0)) for at in range(0, x.shape[1], npz.PIECE))
    return float(np.linalg.norm([np.linalg.norm(total / hood.graph.n_agents) for total in sums]))


class Unread:
    """The models of a final.npz. The file is kept open, so they outlast its removal or replacement."""

    def __init__(self, path: Path):
        self.path = path
        self.file = path.open("rb")
        weakref.finalize(self, self.file.close)

    def read(self) -> Array | None:
        self.file.seek(0)
        return read_arrays(self.path, file=self.file).get("x")

    def __reduce__(self) -> tuple[Any, ...]:
        return np.asarray, (self.read(),)


def stored_models(folder: Path) -> Any:
    """Return the value for `Outcome.x`: the models of a run folder, `Unread` if they are large, or None."""
    path = folder / "final.npz"
    return Unread(path) if path.exists() and path.stat().st_size > SMALL else read_final(path)


class ReadOnFirstUse:
    """The descriptor of `Outcome.x`, which replaces an `Unread` by its models."""

    def __get__(self, outcome: Any, owner: type | None = None) -> Any:
        if outcome is None:
            return None
        fields = vars(outcome)
        if isinstance(fields["x"], Unread):
            fields["x"] = fields["x"].read()
        return fields["x"]

    def __set__(self, outcome: Any, x: Any) -> None:
        vars(outcome)["x"] = x
