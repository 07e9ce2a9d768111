"""This module provides Accelerate's `Accelerator`, with `decentral.torch.join` in place of DistributedDataParallel.

    from decentral.integrations.accelerate import Accelerator

Start the script with `decentral launch`, `mpirun` or `srun`, and evaluate inside `with accelerator.averaged():`.
"""

import re
import shutil
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any

from decentral import launcher, logs
from decentral.errors import ConfigError, install_command

try:
    import accelerate
    import greenlet  # noqa: F401
    import torch
    from torch.optim.optimizer import register_optimizer_step_pre_hook
except ImportError as error:
    launcher.refuse(
        f"decentral.integrations.accelerate needs Accelerate ({error}): "
        + install_command("torch", "greenlet", "accelerate>=1.16"),
        reports=launcher.launched_rank() == 0,
    )

import decentral.torch
from decentral.integrations import _accelerate_checkpoints as checkpoints
from decentral.integrations import _accelerate_ranks as lockstep
from decentral.integrations._held_mean import HeldMean
from decentral.integrations._peers import mean_models, wait_for_all, wrap_overrides
from decentral.torch.loop.averaging import average_copy, averaged_copies
from decentral.torch.loop.optimizer.optimizers import optimized
from decentral.torch.loop.ranks.job import the_job

__all__ = ["Accelerator"]

log = logs.Logger(__name__, stderr=True)

ENGINE_ARGUMENTS = ("deepspeed_plugin", "deepspeed_plugins", "fsdp_plugin", "megatron_lm_plugin", "parallelism_config")

lockstep.announce()


class Accelerator(accelerate.Accelerator):
    """An `accelerate.Accelerator` that calls `decentral.torch.join` on a model as soon as it and its optimizer are prepared.

    The ranks' models differ slightly until `end_training`. `averaged`, `wait_for_everyone`, `get_state_dict`,
    `save_model` and `save_state` give their mean. Call these, `load_state`, `free_memory` and `end_training` on all ranks.

    Args:
        join: The keyword arguments of `decentral.torch.join`. All other arguments go to `accelerate.Accelerator`.

    Attributes:
        all_peers: The `Peers` object of each call of `join`. Models that share an optimizer are joined as one.
    """

    def __init__(self, *args: Any, join: Mapping[str, Any] | None = None, **kwargs: Any):
        self._join_arguments = lockstep.checked_join(join)
        lockstep.refuse_engines({name: kwargs.get(name) for name in ENGINE_ARGUMENTS})
        super().__init__(*args, **kwargs)
        lockstep.check_processes(self)
        if self.init_handler is not None:
            self._join_arguments = lockstep.with_timeout(
                self._join_arguments, self.init_handler.timeout.total_seconds()
            )
        self.all_peers: list[decentral.torch.Peers] = []
        self._unjoined: list[torch.nn.Module] = []  # prepared for training, and without an optimizer so far
        self._held_mean = HeldMean()
        self._is_preparing = False
        self._warned: set[str] = set()
        own = weakref.ref(self)  # the global hook must not keep the models alive

        def before_step(optimizer: Any, *_: Any) -> None:
            if (accelerator := own()) is not None:
                accelerator._refuse_lone_step(optimizer)

        hook = register_optimizer_step_pre_hook(torch.compiler.disable(before_step))
        weakref.finalize(self, hook.remove)

    def __init_subclass__(cls, **kwargs: Any):
        super().__init_subclass__(**kwargs)
        wrap_overrides(cls, ["save_model", "save_state"])

    @property
    def peers(self) -> decentral.torch.Peers | None:
        """Return the `Peers` object of the first model, or None before that model and its optimizer are prepared."""
        return self.all_peers[0] if self.all_peers else None

    @property
    def _open_peers(self) -> list[decentral.torch.Peers]:
        return list(filter(lockstep.is_open, self.all_peers))

    # --- preparing ---

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        self._is_preparing = True
        try:
            prepared = super().prepare(*args, **kwargs)
        finally:
            self._is_preparing = False
        self._join_trained_models()
        return prepared

    def prepare_model(self, model: Any, device_placement: bool | None = None, evaluation_mode: bool = False) -> Any:
        # The evaluation mode applies mixed precision and compilation, but not DDP.
        model = super().prepare_model(model, device_placement, evaluation_mode=True)
        is_joined = any(model in peers.model.modules() for peers in self._open_peers)
        if not evaluation_mode and not is_joined and model not in self._unjoined:
            self._unjoined.append(model)
        self._join_trained_models()
        return model

    def prepare_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        optimizer = super().prepare_optimizer(*args, **kwargs)
        self._join_trained_models()
        return optimizer

    def _join_trained_models(self) -> None:
        """Call `decentral.torch.join` on the prepared models whose optimizer has been prepared too.

        This call is COLLECTIVE.
        """
        if self._is_preparing:
            return
        for optimizer in self._optimizers:
            models = [model for model in self._unjoined if _trains(optimizer, model)]
            if not models:
                continue
            self._unjoined = [model for model in self._unjoined if model not in models]
            for peers in self._open_peers:
                if _trains(optimizer, peers.model):
                    peers.close()
                    models.append(peers.model)
            whole = models[0] if len(models) == 1 else torch.nn.ModuleList(models)
            self.all_peers = [*self._open_peers, decentral.torch.join(whole, optimizer, **self._join_arguments)]

    def _refuse_lone_step(self, optimizer: Any) -> None:
        if self.num_processes > 1 and any(_trains(optimizer, model) for model in self._unjoined):
            raise ConfigError(
                f"this {type(optimizer).__name__} would train each rank's model alone: pass the model and the optimizer to "
                "accelerator.prepare, and make no step after end_training"
            )

    def _optimizers_of(self, peers: decentral.torch.Peers) -> list[Any]:
        return [optimizer for optimizer in self._optimizers if _trains(optimizer, peers.model)]

    # --- training ---

    def backward(self, loss: torch.Tensor, **kwargs: Any) -> None:
        if self.has_lomo_optimizer:
            raise ConfigError(
                "LOMO never calls optimizer.step(), in which the ranks exchange: choose another optimizer"
            )
        if not self._held_mean.has_built_graph:
            self._held_mean.release()
        super().backward(loss, **kwargs)
        self._held_mean.release()
        if self.sync_gradients and self._open_peers:
            lockstep.share_overflow(self._open_peers, self.scaler, self._optimizers)

    def clip_grad_norm_(
        self, parameters: Any, max_norm: float, norm_type: float = 2, *, wait: bool | None = None
    ) -> Any:
        """Unscale the gradients, and clip them by the norm of their mean over the ranks, as `Peers.clip_grad_norm_` does."""
        if self._open_peers and norm_type == 2:
            self.unscale_gradients()
            return self._open_peers[0].clip_grad_norm_(parameters, max_norm, wait=wait)
        return super().clip_grad_norm_(parameters, max_norm, norm_type)

    def join_uneven_inputs(self, *args: Any, **kwargs: Any) -> Any:
        """Call Accelerate's method of this name, which is supported only on a single rank.

        Raises:
            ConfigError: If there are several ranks, because the method then needs DistributedDataParallel.
        """
        if self.num_processes > 1:
            raise ConfigError(
                "join_uneven_inputs needs DistributedDataParallel: leave it out, and keep even_batches=True"
            )
        return super().join_uneven_inputs(*args, **kwargs)

    def log(self, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Log as `accelerate.Accelerator` does, and add `peers.metrics()`. Further models have the suffixes `_1`, `_2`, and so on."""
        metrics: dict[str, float] = {}
        for number, peers in enumerate(self._open_peers if self.num_processes > 1 else ()):
            suffix = f"_{number}" if number else ""
            metrics |= {name + suffix: value for name, value in peers.metrics().items()}
        super().log(metrics | values, *args, **kwargs)

    def end_training(self) -> None:
        """Replace each model's values with their mean over the ranks, finish the trackers and destroy the process group."""
        self._close("end_training")
        super().end_training()

    def free_memory(self, *objects: Any) -> Any:
        """Replace each model's values with their mean over the ranks, and drop the accelerator's references to the models."""
        self._close("free_memory")
        self.all_peers, self._unjoined = [], []
        return super().free_memory(*objects)

    def _close(self, method: str) -> None:
        self._held_mean.release()
        closing = self._open_peers
        for peers in closing:
            with the_job().named(f"accelerator.{method}"):
                peers.close()
            self._unjoined.append(peers.model)
        joined = {module for peers in closing for module in peers.model.modules()}
        for model in self._models:
            for peers in closing:
                if model not in joined and peers._training.parameters.copies_in(model.state_dict()):
                    average_copy(peers._training, model)

    # --- the mean model ---

    @contextmanager
    def averaged(self) -> Iterator[None]:
        """Put the mean of all ranks into the models for the duration of the block, to evaluate or export them.

        This call is COLLECTIVE.
        """
        self._held_mean.release()
        is_nested = self._is_averaged()
        with ExitStack() as stack:
            with the_job().named("accelerator.averaged"):
                for peers in self._open_peers:
                    stack.enter_context(peers.averaged())
            if not is_nested:
                stack.enter_context(self._mean_copies(self._models))
            yield

    def wait_for_everyone(self) -> None:
        """Wait for all ranks, and leave their mean in the models until the next training step, so that rank 0 can save it.

        This call is COLLECTIVE. The first one after a step costs an average.
        """
        if self._models_differ():
            self._held_mean.hold(self._open_peers, self._mean_model("wait_for_everyone"))
        super().wait_for_everyone()

    @contextmanager
    def _mean_model(self, method: str, *exported: Any) -> Iterator[None]:
        """Average the joined models, and the copies among the `exported` ones, which are by default all prepared ones."""
        if self._is_averaged():  # This rank may be here alone.
            yield
            return
        with mean_models(self._open_peers, f"accelerator.{method}"), self._mean_copies(exported or self._models):
            yield

    @contextmanager
    def _mean_copies(self, holders: Iterable[Any]) -> Iterator[None]:
        with ExitStack() as stack:
            for peers in self._open_peers:
                stack.enter_context(averaged_copies(peers._training, [one.state_dict() for one in holders]))
            yield

    def _is_averaged(self) -> bool:
        return all(map(lockstep.is_averaged, self._open_peers))

    def _models_differ(self) -> bool:
        own = (peers.steps and not lockstep.is_averaged(peers) for peers in self._open_peers)
        return self.num_processes > 1 and any(own)

    def _warn_of_own_model(self, call: str, purpose: str) -> None:
        if self.is_main_process and call not in self._warned and self._models_differ():
            self._warned.add(call)
            log.warning(
                f"{call} is called while each rank has a model of its own. To {purpose} their mean, let all ranks enter "
                "`with accelerator.averaged():`"
            )

    def gather_for_metrics(self, *args: Any, **kwargs: Any) -> Any:
        if not any(model.training for model in self._models):
            self._warn_of_own_model("gather_for_metrics", "evaluate")
        return super().gather_for_metrics(*args, **kwargs)

    def unwrap_model(self, *args: Any, **kwargs: Any) -> Any:
        self._warn_of_own_model("unwrap_model", "export")
        return super().unwrap_model(*args, **kwargs)

    def get_state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Return the state dict of the mean over the ranks of a model, or of a copy such as an EMA."""
        if not self._models_differ():
            return super().get_state_dict(*args, **kwargs)
        with self._mean_model("get_state_dict", _model_among(*args, **kwargs)):
            return deepcopy(super().get_state_dict(*args, **kwargs))

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the mean over the ranks of a model, or of a copy such as an EMA."""
        with self._mean_model("save_model", _model_among(*args, **kwargs)):
            super().save_model(*args, **kwargs)

    # --- checkpoints ---

    def save_state(self, output_dir: str | Path | None = None, *args: Any, **kwargs: Any) -> Path:
        """Save Accelerate's checkpoint with the mean model, and the ranks' own states in a subfolder of it.

        This call is COLLECTIVE. Nothing is replaced or deleted before the checkpoint is complete on all ranks.

        Args:
            output_dir: The checkpoint folder. It is ignored under `automatic_checkpoint_naming`.

        Returns:
            The folder that was written.

        Raises:
            ConfigError: If no folder is given or named automatically, or the automatically named folder exists already.
        """
        configuration = self.project_configuration
        is_numbered = configuration.automatic_checkpoint_naming
        if is_numbered:
            destination, scratch = self._next_checkpoint(), Path(self.project_dir)
        elif output_dir is None:
            raise ConfigError("save_state needs a folder, or automatic_checkpoint_naming in the ProjectConfiguration")
        else:
            destination, scratch = Path(output_dir), Path(output_dir).parent
        self._held_mean.release()
        wait_for_all("accelerator.save_state")
        with checkpoints.staged(destination, scratch) as folder:
            for number, peers in enumerate(self._open_peers if self.num_processes > 1 else ()):
                with peers._own_model():
                    peers.save(folder / checkpoints.OWN_STATES / str(number), *self._optimizers_of(peers), frozen=False)
            configuration.automatic_checkpoint_naming = False  # it deletes old checkpoints before it writes
            try:
                holders = [*self._models, *self._custom_objects]
                with mean_models(self._open_peers, "accelerator.save_state"), self._mean_copies(holders):
                    super().save_state(str(folder), *args, **kwargs)
            finally:
                configuration.automatic_checkpoint_naming = is_numbered
        if is_numbered and configuration.total_limit is not None:
            checkpoints.on_each_host(destination, lambda: self._rotate(destination))
        return destination

    def load_state(self, input_dir: str | Path | None = None, *args: Any, **kwargs: Any) -> None:
        """Continue from a checkpoint of `save_state`, or from one of a plain `accelerate.Accelerator`.

        This call is COLLECTIVE.

        Args:
            input_dir: The checkpoint folder. The default is the automatically named checkpoint with the highest number.

        Raises:
            ConfigError: If there is no such folder.
        """
        numbered = self._numbered_checkpoints() if self.project_configuration.automatic_checkpoint_naming else {}
        if input_dir is None and not numbered:
            raise ConfigError("load_state has found no automatically named checkpoint: give it a folder")
        folder = numbered[max(numbered)] if input_dir is None else Path(input_dir).expanduser()
        if not folder.is_dir():
            raise ConfigError(f'load_state: there is no folder "{folder}"')
        self._held_mean.release()
        wait_for_all("accelerator.load_state")
        checkpoints.finish_saving(folder)
        super().load_state(str(folder), *args, **kwargs)
        if checkpoints.has_own_states(folder):
            for number, peers in enumerate(self._open_peers):
                peers.resume(folder / checkpoints.OWN_STATES / str(number), *self._optimizers_of(peers))
        else:  # The method's state from earlier steps does not match the loaded weights.
            self.all_peers = [
                decentral.torch.join(peers.model, peers.optimizer, **self._join_arguments) if peers.steps else peers
                for peers in self._open_peers
            ]
        if numbered:
            self.project_configuration.iteration = max(self.save_iteration, max(numbered) + 1)

    def _numbered_checkpoints(self) -> dict[int, Path]:
        paths = Path(self.project_dir, "checkpoints").glob("*")
        return {int(name[1]): path for path in paths if (name := re.fullmatch(r"checkpoint_(\d+)", path.name))}

    def _next_checkpoint(self) -> Path:
        folder = Path(self.project_dir, "checkpoints", f"checkpoint_{self.save_iteration}")
        if folder.exists():
            raise ConfigError(
                f'"{folder}" exists: call load_state() to continue that run, or set iteration in the ProjectConfiguration'
            )
        return folder

    def _rotate(self, newest: Path) -> None:
        others = [path for _, path in sorted(self._numbered_checkpoints().items()) if path != newest]
        excess = len(others) + 1 - self.project_configuration.total_limit
        for path in others[: max(excess, 0)]:
            shutil.rmtree(path)


def _model_among(model: Any, *_: Any, **__: Any) -> Any:
    return model


def _trains(optimizer: Any, model: torch.nn.Module) -> bool:
    return not optimized(optimizer).isdisjoint(map(id, model.parameters()))
