"""Executes the scripts of `random_scripts.py`, and checks what must hold in every script.

A run communicates only through `peers`, except in a `BadBatch`. What concerns several ranks is recorded, and compared when the run is over.
"""

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import nn

import decentral
from decentral.errors import ConfigError
from tests.torch import random_scripts as scripts
from tests.torch.models import RANK, RANKS, batch, duals, row, seeded
from tests.torch.random_scripts import Change, Fault, Script, Second, Way

LEARNING_RATE = 0.01
MASKED = (torch.arange(320).view(40, 8) % 5 == 0) | (torch.arange(40)[:, None] < 3)
"""These entries of the second layer have no gradient in a masked script, and keep their `CONSTANTS`."""
CONSTANTS = 0.125 * (torch.arange(320).view(40, 8) % 2)


@dataclass
class Mean:
    """`result` must be the mean of `own` over the ranks that count. If it is compressed, `step` is the longest so far."""

    own: torch.Tensor
    result: torch.Tensor
    counts: bool = True
    step: float = 0.0


@dataclass
class Record:
    """What a rank has seen in a run.

    Attributes:
        faults: The violations that this rank could tell by itself.
        trace: The losses that led to the final state, and then that state.
        duals: By action, the dual variables. They are empty outside the team.
        mixes: By action, the weights before and after exchanges.
        means: By action, what must be a mean.
        norms: What clipping has returned, by the number of loads, the step, the optimizer, and its calls.
    """

    faults: list[str] = field(default_factory=list)
    trace: list[Any] = field(default_factory=list)
    duals: dict[str, dict[Any, torch.Tensor]] = field(default_factory=dict)
    mixes: dict[str, tuple[torch.Tensor, torch.Tensor]] = field(default_factory=dict)
    means: dict[str, Mean] = field(default_factory=dict)
    norms: dict[tuple[int, ...], float] = field(default_factory=dict)


@dataclass
class Kept:
    """A state that a run can go back to."""

    state: dict[str, Any]
    trace: list[Any]
    done: int = 0


class Attachment:
    """An object for `peers.save`, which cannot be written while it is broken."""

    broken = False

    def state_dict(self) -> dict[str, Any]:
        return {"value": (lambda: None) if self.broken else 0}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        pass


def network() -> nn.Sequential:
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 40), nn.Tanh(), nn.Linear(40, 2))
    model[0].requires_grad_(False)
    model[2].weight.data[MASKED] = CONSTANTS[MASKED]
    return model


def difference(one: Any, other: Any, path: str = "") -> str:
    """Return the path of the first entry in which two nested states differ, or the empty string."""
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return difference(dict(enumerate(one)), dict(enumerate(other)), path)
    if isinstance(one, dict) and isinstance(other, dict):
        if one.keys() != other.keys():
            return f"{path}/{one.keys() ^ other.keys()}"
        found = (difference(one[key], other[key], f"{path}/{key}") for key in one)
        return next(filter(None, found), "")
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        return "" if torch.equal(one, other) else path
    return "" if one == other else f"{path} ({one!r:.40} and {other!r:.40})"


class Run:
    """One execution of a script on this rank."""

    def __init__(self, script: Script, folder: Path):
        self.script = script
        self.setup = script.setup
        self.folder = folder
        self.record = Record()
        self.where = "join"
        self.dtype = torch.float64 if self.setup.double else torch.float32
        self.attachment = Attachment()
        self.saved: Kept | None = None
        self.snapshot: Kept | None = None
        self.longest_step = 0.0
        self.loads = 0
        # Until join has seen both optimizers, each step of one counts. A rank that starts late then makes other calls.
        starts_late = any(isinstance(one, scripts.Train) and 0 in one.iterations for one in script.actions)
        self.clips_in_step_with_others = self.setup.second is Second.NONE or not starts_late
        self.clips = Counter[tuple[int, ...]]()

    def execute(self) -> Record:
        self._join(seed=0)
        for number, action in enumerate(self.script.actions):
            self.where = f"action {number}, {action}"
            self._act(action)
        self.where = "the end"
        state = self._inspect()
        trace = [*self.record.trace, {key: state[key] for key in ("model", "optimizers")}, duals(self.peers)]
        own = row(self.model)
        self.peers.close()
        self._note_export(own, self.model)
        if self.saved is not None:
            self._resume()
            self._resume_without_a_file()
        self.record.trace = trace
        self.peers.close()
        return self.record

    def _join(self, seed: int) -> None:
        setup = self.setup
        self.model = seeded(network, seed).to(self.dtype)
        self.ema = deepcopy(self.model).requires_grad_(False)
        if setup.masked:
            self.model[2].weight.register_hook(lambda gradient: gradient.masked_fill(MASKED, 0))
        parameters = list(self.model.parameters())
        groups = {
            Second.NONE: [parameters],
            Second.DISJOINT: [parameters[:4], parameters[4:]],
            Second.SHARED: [parameters, parameters[2:]],
        }[setup.second]
        kind = getattr(torch.optim, setup.optimizer)
        momentum = {"momentum": 0.5} if setup.optimizer == "SGD" else {}
        self.optimizers = [kind(group, lr=LEARNING_RATE, **momentum) for group in groups]
        for optimizer in self.optimizers:
            optimizer.register_step_post_hook(self._measure_step)  # It precedes the hook of join.
        keys: dict[str, Any] = {"algorithm": setup.algorithm, "graph": setup.graph}
        if setup.delay:
            keys["delay"] = setup.delay
        if setup.exchange:
            keys |= {"exchange": setup.exchange, "outer_momentum": setup.outer_momentum}
            keys["compressor"] = "identity"  # The sum of the dual variables is then 0, and not the residual.
        if setup.compressor:
            keys["compressor"] = setup.compressor
        if setup.parts:
            keys["parts"] = setup.parts
        self.peers = decentral.torch.join(
            self.model, self.optimizers[0], every=setup.every, overlap=setup.overlap, allow_uneven=True, **keys
        )

    def _act(self, action: scripts.Action) -> None:  # noqa: C901
        match action:
            case scripts.Train(iterations):
                self._train(iterations[RANK])
            case scripts.Mix():
                self._mix()
            case scripts.Evaluate(swapped):
                with self._swapped(swapped), torch.no_grad():
                    self.record.trace.append(self._loss().item())
            case scripts.Average(swapped):
                with self._swapped(swapped), self._same_weights():
                    self._export()
            case scripts.Edit(change, way):
                self._write(self._edited(change), way)
            case scripts.RollBack(way, loads_optimizers):
                self._roll_back(way, loads_optimizers)
            case scripts.BadBatch():
                self._train_with_bad_batch(action)
            case scripts.Meet():
                self.peers.mean(0)
            case scripts.Inspect():
                self._inspect()
            case scripts.Thaw():
                self.model[0].requires_grad_(True)
            case scripts.LoadWeights():
                self.model.load_state_dict(self._other_weights())
            case scripts.Snapshot():
                self.snapshot = Kept(self._inspect(), list(self.record.trace))
            case scripts.Rewind():
                self._rewind()
            case scripts.Save():
                self._save(action)
            case scripts.Resume():
                self._resume()

    def _fault(self, message: str) -> None:
        self.record.faults.append(f"{self.where}: {message}")

    # --- training ---

    def _loss(self) -> torch.Tensor:
        inputs = batch(0) + 0.1 * torch.randn(8, 4)  # a resume must restore the generator
        return (self.model(inputs.to(self.dtype)) - RANK).square().mean()

    def _train(self, iterations: int) -> None:
        ordered = self._ordered_optimizers()
        for _ in range(iterations):
            for optimizer in ordered:
                if optimizer is ordered[0] or not self.setup.one_backward:
                    self.model.zero_grad()
                    loss = self._loss()
                    loss.backward()
                    self.record.trace.append(loss.item())
                if self.setup.clips:
                    self._clip(optimizer)
                self._step(optimizer)

    def _clip(self, optimizer: Any) -> float:
        norm = self.peers.clip_grad_norm_(self.model.parameters(), 1.0).item()
        step = self.loads, self.peers.steps, self.optimizers.index(optimizer)
        self.clips[step] += 1
        if self.clips_in_step_with_others and math.isfinite(norm):
            self.record.norms[*step, self.clips[step]] = norm
        self.record.trace.append(norm)
        return norm

    def _step(self, optimizer: Any) -> None:
        with optimizer.register_step_pre_hook(self._note_weights):  # It follows the hook of join.
            optimizer.step()

    def _note_weights(self, *_: Any) -> None:
        if self.setup.compresses_mean:
            self.before_step = row(self.model)

    def _measure_step(self, optimizer: Any, *_: Any) -> None:
        if self.setup.compresses_mean and optimizer.param_groups[0]["lr"] == LEARNING_RATE:
            self.longest_step = max(self.longest_step, row(self.model).dist(self.before_step).item())

    def _train_with_bad_batch(self, bad: scripts.BadBatch) -> None:
        """The ranks wait for each other in each iteration, as they do when a script gathers its loss."""
        from mpi4py import MPI

        spreading = 2 * RANKS * self.setup.every
        self._train(spreading)  # A restart of the method, as after a thaw, would drop the norms that travel.
        skips = 0
        for iteration in range(spreading + 3):
            self.model.zero_grad()
            loss = self._loss()
            if iteration == 0 and RANK == bad.rank:
                loss = loss * float(bad.factor)
            loss.backward()
            if self._clip(self._ordered_optimizers()[0]) < 1e4:
                for optimizer in self._ordered_optimizers():
                    self._step(optimizer)
            else:
                skips += 1
            MPI.COMM_WORLD.Barrier()
        allowed = 1, 2
        if not math.isfinite(float(bad.factor)):  # Only its own rank learns of it.
            allowed = (int(RANK == bad.rank),)
        if skips not in allowed:
            self._fault(f"the guard has fired {skips} times")

    def _ordered_optimizers(self) -> list[Any]:
        if self.setup.second_steps_first:
            return self.optimizers[::-1]
        return self.optimizers

    def _roll_back(self, way: Way, loads_optimizers: bool) -> None:
        """Without a learning rate, the weights must then stay at the mean of the loaded ones."""
        weights, states = deepcopy((self.model.state_dict(), [one.state_dict() for one in self.optimizers]))
        self._train(12)  # Direct writes that follow each other more closely count as a habit.
        self._set_learning_rate(10 * LEARNING_RATE)
        self._train(2)
        self._write(weights, way)
        for optimizer, state in zip(self.optimizers, states, strict=True):
            if loads_optimizers:
                optimizer.load_state_dict(state)
        loaded = row(self.model)
        self._set_learning_rate(0.0)
        self._train(3 * self.setup.every)
        self._set_learning_rate(LEARNING_RATE)
        self.record.means[self.where] = Mean(loaded, row(self.model))

    def _mix(self) -> None:
        self.peers.mean(0)
        self._set_learning_rate(0.0)
        self._train(2 * self.setup.every)  # ranks return, and the weights take up what happened while they waited
        self.peers.mean(0)
        self._train(self.setup.every)
        before = row(self.model)
        self._train(2 * self.setup.every)
        self.record.mixes[self.where] = before, row(self.model)
        self._set_learning_rate(LEARNING_RATE)

    def _set_learning_rate(self, rate: float) -> None:
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] = rate

    # --- weights ---

    def _edited(self, change: Change) -> dict[str, torch.Tensor]:
        weights = deepcopy(self.model.state_dict())
        match change:
            case Change.ONE_ENTRY:
                weights["2.weight"][20, 1] += 8
            case Change.ROWS:
                weights["2.weight"][30:] *= torch.where(MASKED[30:], 1, -4)
            case Change.PRUNE:
                weights["4.weight"][:, ::3] = 0
            case Change.NOISE:
                weights["2.bias"] += batch(1, (40,))
            case Change.ROUND:
                weights = {name: t.half().to(t.dtype) for name, t in weights.items()}
        return weights

    def _write(self, weights: dict[str, torch.Tensor], way: Way) -> None:
        for name, p in self.model.named_parameters():
            if way is Way.DATA:
                p.data.copy_(weights[name])
            elif way is not Way.STATE_DICT:
                p.detach().copy_(weights[name])
        if way in (Way.STATE_DICT, Way.BOTH):
            self.model.load_state_dict(weights)

    def _export(self) -> None:
        copy = self.peers.average()
        self._note_export(row(self.model), copy)
        self.record.trace.append(row(copy))
        with self.peers.averaged():
            if not torch.equal(row(self.model), row(copy)):
                self._fault("averaged() differs from average()")

    def _note_export(self, own: torch.Tensor, exported: nn.Sequential) -> None:
        self.record.means[self.where] = Mean(own, row(exported), self.peers._training.team.is_member, self.longest_step)
        if self.setup.masked and (exported[2].weight != CONSTANTS)[MASKED].any():
            self._fault("masked weights have moved")

    def _other_weights(self) -> dict[str, torch.Tensor]:
        with torch.random.fork_rng(devices=[]):
            return seeded(network, seed=7).state_dict()

    @contextmanager
    def _swapped(self, swapped: bool) -> Iterator[None]:
        if not swapped:
            yield
            return
        own = deepcopy(self.model.state_dict())
        self.model.load_state_dict(self._other_weights())
        yield
        self.model.load_state_dict(own)

    @contextmanager
    def _same_weights(self) -> Iterator[None]:
        before = row(self.model)
        yield
        if not torch.equal(before, row(self.model)):
            self._fault("a collective call has changed the weights")

    # --- states ---

    def _inspect(self) -> dict[str, Any]:
        """Record the dual variables, and return a copy of the whole state."""
        with self._same_weights():
            peers = self.peers.state_dict()
        self.record.duals[self.where] = deepcopy(duals(self.peers)) if self.peers._training.team.is_member else {}
        unapplied = self.peers._training.team.ranks.all_gather(len((peers["engine"] or {}).get("unapplied", ())))
        if len(set(unapplied)) > 1:  # With `every`, a waiting rank applies a late exchange only at its next one.
            self.record.duals[self.where] = {}
        return {
            "peers": peers,
            "model": deepcopy(self.model.state_dict()),
            "optimizers": [deepcopy(optimizer.state_dict()) for optimizer in self.optimizers],
            "thawed": self.model[0].weight.requires_grad,
            "random": torch.get_rng_state(),
        }

    def _rewind(self) -> None:
        assert self.snapshot is not None
        state = deepcopy(self.snapshot.state)
        self.model.load_state_dict(state["model"])
        self.model[0].requires_grad_(state["thawed"])
        self.peers.load_state_dict(state["peers"])
        for optimizer, saved in zip(self.optimizers, state["optimizers"], strict=True):
            optimizer.load_state_dict(saved)
        torch.set_rng_state(state["random"])
        self._continue_from(self.snapshot)

    def _save(self, save: scripts.Save) -> None:
        failed = False
        torch.optim.swa_utils.get_ema_multi_avg_fn(0.5)([*self.ema.parameters()], [*self.model.parameters()], 0)
        self.attachment.broken = save.fault is Fault.FAILS and save.faulty_rank == RANK
        with self._same_weights(), ExitStack() as patches:
            if save.fault is Fault.INTERRUPTED:
                patches.enter_context(mock.patch.object(Path, "unlink"))
                if save.faulty_rank == RANK:
                    patches.enter_context(mock.patch("decentral.torch.loop.saving.storage.write", _write_a_part))
            try:
                self.peers.save(self.folder, *self.optimizers, self.attachment, self.ema, done=save.done[RANK])
            except ConfigError:
                failed = True
        if failed != (save.fault is not Fault.NONE):
            self._fault("the save has failed" if failed else "the save has not reported its failure")
        if save.fault is Fault.NONE:
            self.saved = Kept(self._inspect(), list(self.record.trace), max(save.done))

    def _resume(self) -> None:
        assert self.saved is not None
        with self._same_weights():
            self.peers.close(average=False)
        self._join(seed=1)
        done = self.peers.resume(self.folder, *self.optimizers, self.attachment, self.ema)
        if done != self.saved.done:
            self._fault(f"resume has returned {done}, and not {self.saved.done}")
        self._continue_from(self.saved)

    def _resume_without_a_file(self) -> None:
        """All ranks must get the mean EMA of the others."""
        own = row(self.ema)
        has_faults = any(getattr(action, "fault", None) is Fault.INTERRUPTED for action in self.script.actions)
        if has_faults or not self.peers._training.team.is_complete:
            return
        if RANK == 0:
            max(self.folder.glob("*of*.pt")).unlink()
        self.peers.resume(self.folder, *self.optimizers, self.attachment, self.ema, allow_missing=True)
        self.record.means["the EMA on other sites"] = Mean(own, row(self.ema), counts=RANK < RANKS - 1)

    def _continue_from(self, kept: Kept) -> None:
        self.loads += 1
        self.record.trace = list(kept.trace)
        state = self._inspect()
        for one in state, kept.state:  # a load does not forget the optimizers that have appeared since
            one["peers"]["order"]["parameters"] = {}
        if path := difference(_without_zero_duals(state), _without_zero_duals(kept.state)):
            self._fault(f"the state differs from the one that was kept, at {path}")


def _without_zero_duals(state: dict[str, Any]) -> dict[str, Any]:
    """Return the state without the dual variables that are as good as missing."""
    used = {}
    for name, by_label in state["peers"]["duals"].items():
        used[name] = {label: dual for label, dual in by_label.items() if dual["value"].any()}
    return state | {"peers": state["peers"] | {"duals": used}}


def _write_a_part(path: Path, state: dict[str, Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_name(f".{path.name}.part").write_bytes(b"PK")
    raise ConfigError("interrupted")


def _wrong_means(records: list[Record], setup: scripts.Setup) -> Iterator[str]:
    for where in records[0].means:
        every = [record.means[where] for record in records]
        own = torch.stack([mean.own for mean in every if mean.counts])
        result = every[0].result
        error = result.dist(own.mean(dim=0)).item()
        # Two bits in both directions leave half of a vector, here of the steps of a cycle and the delay.
        allowed = 0.5 * (setup.parts * setup.every + setup.delay) * max(mean.step for mean in every)
        if not error <= allowed + 1e-6 * result.norm():
            yield f"{where}: the result is {error:.2g} from the mean, where {allowed:.2g} is allowed"
        if not all(torch.equal(mean.result, result) for mean in every):
            yield f"{where}: the ranks have different results"
        if result[(own == 0).all(dim=0)].any():
            yield f"{where}: zeros of all ranks are lost"


def _unequal_norms(records: list[Record]) -> Iterator[str]:
    for call in sorted(set().union(*(record.norms for record in records))):
        norms = {record.norms[call] for record in records if call in record.norms}
        if len(norms) > 1:
            yield f"clipping has returned {norms} in the call {call}"


def violations(records: list[Record], setup: scripts.Setup) -> list[str]:
    """Return what does not hold in the records of all ranks."""
    tolerance = 1e-5 if setup.double else 5e-2
    found = [f"rank {rank}, {fault}" for rank, record in enumerate(records) for fault in record.faults]
    found += [*_wrong_means(records, setup), *_unequal_norms(records)]
    if setup.compresses_mean:  # The sums below then hold only with the residual.
        return found
    largest = 1e-3
    for where in records[0].duals:
        every = [record.duals[where] for record in records]
        largest = max([largest, *(value.abs().max().item() for own in every for value in own.values())])
        for key in sorted(set().union(*every)):
            error = sum(own[key] for own in every if key in own).abs().max().item()
            if not error <= tolerance * largest:
                found.append(f"{where}: the duals of {key} sum to {error:.2g}, and the largest is {largest:.2g}")
    for where in () if setup.outer_momentum else records[0].mixes:
        changes = torch.stack([record.mixes[where][1] - record.mixes[where][0] for record in records])
        error = changes.mean(dim=0).abs().max().item()
        if not error <= tolerance * max(changes.abs().max().item(), 1e-3):
            found.append(f"{where}: exchanges have moved the mean by {error:.2g}")
    return found
