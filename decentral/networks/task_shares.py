"""Which samples of a task each agent has. No sample is read for that."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from decentral import data
from decentral.data.split import SPLITS
from decentral.errors import DataError, unknown
from decentral.networks.task import Task, check_dataset, users_code
from decentral.random import Key, Purpose
from decentral.state import Array

TEST = -1
"""The source of a request for test samples that all ranks have."""


def test_source(agent: int) -> int:
    """Return the source of a request for an agent's own test samples."""
    return TEST - 1 - agent


@dataclass(frozen=True)
class Request:
    """A batch to read.

    Attributes:
        source: The agent whose training samples it has. It is negative for test samples.
        indices: Indices into that Dataset.
        seed: The seed of the augmentation.
        micro_batches: The sizes of a step's micro-batches. If there are several, the result is a list of batches.
        collate_seed: Unless it is 0, `collate_fn` draws from this seed.
    """

    source: int
    indices: list[int]
    seed: int
    micro_batches: tuple[int, ...] = ()
    collate_seed: int = 0


@dataclass(frozen=True, eq=False)
class Share:
    """The samples of an agent: these `rows` of a Dataset, or all."""

    agent: int
    dataset: Any = field(repr=False)
    size: int
    rows: Array | None = None

    def indices(self, positions: Array) -> Array:
        """Convert positions from 0 to `size` − 1 to indices into the Dataset."""
        return positions if self.rows is None else self.rows[positions]


@dataclass(frozen=True, eq=False, kw_only=True)
class RandomShare(Share):
    """One random sample of every `agents` consecutive ones. Unlike a permutation, it needs no memory per sample."""

    agents: int
    total: int
    seed: int

    def indices(self, positions: Array) -> Array:
        shifts = Key(self.seed, Purpose.SPLIT, 1, positions % 2**32).words(1)[:, 0].astype(np.int64)
        shifts[positions == self.total // self.agents] = 0  # The remainder goes to the first agents.
        return positions * self.agents + (self.agent + shifts) % self.agents


def shares_of(task: Task, own: list[int], agents: int, seed: int, split: dict[str, Any]) -> list[Share]:
    """Return the shares of the agents `own`, among `agents` in all. `split` is the table data.split, or empty."""
    name = split.get("name", "iid")
    if name not in SPLITS:
        raise DataError(unknown("split", name, SPLITS))
    if task.has_sites:
        if split or task.labels is not None:
            raise DataError("the task gives each agent its own Dataset: leave out data.split and Task(labels=...)")
        return [site_share(task.train, "train", agent) for agent in own]
    total = len(task.train)
    if total < agents:
        raise DataError(f"the task has {total} training samples for {agents} agents: give at most one agent per sample")
    labeled = labels_of(task)
    if name == "iid":
        if split.keys() - {"name"}:
            raise DataError(f'data.split = {split}: the split "iid" has no parameters')
        sizes = {agent: len(range(agent, total, agents)) for agent in own}
        return [RandomShare(agent, task.train, sizes[agent], agents=agents, total=total, seed=seed) for agent in own]
    if labeled is None:
        raise DataError(f'data.split = "{name}" needs a label for each training sample: give Task(labels=...)')
    owner = data.split(labeled, agents, seed, **split)
    rows = {agent: np.flatnonzero(owner == agent) for agent in own}
    return [Share(agent, task.train, len(rows[agent]), rows[agent]) for agent in own]


def site_share(function: Callable[[int], Any], name: str, agent: int) -> Share:
    """Call the task's `train` or `test`, which has this name, for the Dataset of an agent."""
    with users_code(f"{name}({agent})"):
        dataset = function(agent)
        check_dataset(dataset, f"{name}({agent})", may_be_empty=name == "test")
        return Share(agent, dataset, len(dataset))


def labels_of(task: Task) -> data.Dataset | None:
    """Return the labels as a data set without features, which the splits accept. Floats are not classes."""
    if task.labels is None:
        return None
    with users_code("converting the labels to an array"):
        labels = np.asarray(task.labels)
        values, codes = np.unique(labels, return_inverse=True)
    if labels.shape != (len(task.train),):
        raise DataError(f"Task: labels has shape {labels.shape}: give one for each of the {len(task.train)} samples")
    classes = () if labels.dtype.kind == "f" else tuple(values.tolist())
    return data.Dataset(np.empty((len(labels), 0)), codes, "task", "", classes, group=codes)
