"""This module tracks which parameters of a model are exchanged between ranks, and splits them into ranges for the kernels."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch.utils._pytree import keystr, tree_leaves_with_path

from decentral.errors import ConfigError
from decentral.kernels.primal_dual import BLOCK
from decentral.state import Array
from decentral.torch import gpus, tensors

PIECE = 1 << 18
"""On a CPU, the kernels process at most this many entries of a parameter at a time, so that they stay in the cache."""
PIECE_ON_GPU = 1 << 22
"""On a GPU, the kernels process ranges of up to this many entries, because short ones cost less than their kernel launch."""


def named(pairs: Iterable[tuple[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    """Return parameters or buffers by the names that they have without `torch.compile`."""
    return {plain_name(name): t for name, t in pairs}


def plain_name(name: str) -> str:
    """Return a qualified name without the parts that `torch.compile` adds."""
    return ".".join(part for part in name.split(".") if part != "_orig_mod")


@dataclass(frozen=True)
class Span:
    """A range of entries of a flattened parameter. It begins at a multiple of the quantization block size."""

    begin: int
    end: int

    @cached_property
    def size(self) -> int:
        return self.end - self.begin

    @cached_property
    def entries(self) -> slice:
        return slice(self.begin, self.end)

    @cached_property
    def blocks(self) -> slice:
        return slice(self.begin // BLOCK, -(-self.end // BLOCK))

    @property
    def block_count(self) -> int:
        return -(-self.size // BLOCK)


def spans_of(size: int, longest: int) -> list[Span]:
    return [Span(begin, min(begin + longest, size)) for begin in range(0, size, longest)]


class Exchanged:
    """A tensor that is exchanged between ranks, presented without a copy as a flat vector that is split into ranges.

    Attributes:
        order: The permutation of the dimensions that defines how the tensor is flattened. It is the same on all ranks.
        dtype, home: The dtype and the device of the state that the method keeps for this tensor.
        gpu: The index of the tensor's GPU, or None if it is not on a GPU or CuPy is missing.
    """

    def __init__(self, name: str, tensor: torch.Tensor, order: tensors.Order):
        self.name = name
        self.tensor = tensor
        self.key = id(tensor)
        self.order = order
        self.dtype = tensors.working_type([tensor])
        self.home = tensors.home(tensor)
        self.gpu = tensors.gpu_of(tensor)
        self.size = tensors.real(tensor).numel()
        self.blocks = -(-self.size // BLOCK)
        self.longest_span = PIECE_ON_GPU if tensor.is_cuda else PIECE
        self.spans = spans_of(self.size, self.longest_span)

    def zeros(self, size: int, dtype: torch.dtype | None = None) -> torch.Tensor:
        """Return a vector of zeros on the device of the method's state, by default in the dtype of that state."""
        with torch.inference_mode(False):
            return torch.zeros(size, dtype=dtype or self.dtype, device=self.home)

    def view(self, tensor: torch.Tensor | None, span: Span) -> torch.Tensor | None:
        """Return a range of a tensor with this parameter's shape, on the device of the state. None means that it has no view."""
        vector = None if tensor is None else tensors.flat(tensor, self.order, device=self.home)
        if vector is None or span.size == self.size:
            return vector
        return vector[span.entries]

    @contextmanager
    def array(self, tensor: torch.Tensor | None, span: Span, write: bool = False) -> Iterator[Array | None]:
        """Yield a range of `tensor` as a NumPy or CuPy array for the kernels, with its GPU selected.

        `tensor` is this parameter or has its shape. If it is None, None is yielded. Pass `write=True` to modify it.
        """
        if tensor is None:
            yield None
            return
        with (
            gpus.using(self.gpu),
            tensors.piece(tensor, span.begin, span.end, self.order, self.dtype, write, self.home) as part,
        ):
            yield tensors.as_array(part)


def check_sizes(parameters: Iterable[Exchanged]) -> None:
    for one in parameters:
        if one.tensor.numel() != one.size and tensors.real(one.tensor).numel() != one.size:
            raise ConfigError(
                f'parameter "{one.name}" has changed its size since join: call peers.close(), and join again'
            )


def distinct(parameters: dict[str, Exchanged]) -> list[Exchanged]:
    """Return the parameters without those that share their memory with an earlier one, as tied weights may."""
    return [parameters[name] for name in tensors.distinct({name: one.tensor for name, one in parameters.items()})]


class ModelParameters:
    """The parameters that a model had at `join`, and a record of which of them are exchanged between ranks.

    Attributes:
        named: All parameters, by name.
        exchanged: The parameters that have been trainable at any step, in the model's order. One that is frozen again
            is still exchanged, so that the ranks converge to the same value.
        trainable_at_join: The names of the parameters that were trainable when `join` was called.
        orders: The order of each parameter's dimensions in memory on rank 0, by name.
    """

    def __init__(self, model: torch.nn.Module, orders: dict[str, tensors.Order]):
        self.model = model
        self.named = named(model.named_parameters())
        self.orders = orders
        self.exchanged = {name: p for name, p in self.named.items() if p.requires_grad}
        self.trainable_at_join = list(self.exchanged)
        self._names = {id(p): name for name, p in self.named.items()}

    def names_in(self, optimizer: torch.optim.Optimizer) -> list[str]:
        """Return the names of the model's parameters that an optimizer holds."""
        held = (p for group in optimizer.param_groups for p in group["params"])
        return [self._names[id(p)] for p in held if id(p) in self._names]

    def owns(self, parameter: torch.Tensor) -> bool:
        return id(parameter) in self._names

    def owns_all(self, parameters: Iterable[torch.Tensor]) -> bool:
        return self._names.keys() >= set(map(id, parameters))

    def name_of(self, parameter: torch.Tensor) -> str:
        """Return the name of a parameter, or an empty string if the model does not have it."""
        return self._names.get(id(parameter), "")

    def copies_in(self, state: Any) -> dict[str, torch.Tensor]:
        """Return the copies of parameters in a nested state, by their paths.

        A score may have the shape of a scalar or a bias by chance. So that shape counts only under the parameter's name,
        or in a group with a weight matrix or the whole model. The paths of a group differ in one key.
        """
        names = defaultdict(list)
        for name, p in self.named.items():
            names[tensors.local(p).shape].append(name)
        copies = {}
        groups: dict[Any, dict[str, torch.Tensor]] = defaultdict(dict)
        for path, leaf in tree_leaves_with_path(state):
            is_dense = isinstance(leaf, torch.Tensor) and leaf.layout == torch.strided
            if is_dense and tensors.real(leaf).is_floating_point() and leaf.shape in names:
                dotted = ".".join(str(key).strip(".[']") for key in path)
                if not path or any(f".{name}." in f".{dotted}." for name in names[leaf.shape]):
                    copies[keystr(path)] = leaf
                for k in range(len(path)):
                    groups[path[:k], path[k + 1 :]][keystr(path)] = leaf
        for group in groups.values():
            if any(t.dim() > 1 for t in group.values()) or self.is_whole_copy(group):
                copies |= group
        return copies

    def is_whole_copy(self, copies: dict[str, torch.Tensor]) -> bool:
        """Return whether there is a tensor for each exchanged parameter, as in an EMA."""
        shapes = (tensors.local(p).shape for p in self.exchanged.values())
        return len(copies) >= len(self.exchanged) and Counter(shapes) <= Counter(t.shape for t in copies.values())

    def thawed(self) -> list[str]:
        """Return the names of the parameters that are trainable now, but not exchanged yet."""
        return [name for name, p in self.named.items() if name not in self.exchanged and p.requires_grad]

    def exchange_only(self, names: Iterable[str]) -> None:
        wanted = set(names)
        self.exchanged = {name: p for name, p in self.named.items() if name in wanted}

    def refuse_new(self) -> None:
        """Raise ConfigError if the model has a trainable parameter that it did not have at `join`."""
        for name, p in named(self.model.named_parameters()).items():
            if p.requires_grad and not self.owns(p):
                raise ConfigError(
                    f'parameter "{name}" was added or replaced after join: call peers.close(), and join again'
                )
