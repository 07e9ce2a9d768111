"""On private disks, the first host's folder may be an old copy, or its rank may have been lost while the others went on.

Rank 0 chooses the checkpoint to continue from, and the other disks then follow its folder. So it first takes over what
a disk with a newer checkpoint has. Nothing is written unless that checkpoint is intact, and has the inputs of this job.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from decentral import logs
from decentral.errors import ConfigError, InputsChangedError
from decentral.experiment import Experiment
from decentral.experiment.named_run import NamedRun
from decentral.preparation import inputs
from decentral.runner.resuming import survivors
from decentral.runner.resuming.checkpoint_choice import ACCEPT, Request, move_to_unused, next_restart
from decentral.runner.resuming.copies import FILES, write_pieces
from decentral.storage.checkpoint import Checkpoint, checkpoints, intact
from decentral.storage.disks import Disks
from decentral.storage.models import agents_of
from decentral.storage.newest import state_to_continue
from decentral.storage.recorder import Recorder, unwritable
from decentral.storage.records import DONE, read_run_record
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)


@dataclass(frozen=True)
class Index:
    """A checkpoint that the disk of a rank knows. `parts` has the host that wrote each part, and `agents` its agents."""

    rank: int
    name: str
    restart: int
    round: int
    parts: dict[str, str]
    agents: list[list[int]]
    arrays: list[str]

    @property
    def progress(self) -> tuple[int, int]:
        return self.restart, self.round


@dataclass(frozen=True)
class Inventory:
    """What one disk has in the run folder: run.json, the checkpoints, and the size of each file."""

    record: dict[str, Any] = field(default_factory=dict)
    indexes: list[Index] = field(default_factory=list)
    sizes: dict[str, int] = field(default_factory=dict)


def follow_newest(run: NamedRun, disks: Disks, request: Request, recorder: Recorder) -> None:
    """Give rank 0's folder the newest complete checkpoint of any disk, or raise ConfigError. COLLECTIVE."""
    if disks.is_shared and not request.resume:
        return
    own = disks.ranks.together(lambda: _inventory(disks))
    every = disks.ranks.all_gather(own)
    records = [RunRecord.of(inventory.record) for inventory in every]
    restart = next_restart(records[0])
    known = [[index for index in inventory.indexes if index.restart >= restart] for inventory in every]
    present = {Path(name).name for inventory in every for name in inventory.sizes}
    while True:
        chosen, missing = state_to_continue(known, present)
        if chosen is None or (chosen.rank == 0 and not (missing and request.resume)):
            return
        where = f"{disks.folder} has a checkpoint of round {chosen.round} on {disks.hosts[chosen.rank]}"
        refusal: ConfigError
        if not request.resume:
            refusal = ConfigError(f"{where}: continue with --resume, or start over with --force")
        elif missing := missing or _damaged(disks, chosen):
            refusal = ConfigError(f"{where}, which {_lacks(run, disks, chosen, missing, every)}")
        elif not request.accept_changes and (
            changed := _changed(run.experiment, disks, records[chosen.rank], records[0])
        ):
            refusal = InputsChangedError(
                f"{where}, and {changed} changed since: undo that, {ACCEPT}, or move that folder away"
            )
        else:
            disks.ranks.share(lambda: _keep_other_work(disks.folder, records))
            _take_over(disks, chosen, every[chosen.rank], known[chosen.rank], recorder)
            return
        if chosen.rank == 0 or records[chosen.rank].status not in DONE:
            raise refusal
        if known[0] and request.resume:  # It may be a result that --force has replaced elsewhere.
            log.warning(
                f"{where}, which lacks parts on these hosts or has other inputs. It moves to unused/ there, with its models"
            )
        known[chosen.rank] = []


def _damaged(disks: Disks, index: Index) -> list[str]:
    """Return the parts that are damaged on some disk. COLLECTIVE."""
    paths = [disks.folder / "checkpoint" / part for part in index.parts if disks.is_keeper]
    own = [path.name for path in paths if path.exists() and not intact([path], index.arrays)]
    return [part for parts in disks.ranks.all_gather(own) for part in parts]


def _differing_inputs(one: RunRecord, other: RunRecord) -> list[str]:
    return [what for what, digest in one.inputs.digests.items() if other.inputs.digests.get(what, digest) != digest]


def _changed(e: Experiment, disks: Disks, newer: RunRecord, first: RunRecord) -> str:
    """Name an input of the newer run that this job may not have, or return "". COLLECTIVE."""
    changed = inputs.changed(e, newer, disks.ranks)
    differing = _differing_inputs(newer, first)
    if differing and not changed and not inputs.changed(e, first, disks.ranks):
        return differing[0]  # On other ranks, the sites' own data cannot be compared before the set-up.
    return changed


def _keep_other_work(folder: Path, records: list[RunRecord]) -> None:
    """Move rank 0's results to unused/ if another disk has had other inputs, because it does not continue them."""
    if any(_differing_inputs(records[0], other) for other in records):
        files = [path for path in map(folder.joinpath, (*FILES, "final.npz")) if path.exists()]
        try:
            log.info(f"the first host's results from other inputs are now in {move_to_unused(folder, files)}")
        except OSError as error:
            raise unwritable(folder, error) from None


def _lacks(run: NamedRun, disks: Disks, index: Index, missing: list[str], every: list[Inventory]) -> str:
    """Say which parts a checkpoint lacks, and how to go on."""
    agents = dict(zip(index.parts, index.agents, strict=True))
    present: dict[str, tuple[str, list[int]]] = {}
    for host, inventory in zip(disks.hosts, every, strict=True):
        for part in index.parts:
            if part not in missing and f"checkpoint/{part}" in inventory.sizes:
                present.setdefault(part, (host, agents[part]))
    record = RunRecord.of(every[index.rank].record)
    absent = sorted({*run.experiment.gone, *record.lost_agents, *(agent for part in missing for agent in agents[part])})
    parts = ", ".join(f"{part} of host {index.parts[part]}" for part in missing)
    return (
        f"needs {parts} (missing or damaged on the hosts of this job). Nothing was deleted: bring back that host with "
        "its latest folder, copy these files into checkpoint/ on another host, or start at round 0 with --force"
    ) + survivors.commands(run, record, index.round, list(present.values()), absent)


def _inventory(disks: Disks) -> Inventory:
    if not disks.is_keeper:
        return Inventory()
    folder = disks.folder
    record = read_run_record(folder)
    inventory = Inventory(record.content)
    for path in [*map(folder.joinpath, FILES), *folder.glob("checkpoint/*")]:
        with suppress(OSError):
            inventory.sizes[path.relative_to(folder).as_posix()] = path.stat().st_size
    for path in checkpoints(folder):
        with suppress(ConfigError):  # A damaged index says nothing about progress.
            checkpoint = Checkpoint.load(path, check=False)
            checkpoint.arrays = {}  # closes its file
            if disks.is_shared and not checkpoint.hosts:  # No other disk can have anything of it.
                return Inventory()
            files = list(zip(agents_of(checkpoint, record), checkpoint.ranks.tolist(), strict=False))
            agents = [[agent for agent, file in files if file == number + 1] for number in range(len(checkpoint.parts))]
            hosts = checkpoint.hosts or [disks.hosts[disks.ranks.rank]] * len(checkpoint.parts)
            parts = dict(zip(checkpoint.parts, hosts, strict=True))
            index = Index(
                disks.ranks.rank, path.name, checkpoint.restart, checkpoint.round, parts, agents, list(checkpoint.kinds)
            )
            inventory.indexes.append(index)
    return inventory


def _take_over(disks: Disks, chosen: Index, inventory: Inventory, indexes: list[Index], recorder: Recorder) -> None:
    """Copy the trace, the record and the newer indexes from the disk that has `chosen` to rank 0's."""
    log.info(f"{disks.hosts[chosen.rank]} has round {chosen.round}, which is newer than the first host's folder")
    record = RunRecord.of(inventory.record)
    record.status = "interrupted"  # Rank 0 has no final models, even if that disk has.
    for name in FILES:
        if name in inventory.sizes:
            _fetch(disks, chosen.rank, name, inventory.sizes[name])
    disks.ranks.share(lambda: _store(recorder, record))
    for index in reversed(indexes):  # These come last, so that an interrupted copy is repeated.
        if index.progress >= chosen.progress:
            name = f"checkpoint/{index.name}"
            _fetch(disks, index.rank, name, inventory.sizes[name])


def _store(recorder: Recorder, record: RunRecord) -> None:
    try:
        (recorder.folder / "checkpoint").mkdir(exist_ok=True)
        recorder.write(record)
    except OSError as error:
        raise unwritable(recorder.folder, error) from None


def _fetch(disks: Disks, sender: int, name: str, size: int) -> None:
    """Replace a file of rank 0's folder by that of another rank. COLLECTIVE."""
    path = disks.folder / name

    def copy() -> None:
        if disks.ranks.rank == sender:
            with path.open("rb") as source:
                for _ in disks.relay(source, size, [sender, 0]):
                    pass
        elif disks.ranks.rank == 0:
            pieces = disks.relay(None, size, [sender, 0])
            try:
                write_pieces(path, 0, pieces, is_private=name not in FILES)
            except OSError as error:
                for _ in pieces:  # The sender must not wait for ever.
                    pass
                raise unwritable(disks.folder, error) from None

    disks.ranks.together(copy)
