"""This module avoids repeated copies of frozen weights that are equal on all ranks, such as the base model under an adapter.

A checkpoint holds their hashes (fingerprints), and the name of a file FOLDER/frozen-DIGEST.pt with their values. Later
checkpoints share that file.

Only a hash shows that a frozen weight has changed, because a write through `.data` leaves no other trace.
"""

from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch

from decentral.storage import formats
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.saving import storage


def _fingerprint(p: torch.Tensor) -> int:
    return tensors.fingerprint([p], devices=False)


def common(parameters: ModelParameters, job: Job) -> dict[str, int]:
    """Return, by name, the hashes of the parameters that have never been trainable and are equal in all replicas.

    This call is COLLECTIVE.
    """
    own = {
        name: _fingerprint(p)
        for name, p in parameters.named.items()
        if name not in parameters.exchanged and not p.requires_grad and p.layout == torch.strided
    }
    every = job.ranks.all_gather(own)
    agreed = {name for name in own if all(other.get(name) == own[name] for other in every)}
    if job.is_lane:
        agreed = set.intersection(*job.world.all_gather(agreed))
    return {name: fingerprint for name, fingerprint in own.items() if name in agreed}


def save(parameters: ModelParameters, job: Job, folder: Path, values: bool) -> dict[str, Any]:
    """Return the checkpoint entry with the hashes of the frozen weights, and the name of their file or None.

    If `values` is true, also write the weights to that file, unless it exists. This call is COLLECTIVE.
    """
    fingerprints = common(parameters, job)
    if not (values and fingerprints):
        return {"fingerprints": fingerprints, "file": None}
    weights = {name: tensors.local(parameters.named[name]).detach() for name in fingerprints}
    described = [(name, tuple(t.shape), t.dtype, fingerprints[name]) for name, t in weights.items()]
    path = folder / f"frozen-{sha256(repr(described).encode()).hexdigest()[:16]}.pt"

    def write(is_its_turn: bool) -> None:
        if is_its_turn and not path.exists():
            storage.write(path, formats.stamp(storage.KIND) | {"frozen": weights})

    job.world.together(lambda: write(job.ranks.rank == 0))
    job.world.together(lambda: write(True))  # for the ranks that do not share its folder
    return {"fingerprints": fingerprints, "file": path.name}


def differing(parameters: ModelParameters, entry: dict[str, Any]) -> list[str]:
    """Return the names of the frozen parameters whose hashes differ from those in `entry`, which is a result of `save`."""
    named = parameters.named
    return [
        name for name, saved in entry["fingerprints"].items() if name in named and _fingerprint(named[name]) != saved
    ]


def read(folder: Path, entry: dict[str, Any], names: list[str]) -> dict[str, torch.Tensor]:
    """Return the saved values of the named frozen parameters, or raise ConfigError if their file is missing or damaged."""
    saved = storage.read(folder / Path(entry["file"]).name)["frozen"]
    return {name: saved[name] for name in names}


def lazy_clone(p: torch.Tensor) -> torch.Tensor:
    """Return a copy of this rank's values that shares their memory until either is written."""
    own = tensors.local(p)
    with suppress(RuntimeError):
        return own.data._lazy_clone()
    # Memory that is mapped from a file cannot be shared, so the weights first move to PyTorch's own.
    with torch.inference_mode(False):
        own.data = own.data.clone()
    return own.data._lazy_clone()
