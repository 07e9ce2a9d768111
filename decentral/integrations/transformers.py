"""This module provides Hugging Face's `Trainer`, with `decentral.torch.join` in place of DistributedDataParallel.

    from decentral.integrations.transformers import Trainer

Import it before `TrainingArguments` are created, and start the script with `decentral launch`, `mpirun` or `srun`.
"""

import json
import math
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral import launcher
from decentral.errors import ConfigError, install_command

try:
    import accelerate  # noqa: F401
    import greenlet  # noqa: F401
    import transformers
    from transformers.trainer import TRAINER_STATE_NAME
    from transformers.trainer_jit_checkpoint import JITCheckpointCallback
    from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, rotate_checkpoints
except ImportError as error:
    launcher.refuse(
        f"decentral.integrations.transformers needs Transformers and Accelerate ({error}): "
        + install_command("torch", "greenlet", "transformers>=5.27", "accelerate>=1.16"),
        reports=launcher.launched_rank() == 0,
    )

import decentral.torch
from decentral.integrations import _accelerate_checkpoints as checkpoints
from decentral.integrations import _accelerate_ranks as lockstep
from decentral.integrations._peers import TERMINATED, mean_models, wait_for_all, wrap_overrides
from decentral.torch.loop.ranks.job import the_job

__all__ = ["PeersMixin", "Seq2SeqTrainer", "Trainer"]

_OVERRIDDEN = (
    "_clip_grad_norm",
    "_finalize_training",
    "_get_grad_norm",
    "_get_output_dir",
    "_maybe_log_save_evaluate",
    "_prepare_for_training",
    "_push_from_checkpoint",
    "_save_checkpoint",
    "create_accelerator_and_postprocess",
    "evaluate",
    "evaluation_loop",
    "log",
    "save_model",
    "train",
)
"""The methods of `transformers.Trainer` that `PeersMixin` overrides. If one is renamed, nothing calls our version."""
_TESTED_VERSION = "transformers==5.27.1"

if missing := [name for name in _OVERRIDDEN if not hasattr(transformers.Trainer, name)]:
    launcher.refuse(
        f"decentral.integrations.transformers overrides Trainer.{missing[0]}, which Transformers "
        f"{transformers.__version__} does not have. Upgrade decentral, or run {install_command(_TESTED_VERSION)}",
        reports=launcher.launched_rank() == 0,
    )

lockstep.announce()

if TYPE_CHECKING:
    from transformers import Trainer as _Base
else:
    _Base = object


class PeersMixin(_Base):
    """A mixin that makes a subclass of `transformers.Trainer` train with `decentral.torch.join`.

    List it first among the base classes, as in `class MyTrainer(PeersMixin, SFTTrainer)`. Evaluations, predictions and
    saved models use the mean of the ranks' models. After `train`, every rank holds this mean model.

    Args:
        join: The keyword arguments of `decentral.torch.join`. All other arguments go to the trainer.

    Attributes:
        peers: The `Peers` object of the current or last call of `train`, or None before the first.
    """

    model_wrapped: Any

    def __init__(self, *args: Any, join: Mapping[str, Any] | None = None, **kwargs: Any):
        self.peers: decentral.torch.Peers | None = None
        self._join_arguments = lockstep.checked_join(join)
        self._staging: Path | None = None
        super().__init__(*args, **kwargs)
        if self.args.ddp_timeout != transformers.TrainingArguments.ddp_timeout:
            self._join_arguments = lockstep.with_timeout(self._join_arguments, self.args.ddp_timeout)
        self._notify_of_save = self.callback_handler.on_save
        self.callback_handler.on_save = self._on_save
        stock = self.pop_callback(JITCheckpointCallback)
        if stock is not None:
            self.add_callback(_SaveAtSigterm(stock))

    def __init_subclass__(cls, **kwargs: Any):
        super().__init_subclass__(**kwargs)
        wrap_overrides(cls, ["save_model", "_save_checkpoint", "evaluate", "evaluation_loop"])

    def create_accelerator_and_postprocess(self) -> None:
        lockstep.refuse_engines(
            {
                "deepspeed": self.args.deepspeed,
                "fsdp": self.args.fsdp,
                "parallelism_config": self.args.parallelism_config,
                "distributed_config": getattr(self.model, "is_distributed_loading_by_transformers", False),
            }
        )
        super().create_accelerator_and_postprocess()
        lockstep.check_processes(self.accelerator)

    @property
    def _open_peers(self) -> decentral.torch.Peers | None:
        return self.peers if self.peers is not None and lockstep.is_open(self.peers) else None

    # --- training ---

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train as `transformers.Trainer` does. `resume_from_checkpoint=True` takes the newest complete checkpoint."""
        self._close()
        if resume_from_checkpoint is True:
            resume_from_checkpoint = _newest_checkpoint(Path(self.args.output_dir))
        if resume_from_checkpoint:
            checkpoints.finish_saving(Path(resume_from_checkpoint))
            the_job().ranks.together(lambda: _refuse_incomplete(Path(resume_from_checkpoint)))
        return super().train(resume_from_checkpoint, *args, **kwargs)

    def _prepare_for_training(self, max_steps: int, train_dataloader: Any, resume_from_checkpoint: Any) -> Any:
        if self.accelerator.num_processes > 1:
            # This mode applies mixed precision and compilation but not DDP, and a model is prepared only once.
            self.model_wrapped = self.accelerator.prepare_model(self.model_wrapped, evaluation_mode=True)
        prepared = super()._prepare_for_training(max_steps, train_dataloader, resume_from_checkpoint)
        if self.accelerator.has_lomo_optimizer:
            raise ConfigError("LOMO never calls optimizer.step(), in which the ranks exchange: choose another optim")
        self.peers = decentral.torch.join(self.model, self.optimizer, **self._join_arguments)
        if resume_from_checkpoint and checkpoints.has_own_states(Path(resume_from_checkpoint)):
            self.peers.resume(Path(resume_from_checkpoint, checkpoints.OWN_STATES), self.optimizer)
        return prepared

    def _clip_grad_norm(self, model: Any) -> Any:
        self._share_overflow()
        if (peers := self._open_peers) is None:
            return super()._clip_grad_norm(model)
        self.accelerator.unscale_gradients()
        return peers.clip_grad_norm_(model.parameters(), self.args.max_grad_norm, wait=False)

    def _get_grad_norm(self, model: Any, grad_norm: Any = None) -> Any:
        if grad_norm is None and (peers := self._open_peers) is not None:  # There is no clipping.
            self._share_overflow()
            self.accelerator.unscale_gradients()
            grad_norm = peers.clip_grad_norm_(model.parameters(), math.inf, wait=False)
        return super()._get_grad_norm(model, grad_norm=grad_norm)

    def _share_overflow(self) -> None:
        """Make all ranks see a gradient overflow if one does.

        It runs after the last backward pass of a step, before unscaling.
        """
        if (peers := self._open_peers) is not None:
            lockstep.share_overflow([peers], self.accelerator.scaler, [self.optimizer])

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self._close()  # before the best model is loaded
        return super()._finalize_training(*args, **kwargs)

    def _close(self) -> None:
        if (peers := self._open_peers) is not None:
            peers.close()

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log as `transformers.Trainer` does, with `peers.metrics()` beside the training loss."""
        if "loss" in logs and (peers := self._open_peers) is not None and peers.ranks > 1:
            logs.update(peers.metrics())
        super().log(logs, *args, **kwargs)

    # --- the mean model ---

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Put the mean of all ranks into the model for the duration of the block. This call is COLLECTIVE during training."""
        if (peers := self._open_peers) is None:
            yield
            return
        with peers.averaged():
            yield

    @contextmanager
    def _mean_model(self, method: str) -> Iterator[None]:
        peers = self._open_peers
        if peers is not None and method in ("evaluate", "evaluation_loop"):
            self.optimizer.eval()  # a schedule-free optimizer swaps the weights here, which must outlast the block
        with mean_models([] if peers is None else [peers], f"trainer.{method}"):
            yield

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        """Average once for the evaluation, the checkpoint and the callbacks of a step."""
        is_due = self.control.should_evaluate or self.control.should_save
        method = "evaluate" if self.control.should_evaluate else "save_model"
        with self._mean_model(method) if is_due else nullcontext():
            super()._maybe_log_save_evaluate(*args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate the mean model. Callbacks see it too in `on_evaluate`."""
        with self._mean_model("evaluate"):
            return super().evaluate(*args, **kwargs)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Run the evaluation or prediction loop with the mean model.

        All ranks get the numeric metrics of rank 0, so that they agree on early stopping and on the best checkpoint.
        """
        with self._mean_model("evaluation_loop"):
            output = super().evaluation_loop(*args, **kwargs)
        numbers = {name: value for name, value in output.metrics.items() if isinstance(value, int | float)}
        return output._replace(metrics=output.metrics | the_job().ranks.all_gather(numbers)[0])

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the mean model. During training, call it on all ranks."""
        with self._mean_model("save_model"):
            super().save_model(*args, **kwargs)

    # --- checkpoints ---

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        run_dir = self._get_output_dir(trial=trial)
        destination = Path(run_dir, f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}")
        wait_for_all("trainer._save_checkpoint")
        with checkpoints.staged(destination, scratch=Path(run_dir)) as folder:
            peers = self._open_peers
            if peers is not None and peers.ranks > 1 and not self.args.save_only_model:
                with peers._own_model():
                    peers.save(folder / checkpoints.OWN_STATES, self.optimizer, frozen=False)
            self._staging = folder.parent
            try:
                super()._save_checkpoint(model, trial)
            finally:
                self._staging = None
            self._note_best_checkpoint(run_dir)
            if self.args.should_save:
                self.state.save_to_json(str(folder / TRAINER_STATE_NAME))
        if self.args.push_to_hub:
            self._push_from_checkpoint(str(destination))
        limit, best = self.args.save_total_limit, self.state.best_model_checkpoint
        checkpoints.on_each_host(destination, lambda: rotate_checkpoints(run_dir, limit, best, use_mtime=True))

    def _on_save(self, *args: Any, **kwargs: Any) -> Any:
        """Call the callbacks' `on_save` with the mean model, because they often write the model into the checkpoint again."""
        with self._mean_model("save_model"):
            return self._notify_of_save(*args, **kwargs)

    def _note_best_checkpoint(self, run_dir: str) -> None:
        """Record the final path of the best checkpoint. The base class has looked for it in the staging folder."""
        step = self.state.best_global_step
        best = os.path.join(run_dir, f"{PREFIX_CHECKPOINT_DIR}-{step}")
        if step and (step == self.state.global_step or os.path.isdir(best)):
            self.state.best_model_checkpoint = best

    def _get_output_dir(self, trial: Any) -> str:
        return super()._get_output_dir(trial) if self._staging is None else str(self._staging)

    def _push_from_checkpoint(self, checkpoint_folder: str) -> None:
        if self._staging is None:  # the upload runs in the background, so it needs the final path
            super()._push_from_checkpoint(checkpoint_folder)


class _SaveAtSigterm(transformers.TrainerCallback):
    """Replaces the callback of `enable_jit_checkpoint`, in which each rank saves at another point of a step."""

    def __init__(self, stock: JITCheckpointCallback):
        self._stock = stock

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        trainer = self._stock.trainer
        if trainer.peers.mean(self._stock.jit_manager.is_checkpoint_requested):
            trainer._save_checkpoint(trainer.model, trial=None)
            trainer.peers.close(average=False)
            raise SystemExit(TERMINATED)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._stock.on_train_end(args, state, control, **kwargs)


class Trainer(PeersMixin, transformers.Trainer):
    """A `transformers.Trainer` that trains with `decentral.torch.join` in place of DistributedDataParallel.

    The argument `join` has the keyword arguments of that function. Evaluation and saving use the mean of the ranks' models.
    """


class Seq2SeqTrainer(PeersMixin, transformers.Seq2SeqTrainer):
    """A `transformers.Seq2SeqTrainer` that trains with `decentral.torch.join` in place of DistributedDataParallel.

    The argument `join` has the keyword arguments of that function. Evaluation and saving use the mean of the ranks' models.
    """


def _is_complete(checkpoint: Path) -> bool:
    """Return whether a checkpoint has a valid trainer state file, which `transformers.Trainer` writes last."""
    try:
        json.loads((checkpoint / TRAINER_STATE_NAME).read_bytes())
    except OSError, ValueError:
        return False
    return True


def _refuse_incomplete(checkpoint: Path) -> None:
    if not _is_complete(checkpoint):
        raise ConfigError(
            f'"{checkpoint}" is not a complete checkpoint: {TRAINER_STATE_NAME} is missing or damaged. '
            "resume_from_checkpoint=True takes the newest complete one. On several hosts, share the folder or set save_on_each_node"
        )


def _newest_checkpoint(output_dir: Path) -> str:
    """Return the newest complete checkpoint that all ranks see.

    It raises ConfigError if there is none. This call is COLLECTIVE.
    """
    names = (re.fullmatch(rf"{PREFIX_CHECKPOINT_DIR}-(\d+)", path.name) for path in output_dir.glob("*"))
    steps = {int(name[1]) for name in names if name and _is_complete(output_dir / name[0])}
    common = set.intersection(*the_job().ranks.all_gather(steps))
    if not common:
        raise ConfigError(
            f'"{output_dir}" has no complete checkpoint that all ranks see: leave out resume_from_checkpoint to start at step 0'
        )
    return str(output_dir / f"{PREFIX_CHECKPOINT_DIR}-{max(common)}")
