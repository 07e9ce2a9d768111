"""`decentral.torch.compress` for the trainers of Hugging Face and Lightning, which create DistributedDataParallel themselves."""

import sys
from collections.abc import Sequence
from typing import Any

from decentral.errors import ConfigError
from decentral.torch.ddp.compression import CompressionState, attach


def compress_trainer(trainer: Any, bits: int = 4, exclude: Sequence[str] = ()) -> CompressionState:
    """Make a trainer exchange quantized gradients, by adding a callback. Call it on all ranks, before the training.

    Args:
        trainer: A ``transformers.Trainer``, or a Lightning ``Trainer`` with the strategy "ddp".
        bits: The bits per entry, from 1 to 4.
        exclude: The names of parameters or modules whose gradients are not quantized. ``*`` matches any text.

    Returns:
        The state that counts the bytes.
    """
    state = CompressionState(bits)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        lightning = sys.modules.get(package)
        if lightning is not None and isinstance(trainer, lightning.Trainer):
            trainer.callbacks.append(_lightning_callback(lightning, state, exclude))
            return state
    transformers = sys.modules.get("transformers")
    if transformers is not None and isinstance(trainer, transformers.Trainer):
        trainer.add_callback(_transformers_callback(transformers, trainer, state, exclude))
        return state
    raise ConfigError(
        f"compress_trainer got a {type(trainer).__name__}: give a Trainer of Hugging Face or Lightning, "
        "or pass a model to decentral.torch.compress"
    )


def _lightning_callback(lightning: Any, state: CompressionState, exclude: Sequence[str]) -> Any:
    class Compression(lightning.Callback):
        def on_train_start(self, trainer: Any, module: Any) -> None:
            attach(trainer.strategy.model, state, exclude)

        def __reduce__(self) -> Any:
            raise ConfigError('compress_trainer cannot be pickled, as "ddp_spawn" needs: give strategy="ddp"')

    return Compression()


def _transformers_callback(transformers: Any, trainer: Any, state: CompressionState, exclude: Sequence[str]) -> Any:
    class Compression(transformers.TrainerCallback):
        def on_train_begin(self, *arguments: Any, **objects: Any) -> None:
            attach(trainer.model_wrapped, state, exclude)

    return Compression()
