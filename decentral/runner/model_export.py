"""The weights of a trained network, as a file that the plain module loads."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, install_command, nearest
from decentral.experiment import Experiment, load
from decentral.metrics.running_statistics import final_statistics
from decentral.networks import task_digest
from decentral.preparation import losses
from decentral.state import Array
from decentral.storage.folder import replaced
from decentral.storage.records import final_rows, read_record, read_with_mean


def export(run: str | os.PathLike[str], path: str | Path | None = None, *, agent: int | str | None = None) -> Path:
    """Write the final weights of a network as a safetensors file. Under MPI, one rank is enough.

    The file has the whole `state_dict`, with frozen parameters and buffers. These come from building the module again.

    Args:
        run: The `Outcome` of a finished run, or its folder.
        path: The file. By default it is model.safetensors, or agent-N.safetensors, in the run folder.
        agent: The number or the node name of an agent, for its own model in place of the mean model.

    Returns:
        The path of the file.

    Raises:
        ConfigError: If the run has no such model, its inputs have changed, or the file cannot be written.
    """
    folder = Path(run)
    record = read_record(folder)
    if record is None or not (folder / "final.npz").exists():
        raise ConfigError(f"{folder} has no final model: give the folder of a finished run")
    e = load(folder / "config.toml")
    if not e.kind.has_module:
        raise ConfigError(f'{folder} is a run of "{e.problem["name"]}", not of a network: its models are in final.npz')
    ids = _remaining_agents(record)
    row = None if agent is None else ids.index(_agent_id(record, agent))
    if path is None:
        path = folder / ("model.safetensors" if row is None else f"agent-{ids[row]}.safetensors")
    problem = _rebuilt(e, record, folder)
    point = _point(folder / "final.npz", problem, row)
    with e.kind.module_at(problem, point) as module:
        _save(module, Path(path))
    return Path(path)


def _remaining_agents(record: dict[str, Any]) -> list[int]:
    return sorted(agent for agents in record["placement"] for agent in agents)


def _agent_id(record: dict[str, Any], agent: int | str) -> int:
    """Return the number of an agent. In a string, the name of a node takes precedence over a number."""
    ids = _remaining_agents(record)
    known = {str(number): number for number in ids}
    if isinstance(agent, str) and (names := record["graph"].get("names")):
        known |= {names[number]: number for number in ids}
    if str(agent) not in known:
        raise ConfigError(
            f"the run has no final model of agent {agent}{nearest(str(agent), known)}: give one of its "
            f"{len(ids)} agents, from {ids[0]} to {ids[-1]}"
        )
    return known[str(agent)]


def _rebuilt(e: Experiment, record: dict[str, Any], folder: Path) -> Any:
    """Build the problem of a run again, for its module."""
    with logs.listening(mute=True):
        problem: Any = losses.for_model(e)
    fixed = task_digest.of_fixed_parts(problem.module)
    if problem.d != record["problem"]["d"] or fixed != record["problem"].get("fixed_parts", fixed):
        raise ConfigError(f"the model's layers or frozen weights changed since {folder} ran: undo that to export it")
    return problem


def _point(final: Path, problem: Any, row: int | None) -> Array:
    """Return the parameters and then the statistics of the model in this row of final.npz, or of the mean model."""
    if row is None:
        parts = [read_with_mean(final)["x"][0], final_statistics(final, problem)[0]]
    else:
        parts = []
        for name in ("x", "statistics"):  # Reading to the end verifies the checksum.
            parts += [values for index, values in enumerate(final_rows(final, name)) if index == row]
    return np.concatenate(parts, dtype=problem.start.dtype)


def _save(module: Any, path: Path) -> None:
    try:
        from safetensors.torch import save
    except ImportError:
        raise ConfigError(f"exporting needs the package safetensors: {install_command('safetensors')}") from None
    tensors = {}
    for name, value in module.state_dict().items():
        if not hasattr(value, "is_sparse") or value.is_sparse:
            raise ConfigError(f'"{name}" of the state_dict is not a dense tensor, so safetensors cannot hold it')
        # The format has no shared memory, so tied weights are copied. torch.compile adds "_orig_mod." to the names.
        tensors[name.replace("_orig_mod.", "")] = value.to("cpu", copy=True).contiguous()
    try:
        with replaced(path) as file:
            file.write(save(tensors, metadata={"format": "pt"}))
    except (OSError, ValueError) as error:
        raise ConfigError(f'cannot write "{path}": {getattr(error, "strerror", error)}') from None
