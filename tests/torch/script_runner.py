"""Executes the scripts of `random_scripts.py`, and checks what must hold in every script.

A run communicates only through `peers`. What concerns several ranks is recorded, and compared when the run is over.
"""

from __future__ import annotations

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
from tests.torch.models import RANK, batch, duals, row, seeded
from tests.torch.random_scripts import Fault, Script, Second

LEARNING_RATE = 0.01


@dataclass
class Record:
    """What a rank has seen in a run.

    Attributes:
        faults: The violations that this rank could tell by itself.
        trace: The losses that led to the final state, and then that state.
        duals: By action, the dual variables. They are empty outside the team.
        mixes: By action, the weights before and after exchanges.
    """

    faults: list[str] = field(default_factory=list)
    trace: list[Any] = field(default_factory=list)
    duals: dict[str, dict[Any, torch.Tensor]] = field(default_factory=dict)
    mixes: dict[str, tuple[torch.Tensor, torch.Tensor]] = field(default_factory=dict)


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

    def execute(self) -> Record:
        self._join(seed=0)
        for number, action in enumerate(self.script.actions):
            self.where = f"action {number}, {action}"
            self._act(action)
        self.where = "the end"
        state = self._inspect()
        trace = [*self.record.trace, {key: state[key] for key in ("model", "optimizers")}, duals(self.peers)]
        if self.saved is not None:
            self._resume()
        self.record.trace = trace
        self.peers.close()
        return self.record

    def _join(self, seed: int) -> None:
        setup = self.setup
        self.model = seeded(network, seed).to(self.dtype)
        parameters = list(self.model.parameters())
        groups = {
            Second.NONE: [parameters],
            Second.DISJOINT: [parameters[:4], parameters[4:]],
            Second.SHARED: [parameters, parameters[2:]],
        }[setup.second]
        kind = getattr(torch.optim, setup.optimizer)
        momentum = {"momentum": 0.5} if setup.optimizer == "SGD" else {}
        self.optimizers = [kind(group, lr=LEARNING_RATE, **momentum) for group in groups]
        keys: dict[str, Any] = {"algorithm": setup.algorithm, "graph": setup.graph}
        if setup.delay:
            keys["delay"] = setup.delay
        if setup.exchange:
            keys |= {"exchange": setup.exchange, "outer_momentum": setup.outer_momentum}
            keys["compressor"] = "identity"  # The sum of the dual variables is then 0, and not the residual.
        if setup.parts:
            keys["parts"] = setup.parts
        self.peers = decentral.torch.join(
            self.model, self.optimizers[0], every=setup.every, overlap=setup.overlap, **keys
        )

    def _act(self, action: scripts.Action) -> None:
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
                    self.record.trace.append(row(self.peers.average()))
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
        ordered = self.optimizers[::-1] if self.setup.second_steps_first else self.optimizers
        for _ in range(iterations):
            for optimizer in ordered:
                if optimizer is ordered[0] or not self.setup.one_backward:
                    self.model.zero_grad()
                    loss = self._loss()
                    loss.backward()
                    self.record.trace.append(loss.item())
                if self.setup.parts and self.setup.delay:  # Clipping then has a state, and waits for nobody.
                    self.peers.clip_grad_norm_(self.model.parameters(), 1.0)
                optimizer.step()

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
        self.attachment.broken = save.fault is Fault.FAILS and save.faulty_rank == RANK
        with self._same_weights(), ExitStack() as patches:
            if save.fault is Fault.INTERRUPTED:
                patches.enter_context(mock.patch.object(Path, "unlink"))
                if save.faulty_rank == RANK:
                    patches.enter_context(mock.patch("decentral.torch.loop.saving.storage.write", _write_a_part))
            try:
                self.peers.save(self.folder, *self.optimizers, self.attachment, done=save.done[RANK])
            except ConfigError:
                failed = True
        if failed != (save.fault is not Fault.NONE):
            self._fault("the save has failed" if failed else "the save has not reported its failure")
        if save.fault is Fault.NONE:
            self.saved = Kept(self._inspect(), list(self.record.trace), max(save.done))

    def _resume(self) -> None:
        assert self.saved is not None
        with self._same_weights():
            self.peers.close()
        self._join(seed=1)
        done = self.peers.resume(self.folder, *self.optimizers, self.attachment)
        if done != self.saved.done:
            self._fault(f"resume has returned {done}, and not {self.saved.done}")
        self._continue_from(self.saved)

    def _continue_from(self, kept: Kept) -> None:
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


def violations(records: list[Record], setup: scripts.Setup) -> list[str]:
    """Return what does not hold in the records of all ranks."""
    tolerance = 1e-5 if setup.double else 5e-2
    found = [f"rank {rank}, {fault}" for rank, record in enumerate(records) for fault in record.faults]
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
