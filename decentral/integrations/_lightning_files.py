"""This module stores a Lightning checkpoint together with the training state of each rank.

    NAME.ckpt               Lightning's file with the mean model. Its entry `KEY` names the folder of its states.
    NAME.ckpt.ranks/TOKEN/  A folder of `Peers.save`. Each save has a new random token.

A save writes the states, then renames the complete file into place, and then deletes the states of the file that it has replaced.
So whenever it is interrupted, NAME.ckpt is complete and names complete states of the same step.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from decentral.errors import ConfigError
from decentral.storage import formats
from decentral.storage.folder import sync
from decentral.torch import tensors
from decentral.torch.loop.saving.storage import KIND

KEY = "decentral"


def states_root(path: Path) -> Path:
    """Return the folder that holds the per-rank states of all checkpoints written to `path`."""
    return path.with_name(f"{path.name}.ranks")


def new_states(path: Path) -> Path:
    """Return a new, randomly named folder for the per-rank states of a checkpoint at `path`."""
    return states_root(path) / os.urandom(6).hex()


def entry(checkpoint: dict[str, Any], states: Path) -> dict[str, Any]:
    """Return the entry of a Lightning checkpoint that names the folder of its per-rank states, and holds a hash of its weights."""
    return formats.stamp(KIND) | {"states": [states.parent.name, states.name], "weights": _fingerprint(checkpoint)}


def states_of(checkpoint: dict[str, Any], path: Path) -> Path | None:
    """Return the folder with the per-rank states of a loaded checkpoint, or None if it has none or its weights were edited."""
    if KEY not in checkpoint:
        return None
    formats.check(KIND, checkpoint[KEY], path)
    if checkpoint[KEY]["weights"] != _fingerprint(checkpoint):
        return None
    return path.resolve().parent.joinpath(*checkpoint[KEY]["states"])


def _fingerprint(checkpoint: dict[str, Any]) -> int:
    weights = checkpoint.get("state_dict", {}).values()
    return tensors.fingerprint([t for t in weights if isinstance(t, torch.Tensor)], devices=False)


def replace(path: Path, write: Callable[[Path], None], states: Path | None) -> None:
    """Replace a checkpoint file atomically, and then delete the per-rank states of its earlier versions.

    Args:
        write: A function that writes the checkpoint to a given path. Lightning's own writing is not atomic across file
            systems.
        states: The folder of the new checkpoint's states, which is kept.

    Raises:
        ConfigError: If the file cannot be written. The earlier checkpoint is intact then.
    """
    part = (states or path.parent) / f".{path.name}.part{os.urandom(4).hex()}"
    try:
        write(part)
        sync(part)
        os.replace(part, path)
    except OSError as error:
        raise ConfigError(f'cannot write the checkpoint "{path}": {error}') from None
    finally:
        with suppress(OSError):
            part.unlink()
    with suppress(OSError):  # not every file system can sync a folder
        sync(path.parent)
    remove_states(path, keep=states)


def remove_states(path: Path, keep: Path | None = None) -> None:
    """Delete the per-rank states of the checkpoints written to `path`, except for the folder `keep`."""
    root = states_root(path)
    for folder in [root] if keep is None else set(root.iterdir()) - {keep}:
        shutil.rmtree(folder, ignore_errors=True)
