"""This module provides a decentralized strategy for PyTorch Lightning, in place of "ddp".

    trainer = Trainer(strategy=DecentralStrategy())

Lightning has a process group as under DDP, through which it reduces metrics and agrees on decisions. The model is not wrapped, but
given to `decentral.torch.join`.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy, deepcopy
from datetime import timedelta
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral import logs
from decentral.errors import ConfigError, install_command, unknown

if not all(map(find_spec, ["torch", "greenlet"])) or not any(map(find_spec, ["lightning", "pytorch_lightning"])):
    raise ConfigError(
        f"DecentralStrategy needs Lightning and greenlet: {install_command('pytorch-lightning', 'greenlet')}"
    )

import torch
from torch.utils._pytree import tree_leaves

from decentral.integrations import _lightning_files as files
from decentral.integrations._lightning_cluster import LauncherEnvironment
from decentral.integrations._peers import TERMINATED, check_options, mean_models
from decentral.torch.loop.averaging import average_copy, averaged_copies
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.peers import Peers, join
from decentral.torch.loop.ranks.job import the_job

if TYPE_CHECKING:
    from pytorch_lightning.strategies import DDPStrategy
else:
    DDPStrategy = object  # `DecentralStrategy.__new__` adds the base class

__all__ = ["DecentralStrategy"]
log = logs.Logger(__name__, stderr=True)

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
"""Lightning is distributed under these two package names. Each accepts only subclasses of its own classes."""
PASSED_ON = ("accelerator", "parallel_devices", "checkpoint_io", "precision_plugin")
REFUSED_OF_DDP = ("process_group", "device_mesh", "mixed_precision")  # The other options of DDP are ignored.
REFUSED = ("ddp_comm_state", "ddp_comm_hook", "ddp_comm_wrapper", "model_averaging_period", "cluster_environment")
"""What `DecentralStrategy` does with the arguments of `DDPStrategy`."""
NO_WEIGHTS = ("optimizer_states", "lr_schedulers", "loops", "hyper_parameters")
"""Under the other keys of a checkpoint, hooks and callbacks may store copies of the weights."""


def _lightning(package: str | None) -> Any:
    """Import and return the Lightning package of this name. The default is the first that is imported, or else installed."""
    installed = [name for name in PACKAGES if find_spec(name.partition(".")[0])]
    if package is not None and package not in installed:
        raise ConfigError(unknown("package", package, installed))
    imported = [name for name in installed if name in sys.modules]
    return import_module(package or (imported or installed)[0])


@cache
def _derived(methods: Any, base: type) -> Any:
    """Return a class that inherits from the mixin `methods` and from the Lightning class `base`."""
    return type(methods.__name__, (methods, base), {"__module__": methods.__module__})


class DecentralStrategy(DDPStrategy):
    """A Lightning strategy that trains with `decentral.torch.join` in place of DistributedDataParallel.

    Start the script with `mpirun`, `srun` or `decentral launch`, and create the strategy on all ranks. Validation and
    checkpoints use the mean of the ranks' models. After `fit`, the module holds this mean model.

    Args:
        process_group_backend: The backend of `torch.distributed`, as for `DDPStrategy`.
        package: "lightning.pytorch" or "pytorch_lightning". It is needed only if a script imports both, and uses the
            second.
        every: The number of optimizer steps between two exchanges. This argument, `config`, `overlap`, `agent` and all further
            keyword arguments are passed to `decentral.torch.join`, except those of `DDPStrategy`.

    Raises:
        ConfigError: If an argument is invalid. `patience` and `on_loss="continue"` are not supported.
    """

    def __new__(  # LightningCLI reads the arguments from this signature.
        cls,
        *,
        process_group_backend: str | None = None,
        package: str | None = None,
        every: int | None = None,
        config: str = "",
        overlap: bool = False,
        agent: str | None = None,
        **_: Any,
    ) -> DecentralStrategy:
        kind: Any = cls
        if not hasattr(cls, "setup_environment"):
            kind = _derived(kind, _lightning(package).strategies.DDPStrategy)
        return object.__new__(kind)

    def __init__(
        self,
        *,
        process_group_backend: str | None = None,
        package: str | None = None,
        every: int | None = None,
        config: str = "",
        overlap: bool = False,
        agent: str | None = None,
        **keys: Any,
    ):
        lightning = _lightning(package)
        of_ddp = _pop_ddp_arguments(keys)
        environments = import_module(f"{lightning.__name__}.plugins.environments")
        environment = _derived(LauncherEnvironment, environments.ClusterEnvironment)()
        super().__init__(cluster_environment=environment, process_group_backend=process_group_backend, **of_ddp)
        super().set_world_ranks()  # from here on only rank 0 prints
        check_options(Options(True, True, every, config, keys, overlap, agent=agent), self.world_size, "Lightning")
        self._arguments = {"every": every, "config": config, "overlap": overlap, "agent": agent, **keys}
        self._callback = _derived(_Hooks, lightning.Callback)()
        self._plain_io = lightning.plugins.TorchCheckpointIO
        self._trainer: Any = None
        self._peers: Peers | None = None
        self._fitting = False
        self._mean_in_place: ExitStack | None = None
        self._loaded_states: Path | None = None
        self._warned_of_storage = False
        self._replaced_methods = ExitStack()

    @property
    def peers(self) -> Peers:
        """Return the `Peers` object, which exists from `on_fit_start` on.

        Each `fit` creates a new one, and closes it at its end.
        """
        if self._peers is None:
            raise ConfigError("strategy.peers does not exist before fit: use it in on_fit_start or a later hook")
        return self._peers

    # --- ranks and devices ---

    def _configure_launcher(self) -> None:
        """Start no processes, and fit the Trainer's `devices` and `num_nodes` to those of the launcher."""
        self.parallel_devices: list[torch.device] = self.cluster_environment.assign(
            self.parallel_devices, self.num_nodes
        )
        self.num_nodes: int = self.cluster_environment.nodes

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.world_size, "rank": self.global_rank}

    def setup_distributed(self) -> None:
        if self.world_size == 1 and not torch.distributed.is_initialized():
            store = torch.distributed.HashStore()
            torch.distributed.init_process_group(self._get_process_group_backend(), store=store, rank=0, world_size=1)
        super().setup_distributed()

    @property
    def _interrupted(self) -> bool:
        """Return whether an exception has interrupted this rank.

        It must then not wait for the others, which may still be running.
        """
        return self._trainer is not None and self._trainer.interrupted

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        if not self._interrupted:
            super().barrier(*args, **kwargs)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return decision if self._interrupted else super().reduce_boolean_decision(decision, all)

    # --- training ---

    def configure_ddp(self) -> None:
        """Do nothing, because the model is not wrapped in DistributedDataParallel."""

    def setup(self, trainer: Any) -> None:
        self._trainer = trainer
        super().setup(trainer)
        if trainer.state.fn == "fit":
            self._peers = join(self.lightning_module, self.optimizers[0], **self._arguments)
            self._fitting = True
            trainer.callbacks = [self._callback, *trainer.callbacks]
            self._peers._training.hooks.ranks_skip_together = True  # See `optimizer_step`.
            trainer._checkpoint_connector.dump_checkpoint = self._dump_checkpoint
            if self.world_size > 1:
                for callback in trainer.checkpoint_callbacks:
                    self._intercept(callback, "_save_checkpoint", self._save_mean_model)

    def _intercept(self, owner: Any, name: str, replacement: Callable[..., Any]) -> None:
        """Replace a method of an object until `fit` ends. The replacement gets the original as its first argument."""
        if hasattr(owner, name) and name not in vars(owner):
            setattr(owner, name, partial(replacement, getattr(owner, name)))
            self._replaced_methods.callback(delattr, owner, name)

    def on_exception(self, exception: BaseException) -> None:
        if isinstance(exception, SystemExit) and type(exception).__name__ == "SIGTERMException":
            exception.code = TERMINATED
        super().on_exception(exception)

    def teardown(self) -> None:
        if self._fitting:
            self._replaced_methods.close()
            self._fitting = False
            self._trainer.callbacks = [other for other in self._trainer.callbacks if other is not self._callback]
            self.on_validation_end()
            if not self._interrupted:
                self.peers.close()
        super().teardown()

    @property
    def _exchanging(self) -> bool:
        """Return whether `fit` is running on several ranks without an exception, so that collective calls are needed and safe."""
        return self._fitting and self.world_size > 1 and not self._interrupted

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Make an optimizer step.

        If a `GradScaler` skips the step on one rank, all ranks skip it, as under DDP. Otherwise the partner of that
        rank would wait for an exchange that does not happen.
        """
        scaler = getattr(self.precision_plugin, "scaler", None)
        if scaler is None or not scaler.is_enabled() or not self._exchanging:
            return super().optimizer_step(optimizer, closure, model, **kwargs)

        def closure_and_agreement() -> Any:
            loss = closure()
            gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
            no_loss = loss is None and self.lightning_module.automatic_optimization
            if self.reduce_boolean_decision(no_loss or not _finite(gradients), all=False) and gradients:
                gradients[0].mul_(torch.nan)
            return loss

        return super().optimizer_step(optimizer, closure_and_agreement, model, **kwargs)

    # --- validation ---

    def on_validation_start(self) -> None:
        if self._exchanging:
            stack = ExitStack()
            stack.enter_context(self._mean_model("validate"))
            self._mean_in_place = stack

    def on_validation_end(self) -> None:
        stack, self._mean_in_place = self._mean_in_place, None
        if stack is not None:
            stack.close()

    @contextmanager
    def _mean_model(self, method: str) -> Iterator[None]:
        if not self._exchanging or self.peers._training.is_averaged:
            yield
            return
        with mean_models([self.peers], f"trainer.{method}"):
            # The EMA and SWA of Lightning are linear, so the ranks may continue from their mean.
            for callback in self._trainer.callbacks:
                if isinstance(average := getattr(callback, "_average_model", None), torch.nn.Module):
                    average_copy(self.peers._training, average)
            yield

    # --- checkpoints ---

    def _save_mean_model(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """Run the saving method of a `ModelCheckpoint`, whose subclasses often export the module themselves."""
        with self._mean_model("save_checkpoint"):
            original(*args, **kwargs)

    def _dump_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Let Lightning and the `on_save_checkpoint` hooks build a checkpoint from the mean model. COLLECTIVE during `fit`."""
        connector = self._trainer._checkpoint_connector
        dump = type(connector).dump_checkpoint
        if not self._exchanging:
            return dump(connector, *args, **kwargs)
        with self._mean_model("save_checkpoint"):
            checkpoint = dump(connector, *args, **kwargs)
            extras = {key: value for key, value in checkpoint.items() if key not in NO_WEIGHTS}
            with averaged_copies(self.peers._training, extras) as averaged:
                if self.is_global_zero:  # it writes the file after its own weights have returned
                    _copy_weights(checkpoint, averaged)
        return checkpoint

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        """Write the states of the ranks, and then Lightning's file. This call is COLLECTIVE, except after an exception."""
        resumable = self._exchanging and "optimizer_states" in checkpoint
        if not self._is_plain_file(filepath):
            if resumable and self.is_global_zero and not self._warned_of_storage:
                self._warned_of_storage = True
                log.warning(
                    f'"{filepath}" is remote or has a CheckpointIO of its own, so the states of the ranks are not saved. '
                    "A resume will continue from the mean model"
                )
            super().save_checkpoint(checkpoint, filepath, storage_options)
            return

        def write(part: Path) -> None:
            self.checkpoint_io.save_checkpoint(checkpoint, part, storage_options=storage_options)

        if self._interrupted and self.world_size > 1:
            self._save_after_exception(_local_path(filepath), write)
            return
        # A name with a metric in it may differ between ranks.
        path = self.broadcast(_local_path(filepath))
        states = self.broadcast(files.new_states(path)) if resumable else None
        if states is not None:
            with self.peers._own_model():
                self.peers.save(states, *self.optimizers, done=1, frozen=False)
            if self.is_global_zero:
                checkpoint[files.KEY] = files.entry(checkpoint, states)
        the_job().ranks.together(lambda: files.replace(path, write, states) if self.is_global_zero else None)

    def _save_after_exception(self, path: Path, write: Callable[[Path], None]) -> None:
        """Write this rank's own model, unless it would replace a checkpoint that all ranks have completed."""
        if path.exists() and files.states_root(path.resolve()).exists():
            log.warning(f'"{path}" is not replaced after the exception, because all ranks have completed it')
            return
        files.replace(path, write, None)
        log.warning(f'"{path}" is written after an exception, so it has the model of rank {self.global_rank} only')

    def _is_plain_file(self, filepath: str | Path) -> bool:
        is_remote = "://" in str(filepath).removeprefix("file://")
        return not is_remote and type(self.checkpoint_io) is self._plain_io

    def remove_checkpoint(self, filepath: str | Path) -> None:
        if self._interrupted and self.world_size > 1:  # its successor may not have been written
            return
        super().remove_checkpoint(filepath)
        if self.is_global_zero and self._is_plain_file(filepath):
            files.remove_states(_local_path(filepath))

    def load_checkpoint(self, checkpoint_path: str | Path, *args: Any, **kwargs: Any) -> dict[str, Any]:
        checkpoint = super().load_checkpoint(checkpoint_path, *args, **kwargs)
        self._loaded_states = files.states_of(checkpoint, _local_path(checkpoint_path))
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: dict[str, Any]) -> None:
        """Load the optimizers, and then this rank's own state if the checkpoint has one. This call is COLLECTIVE."""
        super().load_optimizer_state_dict(checkpoint)
        states = self._loaded_states
        if len(set(the_job().ranks.all_gather(states and states.name))) > 1:
            raise ConfigError("the ranks have loaded different checkpoints: give all the same file as ckpt_path")
        # `on_load_checkpoint` may have changed a learning rate.
        settings = [[dict(group) for group in optimizer.param_groups] for optimizer in self.optimizers]
        if states is not None and self.peers.resume(states, *self.optimizers):
            for optimizer, groups in zip(self.optimizers, settings, strict=True):
                for group, loaded in zip(optimizer.param_groups, groups, strict=True):
                    group.update(loaded)
        elif self.is_global_zero and files.KEY in checkpoint:
            reason = f'"{states}" is missing' if states else "the weights in the checkpoint were edited"
            log.warning(f"{reason}, so all ranks continue from the checkpoint's model and optimizer")


class _Hooks:
    """The methods of the `Callback` that runs first during `fit`, to log metrics and restore the weights after validation."""

    def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
        if trainer.loggers and trainer.world_size > 1:
            module.log_dict({name: float(value) for name, value in trainer.strategy.peers.metrics().items()})

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        """Restore this rank's own weights after validation, before other callbacks undo their own swaps of the weights."""
        trainer.strategy.on_validation_end()


def _register() -> None:
    """Let LightningCLI accept the class as a `Strategy`, and the Trainer the name "decentral".

    If both packages are installed, neither is imported here, because the script's imports tell which one it uses.
    """
    installed = [name for name in PACKAGES if find_spec(name.partition(".")[0])]
    for package in installed:
        if package in sys.modules or len(installed) == 1:
            strategies = import_module(f"{package}.strategies")
            strategies.Strategy.register(DecentralStrategy)
            strategies.StrategyRegistry.register("decentral", DecentralStrategy, override=True, package=package)


_register()


def _pop_ddp_arguments(keys: dict[str, Any]) -> dict[str, Any]:
    """Remove the arguments of `DDPStrategy` from those for `join`, and return the ones that still apply."""
    refused = [name for name in (*REFUSED, *REFUSED_OF_DDP) if keys.pop(name, None) is not None]
    for name in inspect.signature(torch.nn.parallel.DistributedDataParallel).parameters:
        keys.pop(name, None)
    if keys.pop("start_method", "popen") != "popen":
        refused.append("start_method")
    if refused:
        raise ConfigError(
            f"{refused[0]} does not apply to DecentralStrategy, which neither starts processes nor reduces gradients. Leave "
            "it out, or keep DDPStrategy and use decentral.integrations.compression.compress_trainer"
        )
    arguments = {name: keys.pop(name) for name in PASSED_ON if name in keys}
    if isinstance(keys.get("timeout"), timedelta):
        arguments["timeout"] = keys["timeout"]
        keys["timeout"] = keys["timeout"].total_seconds()
    return arguments


def _local_path(filepath: str | Path) -> Path:
    return Path(str(filepath).removeprefix("file://")).expanduser().absolute()


def _finite(gradients: list[torch.Tensor]) -> bool:
    dense = [g.coalesce().values() if g.is_sparse else g for g in gradients]
    return not dense or bool(torch.stack([g.isfinite().all() for g in dense]).all())


def _copy_weights(checkpoint: dict[str, Any], averaged: list[torch.Tensor]) -> None:
    """Replace the tensors, the dictionaries of tensors, and whatever holds an `averaged` tensor in a checkpoint by copies."""
    ids = set(map(id, averaged))
    for key, value in checkpoint.items():
        if not ids.isdisjoint(map(id, tree_leaves(value))):
            checkpoint[key] = deepcopy(value)
        elif isinstance(value, torch.Tensor):
            checkpoint[key] = value.detach().clone()
        elif isinstance(value, dict) and any(isinstance(entry, torch.Tensor) for entry in value.values()):
            checkpoint[key] = _copy_to_cpu(copy(value))


def _copy_to_cpu(state: dict[str, Any]) -> dict[str, Any]:
    """Replace the entries of a `state_dict()` by copies, and return it. Tied weights stay tied."""
    copies: dict[Any, torch.Tensor] = {}
    for name, value in state.items():
        if not isinstance(value, torch.Tensor) or value.layout != torch.strided:
            state[name] = deepcopy(value)
            continue
        view = value.data_ptr() or name, value.shape, value.stride(), value.dtype
        if view not in copies:
            copies[view] = value.to("cpu", copy=True)
        state[name] = copies[view]
    return state
