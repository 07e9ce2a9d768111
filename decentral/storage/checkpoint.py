"""Write and read checkpoints, in one file or in one per rank."""

import io
import json
import os
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec import Struct, field

from decentral.errors import ConfigError
from decentral.neighborhood.references import ArcReferences
from decentral.releases import Former
from decentral.state import Array, aligned_empty, drop_later_fields, rows, rows_of
from decentral.storage import formats, npz
from decentral.storage.folder import save_private_arrays
from decentral.storage.records import BEST, Row, read_arrays, read_run_record
from decentral.storage.run_record import AcceptedChange, AttemptEntry, Loss

if TYPE_CHECKING:
    from decentral.kernels.devices import Device
    from decentral.neighborhood import Neighborhood

Verify = Callable[[list[Path], list[str]], bool]
"""A function that does the work of `intact`."""


class Stored(Struct, frozen=True, eq=False):
    """A state array in checkpoint files. Indexing it with global row numbers reads those rows.

    Attributes:
        files: The open file of rank 0, and then the path of each other rank's file. These are opened one at a time,
            because a large run may have more ranks than a process may have open files.
        ranks: The position in `files` of each agent's file, shape (N,).
        counts: The number of rows of each agent, shape (N,).
    """

    name: str
    files: list[Any]
    ranks: Array
    counts: Array

    def __getitem__(self, numbers: Any) -> Array:
        if len(self.files) == 1:
            return self.files[0][self.name][numbers]  # type: ignore[no-any-return]
        return self.read(numbers)

    def read(self, numbers: Array, out: Array | None = None, device: Device | None = None) -> Array:
        """Read these rows in pieces: into `out` if it has their shape and type, and otherwise into a new array.

        That array is on `device`, if one is given.
        """
        empty: Callable[..., Array] = aligned_empty
        give: Callable[[Array], Array] = np.asarray
        if device is not None:
            empty = device.empty
            give = device.give
        owners, rows = self.locate(numbers)
        for rank in sorted(set(owners.tolist())) or [0]:
            file = self.files[rank]
            with opened(file) if rank else nullcontext(file) as part, part.zip.open(f"{self.name}.npy") as member:
                reader = npz.Reader(member)
                shape = (len(numbers), *reader.shape[1:])
                if out is None or out.shape != shape or out.dtype != reader.dtype:
                    out = empty(shape, reader.dtype)
                places = np.flatnonzero(owners == rank)
                places = places[np.argsort(rows[places])]
                reader.copy_rows(rows[places], out, places, give)
        assert out is not None
        return out

    def locate(self, numbers: Array) -> tuple[Array, Array]:
        """Return the file of each of these rows, and its index in that file."""
        if len(self.files) == 1:
            return np.zeros_like(numbers), numbers
        agents = np.searchsorted(np.cumsum(self.counts), numbers, side="right")
        owners = self.ranks[agents]
        rows = numbers.copy()
        for rank in set(owners.tolist()):
            rows_elsewhere = np.cumsum(self.counts * (self.ranks != rank))
            rows[owners == rank] -= rows_elsewhere[agents[owners == rank]]
        return owners, rows


class Checkpoint(Struct, eq=False):
    """A run after `round` rounds. Rows are in global order, so it can be resumed on any number of ranks.

    Attributes:
        parameters: The method's parameters, including the values chosen for "auto".
        kinds: The kind of each state array by name: "agents", "known", "arcs" or "samples".
        arrays: The rows of each state array, or a `Stored` that reads them. When saving with `parts`, only those of
            rank 0. For saving, they may be an `npz.Stream`.
        evaluations: The sample gradients that each agent has evaluated, shape (N,).
        sizes, degrees, ranks: The number of samples, the number of arcs and the file of each agent, shape (N,).
            File 0 is `path`, and the `parts` follow.
        saturated: The number of entries of messages that were clipped.
        vectors: The number of vectors exchanged with each neighbor.
        scale, errors, misses: The values of `runner.judging.course.Course`.
        approach, gradient_bound: What `runner.judging.target_checks.TargetChecks` has stored.
        coordinates: With problem.precondition, the fields of the `Coordinates` in which the state is given.
        overtime: The fields of `Overtime`, if the run has met its target and goes on.
        rows: The last rows of the trace, if a target ended the run a few rounds before this state.
        origin: The digest that the function `origin` returns.
        version: The version of decentral that wrote the checkpoint.
        data: The name of the data set.
        down_bytes: The value of `Neighborhood.down_bytes`, summed over the ranks.
        lost: The lost agents and ranks, as in run.json.
        first: The round from which the remaining agents continued.
        expected: The value of `Outcome.expected`.
        plan, is_rough: The values of `Setup.plan` and `Setup.is_rough`.
        search: What run.json says of the step-size search: its "varied" keys, and the "rounds" that it expects for a "target".
        restart: How often the run has restarted.
        parts: The names of the files that the other ranks have written.
        hosts: If the ranks share no folder, the host of each part. Rank 0 then has a part too, and `path` is only an
            index, whose state arrays have no rows.
        path: The file that it was read from.
        begun_by: The version that began the run, if it was another.
        attempts: The entries of run.json for the earlier attempts.
        first_reader: Whether a data file is read as under `Former.FIRST_READERS`, with which the run began.
        reader: The value of data.reader with which the data file was read, or "".
        times: The modelled time of each agent, if the run has a `Clock`.
        send_times: When each agent sent its last message on that clock. If there are none, they equal `times`.
        earlier_times: The `times` of the other rounds whose messages are in flight.
        overhead_bytes: The value of `Overhead.sent`, summed over the ranks.
        changes: The entry "changes" for the run.json of the run that continues from it. It is not stored.
        step_size: If that run has another [schedule], the step size of the last round. It is not stored.
        training: What training.csv of a task lacks: the "rows" after a target, and each agent's sum and number of the
            "losses" since the last row.
    """

    round: int
    seconds: float
    wire_bytes: int
    ideal_bits: float
    transport_bytes: int
    parameters: dict[str, Any]
    kinds: dict[str, str]
    arrays: dict[str, Any] = field(default_factory=dict)
    evaluations: Array = field(default_factory=lambda: np.zeros(0, np.int64))
    sizes: Array = field(default_factory=lambda: np.zeros(0, np.int64))
    saturated: int = 0
    vectors: int = 0
    scale: float = 1.0
    rows: list[Row] = field(default_factory=list)
    origin: str = ""
    version: str = ""
    data: str = ""
    down_bytes: int = 0
    lost: list[Loss] = field(default_factory=list)
    first: int = 0
    expected: float | None = None
    errors: list[tuple[int, float, float]] = field(default_factory=list)
    restart: int = 0
    degrees: Array = field(default_factory=lambda: np.zeros(0, np.int64))
    ranks: Array = field(default_factory=lambda: np.zeros(0, np.int64))
    parts: list[str] = field(default_factory=list)
    path: Path = Path()
    begun_by: str = ""
    attempts: list[AttemptEntry] = field(default_factory=list)
    first_reader: bool = False
    reader: str = ""
    times: list[float] = field(default_factory=list)
    send_times: list[float] = field(default_factory=list)
    overhead_bytes: dict[str, int] = field(default_factory=dict)
    changes: list[AcceptedChange] = field(default_factory=list)
    step_size: float = 0.0
    training: dict[str, Any] = field(default_factory=dict)
    hosts: list[str] = field(default_factory=list)
    earlier_times: list[list[float]] = field(default_factory=list)
    plan: str = ""
    is_rough: bool = False
    misses: list[tuple[int, float, float]] = field(default_factory=list)
    approach: dict[str, Any] = field(default_factory=dict)
    gradient_bound: Array | None = None
    coordinates: Mapping[str, Array] = field(default_factory=dict)
    overtime: dict[str, Any] = field(default_factory=dict)
    search: dict[str, Any] = field(default_factory=dict)

    def save(self, path: Path, best: Mapping[str, Array] | None = None) -> None:
        """Write the file of rank 0, with the arrays `best` of best.npz. The `parts` of the other ranks must already exist."""
        for part in self.parts:
            if not self.hosts and not path.with_name(part).exists():
                raise ConfigError(f"{path.with_name(part)} was removed before its checkpoint was complete")
        facts = formats.stamp("checkpoint") | {k: getattr(self, k) for k in FACTS}
        facts["lost"] = [loss.content for loss in self.lost]
        facts["attempts"] = [attempt.content for attempt in self.attempts]
        arrays = {"facts": np.array(json.dumps(facts)), **{name: getattr(self, name) for name in OF_AGENTS}}
        if self.gradient_bound is not None:
            arrays["gradient_bound"] = self.gradient_bound
        arrays |= {f"coordinates.{name}": array for name, array in self.coordinates.items()}
        arrays |= {f"best.{name}": array for name, array in (best or {}).items()}
        save_private_arrays(path, arrays | {f"state.{name}": rows for name, rows in self.arrays.items()})

    @property
    def first_version(self) -> str:
        """The version that began the run."""
        return self.begun_by or self.version

    @property
    def folder(self) -> Path:
        return self.path.parents[1]

    @property
    def lost_agents(self) -> list[int]:
        return [agent for loss in self.lost for agent in loss.agents]

    @property
    def has_just_changed(self) -> bool:
        """Whether the run continues from this state with other code, data or keys than those that led to it."""
        return bool(self.kinds and self.changes) and self.changes[-1].round == self.round

    def best_model(self) -> dict[str, Array]:
        """Return the arrays that best.npz had at this round, if any.

        An old checkpoint lacks them. It gets those of its folder, which may be of a later round.
        """
        best = {}
        if self.kinds:
            with opened(self.path) as file:
                best = _named(file, "best.")
        return best or read_arrays(self.folder / BEST)

    def read(self, name: str, numbers: Array, spare: Array | None, device: Device | None = None) -> Array:
        """Return these rows of a state array, on `device` if one is given. They may overwrite `spare` if that is large.

        A small array of an initial state may be a constant that is used elsewhere, such as the degrees of the agents.
        """
        stored = self.arrays[name]
        if not isinstance(stored, Stored):
            rows = np.ascontiguousarray(stored[numbers])
            return rows if device is None else device.give(rows)
        is_usable = spare is not None and spare.size > npz.PIECE and spare.flags.carray
        return stored.read(numbers, spare if is_usable else None, device)

    def restore(self, state: Any, hood: Neighborhood) -> None:
        """Copy this rank's rows into the state, and restore the traffic counters."""
        if self.kinds:
            drop_later_fields(state, self.kinds)
        if self.kinds and (needed := {name for name, *_ in rows(state)}) != self.kinds.keys():
            has, needs = (", ".join(sorted(names)) for names in (self.kinds, needed))
            raise self.unusable(
                f"has the state of an older version of this method: it holds {has}, and the method needs {needs}"
            )
        index = {
            "agents": hood.agents,
            "known": hood.known,
            "arcs": hood.arcs,
            "samples": rows_of(hood.agents, self.sizes),
        }
        restored: list[Array] = []
        for name, kind in self.kinds.items():
            *path, last = name.split(".")
            owner = state
            for part in path:
                owner = owner[int(part)] if isinstance(owner, list) else getattr(owner, part)
            spare = getattr(owner, last)
            numbers = hood.heard if isinstance(owner, ArcReferences) else index[kind]
            if hood.device is not None or any(np.may_share_memory(spare, other) for other in restored):
                spare = None
            setattr(owner, last, None)  # A device frees the old array before it gets the new one.
            restored.append(self.read(name, numbers, spare, hood.device))
            setattr(owner, last, restored[-1])
        if self.arrays:  # Without them the method restarts, and what its `init` has sent counts.
            hood.count_from()
        hood.vectors += self.vectors
        if hood.rank == 0:  # the totals are sums over the ranks, so only one rank continues them
            hood.count_from(
                hood.wire_bytes + self.wire_bytes,
                hood.ideal_bits + self.ideal_bits,
                hood.vectors,
                hood.sent + self.transport_bytes,
                self.saturated,
                hood.down_bytes + self.down_bytes,
            )

    def lacking(self, has: Callable[[Path], bool]) -> str:
        """Name the parts on private disks for which `has` is false, with their hosts, or return ""."""
        pairs = zip(self.parts, self.hosts, strict=False)
        return ", ".join(f"{part} of host {host}" for part, host in pairs if not has(self.path.with_name(part)))

    def unusable(self, why: str) -> ConfigError:
        """The error for a run that cannot continue from this checkpoint."""
        return ConfigError(f"{self.path} {why}. {kept(self.path.parent)}")

    @classmethod
    def load(
        cls, path: Path, origin: str | None = None, check: bool = True, content: bytes | None = None
    ) -> Checkpoint:
        """Open a checkpoint. Rows are read when they are indexed, and fields that the file lacks take their defaults.

        Args:
            check: Whether to verify the checksums of all its files.
            content: The bytes of the file, on a host that does not have it.

        Raises:
            ConfigError: If the file is damaged, has a newer format, or has another origin than the given one.
        """
        try:
            file = opened(path if content is None else io.BytesIO(content))
            facts = json.loads(str(file["facts"]))
            formats.check("checkpoint", facts, path)
            facts.setdefault("restart", len(facts.get("again", ())))  # The oldest keep the warning of a restart
            facts.setdefault("first_reader", Former.FIRST_READERS.holds_in(facts.get("version", formats.UNNAMED)))
            facts.setdefault("reader", "" if facts["first_reader"] else Former.INDEX_AS_FEATURE.release)
            facts = {name: facts[name] for name in FACTS if name in facts}
            if origin is not None and facts.get("origin", origin) != origin:
                raise ConfigError(f"{path} is the checkpoint of another configuration")
            parts = [path.with_name(part) for part in facts.get("parts", ())]
            if check and not intact([path, *parts], list(facts["kinds"])):
                raise ValueError
            if "data" not in facts:  # then only run.json names the data set
                facts["data"] = read_run_record(path.parents[1]).data.name.removeprefix("generated")
            facts["lost"] = [Loss.of(loss) for loss in facts.get("lost", ())]
            facts["attempts"] = [AttemptEntry.of(attempt) for attempt in facts.get("attempts", ())]
            found = cls(**facts, **{name: file[name] for name in OF_AGENTS if name in file}, path=path)
            if "gradient_bound" in file:
                found.gradient_bound = file["gradient_bound"]
            found.coordinates = _named(file, "coordinates.")
            counts = {"arcs": found.degrees, "samples": found.sizes}
            files, each = [file, *parts], np.ones_like(found.ranks)
            found.arrays = {
                name: Stored(f"state.{name}", files, found.ranks, counts.get(kind, each))
                for name, kind in found.kinds.items()
            }
            return found
        except ConfigError:
            raise
        except PermissionError:
            raise ConfigError(f"{path} can be read only by its owner, since it may reveal samples") from None
        except Exception:  # NumPy raises many different exceptions for damaged files
            raise ConfigError(f"{path} is damaged") from None


FACTS = (
    "round", "seconds", "wire_bytes", "ideal_bits", "transport_bytes", "saturated", "vectors", "down_bytes", "parameters", "kinds",
    "scale", "rows", "origin", "version", "data", "lost", "first", "expected", "errors", "restart", "parts", "begun_by", "attempts",
    "first_reader", "reader", "times", "send_times", "overhead_bytes", "training", "hosts", "earlier_times", "plan", "is_rough",
    "misses", "approach", "overtime", "search",
)  # fmt: skip
OF_AGENTS = ("evaluations", "sizes", "degrees", "ranks")


def _named(file: Any, prefix: str) -> dict[str, Array]:
    """Return the arrays of an open .npz whose names have this prefix, without it."""
    return {name.removeprefix(prefix): file[name] for name in file if name.startswith(prefix)}


def opened(path: Path | io.BytesIO) -> Any:
    """An .npz whose arrays are read when they are asked for."""
    from zipfile import ZipFile  # 6 ms

    if isinstance(path, Path):
        ZipFile(path).close()  # np.load leaves the file of a damaged one open
    return np.load(path, allow_pickle=False)


def intact(files: list[Path], names: list[str]) -> bool:
    """Whether the checksums of these files of a checkpoint are right, and each has the state arrays `names`."""
    try:
        for file in files:
            # With a damaged shape NumPy reads only part of an array, and so never reaches its checksum.
            with opened(file) as whole:
                if whole.zip.testzip() or not {f"state.{name}" for name in names} <= set(whole):
                    return False
    except Exception:  # NumPy raises many different exceptions for damaged files
        return False
    return True


def save_part(folder: Path, k: int, arrays: Mapping[str, Array | npz.Stream]) -> tuple[str, str]:
    """Write the rows of one rank after round k. Return (unique file name, ""), or ("", error) on failure."""
    path = folder / "checkpoint" / f"round-{k}.{os.urandom(4).hex()}"
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        save_private_arrays(path, {f"state.{name}": rows for name, rows in arrays.items()})
    except OSError as error:
        return "", error.strerror or str(error)
    return path.name, ""


def checkpoints(folder: Path, runs: str = "") -> list[Path]:
    """The checkpoints of a run folder, or with runs="*/" of those in this folder; the latest first."""
    return sorted(folder.glob(f"{runs}checkpoint/*.npz"), key=round_of, reverse=True)


def remove_checkpoints(folder: Path, kept: Collection[str] = ()) -> None:
    """Delete the files of checkpoints, except those whose name or stem is in `kept`. Raises OSError.

    After every step, each remaining checkpoint has all its parts. A file that cannot be deleted does not protect the rest.
    """
    failures = []
    for path in sorted((folder / "checkpoint").glob("*"), key=lambda path: (path.suffix != ".npz", round_of(path))):
        if path.name not in kept and path.name.partition(".")[0] not in kept:
            try:
                path.unlink()
            except OSError as error:
                failures.append(error)
    if failures:
        raise failures[0]


def round_of(path: Path) -> int:
    """The round in the name of a checkpoint; -1 where there is none."""
    number = path.stem.rpartition("-")[2]
    return int(number) if number.isdecimal() else -1


def kept(checkpoint: Path) -> str:
    """The end of the error message for a checkpoint that cannot be used."""
    return f"It is kept: to start at round 0, move {checkpoint} away, or give --force to decentral run"
