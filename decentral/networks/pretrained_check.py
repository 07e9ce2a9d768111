"""Load an exported Hugging Face folder as its user will, and warn of each tensor that does not come back."""

import warnings
from copy import deepcopy
from pathlib import Path
from typing import Any

from decentral import logs
from decentral.errors import listing
from decentral.networks.tensors import import_torch

log = logs.Logger(__name__)
REMEDY = "leave out --pretrained, and load the file with load_state_dict"
SEED = 0x5EED_10AD
"""An unusual seed, so that the loader does not draw a missing layer as the run did."""
REPLACED = {"original_module", "prompt_encoder"}
"""Parts that a loaded adapter does not need: PEFT saves a copy of the first, and the output of the second."""
MOST_NAMES = 8


def warn_unless_restored(module: Any, model: Any, folder: Path) -> None:
    """Compare the run's `module` with what loads from `folder`, into which its part `model` has saved itself."""
    inside = set(map(id, [*model.parameters(), *model.buffers()]))
    if outside := [name for name, tensor in _tensors(module).items() if id(tensor) not in inside]:
        log.warning(
            f"the folder has only the {type(model).__name__}, without {listing(outside, MOST_NAMES)}. For all, {REMEDY}"
        )
    torch = import_torch()
    try:
        with torch.random.fork_rng(devices=[]), warnings.catch_warnings(action="ignore"):
            torch.default_generator.manual_seed(SEED)
            lost = _differing(_tensors(model), _tensors(_load(model, folder)))
    except Exception as error:  # The loader is foreign code, and the user may have another one.
        log.warning(
            f"the folder may not give the run's loss, because loading it failed ({type(error).__name__}: {error}). "
            f"To keep all weights, {REMEDY}"
        )
        return
    if lost:
        log.warning(
            f"the folder may not give the run's loss, because from_pretrained does not restore {listing(lost, MOST_NAMES)}. "
            f"Such tensors were drawn at random or changed after loading. To keep the run's model, {REMEDY}"
        )


def _load(model: Any, folder: Path) -> Any:
    """Return a new model from the folder. An adapter gets its stored base model, with the run's settings and type."""
    if not hasattr(model, "get_base_model"):
        return type(model).from_pretrained(str(folder))
    base = _base_model(model)
    folders = {name: str(folder / name) for name in model.peft_config} | {"default": str(folder)}
    first, *others = model.peft_config
    loaded = type(model).from_pretrained(base, folders[first], adapter_name=first, torch_device="cpu")
    for name in others:
        loaded.load_adapter(folders[name], name, torch_device="cpu")
    return loaded


def _base_model(model: Any) -> Any:
    """Return the base model of an adapter, without anything that the run has trained."""
    base = model.get_base_model()
    source = getattr(base, "name_or_path", "")
    if not source:
        raise LookupError("an adapter leaves out the frozen base model, and this one is not from from_pretrained")
    try:
        return type(base).from_pretrained(
            source,
            config=deepcopy(base.config),
            torch_dtype=base.dtype,
            ignore_mismatched_sizes=True,
            local_files_only=True,
        )
    except OSError:
        if Path(source).is_dir():
            raise
    log.info(f'"{source}" is not in the default cache, as with cache_dir, so only the trained weights are checked')
    untrained = deepcopy(model)
    for parameter in untrained.parameters():
        if parameter.requires_grad:
            parameter.data = import_torch().randn_like(parameter)
    return untrained.unload()


def _tensors(module: Any) -> dict[str, Any]:
    """Return the parameters and buffers by each of their names, including those that a `state_dict` omits."""
    tensors = dict(module.named_parameters(remove_duplicate=False)) | dict(module.named_buffers(remove_duplicate=False))
    if not hasattr(module, "peft_config"):
        return tensors
    return {name: tensor for name, tensor in tensors.items() if REPLACED.isdisjoint(name.split("."))}


def _differing(own: dict[str, Any], loaded: dict[str, Any]) -> list[str]:
    names = own.keys() ^ loaded.keys()
    for name in own.keys() & loaded.keys():
        dtype = import_torch().promote_types(own[name].dtype, loaded[name].dtype)
        if not own[name].to("cpu", dtype).equal(loaded[name].to("cpu", dtype)):
            names.add(name)
    return sorted(names)
