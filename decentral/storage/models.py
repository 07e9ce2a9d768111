"""The models that a run folder holds: the final ones, those of the last checkpoint, and the best."""

import zipfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, FormatError
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint, checkpoints, intact
from decentral.storage.records import BEST, final_rows, read_best
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)


@dataclass(frozen=True)
class Models:
    """Stored models, of which one row is in memory at a time.

    Attributes:
        agents: The id of each row's agent. It is empty if the only row is the mean model.
        rows: A function that yields the rows of "x" or of "statistics".
        samples: The number of samples of each row's agent, as far as it is recorded.
    """

    agents: list[int]
    rows: Callable[[str], Iterator[Array]]
    samples: Sequence[int] = ()


def latest_models(folder: Path, record: RunRecord) -> Models:
    """Return the final models, or else those of the last intact checkpoint that are on this disk. Raises ConfigError."""
    attackers = set(record.attackers)
    if (folder / "final.npz").exists():
        rows = partial(final_rows, folder / "final.npz")
        if record.final == "mean":
            return Models([], rows)
        honest = {row: agent for row, agent in enumerate(record.remaining_agents) if agent not in attackers}
        samples = [holding.samples for row, holding in enumerate(record.holdings) if row in honest]
        return Models(list(honest.values()), rows, samples)
    elsewhere = ""
    for path in checkpoints(folder):
        try:
            checkpoint = Checkpoint.load(path, check=False)
            elsewhere = checkpoint.lacking(Path.exists)
            files = dict(enumerate([path, *map(path.with_name, checkpoint.parts)]))
            here = list(range(len(checkpoint.sizes)))
            if elsewhere:
                files = {number: file for number, file in files.items() if file.exists()}
                here = [row for row in here if checkpoint.ranks[row] in files]
            if not intact(list(files.values()), list(checkpoint.kinds)):
                raise ConfigError(f"{path} is damaged")
        except FormatError:
            raise
        except ConfigError as error:
            log.warning(str(error))
            continue
        here = [row for row in here if row not in attackers]  # Such a run has lost no agents.
        if not here:
            continue
        agents = np.array(agents_of(checkpoint, record))[here].tolist()
        notice = f"{folder} has no final model ({record.status}): these are the weights of round {checkpoint.round}"
        if elsewhere:
            notice += f", from the agents {agents} of {len(checkpoint.sizes)}. This disk lacks {elsewhere}"
        log.warning(notice)
        return Models(agents, partial(_checkpoint_rows, checkpoint, here), checkpoint.sizes[here].tolist())
    if elsewhere:
        raise ConfigError(
            f"{folder} has no final model ({record.status}), and parts of its checkpoint are on other disks: finish the "
            f"run, or copy {elsewhere} into {folder / 'checkpoint'}"
        )
    raise ConfigError(
        f"{folder} has no final model and no checkpoint ({record.status}): give the folder of another run"
    )


def agents_of(checkpoint: Checkpoint, record: RunRecord) -> list[int]:
    """Return the id of the agent in each row of a checkpoint."""
    lost_later = set(record.lost_agents) - set(checkpoint.lost_agents)
    return sorted({*record.remaining_agents, *lost_later})


def best_model(folder: Path) -> Models:
    """Return the mean model that record.best has kept. Raises ConfigError."""
    best = read_best(folder)
    if best is None:
        raise ConfigError(f'{folder} has no best model: run with record.best, e.g. "test_loss", or leave out --best')
    log.info(f"the best model is that of round {best['round']}, with {best['metric']} = {best['value']:.6g}")
    return Models([], partial(final_rows, folder / BEST))


def _checkpoint_rows(checkpoint: Checkpoint, rows: list[int], wanted: str) -> Iterator[Array]:
    keys = checkpoint.parameters
    evaluates_common = keys.get("evaluate") == "common" or keys.get("exchange") == "mean"
    if wanted == "x" and "common" in checkpoint.kinds and evaluates_common:
        wanted = "common"
    for name in checkpoint.kinds:
        if name == wanted or (wanted == "statistics" and name.endswith(".statistics")):
            try:
                for row in rows:
                    yield checkpoint.read(name, np.array([row]), None)[0]
            except OSError, zipfile.BadZipFile:
                raise ConfigError(f"the run has replaced {checkpoint.path} meanwhile: export again") from None
            return
