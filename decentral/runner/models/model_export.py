"""Write a trained model to a file: the weights of a network, or the coefficients of a linear model."""

import os
import re
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, DecentralError
from decentral.experiment import Experiment
from decentral.metrics.running_statistics import stored_statistics
from decentral.networks import task_digest, weights
from decentral.networks.pretrained import save as save_pretrained
from decentral.networks.tensors import import_torch
from decentral.preparation import inputs, losses
from decentral.runner.models import coefficient_table, linear_model, row_transform
from decentral.runner.models.model_choice import chosen_models, folder_of, record_of
from decentral.runner.models.stored_experiment import stored_experiment
from decentral.state import Array
from decentral.storage.layout import Layout
from decentral.storage.models import Models
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)
ADAPTER = re.compile(r"base_model\.model\.|\.lora_A\.|\.default\.")
"""Matches the names that PEFT gives to trained tensors."""


def export(
    run: str | os.PathLike[str],
    path: str | Path | None = None,
    *,
    agent: int | str | None = None,
    best: bool = False,
    trained_only: bool = False,
    pretrained: str | Path | None = None,
) -> Path:
    """Write the coefficients of a linear model as a CSV table, or the weights of a network as a safetensors file.

    Under MPI, one rank is enough. The table has the values of `coefficients`.

    A network gives its final weights, or for a run that is stopped, failed or still running those of its last checkpoint.
    The run folder suffices for trained parameters and buffers. Frozen ones come from building the module again, and are
    left out with a warning if that fails. If the run scaled or encoded its rows, the network needs such rows. A warning
    then gives the formula, and the file's metadata has it as "input", with its values as JSON.

    Args:
        run: The `Outcome` of a run, or its folder.
        path: The file. By default it is model.csv or model.safetensors in the run folder, with best or agent-N in
            place of model if you ask for those.
        agent: The number or the node name of an agent, for its own model in place of the mean model.
        best: Whether to take the mean model that `record.best` has kept.
        trained_only: Whether to leave out frozen weights, so that no code of the user runs.
        pretrained: A new or empty folder, which the model's own `save_pretrained` fills. No other file is written.

    Returns:
        The path of the file, or of that folder.

    Raises:
        ConfigError: If the run has no such model, its frozen weights have changed, or the file cannot be written.

    Examples:
        >>> from safetensors.torch import load_file
        >>> network = {"problem": {"name": "torch", "model": "mlp"}, "data": "iris"}
        >>> outcome = decentral.run(network | {"algorithm": "d-psgd", "step_size": 0.1, "graph": "ring:4", "rounds": 5})
        >>> weights = load_file(decentral.export(outcome.folder, "model.safetensors"))  # for model.load_state_dict
    """
    if pretrained is not None and (path is not None or trained_only):
        raise ConfigError("--pretrained names a folder, and the model chooses its files: omit --out and --trained-only")
    folder = folder_of(run)
    record = record_of(folder)
    is_linear = linear_model.is_linear(folder)
    if is_linear:
        linear_model.check_usable(folder, record, best, agent)
    elif record.accurate is False and not best:  # a linear model with the user's own loss
        log.warning(f"{folder} {record.shortfall}")
    models, row = chosen_models(folder, record, best, agent)
    name = "model"
    if best:
        name = "best"
    elif row is not None:
        name = f"agent-{models.agents[row]}"

    if is_linear:
        if pretrained is not None:
            raise ConfigError(f"{folder} has a linear model, which is exported as a CSV table: leave out --pretrained")
        path = Path(path or folder / f"{name}.csv")
        coefficient_table.write(linear_model.in_original_units(folder, record.data, models, row), path)
        return path
    transform = row_transform.described(folder, record.data)
    if pretrained is not None:
        _export_pretrained(folder, record, models, row, Path(pretrained))
        row_transform.announce(transform)
        return Path(pretrained)
    layout, tensors = _layout_and_others(folder, record, trained_only)
    tensors |= weights.tensors_of(_model(folder, models, layout, row), layout)
    path = Path(path or folder / f"{name}.safetensors")
    weights.write(tensors, path, transform)
    row_transform.announce(transform, path)
    if any(ADAPTER.search(slot.names[0]) for slot in layout.slots):
        log.warning("this file is for load_state_dict: to load the adapter by from_pretrained, use --pretrained FOLDER")
    return path


def load_into(module: Any, folder: Path, best: bool, agent: int | str | None) -> None:
    """Do what `Outcome.load_into` does."""
    if not isinstance(module, import_torch().nn.Module):
        raise ConfigError(f"load_into got a {type(module).__name__}: give a torch.nn.Module, such as task.model")
    record = record_of(folder)
    models, row = chosen_models(folder, record, best, agent)
    layout, _ = _layout_and_others(folder, record, trained_only=True)
    tensors = weights.tensors_of(_model(folder, models, layout, row), layout)
    state = weights.state_of(module)
    for name, tensor in tensors.items():  # The module stays unchanged unless all of them fit.
        if name not in state or state[name].shape != tensor.shape:
            raise ConfigError(
                f'{folder} has trained "{name}" of shape {tuple(tensor.shape)}, which this {type(module).__name__} '
                "lacks: give the module of the task, or one that was built in the same way"
            )
    for name, tensor in tensors.items():
        state[name].detach().copy_(tensor)
    row_transform.announce(row_transform.described(folder, record.data))


def _export_pretrained(folder: Path, record: RunRecord, models: Models, row: int | None, target: Path) -> None:
    if os.path.exists(target) and (not target.is_dir() or any(target.glob("*"))):
        raise ConfigError(f'"{target}" exists: give --pretrained a new or empty folder')
    try:
        e, problem = _rebuilt(folder)
    except DecentralError as error:
        raise ConfigError(f"--pretrained builds the model again, which failed: {error}") from error
    layout = _checked_layout(folder, record, e, problem)
    if changes := inputs.changed_code(e, record):
        log.warning(f"{changes[0]} changed since the run: the folder gets the present settings, such as lora_alpha")
    save_pretrained(problem.module, weights.tensors_of(_model(folder, models, layout, row), layout), target)


def _layout_and_others(folder: Path, record: RunRecord, trained_only: bool) -> tuple[Layout, dict[str, Any]]:
    """Return the layout of the run, and the other tensors of its module if they are wanted and can be built."""
    layout = Layout.read(folder)
    if layout is not None and (layout.is_whole or trained_only):
        return layout, {}
    try:
        e, problem = _rebuilt(folder)
    except DecentralError as error:
        if layout is None:
            raise
        log.warning(
            "the file has only the trained parameters and the buffers: load it with strict=False into the initial "
            f"model. Building the frozen weights failed: {error}"
        )
        return layout, {}
    layout = _checked_layout(folder, record, e, problem)
    if trained_only:
        return layout, {}
    stored = {name for slot in layout.slots for name in slot.names}
    others = {}
    for name, value in weights.state_of(problem.module).items():
        if not hasattr(value, "is_sparse") or value.is_sparse:
            raise ConfigError(f'"{name}" of the state_dict is not a dense tensor, so safetensors cannot hold it')
        if name not in stored:
            others[name] = value.detach().to("cpu", copy=True).contiguous()
    return layout, others


def _rebuilt(folder: Path) -> tuple[Experiment, Any]:
    """Return the configuration of a run, and a problem with its initial module. This runs the user's code."""
    e = stored_experiment(folder)
    if not e.kind.has_module:
        raise ConfigError(
            f'{folder} is a run of "{e.problem_keys.name}", not of a network: its models are in final.npz'
        )
    with logs.listening(mute=True):
        return e, losses.for_model(e)


def _checked_layout(folder: Path, record: RunRecord, e: Experiment, problem: Any) -> Layout:
    """Return the layout of the run. Raise ConfigError unless the problem has its layers and frozen weights."""
    present = e.kind.layout(problem)
    assert present is not None
    stored = Layout.read(folder)
    layout = stored or present
    is_same = problem.d == record.problem.d and not layout.difference(present)
    if not is_same or record.problem.fixed_parts not in (None, task_digest.of_fixed_parts(problem.module)):
        remedy = "undo that to export it"
        if stored is not None:
            remedy += ", or give --trained-only for a file with the trained weights"
        raise ConfigError(f"the model's layers or frozen weights changed since {folder} ran: {remedy}")
    return layout


def _model(folder: Path, models: Models, layout: Layout, row: int | None) -> Array:
    """Return the parameters and then the statistics of the model in this row, or of the mean model."""
    if row is not None:
        parts = []
        for name in ("x", "statistics"):  # Reading to the end verifies the checksum.
            parts += [values for index, values in enumerate(models.rows(name)) if index == row]
        return np.concatenate(parts, dtype=layout.start.dtype)
    total = np.zeros(layout.d)
    count = 0
    for values in models.rows("x"):
        total += values
        count += 1
        del values
    total /= count
    statistics = stored_statistics(folder, models, layout)
    return np.concatenate([total, statistics], dtype=layout.start.dtype)
