"""The per-sample tables of SAGA and SVRG in checkpoints, where each agent has a file of its own.

Each rank writes those of its agents to FOLDER/tables/AGENT/ on its own host. In their place, the checkpoint holds a
random token that names these files.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from decentral.loop import Setup
from decentral.state import Array, rows
from decentral.storage.checkpoint import Checkpoint, opened
from decentral.storage.folder import save_private_arrays


def new_token() -> str:
    return os.urandom(4).hex()


def _folders(folder: Path, setup: Setup) -> list[Path]:
    return [folder / "tables" / str(agent) for agent in setup.graph.ids[setup.hood.agents]]


def of_state(state: Any, setup: Setup) -> dict[str, Array]:
    """Return the arrays with a row per sample, if each agent has its own data file. They do not leave their rank."""
    if setup.data is None or setup.data.shares is None:
        return {}
    return {name: setup.hood.take(array) for name, kind, array in rows(state) if kind == "samples"}


def save(folder: Path, setup: Setup, k: int, token: str, tables: Mapping[str, Array]) -> str:
    """Write each local agent's rows of the per-sample gradient `tables` to its file "round-K.TOKEN", where K is the round k.

    `token` is the random string by which the checkpoint refers to these files. Return the error text, or "" on success.
    """
    try:
        for place, samples in zip(_folders(folder, setup), setup.problem.slices(), strict=True):
            place.mkdir(parents=True, exist_ok=True)
            save_private_arrays(place / f"round-{k}.{token}", {name: table[samples] for name, table in tables.items()})
    except OSError as error:
        return error.strerror or str(error)
    return ""


def prune(folder: Path, setup: Setup, k: int, token: str, kept: list[str]) -> None:
    """Delete the local agents' old files of per-sample gradients.

    The files with the suffix `token` stay, as do those of rounds other than k whose stems, such as "round-100", are in `kept`.
    """
    for place in _folders(folder, setup):
        with suppress(OSError):
            for file in place.iterdir():
                if file.suffix != f".{token}" and (file.stem == f"round-{k}" or file.stem not in kept):
                    file.unlink()


class OwnRows:
    """A stand-in for a whole table that holds only this rank's rows, and returns them for any index."""

    def __init__(self, rows: Array):
        self.rows = rows

    def __getitem__(self, numbers: Array) -> Array:
        return self.rows


def restore(checkpoint: Checkpoint, setup: Setup) -> None:
    """Replace the tokens of a checkpoint by the tables of the own agents. Raises ConfigError."""
    for name in (name for name, kind in checkpoint.kinds.items() if kind == "samples"):
        token, parts = checkpoint.arrays[name].files[0][f"state.{name}"], []
        for place in _folders(checkpoint.path.parents[1], setup):
            path = place / f"round-{checkpoint.round}.{token}"
            try:
                with opened(path) as file:
                    parts.append(file[name])
            except Exception:  # as for a damaged checkpoint
                host = os.uname().nodename
                raise checkpoint.unusable(f"needs {path}, which is damaged or not on this host, {host}") from None
        checkpoint.arrays[name] = OwnRows(np.concatenate(parts))
