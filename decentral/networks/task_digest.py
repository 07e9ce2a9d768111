"""Digests that tell whether a task is the one that a run was computed with.

Weights, labels and data in memory are hashed. Of data that are read on demand, only a few samples can be.
"""

import hashlib
import math
from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from types import CodeType, FunctionType
from typing import Any, NamedTuple

import numpy as np

from decentral import host
from decentral.networks.task import Task, users_code
from decentral.networks.tensors import import_torch
from decentral.registry.fingerprint import code_digest
from decentral.registry.seeding import seeded

PROBES = 4
"""The number of samples of a Dataset that are read for its digest."""
READS = 3
"""They are read this often, to see whether they repeat."""
MAX_ENTRIES = 1 << 25
MAX_ITEMS = 10_000
"""Of a longer array or list, only the beginning and the length count."""
MAX_DEPTH = 8
ROUNDING = 1e-5
HALF_ROUNDING = 1e-3
"""The relative distance that rounding may cause between two arrays, and between two in half precision."""


def of_model(task: Task) -> str:
    return _digest(task.model.state_dict())


def of_fixed_parts(module: Any) -> str:
    """The digest of what a run does not store: the layout of a module's parameters, and the frozen ones."""
    return _digest({name: p.shape if p.requires_grad else p for name, p in module.named_parameters()})


class DataDigest(NamedTuple):
    """The digests of some Datasets.

    Attributes:
        shallow: That of what they show without a read.
        probed: That with a few samples. It is "" if reads differ, as with a generator that the seed does not fix.
    """

    shallow: str
    probed: str

    def described(self, data: str) -> tuple[str, str]:
        """Return the entry of `ProblemKind.digests`. The two kinds have other descriptions, so they are never compared."""
        if self.probed:
            return data, self.probed
        return f"the size of {data}", self.shallow


def of_data(task: Task, has_workers: bool = False) -> DataDigest:
    """The digest of the data that all agents can read. With `has_workers`, this process reads no sample."""
    datasets, labels = _common_data(task)
    return of_datasets(datasets, has_workers, labels)


def has_all_samples(task: Task, datasets: list[Any]) -> bool:
    """Whether the digests cover every sample of the common data and of these sites. A `collate_fn` may read files."""
    common, labels = _common_data(task)
    return task.collate_fn is None and _is_hashed_whole([labels, *common, *datasets], 0)


def _is_hashed_whole(value: Any, depth: int) -> bool:
    """Whether `_feed` leaves out nothing of a value."""
    torch = import_torch()
    if isinstance(value, str | bytes | int | float | range | np.generic | None):
        return True
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return value.size <= MAX_ENTRIES
    if isinstance(value, torch.Tensor):
        return bool(value.layout == torch.strided and value.numel() <= MAX_ENTRIES)
    parts = _parts(value)
    if parts is None or len(parts) > MAX_ITEMS or depth >= MAX_DEPTH:
        return False
    return all(_is_hashed_whole(part, depth + 1) for part in parts)


def _parts(value: Any) -> Any:
    """Return what a container consists of, or None for an object of an unknown type."""
    if isinstance(value, Mapping):
        return value.items()
    if isinstance(value, list | tuple | np.ndarray):
        return value
    if isinstance(value, CodeType):
        return [value.co_code, value.co_consts, value.co_names]
    if isinstance(value, import_torch().utils.data.Dataset) and type(value).__module__.startswith("torch."):
        return vars(value).values()  # A user's class may also hold caches, counters and local paths.
    return None


def _common_data(task: Task) -> tuple[list[Any], Any]:
    datasets = []
    if not task.has_sites:
        datasets.append(task.train)
    if task.test is not None and not task.has_site_tests:
        datasets.append(task.test)
    labels = None if task.labels is None else np.asarray(task.labels)
    return datasets, labels


def _probed(dataset: Any) -> list[Any]:
    if len(dataset) == 0:
        return []
    with seeded(0), host.torch_threads(1), users_code("reading a sample"):
        return [dataset[len(dataset) * i // PROBES] for i in range(PROBES)]


def of_datasets(datasets: list[Any], has_workers: bool = False, labels: Any = None) -> DataDigest:
    def digest() -> DataDigest:
        shallow = [labels]
        parts = [labels]
        repeats = True
        for dataset in datasets:
            reads = [_probed(dataset) for _ in range(READS)]
            repeats &= len(set(map(_digest, reads))) == 1
            shallow += [len(dataset), dataset]
            parts += [len(dataset), dataset, reads[0]]
        if repeats:
            return DataDigest(_digest(shallow), _digest(parts))
        return DataDigest(_digest(shallow), "")

    if has_workers:
        return apart_from_workers(datasets, digest)
    return digest()


class Sketch(NamedTuple):
    """A digest that allows for rounding.

    Attributes:
        exact: The digest of all but finite floating-point numbers.
        projections: For each array of these, its product with a fixed random vector, and the tolerance of that.
    """

    exact: str
    projections: list[tuple[float, float]]

    def is_close(self, other: Sketch) -> bool:
        if self.exact != other.exact:
            return False
        pairs = zip(self.projections, other.projections, strict=True)
        return all(abs(own - others) <= tolerance for (own, _), (others, tolerance) in pairs)


def sketch_of_model(task: Task) -> Sketch:
    return _sketch(task.model.state_dict())


def sketch_of_data(task: Task, has_workers: bool, probes: bool) -> Sketch:
    """The sketch of what `of_data` covers, with or without its few samples."""
    datasets, labels = _common_data(task)

    def sketch() -> Sketch:
        parts = [labels]
        for dataset in datasets:
            parts += [len(dataset), dataset]
            if probes:
                parts.append(_probed(dataset))
        return _sketch(parts)

    if has_workers:
        return apart_from_workers(datasets, sketch)
    return sketch()


def _sketch(value: Any) -> Sketch:
    torch = import_torch()
    projections = []

    def without_floats(part: Any) -> Any:
        if isinstance(part, torch.Tensor) and part.layout == torch.strided and part.is_floating_point():
            width = part.element_size()
            numbers = _beginning(part.detach()).to("cpu", torch.float64).numpy()
        elif isinstance(part, float | np.floating | np.ndarray) and np.asarray(part).dtype.kind == "f":
            width = np.asarray(part).itemsize
            numbers = _beginning(np.asarray(part)).astype(np.float64)
        else:
            return part
        tolerance = ROUNDING
        if width < 4:
            tolerance = HALF_ROUNDING
        is_finite = np.isfinite(numbers)
        finite = numbers[is_finite]
        direction = np.random.RandomState(0).uniform(-1, 1, finite.size)  # Its stream is the same in all versions.
        projections.append((float(finite @ direction), tolerance * float(np.linalg.norm(finite))))
        return _digest([np.shape(part), width, is_finite])

    return Sketch(_digest(value, without_floats), projections)


def apart_from_workers[T](datasets: list[Any], read: Callable[[], T]) -> T:
    """Call a function that reads samples, and leave the Datasets of this process as they are unless they are in memory."""
    from decentral.networks.task_reader import in_worker  # imports PyTorch

    in_memory = (list, np.ndarray, import_torch().Tensor, import_torch().utils.data.TensorDataset)
    if all(type(dataset) in in_memory for dataset in datasets):
        return read()
    return in_worker(read)


def of_object(task: Task) -> str:
    """The digest of a task that no file defines. It also covers the layers' settings and the code of the functions."""
    layers = [(type(layer).__name__, _floats(vars(layer))) for layer in task.model.modules()]
    trained = [parameter.requires_grad for parameter in task.model.parameters()]
    functions = [task.loss, task.metrics, task.collate_fn, type(task.model).forward, task.has_sites and task.train]
    data = of_data(task, has_workers=True)
    parts: list[Any] = [of_model(task), data.probed or data.shallow, layers, trained, [_code(one) for one in functions]]
    # What a task does not use adds nothing, so that the names of stored runs stay.
    for function in (task.weight, task.predict, task.has_site_tests and task.test):
        if function:
            parts.append(_code(function))
    parts += [[name, _code(score)] for name, score in task.score_functions.items()]
    parts += sorted(task.maximize)
    names = {id(parameter): name for name, parameter in task.model.named_parameters()}
    for group in task.param_groups:
        parts.append({**group, "params": sorted(names[id(parameter)] for parameter in group["params"])})
    return _digest(parts)


def of_code(task: Task) -> str:
    """The digest of the user's functions and layers in a task, with every constant. `of_object` lacks some, such as slices."""
    functions: list[Any] = [task.loss, task.metrics, task.collate_fn, task.weight, task.predict]
    functions += [task.has_sites and task.train, task.has_site_tests and task.test]
    functions += [*task.score_functions.values(), *task.model.modules()]
    return code_digest(functions)[:8]


def _floats(variables: Mapping[str, Any]) -> dict[str, float]:
    """Select the likely hyperparameters. Other values, such as a rank or a counter, may differ between processes."""
    return {name: value for name, value in variables.items() if isinstance(value, float)}


def _code(function: Any) -> Any:
    if isinstance(function, partial):
        return [_code(function.func), function.args, function.keywords]
    if not isinstance(function, FunctionType):
        return type(function).__name__
    code = function.__code__
    variables = {name: function.__globals__.get(name) for name in code.co_names}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        variables[name] = cell.cell_contents
    return [code, function.__defaults__, _floats(variables)]


def _digest(value: Any, convert: Callable[[Any], Any] | None = None) -> str:
    digest = hashlib.sha256()
    _feed(digest, value, 0, convert)
    return digest.hexdigest()[:16]


def _feed(digest: Any, value: Any, depth: int, convert: Callable[[Any], Any] | None) -> None:
    """Add a value to a digest, after `convert` of it and of each part. An object of an unknown type adds nothing."""
    if convert is not None:
        value = convert(value)
    torch = import_torch()
    parts: Any = ()
    if isinstance(value, str | bytes | int | float | range | np.generic | None):
        digest.update(f"{value!r},".encode())
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        digest.update(np.ascontiguousarray(_beginning(value)).reshape(-1).view(np.uint8))
        parts = value.shape
    elif isinstance(value, torch.Tensor) and value.layout == torch.strided:
        packed = _beginning(value.detach()).to("cpu", copy=True, memory_format=torch.contiguous_format)
        digest.update(packed.view(-1).view(torch.uint8).numpy())
        parts = value.shape
    else:
        parts = _parts(value)
    if parts is not None and depth < MAX_DEPTH:
        for part in islice(parts, MAX_ITEMS):
            _feed(digest, part, depth + 1, convert)


def _beginning(array: Any) -> Any:
    entries = math.prod(array.shape)
    return array if entries <= MAX_ENTRIES else array[: len(array) * MAX_ENTRIES // entries]
