"""Write trained weights as a Hugging Face folder, by the model's own `save_pretrained`."""

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from decentral.errors import ConfigError
from decentral.networks import weights
from decentral.networks.pretrained_check import REMEDY, warn_unless_restored
from decentral.networks.task import users_code


def save(module: Any, tensors: dict[str, Any], folder: Path) -> None:
    """Save the module as it is with these tensors, and leave it unchanged. The folder appears when it is complete."""
    own = weights.state_of(module) | dict(module.named_parameters()) | dict(module.named_buffers())
    trained = {}
    try:
        with ExitStack() as afterwards:
            for name, value in tensors.items():
                tensor = own[name]
                if tensor.requires_grad or not tensor.equal(value.to(tensor)):
                    trained[name] = tensor
                afterwards.callback(setattr, tensor, "data", tensor.data)
                tensor.data = value.to(tensor, copy=True)  # Views of one row would count as tied weights.
            model = _saving_part(module, trained)
            target = folder.resolve()
            target.parent.mkdir(parents=True, exist_ok=True)
            draft = Path(afterwards.enter_context(TemporaryDirectory(prefix=".export-", dir=target.parent)), "model")
            draft.mkdir()
            with users_code("save_pretrained"):
                model.save_pretrained(str(draft))
            _check_adapter(model, trained, draft)
            draft.rename(target)
            warn_unless_restored(module, model, target)
    except OSError as error:
        raise ConfigError(f'cannot write "{folder}": {error.strerror}') from None


def _saving_part(module: Any, trained: dict[str, Any]) -> Any:
    """Return the outermost part of the module that has `save_pretrained` and all trained tensors."""
    for part in module.modules():
        if not hasattr(part, "save_pretrained") or hasattr(part, "_orig_mod"):
            continue
        if any(hasattr(layer, "_orig_mod") for layer in part.modules()):
            raise ConfigError(f"torch.compile has renamed layers, which from_pretrained would not find: {REMEDY}")
        if set(map(id, trained.values())) <= set(map(id, [*part.parameters(), *part.buffers()])):
            return part
    raise ConfigError(
        f"the model, a {type(module).__name__}, has no save_pretrained that covers all trained weights: {REMEDY}"
    )


def _check_adapter(model: Any, trained: dict[str, Any], folder: Path) -> None:
    """Raise ConfigError if PEFT has left out a trained tensor of the base model."""
    adapters = set(getattr(model, "peft_config", ()))
    if not adapters:
        return
    saved = [key for file in folder.rglob("*.safetensors") for key in weights.names_in(file)]
    trained_ids = set(map(id, trained.values()))
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        is_saved = adapters.intersection(name.split(".")) or any(key.endswith(name) for key in saved)
        if id(tensor) in trained_ids and not is_saved:
            raise ConfigError(
                f'the run trained "{name}", which PEFT does not save unless its layer is in modules_to_save: {REMEDY}'
            )
