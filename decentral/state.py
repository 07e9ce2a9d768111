"""These array types state whether the rows of an array belong to agents, arcs or samples.

A process owns a block of agents and the arcs that leave them. Every array of a state has rows of one kind, written as
its type; checkpoints, layout changes and tests read the kind and never guess it.

    Agents    (n, d)      one row per own agent, by global id
    Known     (n + g, d)  own agents, then the g halo agents: those elsewhere that this process hears, by global id
    Arcs      (m, d)      one row per arc i→j that leaves an own agent, by (tail, head)
    Samples   (S, ...)    one row per data sample of the own agents, agent after agent
"""

import dataclasses
import math
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np

from decentral import kernels
from decentral.errors import ConfigError
from decentral.registry.type_hints import type_hints

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]
else:
    Array = np.ndarray
Agents = Annotated[Array, "agents"]
Known = Annotated[Array, "known"]
Arcs = Annotated[Array, "arcs"]
Samples = Annotated[Array, "samples"]
ALIGNMENT = 64
"""PyTorch aligns tensors to this many bytes. The rounding of its matrix products may depend on that."""
KINDS: dict[str, Any] = {"Agents": Agents, "Known": Known, "Arcs": Arcs, "Samples": Samples}


def rows(state: Any, prefix: str = "") -> Iterator[tuple[str, str, Array]]:
    """List the arrays of a state dataclass, including nested ones and lists of them, as (dotted name, kind, array).

    Raises:
        ConfigError: If an array is not annotated as Agents, Known, Arcs or Samples.
    """
    if not dataclasses.is_dataclass(state):
        raise ConfigError(f"the state of a method must be a dataclass, but it has type {type(state).__name__}")
    for name, kind in _kinds_of_fields(type(state)).items():  # type: ignore[arg-type]  # a class is hashable
        value = getattr(state, name)
        if value is None:
            continue
        if kind and isinstance(value, np.ndarray):
            yield prefix + name, kind, value
        elif dataclasses.is_dataclass(value):
            yield from rows(value, f"{prefix}{name}.")
        elif isinstance(value, list) and value and all(map(dataclasses.is_dataclass, value)):
            for index, item in enumerate(value):
                yield from rows(item, f"{prefix}{name}.{index}.")
        elif kind:
            yield prefix + name, kind, value
        else:
            where = f"{type(state).__module__}.{type(state).__name__}.{name}"
            raise ConfigError(
                f"{where}: give Agents, Known, Arcs or Samples from decentral.state as its type annotation"
            )


@cache
def _kinds_of_fields(state: type) -> dict[str, str]:
    """Return the kind of each field of a state, or "" if its type names none."""
    hints = type_hints(state, KINDS)
    return {field.name: _kind(hints[field.name]) for field in dataclasses.fields(state)}


def added_later() -> Any:
    """Declare a field of a state that earlier releases lack. It is None in a run that resumes from their checkpoint."""
    return dataclasses.field(default=None, metadata={"added_later": True})


def drop_later_fields(state: Any, stored: Collection[str], prefix: str = "") -> None:
    """Set the fields to None that are `added_later` and not among the `stored` names."""
    for field in dataclasses.fields(state):
        if dataclasses.is_dataclass(inner := getattr(state, field.name)):
            drop_later_fields(inner, stored, f"{prefix}{field.name}.")
        elif field.metadata.get("added_later") and prefix + field.name not in stored:
            setattr(state, field.name, None)


def with_field(state: Any, name: str, value: Any) -> Any:
    """Return the state with a further field that holds a dataclass, so that checkpoints and estimates of memory include it."""
    if getattr(state, name, None) is value:
        return state
    values = {field.name: getattr(state, field.name) for field in dataclasses.fields(state)}
    kinds: tuple[type, type] = type(state), type(value)
    return _class_with_field(name, *kinds)(**values, **{name: value})


@cache
def _class_with_field(name: str, kind: type, field_type: type) -> type:
    return dataclasses.make_dataclass(kind.__name__, [(name, field_type)], bases=(kind,), kw_only=True)


def rows_of(agents: Array, counts: Array) -> Array:
    """Return the global row indices of the given agents. `counts` holds the number of rows of every agent."""
    ends = np.cumsum(counts)
    own = [np.arange(ends[i] - counts[i], ends[i]) for i in agents]
    return np.concatenate([*own, np.empty(0, np.int64)]).astype(np.int64)


def kinds(method: Any) -> list[str]:
    """Return the kind of each array that the state of a method may have, excluding those of its estimator.

    The class of the state is the method's attribute `state` if it has one, and otherwise the return annotation of
    `init`.
    """
    state = getattr(method, "state", None) or type_hints(type(method).init).get("return")
    if not isinstance(state, type) or not dataclasses.is_dataclass(state):
        return ["agents"]
    return [kind for kind in _kinds_of_fields(state).values() if kind]


def _kind(hint: Any) -> str:
    for option in (hint, *getattr(hint, "__args__", ())):
        for mark in getattr(option, "__metadata__", ()):
            if isinstance(mark, str):
                return mark
    return ""


def blend(
    a: float,
    y: Array,
    b: float,
    w: Array,
    c: float | Array = 0.0,
    x: Array | None = None,
    at: Array | None = None,
    *,
    out: Array | None = None,
) -> Array:
    """Compute (a y + b w) + c x[at] in one pass. The rounding is the same with and without compiled kernels.

    y and w have shape (rows, d), and c is a scalar or has shape (rows, 1). `at` optionally selects rows of x. The
    result is written to `out` if it is given, which may be y or w, or x if there is no `at`.
    """
    if kernels.c is not None and (kernels.device is None or isinstance(y, np.ndarray)):
        out = np.empty_like(y) if out is None else out
        if isinstance(c, np.ndarray):
            kernels.c.blend(a, y, b, w, 0.0, x, at, out, c[:, 0])
        else:
            kernels.c.blend(a, y, b, w, c, x, at, out)
        return out
    device = kernels.device_of(y)
    if device is None or not device.can_blend(y, w, c, x, at, out):
        return plain_blend(a, y, b, w, c, x, at, out)
    if out is None:
        out = device.empty(y.shape, y.dtype)
    device.blend(a, y, b, w, c, x, at, out)
    return out


def plain_blend(
    a: float, y: Array, b: float, w: Array, c: float | Array, x: Array | None, at: Array | None, out: Array | None
) -> Array:
    """Implement `blend` with array operations of NumPy or CuPy."""
    result = a * y
    result += b * w
    if x is not None:
        result += c * (x if at is None else x[at])
    if out is None:
        return result
    out[...] = result
    return out


def aligned_empty(shape: tuple[int, ...], dtype: Any) -> Array:
    """Return a new array on the CPU that begins at a multiple of `ALIGNMENT`, so that a network can use it in place."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    memory = np.empty(size + ALIGNMENT, np.uint8)
    first = -memory.ctypes.data % ALIGNMENT
    return memory[first : first + size].view(dtype).reshape(shape)


def aligned_copy(x: Array) -> Array:
    """Return a copy of an array, which on the CPU is aligned like one of `aligned_empty`."""
    if not isinstance(x, np.ndarray):
        return x.copy()
    aligned = aligned_empty(x.shape, x.dtype)
    aligned[...] = x
    return aligned


def nbytes(state: Any) -> int:
    """Return the total size in bytes of the arrays of a state."""
    return sum(int(a.nbytes) for _, _, a in rows(state))


def add_spread(means: Any, variances: Any, layers: Iterable[tuple[Any, Any]]) -> None:
    """Turn the `means` of the agents' buffers into the statistics of all samples, by the law of total variance.

    `variances` has the buffers' variance over the agents. `layers` has the indices of each running mean and variance.
    """
    for running_mean, running_variance in layers:
        means[running_variance] += variances[running_mean]
