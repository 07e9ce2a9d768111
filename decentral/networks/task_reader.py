"""Reads the batches of a task on demand, with PyTorch's DataLoader.

A `Request` fixes the samples and their augmentation. So a batch is the same in any process, and no loader has a state
that a checkpoint would need.
"""

import atexit
import dataclasses
import multiprocessing.util
import os
import signal
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from contextlib import nullcontext, suppress
from copy import copy
from functools import partial
from itertools import accumulate, pairwise, tee
from typing import Any
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader, default_collate

from decentral.errors import DecentralError
from decentral.networks.task import Task, users_code
from decentral.networks.task_shares import Request
from decentral.networks.tensors import is_on_gpu, warn_of_missing_device
from decentral.registry.seeding import seeded
from decentral.transport.liveness import local_work


@dataclasses.dataclass
class Batches:
    """The Dataset that a DataLoader sees: its index is a `Request`, and its item a batch or the error of reading it."""

    datasets: dict[int, Any]
    collate_fn: Any

    def __getitem__(self, request: Request) -> Any:
        part = "test" if request.source < 0 else "training"
        try:
            with seeded(request.seed):
                samples = self._samples(self.datasets[request.source], request.indices, part)
                reseeded = seeded(request.collate_seed) if request.collate_seed else nullcontext()
                with reseeded, users_code(f"collate_fn on {part} samples"):
                    if len(request.micro_batches) > 1:
                        edges = pairwise(accumulate(request.micro_batches, initial=0))
                        return [self.collate_fn(samples[first:end]) for first, end in edges]
                    return self.collate_fn(samples)
        except DecentralError as error:  # DataLoader would add a traceback to its message.
            return error

    @staticmethod
    def _samples(dataset: Any, indices: list[int], part: str) -> Any:
        if getattr(dataset, "__getitems__", None):
            with users_code(f"reading {part} samples"):
                return dataset.__getitems__(list(indices))
        samples = []
        for index in indices:
            with users_code(f"reading {part} sample {index}"):
                samples.append(dataset[index])
        return samples


class Plan:
    """A sampler whose requests can be replaced without starting new workers."""

    requests: Iterator[Request] = iter(())

    def __iter__(self) -> Iterator[Request]:
        return self.requests


class Reader:
    """Returns batches in a planned order. Workers read ahead; without them a batch is read when it is asked for.

    Attributes:
        expected: The request of the next batch, or None at the end of the plan.
        warns_of_gpu: Whether to warn of the first batch that is on a GPU.
    """

    def __init__(self, task: Task, datasets: dict[int, Any], workers: int):
        """`datasets` has the Dataset of each `Request.source`."""
        self._source = Batches(datasets, task.collate_fn or default_collate)
        self._workers = workers
        self._plan = Plan()
        self._loader: Any = None
        self._batches: Any = None
        self._requests: Iterator[Request] = iter(())
        self.expected: Request | None = None
        self.warns_of_gpu = False
        if workers:
            _readers.add(self)
            multiprocessing.util.Finalize(None, _close_readers, exitpriority=0)  # A study's process skips `atexit`.

    def plan(self, requests: Iterable[Request]) -> None:
        """Replace the plan. It may be endless."""
        if self._loader is None:
            self._loader = DataLoader(
                self._source,
                batch_size=None,
                sampler=self._plan,
                collate_fn=lambda batch: batch,
                num_workers=self._workers,
                persistent_workers=self._workers > 0,
                # Other start methods would have to pickle the user's Dataset.
                multiprocessing_context="fork" if self._workers else None,
                worker_init_fn=_ignore_signals,
                generator=torch.Generator(),
            )
        self._plan.requests, self._requests = tee(requests)
        self._batches = iter(self._loader)
        self.expected = next(self._requests, None)

    def next_batch(self) -> Any:
        """Return the batch of the `expected` request."""
        self.expected = next(self._requests, None)
        with users_code("a worker of the DataLoader"):
            batch = next(self._batches)
        local_work.advance()
        if isinstance(batch, DecentralError):
            raise batch
        if self.warns_of_gpu and is_on_gpu(batch):
            self.warns_of_gpu = False
            warn_of_missing_device("a batch")
        return batch

    def read(self, requests: Iterable[Request]) -> Iterator[tuple[Request, Any]]:
        """Yield each request with its batch."""
        self.plan(requests)
        while (request := self.expected) is not None:
            yield request, self.next_batch()

    def close(self) -> None:
        """End the workers. A later plan starts new ones."""
        if self._workers and self._batches is not None:
            self._batches._shutdown_workers()  # A traceback may keep the iterator alive, and so its workers.
            for worker in self._batches._workers:
                worker.kill()  # in case it hangs in a read
        self._loader = None
        self._batches = None
        self._plan = Plan()  # A plan refers to its problem, which would stay in memory.
        self._requests = iter(())
        self.expected = None


_readers: WeakSet[Reader] = WeakSet()
os.register_at_fork(after_in_child=_readers.clear)


@atexit.register
def _close_readers() -> None:
    """At its exit, a process would wait forever for workers that ignore SIGTERM."""
    for reader in _readers:
        reader.close()


def in_worker[T](function: Callable[[], T]) -> T:
    """Return the result of a function that reads samples, from a forked process if that works.

    A Dataset may open its file at the first read. Workers that are forked after that would share the file's position.
    """
    loader = DataLoader(
        [None],
        collate_fn=lambda _: (function(),),
        num_workers=1,
        multiprocessing_context="fork",
        generator=torch.Generator(),
    )
    try:
        [(result,)] = loader
    except Exception:  # The Dataset may not survive a fork. Any other error is raised again.
        return function()
    return result  # type: ignore[no-any-return]


def _ignore_signals(worker: int) -> None:
    """A terminal or a scheduler signals all processes, but a rank needs its workers until it has a checkpoint.

    The programs that a worker starts would inherit SIG_IGN, but not a handler.
    """
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: None)
        os.register_at_fork(after_in_child=partial(signal.signal, number, signal.SIG_DFL))


def copied_to(batch: Any, device: torch.device) -> Any:
    """Return a copy of a batch on a device. The user's function may change it, as in `batch.pop("labels")`."""
    if isinstance(batch, torch.Tensor):
        if batch.is_cpu and device.type == "cuda":
            with suppress(RuntimeError):  # Some tensors cannot be pinned, such as expanded ones.
                batch = batch.pin_memory()
            return batch.to(device, non_blocking=True)  # PyTorch keeps the pinned memory until it has been read.
        return batch.to(device, copy=True)
    if isinstance(batch, MutableMapping):
        mapping = copy(batch)
        for key, value in batch.items():
            mapping[key] = copied_to(value, device)
        return mapping
    if callable(getattr(batch, "to", None)):  # such as a PackedSequence
        return copy(batch).to(device)
    if isinstance(batch, list | tuple):
        parts = [copied_to(part, device) for part in batch]
        return batch._make(parts) if hasattr(batch, "_make") else type(batch)(parts)
    duplicate = copy(batch)
    if dataclasses.is_dataclass(batch):
        for field in dataclasses.fields(batch):
            object.__setattr__(duplicate, field.name, copied_to(getattr(batch, field.name), device))
    return duplicate
