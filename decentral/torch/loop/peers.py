"""This module defines `join`, and the `Peers` object that it returns."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from functools import partial
from numbers import Integral, Real
from pathlib import Path
from types import TracebackType
from typing import Any

import torch

from decentral import logs
from decentral.errors import ConfigError
from decentral.launcher import note_exit, refuse_torchrun
from decentral.neighborhood import Neighborhood
from decentral.torch import sharding, tensors
from decentral.torch.loop import joining
from decentral.torch.loop.averaging import MeanInPlace, mean_model
from decentral.torch.loop.checks import arguments as checks
from decentral.torch.loop.checks import sharded_optimizers
from decentral.torch.loop.choice import defaults_migration
from decentral.torch.loop.choice.method import choose
from decentral.torch.loop.choice.options import Options, checked_interval, normalizes_steps
from decentral.torch.loop.core import patches
from decentral.torch.loop.core.stock_clipping import clip_mean_gradient, listed_tensors
from decentral.torch.loop.core.training import Iteration, Training
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.optimizer.optimizers import has_hooks, unwrapped
from decentral.torch.loop.ranks import agents
from decentral.torch.loop.ranks.job import Closing, the_job
from decentral.torch.loop.ranks.membership import Phase
from decentral.torch.loop.saving import checkpoint, resuming


def join(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer | None = None,
    *,
    every: int | None = None,
    config: str = "",
    overlap: bool = False,
    agent: str | None = None,
    allow_uneven: bool = False,
    **keys: Any,
) -> Peers:
    """Train this model together with those of the other MPI ranks, in place of DistributedDataParallel.

    This call is COLLECTIVE. All ranks start with the parameters and buffers of rank 0. Without a launcher this is plain
    training. The ranks that share a model through `fully_shard`, or through DDP on a subgroup, are one agent.

    Without `algorithm`, it runs LT-ADMM-CC in your optimizer, with `exchange="mean"` unless you name a graph. Only `patience`
    and a time-varying graph select "pairs". Keep the learning rate that suits DistributedDataParallel. If the ranks wait
    for a narrow link, `join` prints values for `parts` and `delay`, which save time but cost accuracy in a short run.

    Args:
        model: The model of this rank. All ranks must have the same architecture.
        optimizer: The model's optimizer, whose `step()` also exchanges with other ranks from now on. Without one, call
            `peers.step()`, which applies the method's own update.
        every: The number of optimizer steps between two exchanges. The default is 1.
        config: The path of a configuration file to use instead of `keys`. Its data and problem are ignored.
        overlap: Whether `optimizer.step()` may return while the messages of "primal-dual" are in flight. Each parameter
            then waits for its exchange when it is next used. It has no effect under `torch.compile` or TorchScript.
        agent: With "host", the ranks of a host are one agent. They average their gradients exactly, and each sends a
            share of the agent's messages. By default, and with "rank", each rank that has its own model is an agent.
        allow_uneven: Whether the other ranks may train on for long without one that has run out of batches. The model
            then forgets its data. Otherwise all ranks get an error: see docs/pytorch.md#ranks-that-stop-early.
        keys: Settings as for `decentral.configure`, such as parts, exchange, algorithm, graph, compressor, timeout, delay and seed.
            `patience=1.5` waits at most 1.5 step times for a partner. `on_loss="continue"` continues when a rank dies,
            and with "pairs" also when it hangs.

    Returns:
        A `Peers` object, which averages, saves and resumes the training.

    Raises:
        DecentralError: If an argument is invalid, the model cannot be trained, the ranks differ in their models or
            settings, or the script was started by torchrun.

    Examples:
        Start the script with `decentral launch -n 4 train.py`, and give each rank its own data.

        >>> import torch
        >>> model = torch.nn.Linear(4, 512)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> peers = decentral.torch.join(model, optimizer)
        >>> for _ in range(3):
        ...     optimizer.zero_grad()
        ...     model(torch.randn(8, 4)).square().mean().backward()
        ...     optimizer.step()  # also exchanges with the other ranks
        >>> peers.close()  # all ranks now have the mean model
    """
    refuse_torchrun()
    job, optimizer = the_job(), unwrapped(optimizer)

    def options() -> Options:
        checks.refuse_untrainable(model, optimizer)
        if job.ranks.size > 1:
            checks.refuse_line_search(optimizer)
        if allow_uneven not in (True, False):
            raise ConfigError(f"allow_uneven = {allow_uneven!r:.40}: give True or False")
        patches.check()
        return Options(
            optimizer is not None,
            has_hooks(optimizer),
            every,
            config,
            keys,
            overlap,
            is_sgd=isinstance(optimizer, torch.optim.SGD),
            agent=agent,
            normalizes_steps=normalizes_steps(optimizer),
        )

    number = job.admit()
    chosen = job.ranks.together(options)
    checks.same_arguments({"every": int(every or 1), "agent": agent}, job.ranks)
    layout = agents.find_layout(model, job.ranks)
    if agent == "host":
        chosen = replace(chosen, averages_gradients=layout is None)
        layout = agents.layout_of_hosts(job.ranks, layout)
    if layout is not None:
        job = job.lane(layout)
        number = job.admit()
    sharded_optimizers.refuse_zero(optimizer, job.layout.lanes)
    choice = joining.configure(job, partial(choose, chosen))
    joining.close_earlier(job, model)
    holders = job.ranks
    if job.siblings.size > 1:
        holders = job.world
    parameters = ModelParameters(model, checks.same_model(model, holders))
    training = joining.start(job, number, parameters, optimizer, choice)
    training.allows_uneven = allow_uneven
    optimized = [] if optimizer is None else parameters.names_in(optimizer)
    sharded_optimizers.warn_if_partitioned(optimized, job.ranks, training.warning)
    if layout is not None:
        joining.describe_agents(training, layout)
    elif agent is None and choice.has_parts:
        joining.advise_on_hosts(training)
    return Peers(training)


class Peers:
    """The ranks that train one model, each on its own data. `join` returns this object.

    A method that is marked COLLECTIVE must be called on all ranks. A rank that calls it after fewer steps than the
    others waits for them, and its weights do not change meanwhile. So the ranks' data sets may differ somewhat in
    length. If it would wait so long that the model forgets its data, all ranks get a ConfigError, unless `allow_uneven`
    was given. The others get it in their step. The training stays open, so it can still be saved. `close` checks
    the last gap more strictly.
    """

    def __init__(self, training: Training):
        self._training = training
        self.model = training.model
        self._mean: MeanInPlace | None = None

    @property
    def optimizer(self) -> Any:
        """Return the optimizer that was passed to `join`, or the one that has replaced it."""
        return self._training.hooks.current

    @property
    def every(self) -> int:
        """Return the number of optimizer steps between two exchanges. To change it, set it on all ranks at the same step.

        A checkpoint holds a changed value, and `resume` restores it.
        """
        return self._training.every

    @every.setter
    def every(self, every: int) -> None:
        self._training.every = checked_interval(every, self._training.options.has_optimizer)

    @property
    def rank(self) -> int:
        """Return the number of this rank. After ranks have crashed or timed out, the others are numbered from 0 again."""
        return self._training.job.numbering()[0]

    @property
    def ranks(self) -> int:
        """Return the number of ranks."""
        return self._training.job.numbering()[1]

    @property
    def site(self) -> int:
        """Return a number of this rank that stays when other hosts leave or return. Choose its data and seeds by it.

        Under `decentral launch --min-hosts`, it is this rank's position in the whole list of hosts. Otherwise it is
        the launcher's rank, until `resume` finds the number that this disk has saved.
        """
        return self._training.saves.sites.own

    @property
    def agent(self) -> int:
        """Return the number of this rank's agent. It is `rank`, unless several ranks share a model."""
        job = self._training.job
        return job.ranks.rank if job.is_lane else self.rank

    @property
    def agents(self) -> int:
        """Return the number of agents. An agent is one rank, or a group of ranks that share a model."""
        job = self._training.job
        return job.ranks.size if job.is_lane else self.ranks

    @property
    def steps(self) -> int:
        """Return the number of steps so far, including those that this rank made without data while it waited for others."""
        return self._training.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        self._training.steps = steps

    @property
    def parameters(self) -> list[torch.Tensor]:
        """Return the parameters that are exchanged."""
        return list(self._training.parameters.exchanged.values())

    @property
    def hood(self) -> Neighborhood:
        """This rank's `Neighborhood`, which holds the graph and traffic counters such as `wire_bytes`."""
        return self._training.team.hood

    def step(self) -> None:
        """Apply the method's update and clear the gradients, if there is no optimizer.

        This call is COLLECTIVE between neighbors. With an optimizer this call is optional. If a script makes it, the
        exchange happens here and not in `optimizer.step()`.

        Raises:
            ConfigError: If the training is closed, or there is no optimizer and no parameter has a gradient.
        """
        self._training.step()

    def clip_grad_norm_(
        self,
        parameters: torch.Tensor | Iterable[torch.Tensor],
        max_norm: float,
        norm_type: float = 2.0,
        *,
        wait: bool | None = None,
    ) -> torch.Tensor:
        """Scale this rank's gradients so that their mean over the ranks has a norm of at most `max_norm`.

        `torch.nn.utils.clip_grad_norm_` does the same for a joined model, unless `max_norm` is infinite. Call it on all
        ranks that step. They wait for each other. With `patience`, or a delay and `parts` or `exchange`, they do not,
        and the other ranks' gradients are a few steps old. A further call on the same gradients needs no messages.

        If the ranks do not wait, an unusually large gradient is cut to the limit, so a label that occurs once in several
        hundred steps counts less. A spike no larger than such a label's gradient can go undetected, and reach N times the
        limit on N ranks. A gradient that is not finite is set to zero, with a warning, but a `GradScaler` still sees it.

        Args:
            parameters: The parameters whose gradients are clipped together.
            max_norm: The largest norm of the mean gradient.
            norm_type: The order of the norm, which must be 2.
            wait: Whether to wait for the current norm even with `parts`, so that the script can skip a spike. That costs a
                few round trips. By default, only an infinite `max_norm` waits.

        Returns:
            The norm of the mean gradient before clipping, estimated with a standard error of about 2 %. It is
                infinite if a rank's gradient is not finite. It is equal on all ranks, except with `patience`. With
                `parts` and without `wait`, it is the largest of the ranks' estimates from a few steps ago, and infinite
                only on a rank whose own gradient is not finite.

        Raises:
            ConfigError: If `max_norm` is not a number, `norm_type` is not 2, or `wait` is combined with `patience`.
            DivergedError: If no rank has had a finite gradient for 32 calls in a row.
        """
        if not isinstance(max_norm, Real | torch.Tensor) or not float(max_norm) >= 0:
            raise ConfigError(f"max_norm = {max_norm!r:.40}: give a number that is not negative")
        if norm_type != 2:
            raise ConfigError(
                f"norm_type = {norm_type!r:.40}: join can estimate only the 2-norm of the mean gradient. For another norm, "
                "keep DistributedDataParallel and call decentral.torch.compress"
            )
        if wait and self._training.team.experiment.transport.patience:
            raise ConfigError("wait = True does not work with patience, which lets ranks skip steps: leave one out")
        if wait is None:
            wait = float(max_norm) == torch.inf
        return clip_mean_gradient(self._training, listed_tensors(parameters), float(max_norm), wait)

    def range(self, stop: int, schedule: Any = None, keep: Callable[[int], bool] | None = None) -> Iterator[int]:
        """Iterate over the step numbers up to `stop`, continuing after the previous loop or after `resume`.

        A straggler under `patience`, or a rank that returns after a hang, skips steps so that all ranks finish
        together. A step in which the script makes a collective call is skipped only by a rank that had timed out.

        Args:
            stop: The step before which the loop ends.
            schedule: A learning rate scheduler, whose `step()` is called once for each step that this rank skips.
            keep: A function that tells whether this rank must make a step, for example because it logs or exports there.

        Returns:
            An iterator over the steps that this rank should make.

        Raises:
            ConfigError: If `stop` is not an integer.
        """
        if not isinstance(stop, Integral):
            raise ConfigError(f"peers.range({stop!r:.40}): give the number of steps as an integer")
        if keep is not None and not callable(keep):
            raise ConfigError(f"keep = {keep!r:.40}: give a function, as in keep=lambda step: step % 100 == 0")
        training, job = self._training, self._training.job
        job.loops += 1
        loop = 2 * job.loops
        wanted = training.steps if training.iteration is None else training.iteration.resumes_at
        if 0 < stop <= wanted and training.phase is Phase.TRAINING:
            training.warn_once(
                f"peers.range({stop}) is empty, because it counts the steps of the whole training, which is at step {wanted}. "
                "In a loop over epochs, write peers.range((epoch + 1) * steps_per_epoch)"
            )
        try:
            while True:
                step = self._next_step(wanted, int(stop), keep)
                for _ in range(wanted, step) if schedule is not None else ():
                    schedule.step()
                self._training.iteration = iteration = Iteration(step)
                if step >= stop:
                    return
                job.move_to((loop, step))
                yield step
                reloaded = self._training.iteration
                wanted = step + 1 if reloaded is iteration or reloaded is None else reloaded.resumes_at
        finally:
            job.move_to((loop + 1, 0))

    def _next_step(self, wanted: int, stop: int, keep: Callable[[int], bool] | None) -> int:
        farthest = self._training.membership.skip_to(wanted, stop)
        if keep is not None:
            return next(filter(keep, range(wanted, farthest)), farthest)
        if farthest > wanted:
            self._training.warn_once(
                "rank 0 is behind and skips steps, with whatever it would log or export in them. Name the steps that it "
                "must make, as in peers.range(n, keep=lambda step: step % 100 == 0)"
            )
        return farthest

    def metrics(self) -> dict[str, float]:
        """Return this rank's statistics for logging, without communication.

        Returns:
            A dictionary. `bytes_sent` and `seconds_waited` are totals since `join`. `disagreement` is the relative
                distance between this rank's model and its neighbors' models, estimated from 512 entries.
        """
        sent, waited = self._training.team.traffic()
        return {
            "bytes_sent": int(sent),
            "seconds_waited": float(waited),
            "disagreement": self._training.monitor.disagreement,
        }

    def mean(self, value: Any) -> Any:
        """Average a value, such as a loss, over all ranks. This call is COLLECTIVE.

        Args:
            value: A number or a tensor.

        Returns:
            The mean, as a float for a number and as a tensor for a tensor.

        Raises:
            ConfigError: If `value` is not numeric.
        """
        try:
            own = value.detach() if isinstance(value, torch.Tensor) else torch.as_tensor(value, dtype=torch.float64)
        except TypeError, ValueError, RuntimeError:
            raise ConfigError(f"peers.mean({value!r:.40}): give a number or a tensor") from None
        world = self._training.job.world
        mean = self._collective("mean", lambda: tensors.total(own, world) / world.size)
        if not isinstance(value, torch.Tensor):
            return mean.tolist()
        return mean.to(own.device, own.dtype if own.is_floating_point() else torch.float64)

    def average(self, *, stale: bool = False) -> torch.nn.Module:
        """Return a copy of the model whose `state_dict()` is averaged over the ranks. This call is COLLECTIVE.

        BatchNorm statistics become those of all ranks' samples together, and integer buffers those of the first rank. A
        rank that stopped training long before the others is left out. Training is not affected.

        With `exchange="mean"`, the last few steps travel compressed, which costs about one exchange of all parts.
        Each tensor stays between its smallest and largest entry on any rank, so a bound such as positivity holds. Buffers
        and edited weights travel uncompressed if they differ, and so does the whole model after a rank has run out of data.

        Args:
            stale: Whether the common model of `exchange="mean"` is good enough. It needs no messages, but lacks the last
                few steps and recent edits, and may break bounds, so do not export it. Other methods ignore this argument.

        Returns:
            A new model in evaluation mode. Its frozen weights share memory with the original until either is written.
                If the original is sharded, the copy is sharded in the same way.
        """
        return self._averaging(partial(mean_model, stale=bool(stale)))

    @contextmanager
    def averaged(self, *, stale: bool = False) -> Iterator[torch.nn.Module]:
        """Replace the model's values with their mean over the ranks for the duration of a `with` block.

        This call is COLLECTIVE. Use it to evaluate or export the mean model through code that holds the model. This
        rank's own values are restored at the end of the block, inside which no training step may happen. A buffer that
        the block changes keeps its new value. A changed parameter is restored, with a warning.

        Args:
            stale: As for `average`.

        Yields:
            The model itself, with the values that `average` computes.
        """
        with self._averaged(keeps_parameters=False, stale=bool(stale)):
            yield self.model

    @contextmanager
    def _averaged(self, keeps_parameters: bool, stale: bool = False) -> Iterator[None]:
        if self._training.is_averaged:
            yield
            return
        mean = self._averaging(partial(MeanInPlace, stale=stale))
        mean.keeps_parameters = keeps_parameters
        self._mean = mean
        self._training.is_averaged = True
        try:
            yield
        finally:
            self._mean = None
            mean.swap()
            self._training.is_averaged = False
        if mean.reverted:
            self._training.warn_once(
                f'the parameter "{mean.reverted[0]}" was changed inside averaged(), and is restored at the end of that '
                "block. To keep a change, make it after the block"
            )

    @contextmanager
    def _own_model(self) -> Iterator[None]:
        """Suspend `averaged` for a block, if it is active. This needs no communication."""
        mean = self._mean
        if mean is None:
            yield
            return
        mean.swap()
        self._mean = None
        self._training.is_averaged = False
        try:
            yield
        finally:
            self._training.is_averaged = True
            mean.swap()
            self._mean = mean

    def _averaging[T](self, average: Callable[[Training, bool], T]) -> T:
        training = self._training
        return self._collective("average", lambda: average(training, training.counts))

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state that this rank needs to continue bit for bit. This call is COLLECTIVE.

        Returns:
            A dictionary for `load_state_dict`. It includes the model's parameters, but not its buffers.
        """
        return self._settled("state_dict", lambda: deepcopy(checkpoint.state_of(self._training)))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state that was made with the same model, graph and method. This call is COLLECTIVE.

        Args:
            state: What `state_dict` returned on this rank.

        Raises:
            DecentralError: If the state does not match this training, or the ranks' states are of different steps.
        """
        self._loading("load_state_dict", lambda: checkpoint.load(self._training, state))

    def save(self, folder: str | Path, *others: Any, done: int = 0, frozen: bool = True) -> None:
        """Write a checkpoint from which `resume` continues bit for bit. This call is COLLECTIVE.

        Each rank saves its model's whole `state_dict()`, the state of the method, and PyTorch's random number
        generators.

        Args:
            folder: The checkpoint folder. The previous checkpoint is kept until all ranks have written the new one.
            others: Further objects with a `state_dict()`, such as the optimizer, its scheduler and a GradScaler.
            done: An integer that `resume` returns, such as the number of finished epochs. If the ranks differ, the
                largest is saved.
            frozen: Whether to save the frozen weights. They are written once for all ranks and checkpoints of the
                folder.

        Raises:
            DecentralError: If an argument is invalid, a parameter holds NaN, no rank has had a finite gradient in the
                last steps, or the folder cannot be written.
            SystemExit: After the save, if `decentral launch --min-hosts` restarts the script to take a host back.
        """
        training = self._training
        should_pause = self._settled("save", lambda: checkpoint.save(training, Path(folder), others, done, frozen))
        if Path(folder).resolve() == training.saves.resumed_from:
            training.saves.saved_at = training.steps
            if should_pause:
                self._pause()

    def _pause(self) -> None:
        """End the script for a restart with more hosts, once all its models are saved where it resumes them."""
        members: Any = self._training.job.members.values()
        if any(member.saves.would_lose_steps(member.steps) for member in members):
            return
        for member in members:
            member.saves.accept_pause()
        note_exit(0)
        raise SystemExit(0)

    def resume(self, folder: str | Path, *others: Any, allow_missing: bool = False) -> int:
        """Continue from the last checkpoint that `save` wrote to a folder, if there is one. This call is COLLECTIVE.

        If the sites or the number of ranks have changed, all ranks continue from the mean model and the mean of the
        optimizer's moments. The hosts need no shared folder.

        Args:
            folder: The checkpoint folder.
            others: The objects that were passed to `save`, in the same order.
            allow_missing: Whether to continue if no host has the files of some sites. `--min-hosts` implies it.

        Returns:
            The integer that was passed to `save` as `done`, such as the number of finished epochs, or 0 if there is no
            checkpoint.

        Raises:
            ConfigError: If the newest checkpoint lacks files, and that is not allowed.
        """
        if allow_missing not in (True, False):
            raise ConfigError(f"allow_missing = {allow_missing!r:.40}: give True or False")
        return self._loading("resume", lambda: resuming.resume(self._training, Path(folder), others, allow_missing))

    def close(self, average: bool = True, *, allow_uneven: bool = False) -> None:
        """Wait for the other ranks, give all the mean model, and free the method's memory. This call is COLLECTIVE.

        The end of `with peers:` makes this call, unless an exception has left the block. A second call does nothing.
        If only some ranks have changed their weights since the last step, as by loading the best ones, those keep them.
        Only 32 entries of each tensor are compared, so an edit of a few can be missed.

        Args:
            average: Whether to replace the model's values with their mean over the ranks, as computed by `average`.
                Otherwise each rank keeps its own.
            allow_uneven: As for `join`, from this call on.

        Raises:
            ConfigError: If a rank has missed the last steps, and these are more than 8 and more than a quarter of its
                own. All ranks get the error, after the training is closed and the mean model is in place.
        """
        training = self._training
        if training.closed:
            return
        training.refuse_while_averaged("peers.close")
        sharding.reshard(self.model)
        if allow_uneven:
            training.allows_uneven = True
        training.job.close(training.number, Closing.MEAN_MODEL if average else Closing.OWN_MODEL)

    def _loading[T](self, call: str, work: Callable[[], T]) -> T:
        """Run a collective call that loads a checkpoint.

        If the checkpoint uses the default method of another release, the training is first replaced by one with that
        method.
        """
        try:
            return self._settled(call, work)
        except defaults_migration.OtherRelease as other:
            choose_former = partial(defaults_migration.choose_as, other.release, self._training.options)
        old, job = self._training, self._training.job
        number = job.admit()
        old.close()
        with logs.listening(mute=True):
            choice = joining.configure(job, choose_former)
            self._training = new = joining.start(job, number, old.parameters, old.hooks.current, choice)
        new.every = old.every
        new.allows_uneven = old.allows_uneven
        name = choice.method_name
        if name != old.choice.method_name:
            new.info(f'the saved state continues with its method, "{name}", in place of "{old.choice.method_name}"')
        elif new.team.experiment.algorithm != old.team.experiment.algorithm:
            new.info(f'the saved state continues "{name}" with the defaults of the release that began it')
        return self._settled(call, work)

    def _collective[T](self, call: str, work: Callable[[], T]) -> T:
        return self._training.job.collective(call, self._training.number, work)

    def _settled[T](self, call: str, work: Callable[[], T]) -> T:
        if self._training.closed:
            raise ConfigError(
                f"peers.{call}() was called after peers.close(), which has freed the method's state: call it before close()"
            )
        self._training.refuse_while_averaged(f"peers.{call}")

        def settled() -> T:
            sharding.reshard(self.model)
            self._training.membership.settle()
            return work()

        return self._collective(call, settled)

    def __enter__(self) -> Peers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, SystemExit):
            note_exit(error.code)
        elif kind is None:
            self.close()

    def __deepcopy__(self, copies: dict[int, Any]) -> Peers:
        """Return this object itself, so that a model with its `Peers` as an attribute can be copied."""
        return self
